//! Names the long-lived tasks and threads of a node, and reports those that fail (ADR 0129).
//!
//! tokio keeps the panic of a task for whoever joins it, and nobody joins a task that should run
//! for ever. So each one is wrapped by [`Background::watch`] before it is spawned.

use std::any::Any;
use std::fmt::Display;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::future::{BoxFuture, boxed};

/// A cause is cut after this many characters, because a failed assertion can print a whole table.
const MAX_CAUSE_CHARS: usize = 1_000;

/// A task or thread that has ended with a panic or a fatal error.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    /// Its name.
    pub part: &'static str,
    /// The text of the panic or the error.
    pub cause: String,
}

/// The failures of a group of tasks. Clones share them.
#[derive(Clone, Default, Debug)]
pub struct Background(Arc<Shared>);

#[derive(Default, Debug)]
struct Shared {
    /// The first failure under each name. Names are constants, so this is bounded.
    failures: Mutex<Vec<Failure>>,
    reported: Notify,
    included: Mutex<Vec<Background>>,
}

impl Background {
    /// Wraps `task`, so that its panic is reported under the name `part`. A task that returns or
    /// is aborted has not failed.
    pub fn watch(
        &self,
        part: &'static str,
        task: impl Future + Send + 'static,
    ) -> BoxFuture<'static, ()> {
        // Boxed first, because an async block would hold room for `task` twice.
        let task = Box::pin(task);
        self.clone().watch_boxed(part, boxed(async move { drop(task.await) }))
    }

    /// The rest of [`Background::watch`], which is compiled only once.
    fn watch_boxed(
        self,
        part: &'static str,
        task: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, ()> {
        boxed(async move {
            self.catch(part, task).await;
        })
    }

    /// Runs `work` within the calling task. If it panics, reports that and returns `None`.
    pub async fn catch<T>(&self, part: &'static str, mut work: BoxFuture<'_, T>) -> Option<T> {
        poll_fn(|context| match self.catch_blocking(part, || work.as_mut().poll(context)) {
            Some(progress) => progress.map(Some),
            None => Poll::Ready(None),
        })
        .await
    }

    /// Like [`Background::catch`], for the function of a thread.
    pub fn catch_blocking<T>(&self, part: &'static str, work: impl FnOnce() -> T) -> Option<T> {
        match catch_unwind(AssertUnwindSafe(work)) {
            Ok(result) => Some(result),
            Err(panic) => {
                self.report(part, &format_args!("panic: {}", panic_text(&*panic)));
                None
            }
        }
    }

    /// Logs that `part` has failed, and keeps that for the health report.
    pub fn report(&self, part: &'static str, cause: &dyn Display) {
        let mut cause = cause.to_string();
        if let Some((end, _)) = cause.char_indices().nth(MAX_CAUSE_CHARS) {
            cause.replace_range(end.., "...");
        }
        tracing::error!(target: "knhk_mesh", part, error = cause, "a part of the node has failed");

        let mut failures = self.0.failures.lock();
        if failures.iter().all(|known| known.part != part) {
            failures.push(Failure { part, cause });
        }
        self.0.reported.notify_waiters();
    }

    /// Adds the failures of `other` to [`Background::failures`] from now on. This is for tasks that
    /// start before the node, or serve several nodes. `other` must not include this group.
    pub fn include(&self, other: &Background) {
        let mut included = self.0.included.lock();
        if !included.iter().any(|known| Arc::ptr_eq(&known.0, &other.0)) {
            included.push(other.clone());
        }
    }

    /// The failures of this group in their order, and then those of the included ones.
    #[must_use]
    pub fn failures(&self) -> Vec<Failure> {
        let mut failures = self.0.failures.lock().clone();
        for other in self.0.included.lock().iter() {
            failures.extend(other.failures());
        }
        failures
    }

    /// Waits until a task of this group has failed. Included groups do not count.
    pub async fn failed(&self) {
        let mut reported = pin!(self.0.reported.notified());
        reported.as_mut().enable();
        if self.0.failures.lock().is_empty() {
            reported.await;
        }
    }
}

/// The message in the payload of a panic, or "no text" if the payload is not a string.
#[must_use]
pub fn panic_text(panic: &(dyn Any + Send)) -> &str {
    if let Some(text) = panic.downcast_ref::<String>() {
        return text;
    }
    panic.downcast_ref::<&str>().copied().unwrap_or("no text")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(part: &'static str, cause: &str) -> Failure {
        Failure { part, cause: cause.into() }
    }

    #[tokio::test]
    async fn the_first_panic_under_each_name_is_kept_with_its_text() {
        let background = Background::default();
        tokio::spawn(background.watch("repair", async { panic!("a constant") }));
        background.failed().await;
        for number in 0..2 {
            background.watch("link", async move { panic!("number {number}") }).await;
        }

        let expected = [failure("repair", "panic: a constant"), failure("link", "panic: number 0")];
        assert_eq!(background.failures(), expected);
        // A failure before the wait ends it too.
        background.failed().await;
    }

    #[tokio::test]
    async fn a_task_that_returns_or_is_aborted_has_not_failed() {
        let background = Background::default();
        background.watch("short", async { 7 }).await;
        let endless = tokio::spawn(background.watch("endless", std::future::pending::<()>()));
        tokio::task::yield_now().await;
        endless.abort();

        assert!(endless.await.unwrap_err().is_cancelled());
        assert_eq!(background.failures(), []);
    }

    #[test]
    fn a_failure_of_an_included_group_is_listed_once_and_its_text_is_cut() {
        let node = Background::default();
        let store = Background::default();
        node.include(&store);
        node.include(&store);
        store.catch_blocking("store", || panic!("{}", "é".repeat(5_000)));

        let [Failure { part, cause }] = node.failures().try_into().unwrap();
        assert_eq!((part, cause.chars().count()), ("store", MAX_CAUSE_CHARS + "...".len()));
    }
}
