//! Acknowledged writes survive a restart and `kill -9`.
#[allow(dead_code, reason = "its main is not called here")]
#[path = "../examples/durable.rs"]
mod durable;

use knhk_mesh_testkit::{Run, eventually, on, program};
use std::collections::HashMap;
use std::process::Stdio;
use std::time::Duration;
use tempfile::TempDir;

use knhk_mesh::transport::memory::MemoryHub;
use knhk_mesh::{JoinError, MeshBuilder};

fn durable_node(folder: &TempDir) -> MeshBuilder {
    on(&MemoryHub::new(), 1).data_dir(folder.path())
}

#[tokio::test]
async fn acknowledged_writes_survive_a_restart() {
    let folder = TempDir::new().unwrap();
    let first = durable_node(&folder).join().await.unwrap();
    first.set("color", "red").await.unwrap();
    first.set("gone", "soon").await.unwrap();
    first.delete("gone").await.unwrap();
    first.incr("total", 3).await.unwrap();
    first.add("team", "ada").await.unwrap();
    let id = first.node_id();
    let before = first.status().await.unwrap().incarnation;
    first.close().await;

    let second = durable_node(&folder).join().await.unwrap();
    assert_eq!(second.node_id(), id);
    assert_eq!(second.get("color").await.unwrap().unwrap().value, "red");
    assert_eq!(second.get("gone").await.unwrap(), None);
    assert_eq!(second.counter("total").await.unwrap(), Some(3));
    assert_eq!(second.members("team").await.unwrap(), ["ada"]);
    assert!(second.status().await.unwrap().incarnation > before);
    second.incr("total", 1).await.unwrap();
    assert_eq!(second.counter("total").await.unwrap(), Some(4));
    second.close().await;
}

#[tokio::test(start_paused = true)]
async fn former_peers_find_each_other_without_a_seed() {
    let hub = MemoryHub::new();
    let folders = [TempDir::new().unwrap(), TempDir::new().unwrap()];
    let seed = on(&hub, 9).join().await.unwrap();
    let at = seed.local_addr();
    let mut nodes = Vec::new();
    let node = |i: usize| {
        let node = on(&hub, 1 + i as u64).data_dir(folders[i].path()).seed(at);
        node.bind(([127, 0, 0, 1], 7_001 + i as u16)).join()
    };
    for i in 0..2 {
        nodes.push(node(i).await.unwrap());
    }
    for node in &nodes {
        eventually(|| async { node.status().await.unwrap().links == 2 }).await;
    }
    for folder in &folders {
        eventually(|| async { folder.path().join("peers").exists() }).await;
    }
    seed.close().await;
    for node in nodes.drain(..) {
        node.close().await;
    }
    for i in 0..2 {
        nodes.push(node(i).await.unwrap());
    }
    nodes[0].set("k", "v").await.unwrap();
    eventually(|| async { nodes[1].get("k").await.unwrap().is_some() }).await;
}

#[tokio::test]
async fn a_node_without_a_seed_dials_its_former_peers_at_once() {
    let hub = MemoryHub::new();
    let folder = TempDir::new().unwrap();
    let peer = on(&hub, 1).join().await.unwrap();
    // A node writes this file after some seconds.
    let line = format!("{} {}\n", peer.node_id(), peer.local_addr());
    std::fs::write(folder.path().join("peers"), line).unwrap();
    let node = on(&hub, 2).data_dir(folder.path()).join().await.unwrap();
    let linked = eventually(|| async { node.status().await.unwrap().links == 1 });
    // The next attempt would be after five seconds.
    tokio::time::timeout(Duration::from_secs(4), linked).await.unwrap();
}

#[tokio::test]
async fn a_folder_serves_one_node_at_a_time() {
    let folder = TempDir::new().unwrap();
    let first = durable_node(&folder).join().await.unwrap();
    let second = durable_node(&folder).join().await;
    assert!(matches!(second, Err(JoinError::Store(_))), "{second:?}");
    first.close().await;
    durable_node(&folder).join().await.unwrap().close().await;
}

/// Where the killed process of the test below keeps its state.
const FOLDER: &str = "KNHK_MESH_TEST_FOLDER";

#[tokio::test]
#[ignore = "the entry point of the child process that the next test kills"]
async fn writer_to_be_killed() {
    let folder = std::env::var_os(FOLDER).unwrap();
    durable::write_for_ever(knhk_mesh_testkit::on_loopback().data_dir(folder)).await.unwrap();
}

/// Runs the writer until `lines` writes are acknowledged, kills it, and returns what it printed.
fn write_and_kill(folder: &TempDir, lines: usize) -> Vec<String> {
    let mut child = program(std::env::current_exe().unwrap())
        .args(["--exact", "restart::writer_to_be_killed", "--ignored", "--nocapture"])
        .env(FOLDER, folder.path())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .start();
    let mut out = child.take_stdout();
    let mut printed: Vec<String> = std::iter::from_fn(|| out.line()).take(lines).collect();
    child.kill();
    // These were acknowledged before the signal arrived. The last line may be cut off.
    printed.extend(std::iter::from_fn(|| out.line()));
    printed
}

#[tokio::test]
async fn acknowledged_writes_survive_kill_9() {
    let folder = TempDir::new().unwrap();
    let mut newest: HashMap<String, u64> = HashMap::new();
    let mut total = 0;
    let mut incarnation = None;
    for lines in [120, 41] {
        newest.clear();
        for line in write_and_kill(&folder, lines) {
            let words: Vec<&str> = line.split(' ').collect();
            match words[..] {
                ["set", key, value] => drop(newest.insert(key.into(), value.parse().unwrap())),
                ["incr", value] => total = value.parse::<i128>().unwrap(),
                _ => {}
            }
        }
        assert!(!newest.is_empty() && total > 0);
        let node = durable_node(&folder).join().await.unwrap();
        for (key, value) in &newest {
            // One more write may have reached the disk without its acknowledgement being read.
            let found = node.get(key).await.unwrap().unwrap().value;
            let found: u64 = std::str::from_utf8(&found).unwrap().parse().unwrap();
            assert!(found == *value || found == *value + 50, "{key}: {value}, found {found}");
        }
        let counted = node.counter("total").await.unwrap().unwrap();
        assert!(counted == total || counted == total + 1, "{total}, found {counted}");
        let status = node.status().await.unwrap();
        assert!(Some(status.incarnation) > incarnation);
        incarnation = Some(status.incarnation);
        node.close().await;
    }
}

#[test]
fn a_start_does_not_wait_for_a_node_with_its_address_on_another_network() {
    let runtime = || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_all().start_paused(true).build().unwrap()
    };
    let start = async || {
        let began = tokio::time::Instant::now();
        let node = on(&MemoryHub::new(), 1).bind(([127, 0, 0, 1], 2_999)).join().await.unwrap();
        (node, began.elapsed())
    };

    // This node cannot finish stopping, because its runtime no longer runs.
    let halted = runtime();
    let (dropped, _) = halted.block_on(start());
    drop(dropped);

    let (_node, waited) = runtime().block_on(start());
    assert!(waited < Duration::from_secs(1), "{waited:?}");
}
