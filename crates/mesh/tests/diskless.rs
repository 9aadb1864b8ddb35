//! Nodes without a data folder beside members that have one, over QUIC on loopback.

use std::time::Duration;

use knhk_mesh::identity::Keypair;
use knhk_mesh::{Identity, Mesh};
use knhk_mesh_testkit::{InTime, await_members, eventually, invited, on_loopback};
use tempfile::TempDir;

async fn server(folder: &TempDir) -> Mesh {
    on_loopback().name("server").data_dir(folder.path()).found().join().await.unwrap()
}

async fn member_names(node: &Mesh) -> Vec<String> {
    node.member_states().await.unwrap().into_iter().map(|member| member.name).collect()
}

#[tokio::test]
async fn workers_without_a_disk_take_no_seat_so_their_crashes_stop_no_claim() {
    let folder = TempDir::new().unwrap();
    let server = server(&folder).await;
    for round in 0..2 {
        let workers = [
            invited(on_loopback().name(format!("a{round}")), &server).await,
            invited(on_loopback().name(format!("b{round}")).always_on(true), &server).await,
        ];

        // The leader chooses its voters before its learners.
        eventually(|| async {
            let current = server.copies().await.unwrap().remove(0).current;
            workers.iter().all(|worker| current.iter().any(|name| name == worker.name()))
        })
        .await;
        assert_eq!(server.leaders()[0].voters, [server.node_id()]);
        let claim = workers[0].claim(&format!("lock-{round}"), Duration::from_secs(60)).await;
        assert!(claim.is_ok(), "{claim:?}");
    }
    server.close().await;
}

#[tokio::test]
async fn voters_without_a_disk_give_way_to_a_member_that_has_one() {
    let ada = on_loopback().found().join().await.unwrap();
    let others = [invited(on_loopback(), &ada).await, invited(on_loopback(), &ada).await];
    eventually(|| async { ada.leaders()[0].voters.len() == 3 }).await;

    let folder = TempDir::new().unwrap();
    let server = invited(on_loopback().data_dir(folder.path()), &ada).await;
    eventually(|| async {
        server.leaders().first().is_some_and(|group| group.voters == [server.node_id()])
    })
    .await;

    drop((ada, others));
    eventually(|| async { server.claim("lock", Duration::from_secs(60)).await.is_ok() }).await;
    server.close().await;
}

#[tokio::test]
async fn a_closed_node_without_a_disk_leaves_its_values_and_no_member() {
    let folder = TempDir::new().unwrap();
    let server = server(&folder).await;
    for run in 0..3 {
        let worker = invited(on_loopback().name("worker"), &server).await;
        server.send("worker", "hello").await.unwrap();
        assert_eq!(worker.inbox().next().in_time().await.unwrap().payload, "hello");
        worker.set(format!("result/{run}"), "42").await.unwrap();
        worker.close().await;

        eventually(|| async { member_names(&server).await == ["server"] }).await;
    }
    assert_eq!(server.list("result/").await.unwrap().len(), 3);
    server.close().await;
}

#[tokio::test]
async fn a_short_program_leaves_no_member_in_an_open_mesh() {
    let folder = TempDir::new().unwrap();
    let server = on_loopback().name("server").data_dir(folder.path()).join().await.unwrap();
    let program = on_loopback().seed(server.local_addr()).join().await.unwrap();
    program.set("result", "42").await.unwrap();
    program.close().await;

    eventually(|| async { member_names(&server).await == ["server"] }).await;
    server.close().await;
    let server = on_loopback().data_dir(folder.path()).join().await.unwrap();
    assert!(server.get("result").await.unwrap().is_some());
    server.close().await;
}

#[tokio::test]
async fn a_node_whose_program_keeps_its_key_remains_a_member() {
    let folder = TempDir::new().unwrap();
    let server = server(&folder).await;
    let identity = Identity::New(Keypair::from_secret(&[7; 32]));
    let worker = invited(on_loopback().name("worker").identity(identity), &server).await;
    await_members(&server, 2).await;
    worker.close().await;

    assert!(!worker.has_left());
    assert_eq!(member_names(&server).await, ["server", "worker"]);
    server.close().await;
}
