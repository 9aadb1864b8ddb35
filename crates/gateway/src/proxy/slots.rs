//! The slots of an exposed server, which its node counts for all callers together.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use knhk_mesh::observer::ServerLoad;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::sleep;

/// How long a server is left out after a call without an answer. It doubles with each further one.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const MAX_DOUBLINGS: u32 = 4;

/// What the node of an exposed server counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Load {
    /// How many calls the server takes at a time; null for any number.
    pub concurrency: Option<u32>,
    /// The calls that it has now.
    pub open: u32,
    /// The calls since it was exposed, or since its node started.
    pub calls: u64,
    /// How often it refused a connection, gave no whole answer, or gave a status from 500.
    pub failures: u64,
    /// Whether pools leave it out until it answers again.
    pub down: bool,
}

pub(crate) struct Slots {
    concurrency: Option<u32>,
    /// Its waiters get their turns in order, so no caller starves another.
    free: Arc<Semaphore>,
    load: watch::Sender<ServerLoad>,
    /// How many calls in a row have got no answer.
    unanswered: AtomicU32,
}

/// The right to send one call.
pub(super) struct Slot {
    load: watch::Sender<ServerLoad>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl Slot {
    /// Notes that the server has broken its response off.
    pub(super) fn count_failure(&self) {
        self.load.send_modify(|load| load.failures += 1);
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.load.send_modify(|load| load.open -= 1);
    }
}

impl Slots {
    pub(crate) fn new(concurrency: Option<u32>, load: watch::Sender<ServerLoad>) -> Self {
        let count = concurrency.map_or(Semaphore::MAX_PERMITS, |count| count as usize);
        Slots {
            concurrency,
            free: Arc::new(Semaphore::new(count)),
            load,
            unanswered: AtomicU32::new(0),
        }
    }

    /// Waits for a slot that does not count as a call. The semaphore is never closed.
    pub(crate) async fn permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.free).acquire_owned().await.ok()
    }

    pub(super) async fn acquire(&self) -> Slot {
        let permit = self.permit().await;
        self.load.send_modify(|load| load.open += 1);
        Slot { load: self.load.clone(), _permit: permit }
    }

    pub(super) fn load(&self) -> Load {
        let ServerLoad { open, calls, failures, is_down, .. } = *self.load.borrow();
        Load { concurrency: self.concurrency, open, calls, failures, down: is_down }
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<ServerLoad> {
        self.load.subscribe()
    }

    pub(super) fn subscribers(&self) -> usize {
        self.load.receiver_count()
    }

    pub(super) fn count_call(&self) {
        self.load.send_modify(|load| load.calls += 1);
    }

    pub(super) fn note_answer(&self) {
        self.unanswered.store(0, Relaxed);
    }

    pub(super) fn count_failure(&self, is_down: bool) {
        self.unanswered.fetch_add(is_down.into(), Relaxed);
        self.load.send_modify(|load| {
            load.failures += 1;
            load.is_down |= is_down;
        });
    }

    pub(super) fn set_down(&self, is_down: bool) {
        self.load.send_if_modified(|load| std::mem::replace(&mut load.is_down, is_down) != is_down);
    }

    /// Returns when the server is down, and should be tried again. One that answers for its card
    /// and drops each call would otherwise be the least busy one for ever.
    pub(crate) async fn until_retry(&self) {
        drop(self.load.subscribe().wait_for(|load| load.is_down).await);
        let doublings = self.unanswered.load(Relaxed).saturating_sub(1).min(MAX_DOUBLINGS);
        sleep(FIRST_PAUSE * (1 << doublings)).await;
    }
}
