//! The node's two files, the batches that they have not answered, and what waits for those.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use knhk_mesh_core::messages::Persist;
use knhk_mesh_core::messages::sink::PersistId;
use knhk_mesh_store::{Answer, Health, OthersThread, Store};

use super::dedup::Dedup;
use super::withheld::Withheld;

/// The disk side of a node.
pub(super) struct Disk {
    pub(super) store: Store,
    /// The file with other nodes' records, if there is a data folder.
    pub(super) others: Option<OthersThread>,
    pub(super) withheld: Withheld,

    /// The last batch that the disk has not answered yet.
    storing: Option<PersistId>,
    /// The last batch that the disk has answered.
    answered: Option<PersistId>,
    /// Answers for batches that need no disk.
    immediate_answers: VecDeque<Answer>,
    /// Since when a batch has waited for the disk. This is real time, because the disk thread does
    /// not follow tokio's clock, which tests pause.
    silent_since: Option<Instant>,
}

impl Disk {
    pub(super) fn new(store: Store, others: Option<OthersThread>) -> Self {
        Disk {
            store,
            others,
            withheld: Withheld::default(),
            storing: None,
            answered: None,
            immediate_answers: VecDeque::new(),
            silent_since: None,
        }
    }

    pub(super) fn health(&self) -> Health {
        self.store.health()
    }

    /// The last batch that the disk has not answered yet.
    pub(super) const fn last_unanswered(&self) -> Option<PersistId> {
        self.storing
    }

    /// Whether the disk has answered all batches up to `last`. That is true of `None`.
    pub(super) fn has_answered(&self, last: Option<PersistId>) -> bool {
        self.answered >= last
    }

    /// How long the disk has not answered, if a batch is waiting for it.
    pub(super) fn silence(&self) -> Option<Duration> {
        self.silent_since.map(|since| since.elapsed())
    }

    /// Hands a batch to the store, with the idempotency keys of its writes.
    pub(super) fn queue(&mut self, mut batch: Persist, mut needs_sync: bool, dedup: &mut Dedup) {
        let id = batch.id;
        if let Some((keys, earliest)) = dedup.take_unsaved() {
            batch.records.push(keys);
            needs_sync = true;
            // Without a disk, nothing outlasts a crash.
            if matches!(self.store, Store::Disk(_)) {
                self.withheld.storing(id, earliest);
            }
        }

        let store = if needs_sync { Store::persist } else { Store::persist_unsynced };
        match store(&self.store, batch) {
            Some(answer) => self.immediate_answers.push_back(answer),
            None => {
                self.storing = Some(id);
                self.silent_since.get_or_insert_with(Instant::now);
            }
        }
    }

    /// Takes the oldest answer for a batch that needed no disk.
    pub(super) fn take_immediate_answer(&mut self) -> Option<Answer> {
        self.immediate_answers.pop_front()
    }

    /// The disk has answered all batches up to `id`.
    pub(super) fn note_answer(&mut self, id: PersistId) {
        self.storing.take_if(|last| *last <= id);
        self.answered = Some(id);
        self.silent_since = self.storing.is_some().then(Instant::now);
    }

    /// Adds a message with other nodes' records to their file.
    pub(super) fn keep(&self, message: &Bytes) {
        if let Some(others) = &self.others {
            others.keep(message);
        }
    }

    /// Whether that file lacks records until it is rewritten, so that they are only in memory.
    pub(super) fn are_others_unstored(&self) -> bool {
        self.others.as_ref().is_some_and(OthersThread::lacks_records)
    }

    pub(super) fn drop_kept(&self) {
        if let Some(others) = &self.others {
            others.drop_kept();
        }
    }

    pub(super) fn sync_kept(&self) {
        if let Some(others) = &self.others {
            others.request_sync();
        }
    }
}
