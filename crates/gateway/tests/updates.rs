//! Updates that another member holds up. They wait in virtual time.

use std::time::Duration;

use knhk_mesh_gateway::{Code, Error, Method, Request};
use knhk_mesh_testkit::{InTime, withhold_records};

use crate::Node;
use crate::virtual_mesh::pair;

const WAIT: Duration = Duration::from_secs(10);

async fn refusal_to_begin(node: &Node) -> Error {
    let begin = Request::new(Method::GET, "/v1/updates/plan").header("prefer", "wait=30");
    node.client().await.events(begin).in_time().await.unwrap_err()
}

#[tokio::test(start_paused = true)]
async fn an_update_that_gets_no_lock_names_its_holder() {
    let (ada, bob) = pair().await;
    let _update = bob.mesh.named("planner").begin_update("plan", WAIT).await.unwrap();

    let refused = refusal_to_begin(&ada).await;
    assert_eq!(refused.kind(), Code::Taken);
    assert_eq!(refused.message, "an update by planner@bob still holds the lock of the key");
}

#[tokio::test(start_paused = true)]
async fn an_update_does_not_begin_without_the_last_edit_and_names_its_node() {
    let (ada, bob) = pair().await;
    withhold_records(&bob.mesh).await;
    bob.mesh.begin_update("plan", WAIT).await.unwrap().commit("stranded", None).await.unwrap();

    let refused = refusal_to_begin(&ada).await;
    assert_eq!(refused.kind(), Code::Unavailable, "{refused:?}");
    assert_eq!(refused.details["missing_writes"], "bob");
    assert!(refused.help.contains("start or reconnect bob"), "{refused:?}");
}
