//! What a member that returns after a recovery adds to the queues by itself, and what it lists.

use std::time::Duration;

use knhk_mesh::Mesh;
use knhk_mesh::storage::backup::{Keys, Trust, restore_with_keys};
use knhk_mesh::tasks::{NewTask, TaskAction, TaskError, TaskState};
use knhk_mesh_explore::cluster::Cluster;
use knhk_mesh_explore::merges::Divergence;
use knhk_mesh_explore::network::LineFault;
use knhk_mesh_explore::node::Node;
use knhk_mesh_explore::plan::Layout;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);

/// Node 0 is the only voter, and the others are its learners.
async fn start(nodes: usize, protocol: u8) -> &'static Cluster {
    let layout = Layout { has_one_voter: true, protocol, ..Layout::of(nodes) };
    let cluster = Cluster::start(layout).await;
    sleep(10 * SECOND).await;
    cluster.until_copied().await;
    cluster
}

fn task(id: &str) -> NewTask {
    NewTask::new("").id(id)
}

async fn recover(node: &Node) {
    node.call(|mesh| async move { mesh.recover_leaders(None).await }).await.unwrap();
}

async fn ids(node: &Node, state: TaskState) -> Vec<String> {
    let tasks = node.call(|mesh| async move { mesh.queue("q").list(Some(state), 0, 100).await });
    tasks.await.unwrap().into_iter().map(|task| task.id).collect()
}

/// The ids of the tasks in the list of `node`.
fn listed(node: &Node) -> Vec<String> {
    let list = std::fs::read_to_string(node.folder.join("unmerged.jsonl")).unwrap_or_default();
    let ids = list.lines().filter_map(|line| line.split(r#""id":""#).nth(1)?.split('"').next());
    ids.map(String::from).collect()
}

/// Runs the next task of the queue.
async fn finish_next(mesh: &Mesh) -> Result<(), TaskError> {
    mesh.queue("q").take().await?.finish("").await
}

simulated!(each_case_of_the_search_is_played_and_holds, 3, cases_of_the_search);
async fn cases_of_the_search() {
    check_cases(8, 8).await;
}

simulated!(unfinished_tasks_are_merged_at_protocol_version_7_too, 1, cases_at_version_7);
async fn cases_at_version_7() {
    check_cases(7, 7).await;
}

async fn check_cases(protocol: u8, cases: usize) {
    let cluster = start(3, protocol).await;
    let divergence = Divergence::run(cluster, cluster.node(0), cluster.node(1), true).await;
    sleep(60 * SECOND).await;

    assert_eq!(divergence.cases.len(), cases, "{:?}", divergence.cases);
    divergence.check(cluster).await;

    // The conflicts of `CancelledParent`, `SameId` and `Retried`.
    assert_eq!(listed(cluster.node(0)), ["subtask", "task", "next", "task"]);
}

simulated!(a_clear_in_either_group_stops_only_what_depends_on_an_unknown_end, 1, clears);
async fn clears() {
    let cluster = start(2, 8).await;
    let [old, new] = [0, 1].map(|number| cluster.node(number));
    let shared = old.call(|mesh| async move {
        mesh.queue("q").add_all(["reused", "ran", "cancelled"].map(task).into()).await?;
        finish_next(&mesh).await
    });
    shared.await.unwrap();

    let cut = cluster.lines.impair(&[new.number], LineFault::Cut);
    let at_old = old.call(|mesh| async move {
        let queue = mesh.queue("q");
        finish_next(&mesh).await?;
        queue.add(task("follows").after("ran")).await?;
        queue.add_all(vec![task("next").after("cancelled"), task("last").after("next")]).await?;
        queue.clear().await?;
        queue.add(task("reused")).await
    });
    at_old.await.unwrap();

    recover(new).await;
    let at_new = new.call(|mesh| async move {
        finish_next(&mesh).await?;
        mesh.queue("q").act("cancelled", TaskAction::Cancel).await?;
        mesh.queue("q").clear().await
    });
    at_new.await.unwrap();
    drop(cut);
    sleep(60 * SECOND).await;

    assert_eq!(ids(new, TaskState::Waiting).await, ["follows", "reused"]);
    assert_eq!(listed(old), ["next", "last"]);
}

simulated!(a_merged_task_has_its_steps_and_its_wait, 1, steps_and_waits);
async fn steps_and_waits() {
    let cluster = start(2, 8).await;
    let [old, new] = [0, 1].map(|number| cluster.node(number));
    let cut = cluster.lines.impair(&[new.number], LineFault::Cut);
    let at_old = old.call(|mesh| async move {
        let queue = mesh.queue("q");
        queue.add(task("agent")).await?;
        let attempt = queue.take().await?;
        queue.save_step("agent", attempt.task().fence, "paid", vec![7; 9_000]).await?;
        queue.signal("agent", "approval", "yes").await
    });
    at_old.await.unwrap();
    recover(new).await;
    drop(cut);
    sleep(60 * SECOND).await;

    let steps = new.call(|mesh| async move {
        let queue = mesh.queue("q");
        let attempt = queue.take().await?;
        queue.steps(&attempt.task().id).await
    });
    assert_eq!(steps.await.unwrap().len(), 2);
    assert!(listed(old).is_empty());
}

simulated!(a_task_with_a_reused_id_has_its_steps, 1, steps_of_reused_id);
async fn steps_of_reused_id() {
    let cluster = start(2, 8).await;
    let [old, new] = [0, 1].map(|number| cluster.node(number));
    old.call(|mesh| async move { mesh.queue("q").add(task("agent")).await }).await.unwrap();

    let cut = cluster.lines.impair(&[new.number], LineFault::Cut);
    let at_old = old.call(|mesh| async move {
        let queue = mesh.queue("q");
        finish_next(&mesh).await?;
        queue.clear().await?;
        queue.add(task("agent")).await?;
        let attempt = queue.take().await?;
        queue.save_step("agent", attempt.task().fence, "paid", vec![7]).await
    });
    at_old.await.unwrap();
    recover(new).await;
    drop(cut);
    sleep(60 * SECOND).await;

    let steps = new.call(|mesh| async move { mesh.queue("q").steps("agent").await });
    assert_eq!(steps.await.unwrap().len(), 1);
    assert!(listed(old).is_empty());
}

/// Like `start`, but the nodes keep finished tasks for only 4 s.
async fn start_with_short_retention(nodes: usize) -> &'static Cluster {
    let layout = Layout { has_one_voter: true, retention: Some(4 * SECOND), ..Layout::of(nodes) };
    let cluster = Cluster::start(layout).await;
    sleep(10 * SECOND).await;
    cluster.until_copied().await;
    cluster
}

/// Adds the task `agent` to `queue`, and gives it a step and a signal.
async fn add_agent(mesh: &Mesh, queue: &str) -> Result<(), TaskError> {
    let queue = mesh.queue(queue);
    queue.add(task("agent").key("key")).await?;
    let attempt = queue.take().await?;
    queue.save_step("agent", attempt.task().fence, "paid", vec![7; 9_000]).await?;
    queue.signal("agent", "approval", "yes").await
}

async fn count_steps(node: &Node, queue: &'static str) -> usize {
    node.call(|mesh| async move { mesh.queue(queue).steps("agent").await }).await.unwrap().len()
}

simulated!(a_listed_task_has_its_steps_after_their_retention, 1, steps_of_listed_task);
async fn steps_of_listed_task() {
    let cluster = start_with_short_retention(2).await;
    let [old, new] = [0, 1].map(|number| cluster.node(number));
    let cut = cluster.lines.impair(&[new.number], LineFault::Cut);
    let at_old = old.call(|mesh| async move {
        // After its retry, this task precedes the agent in their key.
        let queue = mesh.queue("q");
        queue.add(task("taken").key("key")).await?;
        queue.act("taken", TaskAction::Cancel).await?;
        add_agent(&mesh, "q").await?;
        queue.act("taken", TaskAction::Retry).await
    });
    at_old.await.unwrap();

    recover(new).await;
    let other = NewTask::new("other").id("taken");
    new.call(|mesh| async move { mesh.queue("q").add(other).await }).await.unwrap();
    drop(cut);
    sleep(60 * SECOND).await;
    assert_eq!(ids(new, TaskState::Waiting).await, ["taken"]);

    let list = old.folder.join("unmerged.jsonl");
    old.call(|mesh| async move { mesh.merge_unmerged(&list, None).await }).await.unwrap();
    assert_eq!(count_steps(new, "q").await, 2);
}

simulated!(the_last_result_of_a_key_outlasts_a_slow_recovery, 1, slow_recovery);
async fn slow_recovery() {
    let cluster = start_with_short_retention(2).await;
    let [old, new] = [0, 1].map(|number| cluster.node(number));
    let at_old = old.call(|mesh| async move {
        let queue = mesh.queue("q");
        queue.add(task("turn").key("key")).await?;
        let attempt = queue.take().await?;
        Box::pin(queue.previous("turn", attempt.task().fence)).await?;
        attempt.finish("history").await?;

        // Each of these queues follows in an entry of its own, before the one of version 8.
        for number in 0..60 {
            mesh.queue(&format!("r{number}")).add(task("waits")).await?;
        }
        Ok::<_, TaskError>(())
    });
    at_old.await.unwrap();
    sleep(10 * SECOND).await;
    cluster.until_copied().await;

    let _cut = cluster.lines.impair(&[new.number], LineFault::Cut);
    new.machine.set_sync_time(Duration::from_millis(40));
    recover(new).await;
    assert_eq!(ids(new, TaskState::Done).await, ["turn"]);
}

simulated!(last_results_beyond_a_cut_budget_outlast_a_recovery, 1, cut_budget);
async fn cut_budget() {
    let cluster = start(2, 8).await;
    let [old, new] = [0, 1].map(|number| cluster.node(number));
    let at_old = old.call(|mesh| async move {
        let queue = mesh.queue("q");
        for number in 0..300 {
            let id = format!("turn{number}");
            queue.add(task(&id).key(&id)).await?;
            let attempt = queue.take().await?;
            Box::pin(queue.previous(&id, attempt.task().fence)).await?;
            attempt.finish("x".repeat(4_000)).await?;
        }
        mesh.set_task_budget(1 << 20, 600).await?;
        mesh.task_budget().await
    });
    let budget = at_old.await.unwrap();
    assert!(budget.used_bytes > budget.bytes, "{budget:?}");
    cluster.until_copied().await;

    let _cut = cluster.lines.impair(&[new.number], LineFault::Cut);
    recover(new).await;
    let after = new.call(|mesh| async move { mesh.task_budget().await }).await.unwrap();
    assert_eq!((after.bytes, after.used_tasks), (budget.bytes, 300));
}

simulated!(no_task_overtakes_a_listed_one_of_its_key, 1, keys);
async fn keys() {
    let cluster = start(2, 8).await;
    let [old, new] = [0, 1].map(|number| cluster.node(number));
    let cut = cluster.lines.impair(&[new.number], LineFault::Cut);
    let at_old = old.call(|mesh| async move {
        let tasks = vec![
            task("before").key("a"),
            task("taken").key("a"),
            task("behind").key("a"),
            task("next").after("taken").key("b"),
            task("last").key("b"),
            // A key is not the id of the same name.
            task("free").key("taken"),
        ];
        mesh.queue("q").add_all(tasks).await
    });
    at_old.await.unwrap();

    recover(new).await;
    let other = NewTask::new("other").id("taken");
    new.call(|mesh| async move { mesh.queue("q").add(other).await }).await.unwrap();
    drop(cut);
    sleep(60 * SECOND).await;

    assert_eq!(ids(new, TaskState::Waiting).await, ["taken", "before", "free"]);
    assert_eq!(listed(old), ["taken", "behind", "next", "last"]);
}

simulated!(a_copy_adds_no_task_that_a_newer_backup_lacks, 1, older_than_backup);
async fn older_than_backup() {
    let cluster = start(2, 8).await;
    let [voter, stale] = [0, 1].map(|number| cluster.node(number));
    voter.call(|mesh| async move { mesh.queue("q").add(task("cleared")).await }).await.unwrap();

    let cut = cluster.lines.impair(&[stale.number], LineFault::Cut);
    clear_and_restore(voter).await;
    drop(cut);
    sleep(60 * SECOND).await;

    assert!(ids(voter, TaskState::Waiting).await.is_empty());
    assert!(listed(stale).is_empty());
}

simulated!(a_copy_adds_no_subtask_that_a_newer_backup_lacks, 1, subtask_older_than_backup);
async fn subtask_older_than_backup() {
    let cluster = start(2, 8).await;
    let [voter, stale] = [0, 1].map(|number| cluster.node(number));
    let added = voter.call(|mesh| async move {
        let parents = mesh.queue("parents");
        parents.add(task("parent")).await?;
        let attempt = parents.take().await?;
        sleep(SECOND).await;
        let fence = attempt.task().fence;
        mesh.queue("q").add_subtasks(&parents, "parent", fence, vec![task("cleared")]).await?;
        attempt.finish("").await
    });
    added.await.unwrap();

    let cut = cluster.lines.impair(&[stale.number], LineFault::Cut);
    clear_and_restore(voter).await;
    drop(cut);
    sleep(60 * SECOND).await;

    assert!(ids(voter, TaskState::Waiting).await.is_empty());
    assert!(listed(stale).is_empty());
}

simulated!(a_recovery_after_a_restore_revives_no_task_either, 1, recovery_after_restore);
async fn recovery_after_restore() {
    let cluster = start(3, 8).await;
    let [voter, stale, second] = [0, 1, 2].map(|number| cluster.node(number));
    voter.call(|mesh| async move { mesh.queue("q").add(task("cleared")).await }).await.unwrap();

    let stale_cut = cluster.lines.impair(&[stale.number], LineFault::Cut);
    let second_cut = cluster.lines.impair(&[second.number], LineFault::Cut);
    clear_and_restore(voter).await;
    drop(second_cut);
    sleep(60 * SECOND).await;

    let _voter_cut = cluster.lines.impair(&[voter.number], LineFault::Cut);
    recover(second).await;
    drop(stale_cut);
    sleep(60 * SECOND).await;

    assert!(ids(second, TaskState::Waiting).await.is_empty());
    assert!(listed(stale).is_empty());
}

/// Runs the next task, clears its queue, and begins a group from a backup of that state.
async fn clear_and_restore(voter: &'static Node) {
    let path = voter.folder.join("backup");
    let backed_up = voter.call(|mesh| {
        let path = path.clone();
        async move {
            finish_next(&mesh).await.unwrap();
            mesh.queue("q").clear().await.unwrap();
            mesh.back_up_with(path, Keys::Included).await
        }
    });
    backed_up.await.unwrap();
    std::fs::copy(path, "backup").unwrap();

    let down = voter.keep_down();
    voter.kill();
    voter.machine.erase_disk().unwrap();
    restore_with_keys("backup".as_ref(), &voter.folder, Trust::AskPeers).unwrap();
    drop(down);
    voter.until_running().await;
    sleep(10 * SECOND).await;
    recover(voter).await;
}

simulated!(steps_outlast_a_merge_that_is_slower_than_their_retention, 1, slow_merge);
async fn slow_merge() {
    const QUEUES: [&str; 3] = ["a", "b", "c"];
    let cluster = start_with_short_retention(3).await;
    let [old, new, learner] = [0, 1, 2].map(|number| cluster.node(number));
    let cut = cluster.lines.impair(&[new.number], LineFault::Cut);
    for queue in QUEUES {
        old.call(|mesh| async move { add_agent(&mesh, queue).await }).await.unwrap();
    }

    // The old voter would get its seat back, and then merge without the network.
    sleep(5 * SECOND).await;
    old.kill_for_good();
    recover(new).await;
    let delay = cluster.lines.impair(&[new.number], LineFault::DelayMs(600));
    drop(cut);
    sleep(150 * SECOND).await;
    drop(delay);
    sleep(30 * SECOND).await;

    for queue in QUEUES {
        assert_eq!(count_steps(new, queue).await, 2, "in {queue}");
    }
    assert!(listed(learner).is_empty());
}
