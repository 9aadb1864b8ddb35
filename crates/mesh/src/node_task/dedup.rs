//! Lets a write under an idempotency key count once (ADR 0067).
//!
//! ```text
//!   unknown ──given to the node──> running ──acknowledged──> remembered
//!      ^                            │  '─ a repetition waits for the same answer
//!      └───────── refused ──────────┘
//! ```

use std::collections::{HashMap, HashSet};

use knhk_mesh_core::crdt::Key;
use knhk_mesh_core::error::WriteError;
use knhk_mesh_core::messages::Receipt;
use knhk_mesh_core::messages::sink::{Stored, WriteId};
use knhk_mesh_core::time::Hlc;
use tokio::sync::oneshot;

use crate::storage::Health;
use crate::storage::repeats::{KeyHash, Outcome, Remembered};

type Reply = oneshot::Sender<Result<Receipt, WriteError>>;

/// An idempotency key and the request that it stands for, as hashes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct IdempotencyKey {
    pub(crate) key: KeyHash,
    pub(crate) request: [u8; 4],
    pub(crate) completes: Completes,
}

/// When the success of a write is that of its whole request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Completes {
    Always,
    /// If it changes nothing, the request fails.
    IfChanged,
    /// Further writes follow.
    Never,
}

/// What the node knows about a ticket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Known {
    No,
    Yes,
    /// Its key belongs to another request.
    Reused,
}

struct Running {
    ticket: IdempotencyKey,
    /// Present once the write is on its way to the disk.
    outcome: Option<Outcome>,
    repetitions: Vec<Reply>,
}

/// The writes under a key.
#[derive(Default)]
pub(super) struct Dedup {
    remembered: Remembered,
    running: HashMap<KeyHash, Running>,
    keys: HashMap<WriteId, KeyHash>,
    /// The earliest timestamp of the writes under a key in the next batch.
    earliest: Option<Hlc>,
    /// The writes that met a failing disk. They are stored as soon as it works again.
    unstored: HashSet<KeyHash>,
}

impl Dedup {
    pub(super) fn new(remembered: Remembered) -> Self {
        Dedup { remembered, ..Dedup::default() }
    }

    pub(super) fn knows(&self, ticket: &IdempotencyKey) -> Known {
        let running = self.running.get(&ticket.key).map(|running| running.ticket.request);
        match running.or_else(|| Some(self.remembered.get(&ticket.key)?.request)) {
            None => Known::No,
            Some(request) if request == ticket.request => Known::Yes,
            Some(_) => Known::Reused,
        }
    }

    /// Gives a repetition the answer of the first request, now or when there is one. The receipt
    /// is about `key`.
    pub(super) fn repeat(&mut self, ticket: &IdempotencyKey, key: Key, reply: Reply, disk: Health) {
        if let Some(running) = self.running.get_mut(&ticket.key) {
            running.repetitions.retain(|reply| !reply.is_closed());
            return running.repetitions.push(reply);
        }
        let Some(outcome) = self.remembered.get(&ticket.key) else { return };
        let answer = match disk {
            Health::Failed(fault) if self.unstored.contains(&ticket.key) => {
                Err(WriteError::NotStored(fault))
            }
            _ => Ok(outcome.receipt(key)),
        };
        // The caller may have stopped waiting.
        let _ = reply.send(answer);
    }

    /// The node gets the write `id` under the key `ticket`.
    pub(super) fn begin(&mut self, id: WriteId, ticket: IdempotencyKey) {
        if ticket.completes != Completes::Never {
            self.keys.insert(id, ticket.key);
            let running = Running { ticket, outcome: None, repetitions: Vec::new() };
            self.running.insert(ticket.key, running);
        }
    }

    /// The next batch holds these writes.
    pub(super) fn storing(&mut self, writes: &[(WriteId, Receipt)]) {
        for (id, receipt) in writes {
            let Some(key) = self.keys.get(id) else { continue };
            let Some(running) = self.running.get_mut(key) else { continue };
            let outcome = running.outcome.insert(Outcome::new(running.ticket.request, receipt));
            self.remembered.save(key, outcome);
            self.earliest = Some(self.earliest.map_or(receipt.hlc, |it| it.min(receipt.hlc)));
        }
    }

    /// Returns the keys for the next batch, and the earliest timestamp of their writes.
    pub(super) fn take_unsaved(&mut self) -> Option<(Stored, Hlc)> {
        self.remembered.take_unsaved().zip(self.earliest.take())
    }

    /// The disk has stored a batch, and with it all earlier ones.
    pub(super) fn disk_works(&mut self) {
        self.unstored.clear();
    }

    /// The node has ended the write `id`.
    pub(super) fn end(&mut self, id: WriteId, result: &Result<Receipt, WriteError>) {
        let Some(key) = self.keys.remove(&id) else { return };
        let Some(Running { ticket, outcome, repetitions }) = self.running.remove(&key) else {
            return;
        };
        match (result, outcome) {
            (Ok(receipt), _) if receipt.seq.is_some() || ticket.completes == Completes::Always => {
                self.remembered.insert(key, Outcome::new(ticket.request, receipt));
            }
            // The write has taken effect in memory, so it must not be made again.
            (Err(_), Some(outcome)) => {
                self.remembered.insert(key, outcome);
                self.unstored.insert(key);
            }
            _ => {}
        }
        for reply in repetitions {
            // The caller may have stopped waiting.
            let _ = reply.send(result.clone());
        }
    }
}
