//! The output of a task as a stream, and the room for the files of new tasks.

use knhk_mesh::ClaimError;
use knhk_mesh::tasks::{
    AttemptEnd, LogEvent, LogEventKind, LogFollower, MAX_LOG, NewTask, Stop, Stream, SubtaskWait,
    TaskError, TaskState,
};
use knhk_mesh_testkit::{InTime, eventually, on_loopback, started};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::cluster::Cluster;
use super::seconds;

async fn cluster() -> Cluster {
    let cluster = Cluster::without_disks("Aaa").await;
    for node in &cluster.nodes {
        eventually(|| async { node.workers().await.is_ok() }).await;
    }
    cluster
}

async fn next(follower: &mut LogFollower) -> LogEvent {
    follower.next().in_time().await.unwrap().unwrap()
}

async fn rest(mut follower: LogFollower) -> Vec<LogEvent> {
    let mut events = Vec::new();
    while let Some(event) = follower.next().in_time().await {
        events.push(event.unwrap());
    }
    events
}

fn output(text: &str) -> LogEventKind {
    LogEventKind::Output { stream: Stream::Stdout, bytes: text.into() }
}

fn kinds(events: &[LogEvent]) -> Vec<LogEventKind> {
    events.iter().map(|event| event.kind.clone()).collect()
}

const DONE: LogEventKind = LogEventKind::End { state: TaskState::Done };

#[tokio::test(start_paused = true)]
async fn a_tree_is_followed_at_once_and_resumes_from_each_cursor_at_another_node() {
    let cluster = cluster().await;
    let [reader, worker, other] = [0, 1, 2].map(|i| cluster.nodes[i].queue("q"));
    reader.add(NewTask::new("x").id("turn")).await.unwrap();
    let mut follower = reader.follow_logs("turn", None, true).await.unwrap();
    let mut events = Vec::new();

    let mut turn = worker.take().in_time().await.unwrap();
    turn.write_log(Stream::Stdout, b"one").unwrap();
    events.push(next(&mut follower).await);
    let (tools, subtasks) = (cluster.nodes[1].queue("tools"), vec![NewTask::new("y").id("tool")]);
    tools.add_subtasks(&worker, "turn", turn.task().fence, subtasks).await.unwrap();
    turn.stop(Stop::AwaitSubtasks(SubtaskWait::new(1, &[]))).await.unwrap();

    let mut tool = cluster.nodes[2].queue("tools").take().in_time().await.unwrap();
    let began = Instant::now();
    tool.write_log(Stream::Stdout, b"two").unwrap();
    events.push(next(&mut follower).await);
    assert!(began.elapsed().as_millis() < 100, "{:?} in virtual time", began.elapsed());
    tool.finish("two").await.unwrap();

    let mut turn = worker.take().in_time().await.unwrap();
    turn.write_log(Stream::Stdout, b"three").unwrap();
    turn.finish("answer").await.unwrap();
    events.extend(rest(follower).await);

    let again = LogEventKind::Attempt { previous: AttemptEnd::Released, has_waited: true };
    assert_eq!(kinds(&events), [output("one"), output("two"), again, output("three"), DONE]);
    assert_eq!(events[1].queue, "tools");
    for (read, event) in events[..4].iter().enumerate() {
        let resumed = other.follow_logs("turn", Some(&event.cursor), true).await.unwrap();
        assert_eq!(kinds(&rest(resumed).await), kinds(&events[read + 1..]));
    }

    let alone = rest(other.follow_logs("turn", None, false).await.unwrap()).await;
    assert!(alone.len() == 4 && alone.iter().all(|event| event.id == "turn"));
    for cursor in [&alone[0].cursor, "nonsense"] {
        let refused = other.follow_logs("turn", Some(cursor), true).await.unwrap_err();
        assert!(matches!(refused, TaskError::Leaders(ClaimError::Invalid(_))), "{refused}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_loss_of_the_workers_node_is_a_gap_and_the_next_attempt_follows() {
    let cluster = Cluster::without_disks("AAAa").await;
    cluster.complete(3, None, 3).await;
    let [reader, worker] = [0, 3].map(|i| cluster.nodes[i].queue("q"));
    reader.add(NewTask::new("x").id("turn")).await.unwrap();
    let mut follower = reader.follow_logs("turn", None, false).await.unwrap();

    let mut turn = worker.take().in_time().await.unwrap();
    turn.write_log(Stream::Stdout, b"half").unwrap();
    assert_eq!(next(&mut follower).await.kind, output("half"));
    std::mem::forget(turn);
    cluster.kill(3).await;
    sleep(seconds(120)).await;

    reader.take().in_time().await.unwrap().finish("whole").await.unwrap();
    let gap = LogEventKind::Gap { stream: Stream::Stdout, bytes: None };
    let again = LogEventKind::Attempt { previous: AttemptEnd::Lost, has_waited: false };
    assert_eq!(kinds(&rest(follower).await), [gap, again, output("whole"), DONE]);
}

#[tokio::test(start_paused = true)]
async fn a_reader_gets_the_last_mebibyte_in_whole_characters_after_a_gap() {
    let cluster = cluster().await;
    let [reader, worker] = [0, 1].map(|i| cluster.nodes[i].queue("q"));
    reader.add(NewTask::new("x").id("turn")).await.unwrap();
    let mut turn = worker.take().in_time().await.unwrap();
    let kept = format!("{}.", "€".repeat(MAX_LOG / 3));
    turn.write_log(Stream::Stdout, format!("lost{kept}").as_bytes()).unwrap();

    let mut follower = reader.follow_logs("turn", None, false).await.unwrap();
    let gap = LogEventKind::Gap { stream: Stream::Stdout, bytes: Some(4) };
    assert_eq!(next(&mut follower).await.kind, gap);
    let mut text = String::new();
    while text.len() < kept.len() {
        let LogEventKind::Output { bytes, .. } = next(&mut follower).await.kind else { panic!() };
        text += str::from_utf8(&bytes).unwrap();
    }
    assert!(text == kept);
}

#[tokio::test(start_paused = true)]
async fn a_write_that_arrives_after_the_result_does_not_replace_the_output() {
    let cluster = cluster().await;
    let queue = cluster.nodes[0].queue("q");
    queue.add(NewTask::new("x").id("turn")).await.unwrap();
    let mut turn = queue.take().in_time().await.unwrap();
    turn.write_log(Stream::Stdout, b"first last").unwrap();
    turn.finish("answer").await.unwrap();

    let fence = queue.get("turn").await.unwrap().fence;
    queue.write_log(("turn", fence), Stream::Stdout, 6, b"last").unwrap();
    sleep(seconds(30)).await;
    assert_eq!(queue.log("turn", 0, [0; 2]).await.unwrap().stdout.bytes, b"first last");
}

#[tokio::test]
async fn the_files_of_finished_tasks_make_room_for_new_ones() {
    let folder = TempDir::new().unwrap();
    let node = on_loopback().data_dir(folder.path()).file_quota(1 << 20).found();
    let mesh = started(node.join().await.unwrap()).await;
    let queue = mesh.queue("q");
    eventually(|| async { queue.workers().await.is_ok() }).await;

    for number in 0..25_u8 {
        let task = NewTask::new(vec![number; 80_000]).id(format!("turn{number}"));
        queue.add(task).await.unwrap();
        queue.take().in_time().await.unwrap().finish("answer").await.unwrap();
    }
    assert!(matches!(queue.get("turn0").await, Err(TaskError::Unknown(_))));
    let recent = queue.get("turn22").await.unwrap();
    assert!(queue.read(&recent.body).await.unwrap() == [22; 80_000]);
}
