//! A worker's next task comes with the commit of its result: on request, or by a prefetch.

use std::time::Duration;

use knhk_mesh::tasks::{
    AttemptEnd, NewTask, Next, Queue, TakeOptions, TaskAction, TaskError, TaskInfo, TaskState,
};
use knhk_mesh_testkit::{InTime, eventually};
use tokio::time::{Instant, sleep, timeout};

use super::cluster::Cluster;
use super::seconds;

const RTT: Duration = Duration::from_millis(40);

/// Asks as a worker in another process does.
struct Worker {
    queue: Queue,
    node: usize,
    nonce: u64,
}

impl Worker {
    fn options(&self) -> TakeOptions {
        TakeOptions::new(self.nonce, 7)
    }

    async fn take(&mut self) -> TaskInfo {
        self.nonce += 1;
        self.take_again().await
    }

    async fn take_again(&self) -> TaskInfo {
        match self.queue.take_with(self.options()).in_time().await.unwrap() {
            Next::Task(task) => *task,
            other => panic!("{other:?}"),
        }
    }

    async fn finish(&self, task: &TaskInfo) {
        self.queue.act(&task.id, TaskAction::Finish(task.fence, "ok".into())).await.unwrap();
    }

    async fn work(&mut self, count: usize) {
        for _ in 0..count {
            let task = self.take().await;
            self.finish(&task).await;
        }
    }
}

/// Three voters, a worker at each follower, and the tasks `0`, `1` and so on with one attempt.
async fn begin(tasks: usize, rtt: Duration) -> (Cluster, [Worker; 2]) {
    let cluster = Cluster::without_disks("aaa").await;
    let leader = cluster.leader_of(&cluster.complete(0, None, 3).await);
    cluster.net.set_one_way(move |_, _, _| rtt / 2);
    sleep(seconds(5)).await;
    let workers = [1, 2].map(|offset| {
        let node = (leader + offset) % 3;
        Worker { queue: cluster.nodes[node].queue("q"), node, nonce: 0 }
    });
    eventually(|| async { workers[1].queue.workers().await.is_ok() }).await;
    let tasks = (0..tasks).map(|n| NewTask::new("x").id(n.to_string()).attempts(1));
    workers[1].queue.add_all(tasks.collect()).await.unwrap();
    (cluster, workers)
}

fn round_trips(since: Instant) -> f64 {
    since.elapsed().div_duration_f64(RTT)
}

#[tokio::test(start_paused = true)]
async fn a_worker_in_a_loop_needs_at_most_two_and_a_half_round_trips_a_task() {
    let (_cluster, [mut worker, _]) = begin(40, RTT).await;
    let began = Instant::now();
    worker.work(20).await;
    let prefetched = round_trips(began) / 20.0;
    let began = Instant::now();
    let mut next = Some(worker.queue.take().await.unwrap());
    while let Some(attempt) = next {
        next = attempt.finish_and_take("ok").await.unwrap();
    }
    let on_request = round_trips(began) / 20.0;
    println!("round trips a task: {prefetched:.2} prefetched, {on_request:.2} on request");
    assert!(prefetched <= 2.5 && on_request <= 2.5, "{prefetched} and {on_request}");
    let done = worker.queue.list(Some(TaskState::Done), 0, 100).await.unwrap();
    assert_eq!(done.iter().filter(|it| it.attempts == 1 && it.is_result_signed).count(), 40);
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_asks_while_its_prefetch_is_given_back_gets_the_tasks_in_order() {
    let (_cluster, [mut worker, _]) = begin(140, RTT).await;
    for (round, pause) in (45..80).enumerate() {
        for number in 4 * round..4 * round + 4 {
            let task = worker.take().await;
            assert_eq!(task.id, number.to_string(), "before a pause of {pause} ms");
            worker.finish(&task).await;
        }
        sleep(Duration::from_millis(pause)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_task_that_is_added_for_a_waiting_worker_needs_no_commit_of_its_own() {
    let (_cluster, [mut worker, adder]) = begin(2, RTT).await;
    worker.work(2).await;
    for _ in 0..5 {
        let add = async {
            sleep(RTT).await;
            let began = Instant::now();
            adder.queue.add(NewTask::new("x")).await.unwrap();
            began
        };
        let (task, began) = tokio::join!(worker.take(), add);
        assert!(round_trips(began) <= 2.5, "{}", round_trips(began));
        worker.finish(&task).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_take_waits_for_the_prefetch_in_flight_and_asks_the_leader_if_that_brings_nothing() {
    let (_cluster, [mut worker, adder]) = begin(4, RTT).await;
    let mut sibling = Worker { queue: worker.queue.clone(), node: worker.node, nonce: 100 };
    worker.work(2).await;
    let (task, began) = (worker.take().await, Instant::now());
    let mut take_later = async || {
        sleep(RTT / 2).await;
        sibling.take().await
    };
    let ((), last) = tokio::join!(worker.finish(&task), take_later());
    assert_eq!((&last.id[..], last.attempts), ("3", 1));
    assert!(round_trips(began) <= 2.5, "{}", round_trips(began));

    let finish_and_add = async {
        worker.finish(&last).await;
        adder.queue.add(NewTask::new("x").id("late")).await.unwrap();
        Instant::now()
    };
    let (added, late) = tokio::join!(finish_and_add, take_later());
    assert_eq!((&late.id[..], late.attempts), ("late", 1));
    assert!(round_trips(added) <= 3.0, "{}", round_trips(added));
}

#[tokio::test(start_paused = true)]
async fn a_take_that_is_cancelled_while_it_waits_for_a_prefetch_leaves_it_to_the_next_one() {
    let (_cluster, [mut worker, _]) = begin(4, RTT).await;
    let mut sibling = Worker { queue: worker.queue.clone(), node: worker.node, nonce: 100 };
    worker.work(2).await;
    let (task, began) = (worker.take().await, Instant::now());
    let take_twice = async {
        sleep(RTT / 4).await;
        assert!(timeout(RTT / 4, sibling.take()).await.is_err());
        sibling.take().await
    };
    let ((), last) = tokio::join!(worker.finish(&task), take_twice);
    assert_eq!((&last.id[..], last.attempts), ("3", 1));
    assert!(round_trips(began) <= 2.5, "{}", round_trips(began));
}

#[tokio::test(start_paused = true)]
async fn a_take_that_waits_for_a_prefetch_fails_if_its_node_is_cut_off() {
    let (cluster, [mut worker, _]) = begin(4, RTT).await;
    worker.work(2).await;
    let (task, began) = (worker.take().await, Instant::now());
    cluster.net.cut([super::cluster::address(worker.node)], false);
    let finish = worker.queue.act(&task.id, TaskAction::Finish(task.fence, "ok".into()));
    let take = async {
        sleep(RTT / 2).await;
        worker.queue.take_with(TakeOptions::new(100, 7)).await
    };
    let (finished, taken) = tokio::join!(finish, take);
    assert!(finished.unwrap_err().is_transient() && taken.unwrap_err().is_transient());
    assert!(began.elapsed() < seconds(5), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn nobody_notices_the_prefetch_of_a_worker_that_has_left_its_loop() {
    let (_cluster, [mut worker, mut other]) = begin(16, Duration::from_millis(2)).await;
    worker.work(3).await;
    let counts = other.queue.counts().await.unwrap();
    assert_eq!((counts.ready, counts.held, counts.done), (13, 0, 3));

    worker.work(3).await;
    let next = other.queue.get("6").await.unwrap();
    assert_eq!((next.state, next.attempts, next.fence), (TaskState::Waiting, 0, 0));
    assert!(next.history.is_empty() && next.node.is_none());

    worker.work(2).await;
    let began = Instant::now();
    let task = other.take().await;
    assert_eq!((&task.id[..], task.attempts), ("8", 1));
    assert!(began.elapsed() < seconds(1) / 5);
    other.finish(&task).await;

    sleep(seconds(1)).await;
    worker.work(2).await;
    other.queue.act("11", TaskAction::Cancel).await.unwrap();
    let task = worker.take().await;
    assert_eq!(task.id, "12");
    worker.finish(&task).await;

    worker.work(2).await;
    other.queue.add(NewTask::new("x").id("urgent").priority(1)).await.unwrap();
    assert_eq!(worker.take().await.id, "urgent");
}

#[tokio::test(start_paused = true)]
async fn prefetched_tasks_list_their_queue_without_waiting_for_a_timer() {
    let (_cluster, [mut worker, _]) = begin(9, Duration::from_millis(2)).await;
    worker.work(2).await;
    let (first, second) = (worker.take().await, worker.take().await);
    tokio::join!(worker.finish(&first), worker.finish(&second));
    let began = Instant::now();
    let taken = [worker.take().await.id, worker.take().await.id];
    assert_eq!(began.elapsed(), Duration::ZERO);
    let held = worker.queue.list(Some(TaskState::Held), 0, 10).await.unwrap();
    assert!(began.elapsed() < Duration::from_millis(25), "{:?}", began.elapsed());
    assert!(held.len() == 2 && held.iter().all(|it| taken.contains(&it.id) && it.attempts == 1));
}

#[tokio::test(start_paused = true)]
async fn a_prefetched_task_that_its_worker_got_is_an_ordinary_attempt() {
    let (_cluster, [mut worker, other]) = begin(9, RTT).await;
    let take_prefetched = async |worker: &mut Worker| {
        worker.work(2).await;
        let began = Instant::now();
        let task = worker.take().await;
        assert_eq!(began.elapsed(), Duration::ZERO);
        task
    };
    let task = take_prefetched(&mut worker).await;
    assert_eq!(worker.take_again().await.fence, task.fence);
    worker.finish(&task).await;

    sleep(seconds(1)).await;
    let task = take_prefetched(&mut worker).await;
    worker.queue.give_back(worker.nonce).await.unwrap();
    let task = other.queue.get(&task.id).await.unwrap();
    assert_eq!((task.attempts, task.history[0].end), (0, Some(AttemptEnd::Released)));

    // This worker dies with its task.
    let task = take_prefetched(&mut worker).await;
    sleep(seconds(25)).await;
    assert_eq!(other.queue.get(&task.id).await.unwrap().state, TaskState::Held);
    sleep(seconds(10)).await;
    assert_eq!(other.queue.get(&task.id).await.unwrap().state, TaskState::Failed);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_dies_with_a_prefetched_task_costs_it_seconds_and_no_attempt() {
    let (cluster, [mut worker, mut other]) = begin(3, RTT).await;
    worker.work(2).await;
    cluster.kill(worker.node).await;
    let began = Instant::now();
    let task = other.take().await;
    assert_eq!((&task.id[..], task.attempts), ("2", 1));
    assert!((seconds(3)..seconds(7)).contains(&began.elapsed()), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_result_counts_although_its_prefetch_was_never_confirmed() {
    let (cluster, [mut worker, other]) = begin(3, RTT).await;
    worker.work(2).await;
    let task = worker.take().await;
    cluster.net.cut([super::cluster::address(worker.node)], false);
    sleep(seconds(40)).await;
    let waiting = other.queue.get("2").await.unwrap();
    assert_eq!((waiting.state, waiting.attempts), (TaskState::Waiting, 0));
    cluster.net.heal();
    eventually(|| async { worker.queue.counts().await.is_ok() }).await;
    worker.finish(&task).await;
    let done = other.queue.get("2").await.unwrap();
    assert_eq!((done.state, done.attempts, done.history.len()), (TaskState::Done, 1, 1));
}

#[tokio::test(start_paused = true)]
async fn finish_and_take_can_be_repeated_and_takes_nothing_for_a_refused_result() {
    let (_cluster, [mut worker, _]) = begin(1, RTT).await;
    worker.queue.add(NewTask::new("x").id("later").after("0")).await.unwrap();
    worker.queue.add(NewTask::new("x").id("last")).await.unwrap();
    let first = worker.take().await;
    let finish = async |id: &str, fence, nonce| {
        worker.queue.finish_and_take(id, fence, "ok".into(), TakeOptions::new(nonce, 7)).await
    };
    let next = finish("0", first.fence, 100).await.unwrap().unwrap();
    assert_eq!(next.id, "later");
    assert_eq!(finish("0", first.fence, 100).await.unwrap().unwrap().fence, next.fence);
    worker.queue.act("later", TaskAction::Cancel).await.unwrap();
    assert!(matches!(finish("later", next.fence, 101).await, Err(TaskError::Lost)));
    assert_eq!(worker.queue.counts().await.unwrap().ready, 1);
}
