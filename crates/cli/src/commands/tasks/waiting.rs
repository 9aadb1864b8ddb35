//! Long polls for tasks.

use std::time::Duration;

use indicatif::ProgressBar;
use knhk_mesh_gateway::operations::{WaitForQueue, WaitForTask};
use knhk_mesh_gateway::queues::Queue;
use knhk_mesh_gateway::tasks::Task;

use crate::control::link::{Link, Unary};
use crate::failure::Failure;
use crate::flags::millis;

/// How long the node holds a long poll.
pub(super) const LONG_POLL: Duration = Duration::from_secs(30);
/// The same while a command shows the workers of a queue, which change without a result.
pub(super) const DISPLAY_INTERVAL: Duration = Duration::from_secs(2);
/// How often a command asks for what has no long poll.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the answer to the long poll `wait`.
pub(super) async fn long_poll<W: Unary>(
    link: &Link,
    bar: &ProgressBar,
    wait: W,
) -> Result<W::Answer, Failure> {
    link.with_extra_timeout(LONG_POLL).call_until_answered(bar, wait).await
}

fn wait_ms(bar: &ProgressBar) -> u64 {
    millis(if bar.is_hidden() { LONG_POLL } else { DISPLAY_INTERVAL })
}

/// The counts of a queue, once it is empty or has made progress since `last`.
pub(super) async fn counts(link: &Link, bar: &ProgressBar, last: &Queue) -> Result<Queue, Failure> {
    let wait = WaitForQueue::new(&last.name).unfinished(last.waiting + last.held);
    long_poll(link, bar, wait.wait_ms(wait_ms(bar))).await
}

/// The task at QUEUE/ID, once it is finished or has an attempt after the one with `fence`.
pub(super) async fn task(
    link: &Link,
    bar: &ProgressBar,
    path: &str,
    fence: Option<u64>,
) -> Result<Task, Failure> {
    let wait = WaitForTask::new(path).fence(fence).wait_ms(wait_ms(bar));
    long_poll(link, bar, wait).await
}
