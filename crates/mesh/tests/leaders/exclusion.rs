//! Members with limited rights, frozen and denied members, and the tasks of regions.

use knhk_mesh::admission::Denial;
use knhk_mesh::leaders::Action;
use knhk_mesh::tasks::{NewTask, TaskAction, TaskError, TaskState};
use knhk_mesh::{Rights, key_file};
use knhk_mesh_testkit::{agree, started};
use tempfile::TempDir;

use super::*;

async fn founder(net: &Network, folder: &TempDir) -> Mesh {
    let node = over(net, 0).always_on(true).region("us").data_dir(folder.path());
    let node = started(node.found().join().await.unwrap()).await;
    eventually(|| async { node.claims("").await.is_ok() }).await;
    node
}

/// Joins a member that has these rights, or all, and does not check them itself.
async fn member(net: &Network, ada: &Mesh, (number, region): (u64, &str), allow: &[&str]) -> Mesh {
    let rights = match allow {
        [] => Rights::all(),
        _ => Rights::only(allow.iter().map(|right| right.parse().unwrap())).unwrap(),
    };
    let invitation = ada.invite_limited_ephemeral(Grant::default(), rights).await.unwrap();
    let node = over(net, number).region(region).invitation(invitation).join().await.unwrap();
    node.ignore_own_rights().await.unwrap();
    agree(&[ada.clone(), node.clone()]).await;
    eventually(|| async { node.claims("").await.is_ok() }).await;
    node
}

#[track_caller]
fn lacks<T>(right: &str, result: Result<T, impl ToString>) {
    let error = result.err().map(|error| error.to_string());
    assert_eq!(error, Some(format!("the right `{right}` is missing")));
}

#[tokio::test(start_paused = true)]
async fn the_leader_names_the_right_that_a_request_lacks() {
    let (net, folder) = (Network::in_memory(1), TempDir::new().unwrap());
    let ada = founder(&net, &folder).await;
    let allow = ["add:q", "claim:ci/*", "claim:path:shop/src*"];
    let ci = member(&net, &ada, (1, "us"), &allow).await;
    let (queue, take) = (ci.queue("q"), Action::Take(HOUR));
    ada.queue("q").add(NewTask::new("x").id("of-ada")).await.unwrap();
    lacks("add:other", ci.queue("other").add(NewTask::new("x")).await);
    lacks("work:q", queue.take().await);
    lacks("work:q", queue.act("of-ada", TaskAction::Release(1)).await);
    lacks("manage:q", queue.act("of-ada", TaskAction::Cancel).await);
    ada.queue("q").act("of-ada", TaskAction::Cancel).await.unwrap();
    lacks("manage:q", queue.act("of-ada", TaskAction::Retry).await);
    lacks("manage:q", queue.clear().await);
    queue.add(NewTask::new("x").id("own")).await.unwrap();
    for action in [TaskAction::Cancel, TaskAction::Retry, TaskAction::Cancel] {
        queue.act("own", action).await.unwrap();
    }
    assert_eq!(queue.clear().await.unwrap(), 1);
    assert_eq!(queue.get("of-ada").await.unwrap().state, TaskState::Cancelled);

    let (refused, granted) = tokio::join!(ci.claim("deploy", HOUR), ci.claim("ci/1", HOUR));
    lacks("claim:deploy", refused);
    granted.unwrap().done().await.unwrap();
    lacks("claim:deploy", ci.claim("deploy", HOUR).await);
    lacks("claim:deploy", ci.reopen_claim("deploy").await);
    lacks("claim:path:shop/tests", ci.act_on_paths("shop", &["src/a", "tests"], 1, take).await);
    ci.act_on_paths("shop", &["src/a"], 1, take).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_tasks_of_a_frozen_member_are_hidden_and_only_an_admin_revokes_its_claims() {
    let (net, folder) = (Network::in_memory(1), TempDir::new().unwrap());
    let ada = founder(&net, &folder).await;
    let bob = member(&net, &ada, (1, "us"), &[]).await;
    let ci = member(&net, &ada, (2, "us"), &[]).await;
    let (queue, id) = (bob.queue("q"), ci.node_id());
    ci.set("k", "v").await.unwrap();
    ci.queue("q").add_all(vec![NewTask::new("bad"); 1_000]).await.unwrap();
    ci.queue("own").add(NewTask::new("bad")).await.unwrap();
    queue.add(NewTask::new("good")).await.unwrap();
    let fence = ci.act_on_claim("deploy", 1, Action::Take(HOUR)).await.unwrap().unwrap();
    let running = queue.take().await.unwrap();
    assert_eq!(ada.revoke_claim("deploy", fence).await, Err(ClaimError::NotRevocable));

    ada.freeze(id, None).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    let queues = bob.queues().await.unwrap();
    assert_eq!(Vec::from_iter(queues.iter().map(|it| (&it.0[..], it.1.total()))), [("q", 1)]);
    assert_eq!(queue.list(None, 0, usize::MAX).await.unwrap().len(), 1);
    assert!(matches!(running.finish("late").await, Err(TaskError::Lost)));
    let all = bob.changes_by(id, WallMs(0), usize::MAX).await.unwrap();
    let count = |action| all.changes.iter().filter(|change| change.action == action).count();
    assert_eq!((["written", "added", "held"].map(count), all.is_truncated), ([1, 1_001, 1], false));
    let newest = bob.changes_by(id, WallMs(0), 400).await.unwrap();
    assert!(newest.is_truncated && newest.changes.len() == 400);

    ada.unfreeze(id, None).await.unwrap();
    eventually(|| async { queue.counts().await.unwrap().ready == 1_001 }).await;
    let key = key_file::load(&folder.path().join("operator.key")).unwrap();
    ada.freeze(id, None).await.unwrap();
    ada.deny(Denial::sign(&key, &ada.mesh_id(), id, WallMs(1))).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    assert_eq!(queue.take().await.unwrap().task().body, "good".into());
    assert!(matches!(bob.claim("deploy", HOUR).await, Err(ClaimError::Taken(_))));
    assert_eq!(bob.revoke_claim("deploy", fence).await, Err(ClaimError::NotRevocable));
    ada.revoke_claim("deploy", fence).await.unwrap();
    assert!(bob.claim("deploy", HOUR).await.unwrap().fence() > fence);
}

fn is_on_disk(folder: &std::path::Path, text: &str) -> bool {
    let files = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let mut contents = files.filter_map(|file| std::fs::read(file).ok());
    contents.any(|bytes| String::from_utf8_lossy(&bytes).contains(text))
}

#[tokio::test(start_paused = true)]
async fn a_region_without_a_member_that_may_lead_has_no_tasks() {
    let (net, folder) = (Network::in_memory(1), TempDir::new().unwrap());
    let ada = founder(&net, &folder).await;
    let eu = member(&net, &ada, (1, "eu"), &[]).await;
    let refused = eu.region().queue("q").add(NewTask::new("only-for-eu")).await;
    assert!(matches!(refused, Err(TaskError::Leaders(ClaimError::NoRegionLeaders))), "{refused:?}");
    eu.queue("q").add(NewTask::new("for-all")).await.unwrap();
    assert!(is_on_disk(folder.path(), "for-all") && !is_on_disk(folder.path(), "only-for-eu"));
    eu.region().claim("still-works", HOUR).await.unwrap().done().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_member_of_another_region_gets_a_log_without_the_tasks_of_the_first() {
    let mut cluster = Cluster::new("Ab", 1, 1).await;
    let (queue, shared) = (cluster.nodes[0].region().queue("q"), cluster.nodes[0].queue("q"));
    eventually(|| async { queue.add(NewTask::new("only-for-a").id("t")).await.is_ok() }).await;
    shared.add(NewTask::new("for-all")).await.unwrap();
    cluster.add().await;
    let near = cluster.nodes[1].region().queue("q");
    eventually(|| async { near.add(NewTask::new("only-for-b").id("t")).await.is_ok() }).await;
    let folder = |node: usize| cluster.folder.path().join(node.to_string());
    sleep(Duration::from_secs(10)).await;
    eventually(|| async { is_on_disk(&folder(1), "for-all") }).await;
    assert!(!is_on_disk(&folder(1), "only-for-a") && !is_on_disk(&folder(0), "only-for-b"));
    assert_eq!(queue.get("t").await.unwrap().body, "only-for-a".into());
}

#[tokio::test(start_paused = true)]
async fn the_names_of_claims_reach_no_disk_in_another_region() {
    let mut cluster = Cluster::new("aaabc", 3, 1).await;
    cluster.complete(0, None, 3).await;
    let home = cluster.nodes[1].region();
    let mut held = claim(&home, "only-for-a/held").await.unwrap();
    claim(&home, "only-for-a/done").await.unwrap().done().await.unwrap();
    claim(&home, "only-for-a/released").await.unwrap().release().await.unwrap();
    let _shared = claim(&cluster.nodes[1], "for-all").await.unwrap();

    // This claim is made before its region has a group.
    cluster.add().await;
    let _early = claim(&cluster.nodes[3].region(), "only-for-b").await.unwrap();
    let folders = Vec::from_iter((0..5).map(|node| cluster.folder.path().join(node.to_string())));
    sleep(seconds(10)).await;
    eventually(|| async { is_on_disk(&folders[3], "for-all") }).await;
    held.renew().await.unwrap();
    assert!(is_taken(&home, "only-for-a/done").await);

    // The next leader may be a voter that still has the old entries.
    cluster.kill(cluster.leader_of(&cluster.complete(1, None, 3).await)).await;
    cluster.add().await;
    sleep(seconds(10)).await;
    eventually(|| async { is_on_disk(&folders[4], "for-all") }).await;
    assert!(!folders[3..].iter().any(|folder| is_on_disk(folder, "only-for-a")));
    assert!(!folders[..3].iter().any(|folder| is_on_disk(folder, "only-for-b")));
}
