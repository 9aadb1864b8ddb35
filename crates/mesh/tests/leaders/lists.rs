//! One request finishes a list of tasks, gives others back, and takes the next list.

use std::ops::Range;
use std::time::Duration;

use knhk_mesh::tasks::{
    ListRequest, ListResult, NewTask, Queue, TaskAction, TaskError, TaskInfo, TaskState,
};
use knhk_mesh_testkit::eventually;
use tokio::time::{Instant, sleep};

use super::cluster::Cluster;
use super::seconds;

const RTT: Duration = Duration::from_millis(40);
const WORKER: u64 = 7;

/// Three voters, and a follower's queue with the tasks `0`, `1` and so on.
async fn begin(tasks: usize) -> (Cluster, Queue) {
    let cluster = Cluster::without_disks("aaa").await;
    let leader = cluster.leader_of(&cluster.complete(0, None, 3).await);
    cluster.net.set_one_way(|_, _, _| RTT / 2);
    sleep(seconds(5)).await;

    let queue = cluster.nodes[(leader + 1) % 3].queue("q");
    eventually(|| async { queue.exchange(taking(0..1)).await.is_ok() }).await;
    let tasks = (0..tasks).map(|n| NewTask::new("x").id(n.to_string()));
    queue.add_all(tasks.collect()).await.unwrap();
    (cluster, queue)
}

fn taking(nonces: Range<u64>) -> ListRequest {
    let mut request = ListRequest::new(WORKER);
    request.take = nonces.collect();
    request
}

async fn tasks_of(queue: &Queue, request: ListRequest) -> Vec<TaskInfo> {
    queue.exchange(request).await.unwrap().tasks.into_iter().flatten().collect()
}

fn result_of(task: &TaskInfo) -> ListResult {
    ListResult { id: task.id.clone(), fence: task.fence, result: "ok".into() }
}

fn ids(tasks: &[TaskInfo]) -> Vec<&str> {
    tasks.iter().map(|task| task.id.as_str()).collect()
}

#[tokio::test(start_paused = true)]
async fn one_commit_finishes_gives_back_and_takes_and_can_be_repeated() {
    let (_cluster, queue) = begin(6).await;
    let first = tasks_of(&queue, taking(10..14)).await;
    queue.act("1", TaskAction::Cancel).await.unwrap();

    let mut request = taking(20..22);
    request.finish = first[..3].iter().map(result_of).collect();
    request.give_back = vec![13];
    for _ in 0..2 {
        let began = Instant::now();
        let answer = queue.exchange(request.clone()).await.unwrap();
        assert!(began.elapsed() < 3 * RTT, "{:?}", began.elapsed());
        assert!(matches!(answer.finished[..], [Ok(()), Err(TaskError::Lost), Ok(())]));
        assert_eq!(ids(&Vec::from_iter(answer.tasks.into_iter().flatten())), ["3", "4"]);
    }

    assert!(queue.get("2").await.unwrap().is_result_signed);
    assert_eq!(queue.get("3").await.unwrap().history.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn more_results_than_fit_into_a_message_are_all_accepted() {
    let (_cluster, queue) = begin(150).await;
    let mut request = ListRequest::new(WORKER);
    for first in [100, 200, 300] {
        let tasks = tasks_of(&queue, taking(first..first + 50)).await;
        request.finish.extend(tasks.iter().map(result_of));
    }

    let answer = queue.exchange(request).await.unwrap();
    assert_eq!(answer.finished.iter().flatten().count(), 150);
    assert_eq!(queue.counts().await.unwrap().done, 150);
}

#[tokio::test(start_paused = true)]
async fn the_list_of_a_blocked_worker_that_dies_loses_no_attempt_and_goes_singly() {
    let (_cluster, queue) = begin(3).await;
    tasks_of(&queue, taking(10..13)).await;
    sleep(seconds(20)).await;
    queue.renew_list(vec![10, 11, 12], seconds(30)).await.unwrap();
    sleep(seconds(20)).await;
    assert_eq!(queue.counts().await.unwrap().held, 3);

    // Only the first read has waited for the list.
    let began = Instant::now();
    queue.counts().await.unwrap();
    assert!(began.elapsed() < 2 * RTT, "{:?}", began.elapsed());

    queue.report_ended(WORKER).await.unwrap();
    let waiting = queue.list(Some(TaskState::Waiting), 0, 10).await.unwrap();
    assert_eq!(Vec::from_iter(waiting.iter().map(|task| task.attempts)), [0, 0, 0]);
    assert!(tasks_of(&queue, taking(20..23)).await.is_empty());
    assert_eq!(queue.take().await.unwrap().task().attempts, 1);
}

#[tokio::test(start_paused = true)]
async fn a_task_with_one_attempt_is_listed_only_as_an_attempt_that_counts() {
    let (_cluster, queue) = begin(1).await;
    queue.add(NewTask::new("x").id("once").attempts(1)).await.unwrap();
    queue.add(NewTask::new("x").id("last")).await.unwrap();
    assert_eq!(ids(&tasks_of(&queue, taking(10..13)).await), ["0"]);

    let mut request = taking(20..21);
    request.is_prefetch = false;
    request.worker = WORKER + 1;
    assert_eq!(ids(&tasks_of(&queue, request).await), ["once"]);
    queue.report_ended(WORKER + 1).await.unwrap();
    assert_eq!(queue.get("once").await.unwrap().state, TaskState::Failed);
}
