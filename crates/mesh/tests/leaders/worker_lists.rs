//! A `Worker` takes short tasks in lists.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use knhk_mesh::tasks::{Cursor, NewTask, Queue, Stop, TaskAction, TaskState, Work, Worker};
use knhk_mesh_testkit::{InTime, eventually};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::cluster::Cluster;
use super::waiting::{at_followers, batch};
use super::{HOUR, seconds};

/// The lists have 1, 2, 4 and 8 tasks, so this is the third task of the fourth.
const TENTH: &str = "b-10";

/// The queue with `tasks` at two followers, and the leader.
async fn begin(tasks: usize) -> (Cluster, [Queue; 2], usize) {
    let cluster = Cluster::without_disks("aaa").await;
    let (queues, leader) = at_followers(&cluster).await;
    sleep(seconds(5)).await;
    queues[0].add_all(batch(tasks)).await.unwrap();
    (cluster, queues, leader)
}

async fn echo(work: Work) -> Result<String, Stop> {
    Ok(work.task.id)
}

/// Runs a worker, whose function tells `reached` of the tenth task, and hangs in it.
async fn hang_in_tenth(queue: Queue, reached: Arc<Notify>) {
    let working = Worker::new([queue]).run(move |work: Work| {
        let reached = Arc::clone(&reached);
        async move {
            if work.task.id == TENTH {
                reached.notify_one();
                sleep(HOUR).await;
            }
            echo(work).await
        }
    });
    working.await.unwrap();
}

async fn assert_done_in_one_attempt(queue: &Queue, count: usize) {
    let done = queue.list(Some(TaskState::Done), 0, usize::MAX).await.unwrap();
    assert_eq!(done.len(), count);
    for task in done {
        assert_eq!((task.attempts, task.result), (1, Some(task.id.into())));
    }
}

#[tokio::test(start_paused = true)]
async fn an_attempt_hears_of_its_cancellation_within_a_second() {
    let (_cluster, [author, worker], _) = begin(2).await;

    // The first one is cancelled before it listens, and the second one after a renewal.
    for running_time in [Duration::ZERO, seconds(12)] {
        let mut attempt = worker.take().await.unwrap();
        let id = attempt.task().id.clone();
        let cancelling = async {
            sleep(running_time).await;
            author.act(&id, TaskAction::Cancel).await.unwrap();
        };

        let began = Instant::now();
        tokio::join!(attempt.keep(), cancelling);
        let elapsed = began.elapsed();
        assert!((running_time..running_time + seconds(1)).contains(&elapsed), "{elapsed:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn short_tasks_share_their_round_trips_unless_lists_are_off() {
    let mut times = Vec::new();
    for uses_lists in [true, false] {
        let (_cluster, [queue, _], _) = begin(100).await;
        let began = Instant::now();
        let worker = Worker::new([queue.clone()]).lists(uses_lists).until_empty();
        assert_eq!(worker.run(echo).await.unwrap(), 100);
        times.push(began.elapsed());
        assert_done_in_one_attempt(&queue, 100).await;
    }
    assert!(times[0] * 5 < times[1], "{times:?}");
}

#[tokio::test(start_paused = true)]
async fn a_slow_task_holds_up_neither_the_results_before_it_nor_the_tasks_after_it() {
    let (_cluster, [queue, other], _) = begin(20).await;
    let reached = Arc::new(Notify::new());
    tokio::spawn(hang_in_tenth(queue, Arc::clone(&reached)));
    reached.notified().await;

    for pause in [Duration::from_millis(100), seconds(60)] {
        sleep(pause).await;
        let counts = other.counts().await.unwrap();
        assert_eq!((counts.done, counts.held, counts.ready), (9, 1, 10));
    }
    assert!(other.get("b-11").await.unwrap().history.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_is_dropped_sends_its_results_and_gives_the_rest_back() {
    let (_cluster, [queue, other], _) = begin(20).await;
    let reached = Arc::new(Notify::new());
    let working = tokio::spawn(hang_in_tenth(queue, Arc::clone(&reached)));
    reached.notified().await;
    working.abort();

    sleep(seconds(1)).await;
    let counts = other.counts().await.unwrap();
    assert_eq!((counts.done, counts.held, counts.ready), (9, 0, 11));
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_drains_begins_no_more_of_its_list() {
    let (_cluster, [queue, other], _) = begin(20).await;
    let drain = Arc::new(Notify::new());
    let reached = Arc::clone(&drain);
    let working = Worker::new([queue]).run_until(
        move |work: Work| {
            if work.task.id == TENTH {
                reached.notify_one();
            }
            echo(work)
        },
        drain.notified(),
    );

    assert_eq!(working.await.unwrap(), 10);
    let counts = other.counts().await.unwrap();
    assert_eq!((counts.done, counts.held, counts.ready), (10, 0, 10));
}

#[tokio::test(start_paused = true)]
async fn a_failure_in_a_list_costs_only_its_own_task_an_attempt() {
    let (_cluster, [queue, other], _) = begin(20).await;
    let working = Worker::new([queue]).until_empty().run(|work: Work| async move {
        if work.task.id == TENTH {
            return Err(Stop::GiveUp("on purpose".into()));
        }
        echo(work).await
    });

    assert_eq!(working.in_time().await.unwrap(), 19);
    assert_done_in_one_attempt(&other, 19).await;
    let failed = other.get(TENTH).await.unwrap();
    assert_eq!((failed.state, failed.attempts), (TaskState::Failed, 1));
}

#[tokio::test(start_paused = true)]
async fn no_call_is_repeated_if_the_leader_dies_during_a_list() {
    let (cluster, [queue, other], leader) = begin(60).await;
    let calls = Arc::new(Mutex::new(0));
    let reached = Arc::new(Notify::new());
    let (counter, notifier) = (Arc::clone(&calls), Arc::clone(&reached));
    let working = tokio::spawn(Worker::new([queue]).until_empty().run(move |work: Work| {
        *counter.lock().unwrap() += 1;
        if work.task.id == TENTH {
            notifier.notify_one();
        }
        echo(work)
    }));
    reached.notified().await;
    cluster.kill(leader).await;

    assert_eq!(working.await.unwrap().unwrap(), 60);
    assert_eq!(*calls.lock().unwrap(), 60);
    eventually(|| async { other.counts().await.is_ok() }).await;
    assert_done_in_one_attempt(&other, 60).await;
}

#[tokio::test(start_paused = true)]
async fn results_come_in_the_order_of_their_calls_if_priorities_differ() {
    let (_cluster, [queue, other], _) = begin(1).await;
    for id in ["first", "second"] {
        queue.add(NewTask::new("x").id(id).priority(1)).await.unwrap();
    }
    Worker::new([queue]).until_empty().run(echo).await.unwrap();

    let page = other.results(None, Cursor::AS_FINISHED, seconds(5)).await.unwrap();
    let ids = Vec::from_iter(page.tasks.into_iter().map(|(_, task)| task.id));
    assert_eq!(ids, ["first", "second", "b-1"]);
}
