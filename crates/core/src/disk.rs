//! The batches that a node has given to its disk, and the writes that wait for them. Records,
//! denials and direct messages share one queue, because the disk completes batches in order.

use std::collections::VecDeque;

use crate::error::{StoreFault, WriteError};
use crate::identity::Incarnation;
use crate::messages::sink::{PersistId, Stored, WriteId};
use crate::messages::{Persist, Receipt, Sink};

/// The batches that are being written.
#[derive(Default)]
pub(crate) struct DiskQueue {
    /// The oldest is first.
    storing: VecDeque<Storing>,
    last_id: u64,
}

struct Storing {
    id: PersistId,
    writes: Vec<(WriteId, Receipt)>,
}

/// What a part needs to write to the disk.
pub(crate) struct Disk<'a> {
    pub(crate) queue: &'a mut DiskQueue,
    /// What each batch stores as the node's incarnation.
    pub(crate) incarnation: Option<Incarnation>,
}

impl DiskQueue {
    /// The number of writes that wait for the disk.
    pub(crate) fn waiting_writes(&self) -> usize {
        self.storing.iter().map(|batch| batch.writes.len()).sum()
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.storing.is_empty()
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.storing.len()
    }

    /// Answers the writes of the batches up to `id`.
    pub(crate) fn on_persisted(
        &mut self,
        id: PersistId,
        result: &Result<(), StoreFault>,
        sink: &mut dyn Sink,
    ) {
        while self.storing.front().is_some_and(|first| first.id <= id)
            && let Some(batch) = self.storing.pop_front()
        {
            for (write, receipt) in batch.writes {
                sink.done(write, result.clone().map(|()| receipt).map_err(WriteError::NotStored));
            }
        }
    }

    fn push(&mut self, writes: Vec<(WriteId, Receipt)>) -> PersistId {
        self.last_id += 1;
        let id = PersistId(self.last_id);

        match self.storing.back_mut() {
            // A peer can cause many batches without writes while the disk stalls, so these are
            // joined.
            Some(last) if last.writes.is_empty() && writes.is_empty() => last.id = id,
            _ => self.storing.push_back(Storing { id, writes }),
        }
        id
    }
}

impl Disk<'_> {
    /// Writes a batch; `writes` are acknowledged when it is stored.
    pub(crate) fn persist(
        &mut self,
        writes: Vec<(WriteId, Receipt)>,
        records: Vec<Stored>,
        sink: &mut dyn Sink,
    ) -> PersistId {
        let batch = self.next_batch(writes, records, sink);
        let id = batch.id;
        sink.persist(batch);
        id
    }

    /// Makes the batch that has to be given to `sink` next.
    pub(crate) fn next_batch(
        &mut self,
        writes: Vec<(WriteId, Receipt)>,
        records: Vec<Stored>,
        sink: &mut dyn Sink,
    ) -> Persist {
        sink.storing(&writes);
        Persist { id: self.queue.push(writes), incarnation: self.incarnation, records }
    }
}
