//! The output of attempts that end badly, or whose tasks are forgotten.

use futures_util::StreamExt;
use knhk_mesh::tasks::{
    LogEventKind, LogFollower, Stop, Stream, SubtaskWait, TaskAction, TaskError, TaskState,
};
use knhk_mesh_testkit::InTime;

use super::{task, voter};

fn output(text: &str) -> LogEventKind {
    LogEventKind::Output { stream: Stream::Stdout, bytes: text.into() }
}

async fn next_kind(follower: &mut LogFollower) -> LogEventKind {
    follower.next().in_time().await.unwrap().unwrap().kind
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_attempt_keeps_its_output_although_its_result_is_refused() {
    let queue = voter().await.queue("q");
    queue.add(task("a")).await.unwrap();
    let mut attempt = queue.take().await.unwrap();
    let fence = attempt.task().fence;
    attempt.write_log(Stream::Stdout, b"answer").unwrap();
    queue.act("a", TaskAction::Cancel).await.unwrap();

    let follower = queue.follow_logs("a", None, false).await.unwrap();
    let kinds: Vec<_> = follower.map(|event| event.unwrap().kind).collect().in_time().await;
    assert_eq!(kinds, [output("answer"), LogEventKind::End { state: TaskState::Cancelled }]);

    let refused = attempt.finish("answer").await;
    assert!(matches!(refused, Err(TaskError::Lost)), "{refused:?}");
    assert_eq!(queue.log("a", fence, [0; 2]).await.unwrap().stdout.bytes, b"answer");

    let unknown = queue.log("a", fence + 1, [0; 2]).await;
    assert!(matches!(unknown, Err(TaskError::NoLog(why)) if why.contains("no record")));
}

#[tokio::test(start_paused = true)]
async fn a_follower_ends_with_an_error_when_its_task_is_forgotten() {
    let queue = voter().await.queue("q");
    queue.add(task("a")).await.unwrap();
    let mut follower = queue.follow_logs("a", None, false).await.unwrap();

    queue.forget(vec!["a".into()]).await.unwrap();
    let last = follower.next().in_time().await.unwrap();
    assert!(matches!(&last, Err(TaskError::Unknown(id)) if id == "a"), "{last:?}");
    assert!(follower.next().in_time().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn a_subtask_that_is_forgotten_while_it_writes_leaves_a_gap_in_its_tree() {
    let mesh = voter().await;
    let (jobs, tools) = (mesh.queue("jobs"), mesh.queue("tools"));
    jobs.add(task("job")).await.unwrap();
    let job = jobs.take().await.unwrap();
    tools.add_subtasks(&jobs, "job", job.task().fence, vec![task("tool")]).await.unwrap();
    job.stop(Stop::AwaitSubtasks(SubtaskWait::new(1, &[]))).await.unwrap();

    let mut tool = tools.take().await.unwrap();
    tool.write_log(Stream::Stdout, b"half").unwrap();
    let mut follower = jobs.follow_logs("job", None, true).await.unwrap();
    assert_eq!(next_kind(&mut follower).await, output("half"));

    tool.finish("whole").await.unwrap();
    assert_eq!(tools.forget(vec!["tool".into()]).await.unwrap().count, 1);
    let gap = LogEventKind::Gap { stream: Stream::Stdout, bytes: None };
    assert_eq!(next_kind(&mut follower).await, gap);
}
