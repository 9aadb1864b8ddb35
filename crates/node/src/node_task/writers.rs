//! Those in this process who write: their unfinished writes, and the replies that they wait for.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use knhk_mesh_core::error::{StoreFault, WriteError};
use knhk_mesh_core::messages::Receipt;
use knhk_mesh_core::messages::sink::{PersistId, WriteId};
use knhk_mesh_net::admission::AdmissionError;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::dedup::{Dedup, IdempotencyKey};
use super::guarded::Unchecked;
use super::throttle::Throttle;
use super::unconfirmed::UnconfirmedWrites;
use crate::protocol::TraceContext;

pub(super) type Reply = oneshot::Sender<Result<Receipt, WriteError>>;
pub(super) type DenialReply = oneshot::Sender<Result<bool, AdmissionError>>;

/// The writes of this node, from their arrival to their reply.
pub(super) struct Writers {
    /// Callers that wait until a denial is on disk, and whether it was new.
    denials: Vec<(PersistId, DenialReply, bool)>,
    replies: HashMap<WriteId, Reply>,
    /// The caller's trace of each unfinished write that has one.
    traces: HashMap<WriteId, TraceContext>,
    last_write: u64,
    last_refusal: Option<(WriteError, Instant)>,
    is_leaving: Arc<AtomicBool>,
    closers: Arc<()>,

    pub(super) dedup: Dedup,
    pub(super) unchecked: Unchecked,
    pub(super) throttle: Throttle,
    pub(super) unconfirmed: UnconfirmedWrites,
}

impl Writers {
    pub(super) fn new(dedup: Dedup) -> Self {
        Writers {
            denials: Vec::new(),
            replies: HashMap::new(),
            traces: HashMap::new(),
            last_write: 0,
            last_refusal: None,
            is_leaving: Arc::default(),
            closers: Arc::default(),
            dedup,
            unchecked: Unchecked::default(),
            throttle: Throttle::default(),
            unconfirmed: UnconfirmedWrites::default(),
        }
    }

    /// Registers a write whose caller waits for `reply`, and returns its id.
    pub(super) fn expect_reply(&mut self, reply: Reply, key: Option<IdempotencyKey>) -> WriteId {
        self.last_write += 1;
        let id = WriteId(self.last_write);
        self.replies.insert(id, reply);
        if let Some(key) = key {
            self.dedup.begin(id, key);
        }
        id
    }

    /// Makes the trace of the write `id` a part of the caller's.
    pub(super) fn set_trace(&mut self, id: WriteId, parent: TraceContext) {
        self.traces.insert(id, parent);
    }

    pub(super) fn trace_of(&self, id: WriteId) -> Option<TraceContext> {
        self.traces.get(&id).copied()
    }

    /// Ends the write `id`, and replies to its caller.
    pub(super) fn end(&mut self, id: WriteId, result: Result<Receipt, WriteError>) {
        match &result {
            Ok(_) => self.last_refusal = None,
            // The other refusals are the caller's fault, or the state of the node shows them.
            Err(why @ WriteError::WrongClock { .. }) => {
                self.last_refusal = Some((why.clone(), Instant::now()));
            }
            Err(_) => {}
        }

        self.unconfirmed.end(id, result.is_ok());
        self.dedup.end(id, &result);
        self.traces.remove(&id);
        if let Some(reply) = self.replies.remove(&id) {
            // The caller may have stopped waiting; the write is made all the same.
            let _ = reply.send(result);
        }
    }

    /// The last write that was refused because of a wrong clock, unless a later one succeeded.
    pub(super) const fn last_refusal(&self) -> Option<&(WriteError, Instant)> {
        self.last_refusal.as_ref()
    }

    /// Holds the reply to a denial until the disk has answered the batch `last`.
    pub(super) fn hold_denial(&mut self, last: PersistId, reply: DenialReply, is_new: bool) {
        self.denials.push((last, reply, is_new));
    }

    /// Replies to the denials in the batches up to `id`.
    pub(super) fn reply_to_denials(&mut self, id: PersistId, result: &Result<(), StoreFault>) {
        for (_, reply, is_new) in self.denials.extract_if(.., |(last, ..)| *last <= id) {
            let answer = result.clone().map(|()| is_new).map_err(AdmissionError::NotStored);
            // The caller may have stopped waiting.
            let _ = reply.send(answer);
        }
    }

    /// Whether the node is about to leave, so it takes nothing that it would have to hand over.
    pub(super) fn is_leaving(&self) -> bool {
        self.is_leaving.load(Ordering::Relaxed)
    }

    /// The flag behind [`Writers::is_leaving`], for the caller that makes the node leave.
    pub(super) fn leaving_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.is_leaving)
    }

    /// Counts a caller that is closing the node, until the result is dropped.
    pub(super) fn add_closer(&self) -> Arc<()> {
        Arc::clone(&self.closers)
    }

    /// Why a node that is about to stop refuses writes: it waits only for those that came before.
    pub(super) fn refusal_before_stop(&self) -> Option<WriteError> {
        if Arc::strong_count(&self.closers) > 1 {
            Some(WriteError::Stopped)
        } else if self.is_leaving() {
            Some(WriteError::Left)
        } else {
            None
        }
    }
}
