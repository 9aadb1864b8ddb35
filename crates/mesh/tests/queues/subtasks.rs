//! A function that asks for subtasks fails before it gets a stale result or exceeds a limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use knhk_mesh::Mesh;
use knhk_mesh::tasks::{
    NewTask, Queue, RetryLater, Stop, TaskError, TaskInfo, TaskState, WaitsFor, Work, Worker,
};
use knhk_mesh_testkit::{InTime, eventually};

use super::{SECOND, task, voter};

const STALE: &str = "the task pauses again in the same way";

/// Adds the task `job` to the queue `jobs`, and serves that with `function`, which also gets the
/// number of its start. The tasks of the queue `tools` return their bodies.
async fn start_job<W>(mesh: &Mesh, function: fn(Work, u32) -> W) -> Queue
where
    W: Future<Output = Result<String, Stop>> + Send + 'static,
{
    let jobs = mesh.queue("jobs");
    jobs.add(task("job")).await.unwrap();

    let starts = Arc::new(AtomicU32::new(0));
    let counted = move |work| function(work, starts.fetch_add(1, Relaxed) + 1);
    tokio::spawn(Worker::new([jobs.clone()]).run(counted));
    tokio::spawn(Worker::new([mesh.queue("tools")]).run(|work: Work| async { Ok(work.body) }));
    jobs
}

async fn finished(jobs: &Queue) -> TaskInfo {
    jobs.wait("job").in_time().await.unwrap()
}

/// Checks that the task has failed without a further attempt.
#[track_caller]
fn assert_given_up(task: &TaskInfo, cause: &str) {
    assert_eq!((task.state, task.attempts), (TaskState::Failed, 1), "{task:?}");
    assert!(task.error.as_ref().unwrap().contains(cause), "{task:?}");
}

/// Asks for `poll`, and postpones its task twice. The first start only waits for the subtask.
async fn poll(work: Work, start: u32, poll: NewTask, retry: RetryLater) -> Result<String, Stop> {
    work.subtasks("tools", [poll]).await?;
    if start < 4 {
        return Err(Stop::RetryLater(retry));
    }
    Ok("ready".into())
}

#[tokio::test(start_paused = true)]
async fn a_task_that_polls_the_same_subtask_again_fails_instead_of_postponing_for_ever() {
    let mesh = voter().await;
    let function = |work, start| poll(work, start, NewTask::new("x"), RetryLater::after(SECOND));
    let jobs = start_job(&mesh, function).await;

    let job = finished(&jobs).await;
    assert_given_up(&job, STALE);
    assert_eq!(job.history.len(), 3, "it has waited, postponed once, and failed");
    assert_eq!(mesh.queue("tools").counts().await.unwrap().done, 1);
}

#[tokio::test(start_paused = true)]
async fn a_task_may_postpone_again_if_its_subtask_has_a_name() {
    let mesh = voter().await;
    let function = |work, start| poll(work, start, task("once"), RetryLater::after(SECOND));
    let jobs = start_job(&mesh, function).await;

    assert_eq!(finished(&jobs).await.result, Some("ready".into()));
    assert_eq!(mesh.queue("tools").counts().await.unwrap().done, 1);
}

#[tokio::test(start_paused = true)]
async fn a_task_may_postpone_again_if_it_holds_its_whole_queue() {
    let mesh = voter().await;
    let function =
        |work, start| poll(work, start, NewTask::new("x"), RetryLater::after(SECOND).hold_queue());
    let jobs = start_job(&mesh, function).await;

    assert_eq!(finished(&jobs).await.result, Some("ready".into()));
}

#[tokio::test(start_paused = true)]
async fn a_task_may_postpone_again_if_it_has_stored_a_step_since() {
    let mesh = voter().await;
    let jobs = start_job(&mesh, |work, start| async move {
        work.subtasks("tools", [NewTask::new("x")]).await?;
        work.step(&format!("round-{start}"), || async { Ok("paid") }).await?;
        if start < 4 {
            return Err(Stop::RetryLater(RetryLater::after(SECOND)));
        }
        Ok("ready".into())
    });
    let jobs = jobs.await;

    assert_eq!(finished(&jobs).await.result, Some("ready".into()));
    assert_eq!(jobs.steps("job").await.unwrap().len(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_task_that_repeats_its_question_about_the_same_subtask_fails() {
    let mesh = voter().await;
    let jobs = start_job(&mesh, |work, _| async move {
        work.subtasks("tools", [NewTask::new("draft")]).await?;
        Err(Stop::NeedsInput("Is the draft good?".into()))
    });
    let jobs = jobs.await;

    eventually(|| async { jobs.get("job").await.unwrap().waits_for == Some(WaitsFor::Input) })
        .await;
    jobs.reply("job", None, "no, write another one").await.unwrap();
    assert_given_up(&finished(&jobs).await, STALE);
}

#[tokio::test(start_paused = true)]
async fn an_equal_item_on_both_sides_of_a_checkpoint_fails_the_task() {
    let mesh = voter().await;
    let jobs = start_job(&mesh, |work, _| async move {
        work.subtasks("tools", [NewTask::new("x")]).await?;
        work.save_checkpoint("round 1").await?;
        work.subtasks("tools", [NewTask::new("x")]).await?;
        Ok("ready".into())
    });

    assert_given_up(&finished(&jobs.await).await, "an item of a call before the last checkpoint");
    assert_eq!(mesh.queue("tools").counts().await.unwrap().total(), 1);
}

/// Asks for another item from the second start on, as after a deploy.
async fn deployed(work: Work, start: u32) -> Result<String, Stop> {
    let item = if start == 1 { "old" } else { "new" };
    let result = work.subtasks("tools", [NewTask::new(item)]).await?.remove(0).result.unwrap();
    Ok(String::from_utf8(work.queue.read(&result).await?)?)
}

#[tokio::test(start_paused = true)]
async fn a_changed_item_is_paid_again_only_if_the_function_allows_that() {
    let strict = voter().await;
    let jobs = start_job(&strict, deployed).await;
    assert_given_up(&finished(&jobs).await, "`knhk-mesh task retry jobs job` lets it continue");
    assert_eq!(strict.queue("tools").counts().await.unwrap().total(), 1);

    let lenient = voter().await;
    let jobs = start_job(&lenient, |work, start| {
        work.continue_if_changed();
        deployed(work, start)
    });
    let job = finished(&jobs.await).await;
    assert_eq!(job.result, Some("new".into()));
    assert_eq!(Vec::from_iter(job.history.iter().map(|it| it.replaced_subtasks)), [0, 1, 0]);
}

#[tokio::test(start_paused = true)]
async fn an_endless_recursion_fails_on_the_last_level() {
    let mesh = voter().await;
    let jobs = start_job(&mesh, |work, _| async move {
        let subtask = work.subtasks("jobs", [NewTask::new("deeper")]).await?.remove(0);
        Err(Stop::GiveUp(subtask.error.unwrap()))
    });
    let jobs = jobs.await;

    let cause = format!("{}: end the recursion sooner", TaskError::TooDeep);
    assert_given_up(&finished(&jobs).await, &cause);
    assert_eq!(jobs.counts().await.unwrap().failed, 1 + 16);
}

#[tokio::test(start_paused = true)]
async fn an_invalid_queue_for_subtasks_fails_each_attempt() {
    let mesh = voter().await;
    let jobs = start_job(&mesh, |work, _| async move {
        work.subtasks("no name", [NewTask::new("x")]).await?;
        Ok("ready".into())
    });

    let job = finished(&jobs.await).await;
    let refusal = mesh.queue("no name").counts().await.unwrap_err().to_string();
    assert_eq!((job.state, job.attempts, job.error), (TaskState::Failed, 3, Some(refusal)));
}

#[tokio::test(start_paused = true)]
async fn the_attempt_of_an_unknown_task_adds_neither_subtasks_nor_steps() {
    let mesh = voter().await;
    let (jobs, tools) = (mesh.queue("jobs"), mesh.queue("tools"));

    let added = tools.add_subtasks(&jobs, "gone", 1, vec![task("tool")]).await;
    assert!(matches!(added, Err(TaskError::Lost)), "{added:?}");
    let saved = jobs.save_step("gone", 1, "draft", "text").await;
    assert!(matches!(saved, Err(TaskError::Lost)), "{saved:?}");
    assert_eq!(mesh.queues().await.unwrap(), []);
}
