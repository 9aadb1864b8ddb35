//! When a mesh of whole nodes is at the newest protocol version. The simulator's tests have the
//! meshes with outdated members.

use std::time::Duration;

use knhk_mesh::admission::Grant;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Mesh, OLDEST_PROTOCOL_VERSION, PROTOCOL_VERSION, RELEASE, VersionError};
use knhk_mesh_testkit::{eventually, over, started};
use tempfile::TempDir;

async fn version(node: &Mesh) -> u8 {
    node.versions().await.unwrap().mesh
}

#[test]
fn the_id_of_an_open_mesh_does_not_depend_on_the_protocol_version() {
    let id = knhk_mesh::identity::Genesis::default().mesh_id().to_string();
    assert_eq!(id, "wy7qspm27d4cww5h34ularxtzl6lh3w2h7mwlry4vfohpmsxsj4q");
}

#[tokio::test(start_paused = true)]
async fn a_new_mesh_begins_at_the_newest_version_and_a_node_knows_that_after_a_restart() {
    let net = Network::in_memory(1);
    let folder = TempDir::new().unwrap();
    let ada = over(&net, 1).name("ada").found().join().await.unwrap();
    assert_eq!(version(&ada).await, PROTOCOL_VERSION);
    let invitation = ada.invite(Grant::default()).await.unwrap();
    let bob = || over(&net, 2).name("bob").data_dir(folder.path());
    let first = started(bob().invitation(invitation).join().await.unwrap()).await;
    let versions = first.versions().await.unwrap();
    assert_eq!((versions.mesh, versions.pending()), (PROTOCOL_VERSION, None));
    let of_ada = &versions.members[&ada.node_id()];
    assert_eq!((&*of_ada.name, &*of_ada.release), ("ada", RELEASE));

    first.set("written", "after the member record").await.unwrap();
    ada.close().await;
    first.close().await;
    assert_eq!(version(&bob().join().await.unwrap()).await, PROTOCOL_VERSION);
}

#[tokio::test(start_paused = true)]
async fn an_open_mesh_is_at_the_newest_version_from_its_first_node_on() {
    let net = Network::in_memory(2);
    let ada = over(&net, 1).join().await.unwrap();
    assert_eq!(version(&ada).await, PROTOCOL_VERSION);
    let bob = over(&net, 2).seed(ada.local_addr()).join().await.unwrap();
    eventually(|| async {
        assert_eq!(version(&ada).await, PROTOCOL_VERSION);
        version(&bob).await == PROTOCOL_VERSION
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn new_nodes_that_have_met_only_each_other_wait_for_their_other_seed() {
    let net = Network::in_memory(3);
    let first = over(&net, 1).join().await.unwrap();
    let seed = first.local_addr();
    first.close().await;
    let bob = over(&net, 2).seed(seed).join().await.unwrap();
    let cat = over(&net, 3).seeds([seed, bob.local_addr()]).join().await.unwrap();
    tokio::time::sleep(Duration::from_secs(30)).await;
    for node in [&bob, &cat] {
        let versions = node.versions().await.unwrap();
        assert_eq!((versions.mesh, versions.members.len()), (OLDEST_PROTOCOL_VERSION, 2));
        let needed = PROTOCOL_VERSION;
        assert_eq!(versions.require(needed), Err(VersionError::MeshNotSeen { needed }));
    }
    let _back = over(&net, 1).bind(seed).join().await.unwrap();
    for node in [&bob, &cat] {
        eventually(|| async { version(node).await == PROTOCOL_VERSION }).await;
    }
}
