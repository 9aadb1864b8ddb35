//! `close` delivers what a program has written, or says what stays behind.

use std::net::SocketAddr;
use std::time::Duration;

use knhk_mesh::transport::quic::faults::{Conditions, Network};
use knhk_mesh::{Mesh, WriteError};
use knhk_mesh_testkit::refusals::{capture_warnings, logged_once, take_lines};
use knhk_mesh_testkit::{InTime, await_members, eventually, invited, on_loopback, over};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

fn network(one_way_ms: u64) -> Network {
    let net = Network::in_memory(1);
    let delay = Duration::from_millis(one_way_ms);
    net.set_conditions(Conditions { delay, ..Conditions::default() });
    net
}

fn server_address() -> SocketAddr {
    ([127, 0, 0, 9], 9000).into()
}

async fn time_of_close(node: &Mesh) -> Duration {
    let began = Instant::now();
    node.close().await;
    began.elapsed()
}

#[tokio::test(start_paused = true)]
async fn a_short_program_delivers_each_kind_of_write_also_over_a_long_round_trip() {
    capture_warnings();
    for one_way_ms in [0, 5, 150, 500] {
        let net = network(one_way_ms);
        let server = over(&net, 0).join().await.unwrap();
        let mut news = server.subscribe("news").await.unwrap();

        let program = over(&net, 1).seed(server.local_addr()).join().await.unwrap();
        program.set("result", "42").await.unwrap();
        program.incr("runs", 1).await.unwrap();
        program.region().set("near", "too").await.unwrap();
        program.publish("news", "done").await.unwrap();
        program.close().await;

        assert!(server.get("result").await.unwrap().is_some(), "{one_way_ms} ms");
        assert_eq!(server.counter("runs").await.unwrap(), Some(1));
        assert!(server.region().get("near").await.unwrap().is_some(), "{one_way_ms} ms");
        assert_eq!(news.next().in_time().await.unwrap().unwrap().payload, "done");
        assert_eq!(take_lines(), [""; 0], "{one_way_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn close_delivers_at_any_moment_of_joining_also_through_a_seed_in_another_region() {
    for pause_ms in (0..600).step_by(25) {
        let net = network(50);
        let seed = over(&net, 0).region("us").join().await.unwrap();
        let near = over(&net, 1).region("eu").seed(seed.local_addr()).join().await.unwrap();
        await_members(&seed, 2).await;

        let program = over(&net, 2).region("eu").seed(seed.local_addr()).join().await.unwrap();
        sleep(Duration::from_millis(pause_ms)).await;
        program.set("far", "1").await.unwrap();
        program.region().set("near", "2").await.unwrap();
        program.close().await;

        assert!(near.region().get("near").await.unwrap().is_some(), "after {pause_ms} ms");
        eventually(|| async { seed.get("far").await.unwrap().is_some() }).await;
    }
}

#[tokio::test(start_paused = true)]
async fn close_waits_for_a_backlog_and_for_the_writes_of_other_tasks() {
    let net = network(100);
    let server = over(&net, 0).join().await.unwrap();
    let program = over(&net, 1).seed(server.local_addr()).join().await.unwrap();
    for number in 0..5_000 {
        program.set(format!("result/{number}"), vec![number as u8; 200]).await.unwrap();
    }

    let writing = async {
        let mut acknowledged = 0;
        loop {
            match program.set(format!("late/{acknowledged}"), "v").await {
                Ok(_) => acknowledged += 1,
                Err(why) => return (acknowledged, why),
            }
            sleep(Duration::from_millis(1)).await;
        }
    };
    let ((acknowledged, why), _) = tokio::join!(writing, program.close());

    assert_eq!(why, WriteError::Stopped);
    assert_eq!(server.list("result/").await.unwrap().len(), 5_000);
    assert_eq!(server.list("late/").await.unwrap().len(), acknowledged);
}

#[tokio::test(start_paused = true)]
async fn close_dials_a_seed_that_has_long_been_unreachable() {
    let net = network(5);
    let program = over(&net, 1).seed(server_address()).join().await.unwrap();
    program.set("result", "42").await.unwrap();
    sleep(Duration::from_secs(300)).await;

    let server = over(&net, 0).bind(server_address()).join().await.unwrap();
    program.close().await;
    assert!(server.get("result").await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn close_logs_what_no_peer_has_got_within_its_bound() {
    capture_warnings();
    let program = over(&network(5), 1).seed(server_address()).join().await.unwrap();
    program.set("a", "1").await.unwrap();
    program.set("b", "2").await.unwrap();
    program.publish("news", "done").await.unwrap();

    assert_eq!(time_of_close(&program).await.as_secs(), 5);
    logged_once(&["without a data folder", "is lost | 2 | 1 | 0 | 0"]);
}

#[tokio::test(start_paused = true)]
async fn close_counts_only_the_writes_since_a_peer_has_had_all() {
    capture_warnings();
    let net = network(5);
    let server = over(&net, 0).join().await.unwrap();
    let program = over(&net, 1).seed(server.local_addr()).join().await.unwrap();
    program.set("early", "1").await.unwrap();
    sleep(Duration::from_secs(10)).await;

    net.kill(server.local_addr());
    program.set("late", "2").await.unwrap();
    assert!(time_of_close(&program).await < Duration::from_secs(10));
    logged_once(&["is lost | 1 | 0 | 0 | 0"]);
}

#[tokio::test(start_paused = true)]
async fn a_node_without_peers_or_without_writes_closes_at_once() {
    capture_warnings();
    let net = network(5);
    let alone = over(&net, 0).found().join().await.unwrap();
    alone.set("result", "42").await.unwrap();
    alone.publish("news", "done").await.unwrap();
    let reader = over(&net, 1).seed(server_address()).join().await.unwrap();

    // The last node of a mesh has nobody to wait for either.
    let first = over(&net, 2).join().await.unwrap();
    let last = over(&net, 3).seed(first.local_addr()).join().await.unwrap();
    await_members(&first, 2).await;
    first.close().await;
    sleep(Duration::from_secs(1)).await;
    last.set("result", "42").await.unwrap();

    for node in [alone, reader, last] {
        assert!(time_of_close(&node).await < Duration::from_millis(1_100), "{node:?}");
    }
    assert_eq!(take_lines(), [""; 0]);
}

#[tokio::test]
async fn a_short_program_puts_a_file_before_it_has_seen_its_mesh() {
    let folder = TempDir::new().unwrap();
    let server = on_loopback().data_dir(folder.path().join("server")).join().await.unwrap();
    let program = on_loopback().data_dir(folder.path().join("program"));
    let program = program.seed(server.local_addr()).join().await.unwrap();
    program.put_file("result", &b"contents"[..], None).await.unwrap();
    program.close().await;

    assert!(server.open_file("result").await.unwrap().next().await.unwrap().is_some());
    server.close().await;
}

#[tokio::test]
async fn a_member_that_starts_from_its_folder_delivers_values_messages_and_files() {
    let folder = TempDir::new().unwrap();
    let server = on_loopback().name("server").data_dir(folder.path().join("server"));
    let server = server.found().join().await.unwrap();
    let program = || on_loopback().data_dir(folder.path().join("program"));
    invited(program(), &server).await.close().await;

    let mut inbox = server.inbox();
    for run in 0..3 {
        let mesh = program().join().await.unwrap();
        let name = format!("result/{run}");
        let (written, sent, stored) = tokio::join!(
            mesh.set(name.clone(), "42"),
            mesh.send("server", name.clone()),
            mesh.put_file(&name, &b"contents"[..], None),
        );
        assert!(written.is_ok() && sent.is_ok() && stored.is_ok());
        mesh.close().await;

        assert!(server.get(&name).await.unwrap().is_some());
        assert_eq!(inbox.next().in_time().await.unwrap().payload, name);
        assert!(server.open_file(&name).await.unwrap().next().await.unwrap().is_some());
    }
    server.close().await;
}
