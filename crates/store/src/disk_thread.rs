//! The writer thread of the store, with group commit: batches that arrive while the disk is busy
//! share the next commit. Only the newest value of each key is queued, so a stalled disk needs
//! bounded memory.
//!
//! ```text
//!   Good ──a commit fails──> Failed: batches are refused and kept, the file is closed
//!    ^                          │ after 2 s .. 30 s: open it again, commit what was kept
//!    └──────────────────────────┘
//! ```
//!
//! The file is closed after a failure because a failed sync leaves its state on disk unknown.
//! Reopening verifies every page.
//!
//! The file is compacted after a start and after many deletions, if it is mostly free space.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use knhk_mesh_base::background::Background;
use knhk_mesh_core::error::StoreFault;
use knhk_mesh_core::identity::Incarnation;
use knhk_mesh_core::messages::Persist;
use knhk_mesh_core::messages::sink::PersistId;
use parking_lot::{Condvar, Mutex};
use tokio::sync::{mpsc, oneshot};

use super::Answer;
use super::backup::{BackupError, Summary};
use super::file::Changes;
use super::logged::LoggedState;
use super::repeats::Remembered;
use crate::dropped::Dropped;
use crate::fs::StoreError;

/// The maximum number of queued backups.
const MAX_BACKUPS: usize = 4;
/// The delay before the first retry; long enough for an observer that polls every second to see the
/// failure. Later delays are ten times the duration of the last attempt, within these bounds.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(2);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// Compaction is considered this long after the start or the last deletion, if the deletions add up
/// to this many bytes, and to this fraction of the file.
const COMPACTION_DELAY: Duration = Duration::from_secs(3);
const MIN_FREED_BYTES: u64 = 512 * 1024;
const MIN_FREED_FRACTION: u64 = 16;

type Reply = oneshot::Sender<Result<Summary, BackupError>>;

/// The handle of the thread. The thread ends when it is dropped.
pub struct DiskThread {
    queue: Arc<Queue>,
    /// One answer for each commit. The channel ends when the file is closed.
    answers: mpsc::Receiver<Answer>,
    /// Whether there are batches for which the thread was not woken yet.
    needs_wake: AtomicBool,
    /// The idempotency keys that were in the file, until the node takes them.
    pub(super) remembered: Remembered,
    pub(super) background: Background,
}

#[derive(Default)]
struct State {
    /// The id of the last queued batch, and the changes for the next commit.
    waiting: Option<(PersistId, Changes)>,
    backups: VecDeque<(PathBuf, Reply)>,
    failure: Option<StoreFault>,
    closing: bool,
    is_abandoned: bool,
}

#[derive(Default)]
struct Queue {
    state: Mutex<State>,
    wake: Condvar,
}

enum Work {
    Commit {
        id: PersistId,
        changes: Changes,
    },
    BackUp {
        path: PathBuf,
        reply: Reply,
    },
    /// Open the file again if it has failed, and otherwise compact it.
    Timer,
    End,
    Abandon,
}

impl Queue {
    /// Waits for work, at most until `timer`.
    fn next(&self, timer: Option<Instant>) -> Work {
        let mut state = self.state.lock();
        loop {
            if state.is_abandoned {
                return Work::Abandon;
            }
            if let Some((last, changes)) = state.waiting.take() {
                return Work::Commit { id: last, changes };
            }
            if let Some((to, reply)) = state.backups.pop_front() {
                return Work::BackUp { path: to, reply };
            }
            if state.closing {
                return Work::End;
            }
            match timer {
                None => self.wake.wait(&mut state),
                Some(at) if at <= Instant::now() => return Work::Timer,
                Some(at) => _ = self.wake.wait_until(&mut state, at),
            }
        }
    }
}

impl DiskThread {
    /// Starts the thread with an open file. After a failure, `open` opens it again.
    pub(super) fn start(
        file: LoggedState,
        open: impl Fn() -> Result<LoggedState, StoreError> + Send + 'static,
    ) -> Result<DiskThread, StoreError> {
        let queue = Arc::new(Queue::default());
        let path = file.database().path().to_owned();
        let (sender, answers) = mpsc::channel(1);
        let disk = Disk::Good(Box::new(file));
        let compact_at = Some(Instant::now() + COMPACTION_DELAY);
        let worker =
            Worker { queue: Arc::clone(&queue), open, disk, freed: 0, compact_at, answers: sender };
        let background = Background::default();
        let of_thread = background.clone();
        std::thread::Builder::new()
            .name("knhk-mesh-store".into())
            .spawn(move || of_thread.catch_blocking("storage of own records", || worker.run()))
            .map_err(|reason| StoreError::Unusable { path, reason })?;
        let needs_wake = AtomicBool::new(false);
        Ok(DiskThread { queue, answers, needs_wake, remembered: Remembered::default(), background })
    }

    pub(super) fn persist(&self, batch: Persist, needs_sync: bool) {
        let mut state = self.queue.state.lock();
        let (last, changes) = state.waiting.get_or_insert((batch.id, Changes::default()));
        *last = batch.id;
        changes.needs_sync |= needs_sync;
        let records = batch.records.into_iter().map(|record| (record.key, record.bytes));
        changes.add(batch.incarnation, records);
        self.needs_wake.store(true, Ordering::Relaxed);
    }

    /// Wakes the thread if batches are queued. Waking it here, not in `persist`, lets all batches
    /// of one turn of the node task share a commit.
    pub(super) fn answers(&mut self) -> &mut mpsc::Receiver<Answer> {
        if std::mem::take(self.needs_wake.get_mut()) {
            self.queue.wake.notify_one();
        }
        &mut self.answers
    }

    pub(super) fn failure(&self) -> Option<StoreFault> {
        self.queue.state.lock().failure.clone()
    }

    pub(super) fn back_up(&self, to: PathBuf, reply: Reply) {
        let mut state = self.queue.state.lock();
        if state.backups.len() >= MAX_BACKUPS {
            return drop(reply.send(Err(BackupError::Busy)));
        }
        state.backups.push_back((to, reply));
        self.queue.wake.notify_one();
    }

    pub(super) fn abandon(&self) {
        self.queue.state.lock().is_abandoned = true;
        self.queue.wake.notify_one();
    }

    pub(super) fn close(&self) {
        self.queue.state.lock().closing = true;
        self.queue.wake.notify_one();
    }
}

/// A runtime that shuts down drops a node without closing it, and the thread has the folder's lock.
impl Drop for DiskThread {
    fn drop(&mut self) {
        self.close();
    }
}

enum Disk {
    Good(Box<LoggedState>),
    Failed { kept: Changes, retry: Instant },
}

/// The state of the thread.
struct Worker<O> {
    queue: Arc<Queue>,
    open: O,
    disk: Disk,
    /// By how many bytes the records have shrunk from their peak since the last compaction.
    freed: u64,
    compact_at: Option<Instant>,
    /// Declared after `disk`, so that the channel closes only after the file is closed.
    answers: mpsc::Sender<Answer>,
}

impl<O: Fn() -> Result<LoggedState, StoreError>> Worker<O> {
    fn run(mut self) {
        loop {
            let timer = match &self.disk {
                Disk::Good(_) => self.compact_at,
                Disk::Failed { retry, .. } => Some(*retry),
            };
            match self.queue.next(timer) {
                Work::Commit { id: last, changes } => self.commit(last, changes),
                Work::BackUp { path: to, reply } => {
                    let done = match &self.disk {
                        Disk::Good(file) => file.back_up(&to),
                        Disk::Failed { .. } => Err(BackupError::Failed),
                    };
                    // The caller may have stopped waiting. The file is complete all the same.
                    let _ = reply.send(done);
                }
                Work::Timer if matches!(self.disk, Disk::Good(_)) => self.compact(),
                Work::Timer => self.retry(),
                Work::End => return self.close(),
                Work::Abandon => return,
            }
        }
    }

    fn close(mut self) {
        // After a failure this is the last chance to write what was kept.
        self.retry();
        if let Disk::Good(file) = self.disk {
            file.close().or_warn("state.wal stays until the next start");
        }
    }

    fn commit(&mut self, last: PersistId, changes: Changes) {
        let result = match &mut self.disk {
            Disk::Good(file) => match file.commit(&changes) {
                Ok(freed) => {
                    self.freed = self.freed.saturating_add_signed(freed);
                    if freed > 0
                        && self.freed >= MIN_FREED_BYTES
                        && self.freed >= file.database().len() / MIN_FREED_FRACTION
                    {
                        self.compact_at = Some(Instant::now() + COMPACTION_DELAY);
                    }
                    Ok(())
                }
                Err(error) => Err(self.fail(changes, StoreFault(error.to_string()))),
            },
            Disk::Failed { kept, .. } => {
                kept.add(changes.incarnation, changes.records);
                let failure = self.queue.state.lock().failure.clone();
                Err(failure.unwrap_or_else(|| StoreFault("the disk failed".into())))
            }
        };
        // The node may have ended.
        let _ = self.answers.blocking_send((last, result));
    }

    fn compact(&mut self) {
        self.freed = 0;
        self.compact_at = None;
        if let Disk::Good(file) = &mut self.disk
            && let Err(error) = file.compact_if_sparse()
        {
            self.fail(Changes::default(), StoreFault(error.to_string()));
        }
    }

    /// Closes the file. The failure is visible in the store's health before any batch is answered.
    fn fail(&mut self, mut kept: Changes, fault: StoreFault) -> StoreFault {
        kept.needs_sync = true;
        self.queue.state.lock().failure = Some(fault.clone());
        let retry = Instant::now() + MIN_RETRY_DELAY;
        self.disk = Disk::Failed { kept, retry };
        fault
    }

    /// After a failure, opens the file again and commits what was kept.
    fn retry(&mut self) {
        let Disk::Failed { kept, retry } = &mut self.disk else { return };
        let begun = Instant::now();
        let stored = (self.open)().map_err(|error| error.to_string()).and_then(|mut file| {
            file.commit(kept).map_err(|error| error.to_string())?;
            Ok(file)
        });
        match stored {
            Ok(file) => {
                self.disk = Disk::Good(Box::new(file));
                self.queue.state.lock().failure = None;
            }
            Err(reason) => {
                *retry =
                    Instant::now() + (10 * begun.elapsed()).clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
                self.queue.state.lock().failure = Some(StoreFault(reason));
            }
        }
    }
}

impl Changes {
    fn add(
        &mut self,
        incarnation: Option<Incarnation>,
        records: impl IntoIterator<Item = (Bytes, Bytes)>,
    ) {
        self.incarnation = self.incarnation.max(incarnation);
        self.records.extend(records);
    }
}
