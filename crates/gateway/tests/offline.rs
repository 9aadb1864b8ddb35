//! What the interface says about members that are offline or out of reach.

use knhk_mesh::admission::Grant;
use knhk_mesh_gateway::operations::{GetNode, GetStatus};
use knhk_mesh_gateway::{Code, Method, Request};
use knhk_mesh_testkit::{DETECTION_TIMEOUT, InTime, await_members, eventually, within};
use serde_json::json;

use crate::remedies::assert_refused;
use crate::virtual_mesh::{VirtualMesh, join, pair};
use crate::{Node, ask};

fn recover() -> Request {
    Request::new(Method::POST, "/v1/leaders").json(&json!({ "recover": true }))
}

#[tokio::test(start_paused = true)]
async fn the_explained_status_has_the_first_latency_group_of_a_peer() {
    let (ada, bob) = pair().await;
    let mut client = ada.client().await;

    let change = within(DETECTION_TIMEOUT, async || {
        let status = json!(client.call(GetStatus::new().explain(true)).await.unwrap());
        status["topology"]["changes"].get(0).cloned().ok_or(status["topology"].to_string())
    })
    .await;
    assert_eq!((&change["name"], &change["cause"]), (&json!("bob"), &json!("measured")));
    assert_eq!(change["node"], bob.mesh.node_id().to_string());
    assert_eq!((&change["from_ms"], &change["to_ms"]), (&json!(null), &change["rtt_ms"]));
}

#[tokio::test(start_paused = true)]
async fn all_that_needs_the_voters_says_that_they_have_no_majority() {
    let (ada, bob) = pair().await;
    bob.mesh.claims("").await.unwrap();
    ada.mesh.crash().await;

    for request in [
        Request::new(Method::DELETE, "/v1/claims/job"),
        Request::new(Method::GET, "/v1/queues"),
        Request::new(Method::GET, "/v1/summaries/load"),
        Request::new(Method::PUT, "/v1/keys/plan").header("if-none-match", "*").body("1"),
    ] {
        let name = format!("{request:?}");
        let error = bob.client().await.ask(request).in_time().await.unwrap_err();
        assert_eq!(error.kind(), Code::NoMajority, "{name}: {error:?}");
    }
    assert_eq!(bob.mesh.get("plan").await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn a_local_precondition_needs_no_voter() {
    let (ada, bob) = pair().await;
    bob.mesh.set("plan", "1").await.unwrap();
    ada.mesh.crash().await;

    let delete = Request::new(Method::DELETE, "/v1/keys/plan").header("if-match", "*");
    ask(&mut bob.client().await, delete.with("local", true)).await.unwrap();
    assert_eq!(bob.mesh.get("plan").await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn a_plain_member_does_not_recover_the_voters() {
    let (ada, bob) = pair().await;
    ada.mesh.crash().await;

    assert_refused(&mut bob.client().await, recover(), Code::Denied, "operator.key").await;
}

#[tokio::test(start_paused = true)]
async fn a_member_that_is_cut_off_from_healthy_voters_learns_who_reaches_them() {
    let (mut mesh, ada) = VirtualMesh::found().await;
    let _bob = join(mesh.node("bob"), &ada, Grant::default()).await;
    let eve = join(mesh.node("eve").use_relays(false), &ada, Grant::default()).await;
    eventually(|| async { eve.mesh.links().await.unwrap().len() == 2 }).await;
    mesh.net.set_filter(|from, to| ![(0, 2), (2, 0)].contains(&(from, to)));

    let refused = eve.client().await.ask(recover()).in_time().await.unwrap_err();
    assert_eq!(refused.kind(), Code::Conflict, "{refused:?}");
    assert!(refused.message.contains("healthy for bob"), "{refused:?}");
}

#[tokio::test(start_paused = true)]
async fn a_name_that_offline_members_share_comes_with_the_commands_that_free_it() {
    let (mut mesh, ada) = VirtualMesh::found().await;
    let mut twins: Vec<Node> = Vec::new();
    for _ in 0..2 {
        twins.push(join(mesh.node("bob"), &ada, Grant::default()).await);
    }
    await_members(&ada.mesh, 3).await;
    for twin in &twins {
        twin.mesh.close().await;
    }
    eventually(|| async { ada.mesh.absent_namesakes("bob").await.unwrap().len() == 2 }).await;

    let error = ada.client().await.call(GetNode::new("bob")).await.unwrap_err();
    assert_eq!(error.kind(), Code::Ambiguous);
    assert!(error.help.starts_with("2 of them are offline"), "{error:?}");
    assert_eq!(error.help.matches("\n    knhk-mesh retire bob~").count(), 2, "{error:?}");
}
