//! Copies that have diverged through a recovery meet again.

use std::fs;
use std::path::Path;

use knhk_mesh::admission::Grant;
use knhk_mesh::leaders::MergeError;
use knhk_mesh::tasks::{NewTask, TaskState};
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Mesh, MeshBuilder};
use knhk_mesh_testkit::{InTime, eventually, over, problem_names, started, virtual_clock};
use tempfile::TempDir;
use tokio::time::sleep;

use super::cluster::{Cluster, address};
use super::copies::{until_copies, with_three_copies};
use super::rollback::{has_work, work};
use super::{claim, is_taken, seconds};

#[tokio::test(start_paused = true)]
async fn a_recovery_on_an_offline_laptop_undoes_nothing_that_the_others_did() {
    let cluster = with_three_copies(Cluster::new("Aaa", 3, 1).await).await;
    let [_, ada, bob] = &cluster.nodes[..] else { unreachable!() };
    for name in ["shared", "cleared"] {
        work(bob, name).await;
    }
    cluster.net.cut([address(1)], false);
    sleep(seconds(5)).await;
    ada.recover_leaders(None).await.unwrap();
    work(ada, "offline").await;
    for name in ["shared", "cleared"] {
        bob.queue(name).take().in_time().await.unwrap().finish("by bob").await.unwrap();
    }
    bob.queue("cleared").clear().await.unwrap();
    assert!(bob.reopen_claim("cleared").await.unwrap());
    work(bob, "online").await;

    cluster.net.heal();
    assert!(has_work(bob, "offline").await && has_work(ada, "online").await);
    let is_done = async || ada.queue("shared").get("waits").await.unwrap().state == TaskState::Done;
    eventually(is_done).await;
    eventually(async || ada.queue("cleared").counts().await.unwrap().total() == 0).await;
    assert!(claim(ada, "cleared").await.is_ok());
    eventually(async || !bob.has_superseded_log() && problem_names(bob).await.is_empty()).await;
    let mut changes = Vec::new();
    for node in [&cluster.nodes[0], bob] {
        changes.extend(
            ada.changes_by(node.node_id(), knhk_mesh::clock::WallMs(0), 100).await.unwrap().changes,
        );
    }
    for kind in ["task", "claim"] {
        let is_merge = |it: &&knhk_mesh::NodeChange| (it.kind, it.action) == (kind, "merged");
        assert!(changes.iter().filter(is_merge).any(|it| it.name == "online"), "{changes:?}");
    }

    assert!(!cluster.folder.path().join("2/unmerged.jsonl").exists());
    let attempt = ada.queue("online").take().in_time().await.unwrap();
    let body = ada.queue("online").read(&attempt.task().body).await.unwrap();
    assert_eq!(body, "online".repeat(6_000).as_bytes());
}

/// A founder that has finished work alone, an admin that has recovered without it, and a member.
struct Lost {
    root: TempDir,
    cloud: Box<dyn Fn() -> MeshBuilder>,
    cloud_id: knhk_mesh::identity::NodeId,
    ada: Mesh,
    bob: Mesh,
}

async fn lose_the_founder() -> Lost {
    let (root, net, clock) = (TempDir::new().unwrap(), Network::in_memory(1), virtual_clock());
    let (folder, links) = (root.path().to_owned(), net.clone());
    let node = move |i: usize| {
        let node = over(&links, i as u64).name(format!("n{i}")).bind(address(i));
        node.clock(clock.clone()).always_on(i == 0).data_dir(folder.join(i.to_string()))
    };
    let cloud = started(node(0).found().join().await.unwrap()).await;
    let invitation = cloud.invite_admin(Grant::default()).await.unwrap();
    let ada = started(node(1).invitation(invitation).join().await.unwrap()).await;
    let invitation = cloud.invite(Grant::default()).await.unwrap();
    let bob = started(node(2).invitation(invitation).join().await.unwrap()).await;
    until_copies(&ada, &["n0", "n1", "n2"]).await;
    work(&cloud, "shared").await;
    net.cut([address(0)], false);
    until_copies(&cloud, &["n0"]).await;
    work(&cloud, "night").await;
    let attempt = cloud.queue("night").take().in_time().await.unwrap();
    attempt.save_checkpoint(vec![7; 20_000]).await.unwrap();
    attempt.fail("later").await.unwrap();
    cloud.vanish().await;
    net.heal();
    ada.recover_leaders(None).await.unwrap();
    Lost { root, cloud: Box::new(move || node(0)), cloud_id: cloud.node_id(), ada, bob }
}

async fn refusal(node: &Mesh, file: &Path, text: &str) -> String {
    let other = file.with_extension("edited");
    fs::write(&other, text).unwrap();
    node.merge_unmerged(&other, None).await.unwrap_err().to_string()
}

#[tokio::test(start_paused = true)]
async fn a_retired_machine_lists_all_that_it_has_and_an_admin_merges_that() {
    let Lost { root, cloud, cloud_id, ada, bob } = lose_the_founder().await;
    ada.retire(cloud_id, None).await.unwrap();
    ada.queue("shared").clear().await.unwrap();
    let cloud = cloud().join().await.unwrap();
    eventually(|| async { problem_names(&cloud).await.contains(&"unmerged") }).await;
    cloud.close().await;
    let file = root.path().join("0/unmerged.jsonl");
    let text = fs::read_to_string(&file).unwrap();
    assert_eq!(text.lines().count(), 6, "{text}");

    assert!(matches!(bob.merge_unmerged(&file, None).await, Err(MergeError::NotAllowed)));
    assert!(refusal(&ada, &file, &text.replace("waits", "other")).await.contains("edited"));
    assert!(refusal(&ada, &file, &format!("{text}[]")).await.contains("line 7"));
    let apart = root.path().join("unmerged.jsonl");
    let tasks = text.lines().filter(|line| line.contains(r#""queue":"night""#));
    fs::write(&apart, tasks.collect::<Vec<_>>().join("\r\n")).unwrap();
    let without_contents = ada.merge_unmerged(&apart, None).await.unwrap();
    assert_eq!((without_contents.merged, without_contents.left), (0, 2));

    let merged = ada.merge_unmerged(&root.path().join("0"), None).await.unwrap();
    assert_eq!((merged.merged, merged.known, merged.left), (3, 3, 0));
    assert!(has_work(&bob, "night").await);
    let checkpoint = bob.queue("night").get("waits").await.unwrap().checkpoint.unwrap();
    assert_eq!(bob.queue("night").read(&checkpoint).await.unwrap(), vec![7; 20_000]);
    assert_eq!(ada.queue("shared").counts().await.unwrap().done, 0);

    ada.queue("night").take().in_time().await.unwrap().finish("").await.unwrap();
    ada.queue("night").clear().await.unwrap();
    let again = ada.merge_unmerged(&file, None).await.unwrap();
    assert_eq!((again.merged, again.known), (0, 6), "what was cleared stays so");
}

#[tokio::test(start_paused = true)]
async fn nothing_of_a_denied_machine_is_merged() {
    let Lost { root, cloud, cloud_id, ada, .. } = lose_the_founder().await;
    ada.retire(cloud_id, None).await.unwrap();
    let cloud = cloud().join().await.unwrap();
    eventually(|| async { problem_names(&cloud).await.contains(&"unmerged") }).await;
    ada.deny(ada.sign_denial(cloud_id, true).await.unwrap()).await.unwrap();
    let refused = ada.merge_unmerged(&root.path().join("0"), None).await;
    assert!(matches!(refused, Err(MergeError::Excluded(_))), "{refused:?}");
    assert!(ada.queue("night").get("done").await.is_err() && !is_taken(&ada, "night").await);
}

#[tokio::test(start_paused = true)]
async fn a_file_without_records_adds_its_tasks_and_claims_but_no_unsigned_result() {
    let cluster = Cluster::new("a", 1, 1).await;
    let (node, file) = (&cluster.nodes[0], cluster.folder.path().join("unmerged.jsonl"));
    let lines = [
        r#"{"kind":"claim","region":"","name":"deploy"}"#,
        r#"{"kind":"result","queue":"q","id":"a","state":"done","body":"a","result":"r"}"#,
        r#"{"kind":"task","queue":"q","id":"b","state":"waiting","body_base64":"/w=="}"#,
    ];
    fs::write(&file, lines.join("\n")).unwrap();
    node.queue("q").add(NewTask::new("a").id("a")).await.unwrap();
    for expected in [(2, 0, 1), (0, 2, 1)] {
        let merged = node.merge_unmerged(&file, None).await.unwrap();
        assert_eq!((merged.merged, merged.known, merged.left), expected);
    }
    assert_eq!(node.queue("q").counts().await.unwrap().waiting, 2);
    assert_eq!(node.queue("q").get("b").await.unwrap().body, vec![0xff].into());
    assert!(is_taken(node, "deploy").await);
}
