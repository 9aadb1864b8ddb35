//! When a member that began with an empty disk is ready, and what it says until then.

use std::time::Duration;

use knhk_mesh::Warning;
use knhk_mesh::admission::{NEVER, NodeSecret};
use knhk_mesh::health::Health;
use knhk_mesh::identity::Keypair;
use knhk_mesh::storage::backup::{Keys, Trust, restore_with_keys};
use knhk_mesh::tasks::{NewTask, Payload, Purpose, TaskError};
use knhk_mesh_explore::cluster::Cluster;
use knhk_mesh_explore::network::LineFault;
use knhk_mesh_explore::node::Node;
use knhk_mesh_explore::plan::Layout;
use knhk_mesh_explore::rules::ROLLOUTS_LOSE_NOTHING;
use tokio::time::sleep;

use crate::voters::noise;

const SECOND: Duration = Duration::from_secs(1);
const NARROW: LineFault = LineFault::BytesPerSecond(50_000);

async fn start_fleet() -> &'static Cluster {
    start_fleet_of(&["n0", "n1", "n2"]).await
}

async fn start_fleet_of(names: &[&str]) -> &'static Cluster {
    let cluster = Cluster::new(Layout::of(names.len()));
    let operator = Keypair::from_secret(&[1; 32]);
    for secret in NodeSecret::found(&operator, names, NEVER).unwrap() {
        cluster.add_with_secret(secret);
    }
    for node in cluster.members() {
        until(node, Health::is_ready).await;
    }
    cluster
}

async fn health(node: &Node) -> Health {
    node.until_running().await;
    node.call(|mesh| async move { mesh.health().await }).await.unwrap()
}

async fn check(node: &Node, is_wanted: fn(&Health) -> bool) -> Result<(), String> {
    let health = health(node).await;
    if is_wanted(&health) { Ok(()) } else { Err(format!("{health:?}")) }
}

async fn until(node: &Node, is_wanted: fn(&Health) -> bool) {
    ROLLOUTS_LOSE_NOTHING.eventually(|| check(node, is_wanted)).await;
}

fn warnings(health: &Health) -> Vec<&'static str> {
    health.warnings.iter().map(Warning::name).collect()
}

/// Checks that only the initial sync keeps `node` unready, and that its text has `words`.
async fn assert_lacks(node: &Node, words: &str) {
    let health = health(node).await;
    let said = health.initial_sync().map(ToString::to_string).unwrap_or_default();
    assert!(!health.is_ready() && said.contains(words), "{health:?}");
}

/// Stores a file of 2 MB at node 0. Returns its other holder, and the node without a copy.
async fn put_file(cluster: &Cluster) -> [&'static Node; 2] {
    let stored = cluster
        .node(0)
        .call(|mesh| async move { mesh.put_file("model", &noise(0, 2_000_000)[..], None).await });
    assert_eq!(stored.await.unwrap().shortfall, None);
    sleep(10 * SECOND).await;

    let files = cluster.node(0).call(|mesh| async move { mesh.files("").await }).await.unwrap();
    let [one, two] = [1, 2].map(|number| cluster.node(number));
    if files[0].holders.contains(one.id.get().unwrap()) { [one, two] } else { [two, one] }
}

async fn replace_disk(node: &Node) {
    let _down = node.keep_down();
    node.stop().await;
    node.machine.erase_disk().unwrap();
}

simulated!(a_new_disk_is_unready_across_a_restart_until_each_file_has_two_holders, 2, slow_file);
async fn slow_file() {
    let cluster = start_fleet().await;
    put_file(cluster).await;
    let _lines = [0, 1, 2].map(|number| cluster.lines.impair(&[number], NARROW));
    let new = cluster.node(0);
    replace_disk(new).await;

    sleep(20 * SECOND).await;
    assert_lacks(new, "1 file (2.0 MB) whose only copy is on n").await;
    assert_eq!(health(new).await.problems, [], "it is no problem");
    new.cut_power();
    sleep(10 * SECOND).await;
    assert_lacks(new, "1 file").await;

    until(new, Health::is_ready).await;
    sleep(SECOND).await;
    let files = new.call(|mesh| async move { mesh.files("").await }).await.unwrap();
    assert!(files[0].holders.len() >= 2, "{files:?}");
    assert!(!new.folder.join("initial-sync").exists());
}

simulated!(a_file_without_a_running_holder_is_a_warning_until_that_returns, 2, offline_holder);
async fn offline_holder() {
    let cluster = start_fleet().await;
    let [holder, third] = put_file(cluster).await;
    let new = cluster.node(0);

    // The voters get the new log first, so that they keep their majority.
    let narrow = cluster.lines.impair(&[holder.number], NARROW);
    replace_disk(new).await;
    sleep(20 * SECOND).await;
    let down = holder.keep_down();
    holder.kill();
    for node in [new, third] {
        until(node, |it| it.is_ready() && warnings(it).contains(&"files_without_holder")).await;
    }

    drop(down);
    until(new, |health| health.initial_sync().is_some()).await;
    drop(narrow);
    for node in [new, third] {
        until(node, |health| health.is_ready() && health.warnings.is_empty()).await;
    }
}

simulated!(a_new_disk_tells_how_much_of_the_tasks_has_arrived, 2, slow_tasks);
async fn slow_tasks() {
    let cluster = start_fleet().await;
    let added = cluster.node(0).call(|mesh| async move {
        mesh.queue("q").add_all((0..600).map(|it| NewTask::new(noise(it, 4_000))).collect()).await
    });
    added.await.unwrap();
    let new = cluster.node(1);
    let _line = cluster.lines.impair(&[new.number], NARROW);
    replace_disk(new).await;

    sleep(25 * SECOND).await;
    assert_lacks(new, "its copy of tasks and claims: n").await;
    assert_lacks(new, " has sent ").await;
    until(new, Health::is_ready).await;

    // Its copy is the only one that is left.
    let _down = [0, 2].map(|number| cluster.node(number).keep_down());
    cluster.node(0).kill();
    cluster.node(2).kill();
    sleep(10 * SECOND).await;
    let counts = new.call(|mesh| async move {
        let operator = Keypair::from_secret(&[1; 32]);
        mesh.recover_leaders(Some(&operator)).await.unwrap();
        mesh.queue("q").counts().await
    });
    assert_eq!(counts.await.unwrap().waiting, 600);
}

simulated!(a_new_disk_gets_its_first_tasks_as_soon_while_the_mesh_commits, 2, busy_search);
async fn busy_search() {
    let cluster = start_fleet().await;
    let added = cluster.node(0).call(|mesh| async move {
        mesh.queue("q").add_all((0..600).map(|it| NewTask::new(noise(it, 4_000))).collect()).await
    });
    added.await.unwrap();
    let new = cluster.node(1);
    let _line = cluster.lines.impair(&[new.number], NARROW);
    replace_disk(new).await;

    // Each commit sends a heartbeat, which the empty log takes.
    let busy = cluster.node(0).call(|mesh| async move {
        for number in 0..250 {
            mesh.queue("small").add_all(vec![NewTask::new(noise(number, 8))]).await?;
            sleep(SECOND / 10).await;
        }
        Ok::<_, TaskError>(())
    });
    busy.await.unwrap();
    assert_lacks(new, " has sent ").await;
}

simulated!(a_further_member_is_ready_at_once_although_the_others_hold_data, 2, further_member);
async fn further_member() {
    let cluster = Cluster::start(Layout::of(3)).await;
    cluster.until_copied().await;
    put_file(cluster).await;

    let _line = cluster.lines.impair(&[3], NARROW);
    let new = cluster.add(false);
    new.until_running().await;
    sleep(8 * SECOND).await;
    let health = health(new).await;
    assert!(health.is_ready() && health.warnings.is_empty(), "{health:?}");
}

simulated!(a_restored_disk_is_unready_until_it_has_what_came_after_its_backup, 2, restored);
async fn restored() {
    let cluster = start_fleet().await;
    let node = cluster.node(0);
    let backup = node.folder.join("backup");
    let to = backup.clone();
    node.call(|mesh| async move { mesh.back_up_with(to, Keys::Included).await }).await.unwrap();
    std::fs::copy(backup, "backup").unwrap();
    put_file(cluster).await;

    let _lines = [0, 1, 2].map(|number| cluster.lines.impair(&[number], NARROW));
    let down = node.keep_down();
    replace_disk(node).await;
    restore_with_keys("backup".as_ref(), &node.folder, Trust::AskPeers).unwrap();
    drop(down);

    sleep(25 * SECOND).await;
    assert_lacks(node, "1 file").await;
    until(node, Health::is_ready).await;
}

simulated!(a_new_disk_waits_for_a_spare_member_that_has_taken_its_seat, 3, spare_member);
async fn spare_member() {
    let cluster = start_fleet_of(&["n0", "n1", "n2", "n3", "n4"]).await;
    cluster.until_copied().await;
    let added = cluster
        .node(0)
        .call(|mesh| async move { mesh.queue("q").add(NewTask::new(noise(0, 3_000_000))).await });
    added.await.unwrap();
    sleep(10 * SECOND).await;
    let group = cluster.node(0).call(|mesh| async move { mesh.leaders().pop().ok_or("none") });
    let ids = group.await.unwrap().voters;
    let mut voters = cluster.members();
    voters.retain(|node| ids.contains(node.id.get().unwrap()));

    let lines = [0, 1, 2, 3, 4].map(|number| cluster.lines.impair(&[number], NARROW));
    for node in voters {
        replace_disk(node).await;
        ROLLOUTS_LOSE_NOTHING.within(400 * SECOND, || check(node, Health::is_ready)).await;
    }

    drop(lines);
    let body = cluster.node(0).call(|mesh| async move {
        let queue = mesh.queue("q");
        let attempt = queue.take().await?;
        queue.read(&attempt.task().body).await
    });
    assert!(body.await.unwrap() == noise(0, 3_000_000));
}

simulated!(entries_for_a_lost_log_do_not_keep_the_new_one_from_catching_up, 2, lost_log);
async fn lost_log() {
    let cluster = start_fleet().await;
    cluster.until_copied().await;
    let leader = cluster.leader().await.unwrap();
    let new = cluster.node((leader.number + 1) % 3);

    let down = new.keep_down();
    replace_disk(new).await;
    let added = leader.call(|mesh| async move {
        mesh.queue("q").add_all((0..500).map(|it| NewTask::new(noise(it, 4_000))).collect()).await
    });
    added.await.unwrap();

    // The tasks alone need 40 s on this line.
    let _line = cluster.lines.impair(&[new.number], NARROW);
    drop(down);
    until(new, Health::is_ready).await;
}

simulated!(a_new_disk_waits_until_the_voters_have_the_latest_long_results, 2, latest_results);
async fn latest_results() {
    const TASKS: usize = 16;
    const RESULT_BYTES: usize = 100_000;

    let cluster = start_fleet_of(&["n0", "n1", "n2", "n3", "n4"]).await;
    cluster.until_copied().await;
    sleep(10 * SECOND).await;
    let group = cluster.node(0).call(|mesh| async move { mesh.leaders().pop().ok_or("none") });
    let ids = group.await.unwrap().voters;
    let (voters, others): (Vec<_>, Vec<_>) =
        cluster.members().into_iter().partition(|node| ids.contains(node.id.get().unwrap()));
    let [worker, new] = others[..] else { panic!("there are {} voters", voters.len()) };

    // The hashes put the second copies of some results on the other member without a vote.
    let stored = worker.call(|mesh| async move {
        let queue = mesh.queue("q");
        let mut stored = Vec::new();
        for number in 0..TASKS {
            queue.add(NewTask::new("x").id(number.to_string())).await.unwrap();
            let attempt = queue.take().await.unwrap();
            let mut result = queue.create_payload(Purpose::Result).await.unwrap();
            result.write(&noise(number, RESULT_BYTES)).await.unwrap();
            stored.push((attempt, result.finish().await.unwrap().file.name));
        }
        Ok::<_, String>(stored)
    });
    let stored = stored.await.unwrap();

    let finished = worker.call(|_| async move {
        for (attempt, name) in stored {
            attempt.finish(Payload::File(name)).await?;
        }
        Ok::<_, TaskError>(())
    });
    finished.await.unwrap();

    // The voters have not begun to fetch, and the leader has not found out that they lag.
    let lines = Vec::from_iter(voters.iter().map(|it| cluster.lines.impair(&[it.number], NARROW)));
    replace_disk(new).await;
    ROLLOUTS_LOSE_NOTHING.within(400 * SECOND, || check(new, Health::is_ready)).await;

    let _down = worker.keep_down();
    worker.kill();
    drop(lines);
    for number in 0..TASKS {
        let result = new.call(move |mesh| async move {
            let queue = mesh.queue("q");
            queue.read(&queue.get(&number.to_string()).await?.result.unwrap()).await
        });
        assert!(result.await.unwrap() == noise(number, RESULT_BYTES));
    }
}
