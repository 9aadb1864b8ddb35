//! One voter with its learners: what survives its loss, and what a recovery keeps and reports.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use knhk_mesh::Mesh;
use knhk_mesh::leaders::{Copies, RecoverySource};
use knhk_mesh::tasks::{NewTask, TaskState};
use knhk_mesh_core::rng::Rng;
use knhk_mesh_testkit::{InTime, eventually, problem_names};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, address};
use super::{HOUR, claim, is_taken, seconds};

pub(super) async fn copies(node: &Mesh) -> Option<Copies> {
    node.copies().await.unwrap().into_iter().next()
}

pub(super) async fn until_copies(node: &Mesh, names: &[&str]) {
    eventually(|| async { copies(node).await.is_some_and(|it| it.current == names) }).await;
}

/// An always-on node and two laptops, with round trips of 80 ms.
pub(super) async fn with_three_copies(cluster: Cluster) -> Cluster {
    cluster.net.set_one_way(|_, _, _| Duration::from_millis(40));
    for node in &cluster.nodes {
        until_copies(node, &["n0", "n1", "n2"]).await;
    }
    cluster
}

/// What the voters have acknowledged.
#[derive(Default)]
struct Acknowledged {
    added: BTreeSet<String>,
    finished: BTreeSet<String>,
    done_claims: BTreeSet<String>,
    fence: u64,
}

/// Adds and finishes tasks and claims until a request fails.
async fn work(node: Mesh, worker: usize, seen: Arc<Mutex<Acknowledged>>) -> Option<()> {
    let queue = node.queue("q");
    for number in 0.. {
        let id = format!("{worker}.{number}");
        queue.add(NewTask::new("body").id(&id)).await.ok()?;
        seen.lock().unwrap().added.insert(id.clone());
        let attempt = queue.take().await.ok()?;
        let taken = attempt.task().id.clone();
        attempt.finish(taken.clone()).await.ok()?;
        seen.lock().unwrap().finished.insert(taken);
        let claim = node.claim(&id, HOUR).await.ok()?;
        let fence = claim.fence().max(seen.lock().unwrap().fence);
        seen.lock().unwrap().fence = fence;
        claim.done().await.ok()?;
        seen.lock().unwrap().done_claims.insert(id);
    }
    None
}

#[tokio::test(start_paused = true)]
async fn nothing_that_was_acknowledged_is_lost_with_the_only_voter() {
    for seed in 0..4 {
        let cluster = with_three_copies(Cluster::without_disks("Aaa").await).await;
        let seen = Arc::new(Mutex::default());
        let nodes = cluster.nodes.iter().cycle().take(6).enumerate();
        let mut workers =
            JoinSet::from_iter(nodes.map(|(i, node)| work(node.clone(), i, Arc::clone(&seen))));
        sleep(seconds(2) + Rng::new(seed).part_of(seconds(1))).await;
        workers.shutdown().await;
        cluster.kill(0).await;
        // The laptops may have needed it as their relay.
        if seed % 2 == 1 {
            cluster.net.cut([address(2)], false);
        }
        let ada = &cluster.nodes[1];
        ada.recover_leaders(None).await.unwrap();
        let seen = std::mem::take(&mut *seen.lock().unwrap());
        assert!(seen.done_claims.len() >= 6, "seed {seed}");
        let tasks = ada.queue("q").list(None, 0, usize::MAX).await.unwrap();
        assert!(seen.added.is_subset(&tasks.iter().map(|task| task.id.clone()).collect()));
        for task in tasks.iter().filter(|task| seen.finished.contains(&task.id)) {
            assert_eq!(task.result, Some(task.id.clone().into()), "seed {seed}");
        }
        for name in &seen.done_claims {
            assert!(is_taken(ada, name).await, "seed {seed}: {name}");
        }
        assert!(claim(ada, "new").await.unwrap().fence() > seen.fence);
        assert_eq!(copies(ada).await.unwrap().recovery.unwrap().tasks, tasks.len() as u64);
    }
}

#[tokio::test(start_paused = true)]
async fn sleeping_learners_delay_one_claim_and_keep_their_logs_until_they_are_back() {
    let cluster = with_three_copies(Cluster::without_disks("Aaa").await).await;
    let [cloud, ada, _] = &cluster.nodes[..] else { unreachable!() };
    claim(cloud, "early").await.unwrap().done().await.unwrap();
    assert_eq!(copies(cloud).await.unwrap().warning, None);
    cluster.net.cut([address(0)], false);
    for (name, limit) in [("first", seconds(3)), ("second", seconds(1) / 100)] {
        let began = Instant::now();
        cloud.claim(name, HOUR).await.unwrap().done().await.unwrap();
        assert!(began.elapsed() < limit, "{name}: {:?}", began.elapsed());
    }
    sleep(seconds(40)).await;
    let alone = copies(cloud).await.unwrap();
    assert!(alone.behind.is_empty() && alone.warning.unwrap().contains("one copy, on n0"));
    assert!(!problem_names(cloud).await.contains(&"one_copy"), "laptops may sleep");
    cluster.net.heal();
    until_copies(cloud, &["n0", "n1", "n2"]).await;
    cluster.kill(0).await;
    // The user notices only later.
    sleep(seconds(130)).await;
    ada.recover_leaders(None).await.unwrap();
    assert!(is_taken(ada, "early").await && is_taken(ada, "second").await);
}

#[tokio::test(start_paused = true)]
async fn a_recovery_fetches_the_newest_copy_and_the_old_leader_merges_or_lists_the_rest() {
    let mut cluster = with_three_copies(Cluster::new("Aaa", 3, 1).await).await;
    let queue = cluster.nodes[0].queue("q");
    cluster.kill(1).await;
    // These need several parts.
    let tasks = (0..80).map(|n| NewTask::new(vec![b'x'; 4_000]).id(format!("t{n}")));
    queue.add_all(tasks.collect()).await.unwrap();
    until_copies(&cluster.nodes[0], &["n0", "n2"]).await;
    sleep(seconds(5)).await;
    cluster.net.cut([address(0)], false);
    sleep(seconds(5)).await;
    queue.take().in_time().await.unwrap().finish("a \"result\"").await.unwrap();
    queue.add(NewTask::new("only here").id("night")).await.unwrap();
    queue.add(NewTask::new(vec![0xff]).id("late")).await.unwrap();
    claim(&cluster.nodes[0], "late").await.unwrap().done().await.unwrap();
    cluster.kill(0).await;
    cluster.restart(1, true).await;
    let ada = cluster.nodes[1].clone();
    eventually(|| async { ada.status().await.unwrap().links > 0 }).await;
    ada.recover_leaders(None).await.unwrap();
    let kept = copies(&ada).await.unwrap().recovery.unwrap();
    assert_eq!((kept.source, kept.tasks), (RecoverySource::Copy("n2".into()), 80));
    assert_eq!(kept.unreached, ["n0"]);
    ada.queue("q").add(NewTask::new("another task").id("late")).await.unwrap();

    cluster.restart(0, true).await;
    let cloud = &cluster.nodes[0];
    eventually(|| async { problem_names(cloud).await == ["unmerged"] }).await;
    let told = cloud.health().await.unwrap().problems[0].to_string();
    assert!(told.contains("(tasks: 1, results: 0, done claims: 0)"), "{told}");
    let file = cluster.folder.path().join("0/unmerged.jsonl");
    let text = std::fs::read_to_string(&file).unwrap();
    let lines: Vec<serde_json::Value> =
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(lines.len() == 1 && lines[0]["body_base64"] == "/w==", "{text}");
    // It gets the vote back, with the tasks of the new group.
    until_copies(&ada, &["n0", "n1", "n2"]).await;
    eventually(|| async { cloud.queue("q").counts().await.is_ok_and(|all| all.waiting == 81) })
        .await;
    assert_eq!(cloud.queue("q").get("t0").await.unwrap().result, Some("a \"result\"".into()));
    assert!(is_taken(cloud, "late").await);
    assert!(!cluster.folder.path().join("2/unmerged.jsonl").exists());
    std::fs::remove_file(file).unwrap();
    eventually(|| async { problem_names(cloud).await.is_empty() }).await;
    eventually(|| async { !cluster.folder.path().join("0/leaders.superseded").exists() }).await;
}

#[tokio::test(start_paused = true)]
async fn two_recoveries_at_once_start_one_group() {
    for delay_ms in [0, 30, 70, 400] {
        let cluster = with_three_copies(Cluster::without_disks("Aaa").await).await;
        cluster.nodes[0].queue("q").add(NewTask::new("body")).await.unwrap();
        cluster.kill(0).await;
        let recover = async |i: usize, delay_ms| {
            sleep(Duration::from_millis(delay_ms)).await;
            let node = &cluster.nodes[i];
            // The later one may find the group working already.
            let _ = node.recover_leaders(None).await;
            node.claim("only one", HOUR).await.map(std::mem::forget).is_ok()
        };
        let (first, second) = tokio::join!(recover(1, 0), recover(2, delay_ms));
        assert!(first != second, "{delay_ms} ms");
        sleep(seconds(3)).await;
        assert_eq!(cluster.nodes[1].leaders(), cluster.nodes[2].leaders());
        assert_eq!(cluster.nodes[1].leaders()[0].epoch, 1);
        let waiting = cluster.nodes[2].queue("q").list(Some(TaskState::Waiting), 0, 9).await;
        assert_eq!(waiting.unwrap().len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn no_fence_goes_back_when_two_recoveries_meet_later() {
    let cluster = with_three_copies(Cluster::without_disks("Aaa").await).await;
    cluster.kill(0).await;
    cluster.net.cut([address(1)], false);
    let mut fence = 0;
    for (i, node) in cluster.nodes.iter().enumerate().skip(1) {
        node.recover_leaders(None).await.unwrap();
        for number in 0..3 {
            let claim = node.claim(&format!("{i}.{number}"), HOUR).await.unwrap();
            fence = fence.max(claim.fence());
            claim.done().await.unwrap();
        }
    }
    cluster.net.heal();
    let [_, ada, bob] = &cluster.nodes[..] else { unreachable!() };
    eventually(|| async { ada.leaders() == bob.leaders() }).await;
    let loser = &cluster.nodes[3 - cluster.leader_of(&ada.leaders()[0])];
    assert!(claim(loser, "new").await.unwrap().fence() > fence);
    let done = async || {
        loser.claims("").await.unwrap_or_default().into_iter().filter(|it| it.name != "new")
    };
    eventually(|| async { done().await.count() == 6 }).await;
}

#[tokio::test(start_paused = true)]
async fn a_third_laptop_replaces_a_sleeping_learner() {
    let cluster = Cluster::without_disks("Aaaa").await;
    let cloud = &cluster.nodes[0];
    eventually(|| async { copies(cloud).await.is_some_and(|it| it.current.len() == 3) }).await;
    let mut names = vec!["n0", "n1", "n2", "n3"];
    let learner = copies(cloud).await.unwrap().current.remove(1);
    let sleeper = names.iter().position(|name| *name == learner).unwrap();
    cluster.net.cut([address(sleeper)], false);
    names.remove(sleeper);
    until_copies(cloud, &names).await;
}

#[tokio::test(start_paused = true)]
async fn a_copy_is_current_only_while_its_leader_confirms_it() {
    let mut cluster = with_three_copies(Cluster::new("Aaa", 3, 1).await).await;
    for i in [1, 2] {
        cluster.kill(i).await;
    }
    cluster.nodes[0].queue("q").add(NewTask::new("night")).await.unwrap();
    cluster.kill(0).await;
    cluster.restart(1, true).await;
    let ada = &cluster.nodes[1];
    let seen = copies(ada).await.unwrap();
    assert!(seen.current.is_empty() && seen.behind == ["n0", "n1", "n2"], "{seen:?}");
    assert!(seen.warning.unwrap().contains("no leader confirms"));
    let remedy = ada.check_claims().await.unwrap().obstacle.unwrap().remedy;
    let problems = ada.health().await.unwrap().problems;
    assert!(!format!("{remedy} {}", problems[0]).contains("leaders recover"), "it is offline");
    ada.recover_leaders(None).await.unwrap();
    assert!(copies(ada).await.unwrap().recovery.unwrap().was_alone);
}

#[tokio::test(start_paused = true)]
async fn a_dead_voter_is_not_current() {
    let cluster = Cluster::without_disks("aaa").await;
    let group = cluster.complete(0, None, 3).await;
    let leader = cluster.leader_of(&group);
    let (dead, other) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.kill(dead).await;
    let is_behind = |it: Copies| it.current.len() == 2 && it.behind == [format!("n{dead}")];
    eventually(|| async { copies(&cluster.nodes[other]).await.is_some_and(is_behind) }).await;
}

#[tokio::test(start_paused = true)]
async fn a_current_copy_has_the_long_bodies_and_results_also_those_from_its_absence() {
    for absent in [false, true] {
        let mut cluster = with_three_copies(Cluster::new("Aaa", 3, 1).await).await;
        if absent {
            cluster.kill(1).await;
            until_copies(&cluster.nodes[0], &["n0", "n2"]).await;
        }
        let queue = cluster.nodes[0].queue("q");
        for n in 0..8 {
            queue.add(NewTask::new(vec![n; 5_000]).id(format!("t{n}"))).await.unwrap();
            queue.take().in_time().await.unwrap().finish(vec![n; 20_000]).await.unwrap();
        }
        if absent {
            cluster.restart(1, true).await;
            until_copies(&cluster.nodes[0], &["n0", "n1", "n2"]).await;
        }
        for i in [0, 2] {
            cluster.kill(i).await;
        }
        cluster.nodes[1].recover_leaders(None).await.unwrap();
        let queue = cluster.nodes[1].queue("q");
        for n in 0..8 {
            let task = queue.get(&format!("t{n}")).await.unwrap();
            assert_eq!(queue.read(&task.body).await.unwrap(), [n; 5_000]);
            assert_eq!(queue.read(&task.result.unwrap()).await.unwrap(), [n; 20_000]);
        }
    }
}
