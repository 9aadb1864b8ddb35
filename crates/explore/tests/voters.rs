//! What the voters wait for at a start, and what they answer and report around a recovery.

use std::hash::{DefaultHasher, Hasher};
use std::time::Duration;

use knhk_mesh::tasks::{Attempt, NewTask, Payload, Queue, TaskAction, TaskError, TaskState};
use knhk_mesh::{ClaimError, Mesh};
use knhk_mesh_explore::cluster::Cluster;
use knhk_mesh_explore::network::LineFault;
use knhk_mesh_explore::node::Node;
use knhk_mesh_explore::plan::Layout;
use knhk_mesh_machine::DiskFault;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);

/// Node 0 is the only voter, and the two others are its learners.
async fn start_with_one_voter() -> &'static Cluster {
    let cluster = Cluster::start(Layout { has_one_voter: true, ..Layout::of(3) }).await;
    sleep(10 * SECOND).await;
    cluster.until_copied().await;
    cluster
}

async fn recover(node: &Node) {
    node.call(|mesh| async move { mesh.recover_leaders(None).await }).await.unwrap();
}

/// Bytes that cannot be compressed, and differ for each `number`.
pub(crate) fn noise(number: usize, len: usize) -> Vec<u8> {
    let mut hasher = DefaultHasher::new();
    hasher.write_usize(number);

    let mut bytes = Vec::new();
    for position in 0..len {
        hasher.write_usize(position);
        bytes.push(hasher.finish() as u8);
    }
    bytes
}

async fn add_tasks(node: &Node, queue: &'static str, count: usize, body_bytes: usize) {
    let added = node.call(move |mesh| async move {
        for number in 0..count {
            mesh.queue(queue).add(NewTask::new(noise(number, body_bytes))).await?;
        }
        Ok::<_, TaskError>(())
    });
    added.await.unwrap();
}

simulated!(a_single_voter_does_not_wait_for_a_learner_that_has_left, 2, learner_left);
async fn learner_left() {
    let cluster = start_with_one_voter().await;
    let [voter, leaver] = [0, 1].map(|number| cluster.node(number));

    // The voter hears of the leave only after its start, from the other learner.
    let down = voter.keep_down();
    voter.kill();
    leaver.call(|mesh| async move { mesh.depart(true).await }).await.unwrap();
    let _gone = leaver.keep_down();
    leaver.kill();
    drop(down);
    voter.until_running().await;

    let began = Instant::now();
    voter.call(|mesh| async move { mesh.claim("job", 30 * SECOND).await.map(drop) }).await.unwrap();
    assert!(began.elapsed() < 2 * SECOND, "{:?}", began.elapsed());
}

simulated!(a_leader_commits_again_after_a_snapshot_has_replaced_its_last_entry, 2, leads_again);
async fn leads_again() {
    let cluster = Cluster::start(Layout { size_divisor: 64, ..Layout::of(3) }).await;
    sleep(10 * SECOND).await;
    let first = cluster.leader().await.unwrap();
    let claim = |mesh: Mesh| async move { mesh.claim("job", 30 * SECOND).await?.release().await };

    // Its last entry is never committed, and the others compact their logs meanwhile.
    let cut = cluster.lines.impair(&[first.number], LineFault::Cut);
    first.call(claim).await.unwrap_err();
    let [second, third] = [1, 2].map(|step| cluster.node((first.number + step) % 3));
    add_tasks(second, "q", 1, 1).await;
    let saved = second.call(|mesh| async move {
        let attempt = mesh.queue("q").take().await?;
        for number in 0..500 {
            attempt.save_checkpoint(noise(number, 3_000)).await?;
        }
        Ok::<_, TaskError>(())
    });
    saved.await.unwrap();

    // The appends that are on their way to it time out, so it gets only a snapshot.
    sleep(10 * SECOND).await;
    drop(cut);
    sleep(5 * SECOND).await;

    // Only the first leader has the newest entry, so only it can win the next election.
    let leader = cluster.leader().await.unwrap();
    let lagging = if leader.number == second.number { third } else { second };
    let cut = cluster.lines.impair(&[lagging.number], LineFault::Cut);
    add_tasks(leader, "last", 1, 1).await;
    let _down = leader.keep_down();
    leader.kill();
    drop(cut);

    let began = Instant::now();
    first.call(claim).await.unwrap();
    assert!(began.elapsed() < 5 * SECOND, "{:?}", began.elapsed());
}

/// Starts three voters with one task. Returns the leader and a follower.
async fn start_with_task() -> (&'static Cluster, &'static Node, &'static Node) {
    let cluster = Cluster::start(Layout::of(3)).await;
    sleep(10 * SECOND).await;
    let leader = cluster.leader().await.unwrap();
    add_tasks(leader, "q", 1, 1).await;
    sleep(SECOND).await;
    (cluster, leader, cluster.node((leader.number + 1) % 3))
}

/// Saves a checkpoint of that task, and gives the task back.
async fn save_checkpoint(node: &Node) {
    let saved = node.call(|mesh| async move {
        let queue = mesh.queue("q");
        let attempt = queue.take().await?;
        attempt.save_checkpoint("half done").await?;
        queue.act(&attempt.task().id, TaskAction::Release(attempt.task().fence)).await
    });
    saved.await.unwrap();
}

async fn checkpoint_of_next_attempt(node: &Node) -> Option<Payload> {
    let taken = node.call(|mesh| async move {
        mesh.queue("q").take().await.map(|attempt| attempt.task().checkpoint.clone())
    });
    taken.await.unwrap()
}

simulated!(a_recovery_from_a_voter_that_is_listed_as_current_has_the_checkpoint, 2, catching_up);
async fn catching_up() {
    let (cluster, leader, follower) = start_with_task().await;

    // The follower answers all heartbeats, but needs half a minute for the entries.
    let _narrow = cluster.lines.impair(&[follower.number], LineFault::BytesPerSecond(100_000));
    add_tasks(leader, "backlog", 1_000, 3_000).await;
    save_checkpoint(leader).await;

    // A copy that keeps advancing is current until it lags by 8 s.
    sleep(10 * SECOND).await;
    cluster.until_copied().await;

    let _cut = cluster.lines.impair(&[follower.number], LineFault::Cut);
    recover(follower).await;
    assert_eq!(checkpoint_of_next_attempt(follower).await, Some("half done".into()));
}

// This pins a limit: a group cannot hand out what only machines beyond its reach have.
simulated!(a_checkpoint_that_an_attempt_after_a_recovery_has_missed_is_listed, 1, missed);
async fn missed() {
    let (cluster, leader, follower) = start_with_task().await;
    let cut = cluster.lines.impair(&[follower.number], LineFault::Cut);
    save_checkpoint(leader).await;
    recover(follower).await;
    assert_eq!(checkpoint_of_next_attempt(follower).await, None);

    drop(cut);
    sleep(30 * SECOND).await;
    let list = std::fs::read_to_string(leader.folder.join("unmerged.jsonl")).unwrap();
    assert!(list.contains(r#""checkpoint":"half done""#), "{list}");
}

simulated!(a_superseded_log_is_merged_when_its_disk_works_again, 2, superseded_on_bad_disk);
async fn superseded_on_bad_disk() {
    let cluster = start_with_one_voter().await;
    for _ in 0..2 {
        cluster.add(false).until_running().await;
    }
    let [voter, learner, recovered] = [0, 1, 2].map(|number| cluster.node(number));
    sleep(10 * SECOND).await;

    // Only the learner has the result, and the new group needs no log of it.
    let cut = cluster.lines.impair(&[0, 1], LineFault::Cut);
    add_tasks(voter, "q", 1, 1).await;
    let take_and_finish =
        |mesh: Mesh| async move { mesh.queue("q").take().await?.finish("").await };
    voter.call(take_and_finish).await.unwrap();
    voter.kill_for_good();
    recover(recovered).await;
    let lost = *voter.id.get().unwrap();
    recovered.call(|mesh| async move { mesh.retire(lost, None).await }).await.unwrap();
    sleep(60 * SECOND).await;

    learner.machine.set_disk_fault(Some(DiskFault::Failing));
    drop(cut);
    sleep(30 * SECOND).await;
    learner.machine.set_disk_fault(None);
    sleep(70 * SECOND).await;

    let counts = recovered.call(|mesh| async move { mesh.queue("q").counts().await });
    assert_eq!(counts.await.unwrap().done, 1);
}

// An `add` that is sent again after a recovery makes a task in both groups, and the new one cannot
// know the other's. The merge only lists it, so it takes a person to add it.
simulated!(a_cleared_task_that_both_groups_had_added_is_only_listed, 1, added_twice);
async fn added_twice() {
    let cluster = start_with_one_voter().await;
    let [voter, recovered, learner] = [0, 1, 2].map(|number| cluster.node(number));
    let cut = cluster.lines.impair(&[recovered.number], LineFault::Cut);
    recover(recovered).await;

    let _far = cluster.lines.impair(&[recovered.number], LineFault::DelayMs(200));
    let cleared = voter.call(move |mesh| async move {
        // Each answer waits for this disk, so some tasks are always committed and unanswered.
        learner.machine.set_sync_time(SECOND / 2);
        drop(cut);
        let mut calls = JoinSet::new();
        for number in 0..RESULTS {
            calls.spawn(add_and_clear(mesh.queue(&format!("q{number}"))));
            sleep(SECOND / 10).await;
        }
        Ok::<_, String>(Vec::from_iter(calls.join_all().await.into_iter().flatten()))
    });
    let cleared = cleared.await.unwrap();
    sleep(300 * SECOND).await;

    let count_waiting = || {
        let cleared = cleared.clone();
        recovered.call(|mesh| async move {
            let mut waiting = 0;
            for name in cleared {
                waiting += mesh.queue(&name).counts().await?.waiting;
            }
            Ok::<_, TaskError>(waiting)
        })
    };
    assert_eq!(count_waiting().await, Ok(0));

    merge_list(voter).await;
    assert!(count_waiting().await.unwrap() > 0);
}

simulated!(a_stale_copy_brings_back_no_task_that_is_cleared, 1, cleared_beside_stale_copy);
async fn cleared_beside_stale_copy() {
    let [_, stale, recovered] = recover_beside_stale_copy(async |voter| {
        let cleared = voter.call(|mesh| async move {
            mesh.queue("q").act("task", TaskAction::Cancel).await?;
            mesh.queue("q").clear().await
        });
        cleared.await.unwrap();
    })
    .await;

    let counts = || recovered.call(|mesh| async move { mesh.queue("q").counts().await });
    assert_eq!(counts().await.unwrap().total(), 0);
    assert!(!stale.folder.join("unmerged.jsonl").exists());
}

simulated!(a_stale_copy_takes_no_checkpoint_away, 1, checkpoint_beside_stale_copy);
async fn checkpoint_beside_stale_copy() {
    let [voter, _, recovered] = recover_beside_stale_copy(save_checkpoint).await;

    assert_eq!(checkpoint_of_next_attempt(recovered).await, Some("half done".into()));
    assert!(!voter.folder.join("unmerged.jsonl").exists());
}

/// A learner gets a task, and misses what `change` does with it. A member without a log recovers
/// the voters, and then all meet. Returns the old voter, that learner and that member.
async fn recover_beside_stale_copy(change: impl AsyncFnOnce(&'static Node)) -> [&'static Node; 3] {
    let cluster = start_with_one_voter().await;
    let recovered = cluster.add(false);
    recovered.until_running().await;
    let [voter, stale] = [0, 1].map(|number| cluster.node(number));
    let task = NewTask::new("").id("task");
    voter.call(|mesh| async move { mesh.queue("q").add(task).await }).await.unwrap();
    sleep(SECOND).await;

    let [stale_cut, recovered_cut] =
        [stale, recovered].map(|it| cluster.lines.impair(&[it.number], LineFault::Cut));
    sleep(10 * SECOND).await;
    change(voter).await;
    recover(recovered).await;

    // Until the old voter hears of the recovery, it would bring the learner up to date.
    drop(recovered_cut);
    sleep(10 * SECOND).await;
    drop(stale_cut);
    sleep(60 * SECOND).await;
    [voter, stale, recovered]
}

async fn merge_list(node: &Node) {
    let list = node.folder.join("unmerged.jsonl");
    node.call(|mesh| async move { mesh.merge_unmerged(&list, None).await }).await.unwrap();
}

/// Returns the name of the queue.
async fn add_and_clear(queue: Queue) -> Result<String, TaskError> {
    queue.add(NewTask::new("").id("task")).await?;
    queue.act("task", TaskAction::Cancel).await?;
    queue.clear().await?;
    Ok(queue.name().into())
}

/// So many results are sent, one in each tenth of a second.
const RESULTS: usize = 100;

/// What the recovered group knows of the tasks whose results are under way.
#[derive(Clone, Copy, PartialEq)]
enum Known {
    Nothing,
    TasksWithoutAttempts,
}

simulated!(a_result_that_the_old_voter_has_accepted_is_not_refused_as_unknown, 2, unknown_task);
async fn unknown_task() {
    assert_no_refused_result_counts(&finish_across_recovery(Known::Nothing, finish_once).await);
}

simulated!(a_result_that_the_old_voter_has_accepted_is_not_refused_as_lost, 2, unknown_attempt);
async fn unknown_attempt() {
    let results = finish_across_recovery(Known::TasksWithoutAttempts, finish_once).await;
    assert_no_refused_result_counts(&results);
}

simulated!(an_attempt_that_repeats_its_result_across_a_recovery_is_not_refused, 2, repeated);
async fn repeated() {
    let results = finish_across_recovery(Known::Nothing, |_, it| it.finish("result")).await;
    assert_no_refused_result_counts(&results);
}

// This pins a limit: a refusal speaks only for its own call, and the merge may come at any time.
simulated!(a_result_can_count_although_its_second_call_is_refused, 1, second_call);
async fn second_call() {
    let results = finish_across_recovery(Known::Nothing, |queue, attempt| async move {
        let task = attempt.task();
        let action = TaskAction::Finish(task.fence, "result".into());
        match queue.act(&task.id, action.clone()).await {
            Err(error) if error.is_transient() => queue.act(&task.id, action).await,
            outcome => outcome,
        }
    });

    let results = results.await;
    assert!(results.iter().any(|it| it.counts && matches!(it.outcome, Err(TaskError::Unknown(_)))));
}

/// What a worker was told, and whether its task is done after the merge.
#[derive(Debug)]
struct Sent {
    outcome: Result<(), TaskError>,
    counts: bool,
}

fn assert_no_refused_result_counts(results: &[Sent]) {
    let mut undecided = 0;
    for Sent { outcome, counts } in results {
        match outcome {
            Ok(()) => assert!(counts, "an accepted result is lost"),
            Err(TaskError::Leaders(ClaimError::Unavailable)) => undecided += usize::from(*counts),
            Err(error) => assert!(!counts, "a result counts after {error:?}"),
        }
    }
    assert!(undecided > 0, "no result was under way when the group changed: {results:?}");
}

/// Sends the result in one call, as the gateway does.
async fn finish_once(queue: Queue, attempt: Attempt) -> Result<(), TaskError> {
    let task = attempt.task();
    queue.act(&task.id, TaskAction::Finish(task.fence, "result".into())).await
}

/// Finishes tasks at the old voter while it learns that a recovery has replaced it.
async fn finish_across_recovery<F>(known: Known, finish: fn(Queue, Attempt) -> F) -> Vec<Sent>
where
    F: Future<Output = Result<(), TaskError>> + Send + 'static,
{
    let cluster = start_with_one_voter().await;
    let [voter, recovered, learner] = [0, 1, 2].map(|number| cluster.node(number));
    if known == Known::TasksWithoutAttempts {
        add_tasks(voter, "q", RESULTS, 1).await;
    }
    let cut = cluster.lines.impair(&[recovered.number], LineFault::Cut);
    recover(recovered).await;
    if known == Known::Nothing {
        add_tasks(voter, "q", RESULTS, 1).await;
    }

    // The merge needs several round trips, so a repeated result arrives before it. That takes 3 s
    // more if an answer is lost when a direct link replaces the relay.
    let _far = cluster.lines.impair(&[recovered.number], LineFault::DelayMs(400));
    let outcomes = voter.call(move |mesh| async move {
        let queue = mesh.queue("q");
        let mut attempts = Vec::new();
        for _ in 0..RESULTS {
            attempts.push(queue.take().await?);
        }

        // Each answer waits for this disk, so some results are always committed and unanswered.
        learner.machine.set_sync_time(SECOND / 2);
        drop(cut);
        let mut finishing = JoinSet::new();
        for attempt in attempts {
            let id = attempt.task().id.clone();
            let finished = finish(queue.clone(), attempt);
            finishing.spawn(async move { (id, finished.await) });
            sleep(SECOND / 10).await;
        }
        Ok::<_, TaskError>(finishing.join_all().await)
    });
    let outcomes = outcomes.await.unwrap();
    sleep(20 * SECOND).await;

    let done = voter
        .call(|mesh| async move { mesh.queue("q").list(Some(TaskState::Done), 0, RESULTS).await });
    let done = done.await.unwrap();

    let mut results = Vec::new();
    for (id, outcome) in outcomes {
        results.push(Sent { outcome, counts: done.iter().any(|task| task.id == id) });
    }
    results
}

simulated!(a_region_whose_only_log_went_back_to_its_founding_can_be_recovered, 3, half_founded);
async fn half_founded() {
    let cluster = Cluster::new(Layout { regions: 2, has_one_voter: true, ..Layout::of(2) });
    let voter = cluster.add(false);
    voter.until_running().await;
    cluster.add(false);
    while !voter.folder.join("leaders-region.redb").exists() {
        sleep(Duration::from_millis(1)).await;
    }
    sleep(Duration::from_millis(5)).await;
    let snapshot = voter.machine.snapshot().unwrap();
    sleep(10 * SECOND).await;

    let down = voter.keep_down();
    voter.kill();
    voter.machine.roll_back(&snapshot).unwrap();
    drop(down);
    sleep(20 * SECOND).await;

    let recovered = voter.call(|mesh| async move {
        let region = mesh.region();
        let obstacle = region.check_claims().await.unwrap().obstacle.unwrap();
        assert!(obstacle.remedy.contains("leaders recover --yes --scope region"), "{obstacle:?}");
        region.recover_leaders(None).await.unwrap();
        region.claim("job", 30 * SECOND).await.map(drop)
    });
    recovered.await.unwrap();
}

// Such a leader resumes its term, and gives the id of the entry that it has lost to another one.
// That is safe only because it sends no entry before its sync.
simulated!(a_removed_leader_sends_no_entry_that_it_can_lose, 12, removed_leader_loses_power);
async fn removed_leader_loses_power() {
    let cluster = Cluster::new(Layout::of(4));
    knhk_mesh_explore::raft::observe(cluster, false);
    for _ in 0..4 {
        cluster.add(false).until_running().await;
    }
    sleep(10 * SECOND).await;
    let leader = cluster.leader().await.unwrap();
    let other = cluster.node((leader.number + 1) % 4);
    add_tasks(other, "before", 1, 1).await;

    // Nobody waits for the answers, so the leader has a new entry at all times.
    let add_in_background = |mesh: Mesh| async move {
        tokio::spawn(async move { mesh.queue("load").add(NewTask::new("x")).await });
        Ok::<_, String>(())
    };
    let load = async {
        loop {
            other.call(add_in_background).await.unwrap();
            sleep(SECOND / 100).await;
        }
    };
    let removal = async {
        // With slow followers, it leads for a while after its removal.
        for node in cluster.members() {
            node.machine.set_sync_time(SECOND / 10);
        }
        let id = *leader.id.get().unwrap();
        let removed = leader.call(|mesh| async move {
            while mesh.leaders()[0].voters.contains(&id) {
                sleep(SECOND / 1_000).await;
            }
            Ok::<_, String>(())
        });
        removed.await.unwrap();
        leader.machine.set_sync_time(10 * SECOND);
        sleep(SECOND / 5).await;
    };
    tokio::select! {
        _ = async { tokio::join!(load, leader.stop()) } => {}
        () = removal => {}
    }

    for node in cluster.members() {
        node.cut_power();
        node.machine.set_sync_time(Duration::ZERO);
    }
    sleep(15 * SECOND).await;
    add_tasks(other, "after", 1, 1).await;
    let task = other.call(|mesh| async move { mesh.queue("before").take().await.map(drop) });
    task.await.unwrap();
}
