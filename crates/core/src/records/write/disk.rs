//! The writer's state of the disk. The first batch of an incarnation stores its number, and the
//! node signs nothing until then.

use core::time::Duration;

use crate::disk::DiskQueue;
use crate::error::StoreFault;
use crate::messages::Sink;
use crate::messages::sink::{PersistId, Stored};
use crate::time::Time;

/// The time after which a failed write of the incarnation to disk is repeated.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// What the disk has not confirmed yet.
pub(crate) struct DiskState {
    pub(crate) queue: DiskQueue,
    /// Whether the disk has refused the last batch.
    has_failed: bool,
    /// Whether the incarnation was given to the disk.
    is_incarnation_sent: bool,
    /// The earliest time to do that.
    send_incarnation_at: Time,
    /// The rows of a recovery, which are written together with the incarnation.
    recovered: Box<[Stored]>,
}

impl Default for DiskState {
    fn default() -> Self {
        DiskState {
            queue: DiskQueue::default(),
            has_failed: false,
            is_incarnation_sent: false,
            send_incarnation_at: Time::ZERO,
            recovered: Box::default(),
        }
    }
}

impl DiskState {
    /// Whether the disk has refused the last batch.
    pub(crate) const fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Answers the writes of the batch `id`, and of all before it.
    pub(crate) fn on_persisted(
        &mut self,
        id: PersistId,
        result: &Result<(), StoreFault>,
        sink: &mut dyn Sink,
    ) {
        self.has_failed = result.is_err();
        self.queue.on_persisted(id, result, sink);
    }

    pub(super) const fn incarnation_changed(&mut self) {
        self.is_incarnation_sent = false;
    }

    /// When a node that is starting has to write its incarnation; `None` if it is being written.
    pub(crate) fn incarnation_due(&self) -> Option<Time> {
        (!self.is_incarnation_sent).then_some(self.send_incarnation_at)
    }

    /// Adds rows that are written together with the incarnation.
    pub(crate) fn add_recovered(&mut self, rows: Vec<Stored>) {
        self.recovered = core::mem::take(&mut self.recovered).into_iter().chain(rows).collect();
    }

    /// Notes that the incarnation is about to be written. Returns the rows for the same batch.
    pub(crate) fn begin_storing_incarnation(&mut self) -> Vec<Stored> {
        self.is_incarnation_sent = true;
        self.recovered.to_vec()
    }

    /// Returns whether the incarnation is on disk, after a batch of a node that is starting. If the
    /// disk has refused it, this schedules another attempt.
    pub(crate) fn finish_storing_incarnation(&mut self, now: Time) -> bool {
        if !self.is_incarnation_sent || !self.queue.is_idle() {
            return false;
        }

        if self.has_failed {
            self.is_incarnation_sent = false;
            self.send_incarnation_at = now + RETRY_AFTER;
            return false;
        }

        self.recovered = Box::default();
        true
    }
}
