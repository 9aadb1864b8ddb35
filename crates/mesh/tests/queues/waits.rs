//! Each wait for a queue or a task lasts until its event, and no longer.

use std::pin::pin;

use knhk_mesh::tasks::{Stop, TaskError, TaskState};
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh_testkit::InTime;
use tokio::time::timeout;

use super::{SECOND, task, voter, voter_and_member};

async fn is_pending(wait: impl Future) -> bool {
    timeout(5 * SECOND, wait).await.is_err()
}

#[tokio::test(start_paused = true)]
async fn the_wait_for_an_empty_queue_outlasts_an_outage_and_ends_with_the_last_task() {
    let net = Network::in_memory(1);
    let (voter, member) = voter_and_member(&net).await;
    let (queue, remote) = (voter.queue("q"), member.queue("q"));
    queue.add_all(vec![task("a"), task("b")]).await.unwrap();

    net.cut([member.local_addr()], false);
    let mut empty = pin!(remote.wait_until_empty());
    assert!(timeout(30 * SECOND, &mut empty).await.is_err());
    net.heal();

    queue.take().await.unwrap().finish("").await.unwrap();
    let last = queue.take().await.unwrap();
    assert!(is_pending(&mut empty).await, "a task still runs");

    last.stop(Stop::GiveUp("no".into())).await.unwrap();
    let counts = empty.in_time().await.unwrap();
    assert_eq!((counts.done, counts.failed, counts.total()), (1, 1, 2));
}

#[tokio::test(start_paused = true)]
async fn the_wait_for_progress_ends_when_a_task_finishes_and_not_when_it_begins() {
    let queue = voter().await.queue("q");
    queue.add_all(vec![task("a"), task("b")]).await.unwrap();

    let mut progress = pin!(queue.wait_for_counts(Some(2)));
    let attempt = queue.take().await.unwrap();
    assert!(is_pending(&mut progress).await);

    attempt.finish("").await.unwrap();
    let counts = progress.in_time().await.unwrap();
    assert_eq!((counts.waiting, counts.done), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn the_wait_for_questions_ends_when_a_task_asks() {
    let queue = voter().await.queue("q");
    queue.add(task("a")).await.unwrap();

    let mut asked = pin!(queue.wait_for_questions(0));
    let attempt = queue.take().await.unwrap();
    assert!(is_pending(&mut asked).await);

    attempt.stop(Stop::NeedsInput("Go on?".into())).await.unwrap();
    asked.in_time().await.unwrap();
    let fence = queue.questions(0, 1).await.unwrap()[0].fence;

    // The reply to another attempt leaves the question open.
    let late = queue.reply("a", Some(fence + 1), "yes").await;
    assert!(matches!(late, Err(TaskError::NoQuestion)), "{late:?}");
    assert!(is_pending(queue.wait_for_questions(1)).await);
}

#[tokio::test(start_paused = true)]
async fn the_wait_for_a_later_attempt_ends_when_that_begins_or_the_task_is_finished() {
    let queue = voter().await.queue("q");
    queue.add(task("a")).await.unwrap();
    let first = queue.take().await.unwrap();

    let mut later = pin!(queue.wait_for_task("a", Some(first.task().fence)));
    first.fail("once more").await.unwrap();
    assert!(is_pending(&mut later).await);

    let second = queue.take().in_time().await.unwrap();
    let fence = second.task().fence;
    let seen = later.in_time().await.unwrap();
    assert_eq!((seen.state, seen.fence), (TaskState::Held, fence));

    let (seen, finished) = tokio::join!(queue.wait_for_task("a", Some(fence)), second.finish("r"));
    finished.unwrap();
    assert_eq!(seen.unwrap().result, Some("r".into()));
}
