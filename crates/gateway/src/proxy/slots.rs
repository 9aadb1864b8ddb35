//! The slots of an exposed server, which its node counts for all callers together.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use hyper::StatusCode;
use knhk_mesh::observer::ServerLoad;
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::first_event::Start;
use super::health::{Fault, Health, Kind, Suspicion, Tier};

/// How long a server is left out after a call without an answer. It doubles with each further one.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const MAX_DOUBLINGS: u32 = 4;
/// How many requests for metadata a server with a concurrency gets beside its calls. Others wait.
const MAX_METADATA: usize = 16;
/// A server may be frozen if it has sent nothing for so long, although it has a call.
const QUIET_TIMEOUT: Duration = Duration::from_secs(3);
/// If all its slots are taken and it sends nothing for so long, its card is read without a slot.
const STUCK_TIMEOUT: Duration = Duration::from_secs(15);
/// Calls without an answer have the card read at most so often.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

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
    /// How often it refused a connection, gave no whole answer, or gave the status of a failure.
    pub failures: u64,
    /// Whether pools leave it out until it answers again.
    pub down: bool,
    /// Why pools prefer other servers; absent if they do not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspect: Option<Suspicion>,
}

pub(crate) struct Slots {
    concurrency: Option<u32>,
    /// Its waiters get their turns in order, so no caller starves another.
    free: Arc<Semaphore>,
    free_for_metadata: Arc<Semaphore>,
    load: watch::Sender<ServerLoad>,
    /// How many calls in a row have got no answer.
    unanswered: AtomicU32,
    health: Mutex<Health>,
    /// How many heads and parts of bodies the server has sent.
    activity: AtomicU64,
    needs_check: Notify,
}

/// How far the call of a slot has come.
enum Stage {
    Reserved,
    /// With the activity of the server at that time.
    Sent {
        at: Instant,
        activity: u64,
    },
    /// A good status has come, and no content yet. A stream's status is sent before the model runs.
    Headed {
        sent_at: Instant,
    },
    /// The content of a response with a good status has begun.
    Succeeding,
    Judged,
}

/// The right to send one call. It notes how that call ends.
pub(super) struct Slot {
    slots: Arc<Slots>,
    kind: Kind,
    stage: Stage,
    is_trial: bool,
    permit: Option<OwnedSemaphorePermit>,
    /// Whether it counts among the open calls.
    is_open: bool,
}

impl Slot {
    /// The tier of the server, as far as this call is concerned.
    pub(super) fn tier(&self) -> Tier {
        if self.is_trial { Tier::Healthy } else { Tier::of(self.slots.load().suspect) }
    }

    pub(super) fn is_for(&self, kind: Kind) -> bool {
        (self.kind == Kind::Metadata) == (kind == Kind::Metadata)
    }

    /// Counts a call that this slot [is for](Self::is_for), and waits for its `response`.
    pub(super) async fn call<T>(&mut self, kind: Kind, response: impl Future<Output = T>) -> T {
        let activity = self.slots.activity();
        self.kind = kind;
        self.stage = Stage::Sent { at: Instant::now(), activity };
        self.slots.load.send_modify(|load| load.calls += 1);

        let mut response = pin!(response);
        if let Ok(response) = timeout(QUIET_TIMEOUT, &mut response).await {
            return response;
        }
        if self.slots.activity() == activity {
            self.slots.needs_check.notify_one();
        }
        response.await
    }

    pub(super) fn note_status(&mut self, status: StatusCode, is_stream: bool) {
        self.slots.unanswered.store(0, Relaxed);
        if self.kind.has_failed(status) {
            self.note_failure(Fault::Status(status));
        } else if status.is_client_error() {
            self.stage = Stage::Judged;
        } else if is_stream && let Stage::Sent { at, .. } = self.stage {
            self.stage = Stage::Headed { sent_at: at };
        } else {
            self.note_good_start();
        }
    }

    /// Judges a stream by how its content begins.
    pub(super) fn note_start(&mut self, start: Start) {
        if !matches!(self.stage, Stage::Headed { .. }) {
            return;
        }
        match start {
            Start::Good => self.note_good_start(),
            // The caller is at fault, as with a prompt that is too long.
            Start::Error(Some(status)) if status.is_client_error() => {
                self.note_status(status, false);
            }
            Start::Error(_) => self.note_failure(Fault::BadStart),
        }
    }

    /// Lets the next call begin. This one is still judged by how it ends.
    pub(super) fn free_early(&mut self) {
        if std::mem::take(&mut self.is_open) {
            self.slots.load.send_modify(|load| load.open -= 1);
        }
        self.permit = None;
    }

    fn note_good_start(&mut self) {
        self.stage = Stage::Succeeding;
        self.slots.change_health(|health, _| health.note_success(self.kind, false));
    }

    pub(super) fn note_failure(&mut self, fault: Fault) {
        self.stage = Stage::Judged;
        self.add_to_streak(fault);
        self.slots.count_failure(fault == Fault::NoAnswer);
    }

    fn add_to_streak(&self, fault: Fault) {
        self.slots
            .change_health(|health, now| health.note_failure(self.kind, fault, self.is_trial, now));
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let slots = Arc::clone(&self.slots);
        match self.stage {
            Stage::Reserved if self.is_trial => slots.change_health(Health::return_trial),
            Stage::Reserved | Stage::Judged => {}
            // The client has given up. The next call must not take this slot and hang as well.
            Stage::Sent { at, activity } => {
                if at.elapsed() >= QUIET_TIMEOUT {
                    self.add_to_streak(Fault::NoAnswer);
                    slots.note_timeout(activity);
                }
                slots.needs_check.notify_one();
            }
            Stage::Headed { sent_at } => {
                if sent_at.elapsed() >= QUIET_TIMEOUT {
                    self.note_failure(Fault::BadStart);
                }
            }
            Stage::Succeeding => {
                slots.change_health(|health, _| health.note_success(self.kind, true));
            }
        }
        self.free_early();
    }
}

impl Slots {
    pub(crate) fn new(concurrency: Option<u32>, load: watch::Sender<ServerLoad>) -> Arc<Self> {
        let (calls, metadata) = match concurrency {
            Some(count) => (count as usize, MAX_METADATA),
            None => (Semaphore::MAX_PERMITS, Semaphore::MAX_PERMITS),
        };
        Arc::new(Slots {
            concurrency,
            free: Arc::new(Semaphore::new(calls)),
            free_for_metadata: Arc::new(Semaphore::new(metadata)),
            load,
            unanswered: AtomicU32::new(0),
            health: Mutex::default(),
            activity: AtomicU64::new(0),
            needs_check: Notify::new(),
        })
    }

    /// Waits for a slot that does not count as a call. Returns `None` if the server seems stuck,
    /// because the calls of a frozen server keep their slots.
    pub(crate) async fn permit_for_card(&self) -> Option<OwnedSemaphorePermit> {
        let mut permit = pin!(Arc::clone(&self.free).acquire_owned());
        loop {
            let activity = self.activity();
            if let Ok(permit) = timeout(STUCK_TIMEOUT, &mut permit).await {
                return permit.ok();
            }
            if self.activity() == activity {
                return None;
            }
        }
    }

    pub(super) async fn acquire(self: &Arc<Self>, kind: Kind) -> Slot {
        let free = if kind == Kind::Metadata { &self.free_for_metadata } else { &self.free };
        // The semaphores are never closed.
        let permit = Arc::clone(free).acquire_owned().await.ok();
        let is_open = kind != Kind::Metadata;
        if is_open {
            self.load.send_modify(|load| load.open += 1);
        }

        let slots = Arc::clone(self);
        Slot { slots, kind, stage: Stage::Reserved, is_trial: false, permit, is_open }
    }

    /// Waits for a slot for a pool. That is the trial call, if one is due.
    pub(super) async fn reserve(self: &Arc<Self>, kind: Kind) -> Slot {
        let mut slot = self.acquire(kind).await;
        slot.is_trial = kind != Kind::Metadata && self.change_health(Health::take_trial);
        slot
    }

    pub(super) fn load(&self) -> Load {
        let ServerLoad { open, calls, failures, is_down, .. } = *self.load.borrow();
        let suspect = if is_down { None } else { self.health.lock().suspicion(Instant::now()) };
        Load { concurrency: self.concurrency, open, calls, failures, down: is_down, suspect }
    }

    /// Tells the subscribers if the suspicion changes.
    fn change_health<T>(&self, change: impl FnOnce(&mut Health, Instant) -> T) -> T {
        let now = Instant::now();
        let mut health = self.health.lock();
        let before = health.suspicion(now);
        let result = change(&mut health, now);
        let has_changed = health.suspicion(now) != before;
        drop(health);

        self.load.send_if_modified(|_| has_changed);
        result
    }

    pub(crate) fn activity(&self) -> u64 {
        self.activity.load(Relaxed)
    }

    /// Notes that the server has sent something.
    pub(super) fn note_activity(&self) {
        self.activity.fetch_add(1, Relaxed);
        self.change_health(|health, _| health.is_frozen = false);
    }

    /// Notes that a request got no answer in time. `activity` is from when it was sent.
    pub(crate) fn note_timeout(&self, activity: u64) {
        self.change_health(|health, _| health.is_frozen |= self.activity() == activity);
    }

    /// Returns when a trial call is due that was not due at `since`.
    pub(super) async fn until_trial(&self, since: Instant) {
        let trial_at = self.health.lock().trial_at();
        match trial_at {
            Some(at) if at > since => sleep_until(at).await,
            _ => std::future::pending().await,
        }
    }

    /// Returns when the card should be read, because the server may be frozen.
    pub(crate) async fn until_check(&self) {
        sleep(CHECK_INTERVAL).await;
        self.needs_check.notified().await;
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<ServerLoad> {
        self.load.subscribe()
    }

    pub(super) fn subscribers(&self) -> usize {
        self.load.receiver_count()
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
