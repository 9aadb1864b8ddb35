//! How writes enter the node. A guarded write is made only if it is not a retry and the state
//! passes its check. Check and write are one step of the task, so no other write comes in between.

use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use knhk_mesh_core::crdt::{Edit, Key};
use knhk_mesh_core::error::WriteError;
use knhk_mesh_core::identity::Scope;
use knhk_mesh_core::mail::Draft;
use knhk_mesh_core::messages::{Input, Receipt, Sink};
use knhk_mesh_core::node::{Mark, Node};
use knhk_mesh_core::time::WallMs;
use tokio::sync::oneshot;

use super::NodeTask;
use super::dedup::{IdempotencyKey, Known};
use super::handle::MAX_COMMANDS;
use super::throttle::Held;
use crate::protocol::files::is_reserved;
use crate::protocol::{TO_FORWARD, TraceContext};

type Reply = oneshot::Sender<Result<Receipt, WriteError>>;

/// A request that ends with a [`Receipt`].
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum Write {
    /// Changes a value.
    Edit { edit: Edit, scope: Scope, agent: Arc<str>, is_limited: bool, reply: Reply },
    /// Publishes a message on a topic.
    Publish { topic: Key, payload: Bytes, scope: Scope, agent: Arc<str>, reply: Reply },
    /// Sends a direct message.
    Send { draft: Draft, reply: Reply },
}

impl Write {
    /// Returns the key for the write's receipt, and its reply channel.
    fn into_key_and_reply(self) -> Option<(Key, Reply)> {
        match self {
            Write::Edit { edit, reply, .. } => Some((edit.key().clone(), reply)),
            Write::Publish { topic, reply, .. } => Some((topic, reply)),
            Write::Send { draft, reply } => Some((Key::new(draft.to.to_string()).ok()?, reply)),
        }
    }

    /// Whether this names a file or a copy. Its bytes are stored, so a refusal would save no work.
    fn is_of_catalogue(&self) -> bool {
        matches!(self, Write::Edit { edit, .. } if is_reserved(edit.key().as_bytes()))
    }

    fn refuse(self, why: WriteError) {
        if let Some((_, reply)) = self.into_key_and_reply() {
            // The caller may have stopped waiting.
            let _ = reply.send(Err(why));
        }
    }
}

/// A precondition, which gets the node and the mesh time. If it returns false, it has told the
/// caller why.
pub type Check = Box<dyn FnOnce(&Node, WallMs) -> bool + Send>;

/// Writes, messages on topics or direct messages, which are accepted or refused together.
#[derive(Default)]
pub struct Guarded {
    /// The writes, each with its idempotency key.
    pub writes: Vec<(Option<IdempotencyKey>, Write)>,
    /// The check sees all writes that were acknowledged before. A retry is not checked again.
    pub check: Option<Check>,
    /// The check is delayed until the pending writes to this key have been applied.
    pub settled: Option<(Scope, Key)>,
    /// The trace that the writes continue.
    pub trace: Option<TraceContext>,
}

impl Guarded {
    /// Whether the state shows all writes that the check has to see.
    fn is_due(&self, mark: Mark, node: &Node) -> bool {
        if self.check.is_some() && !node.shows(mark) {
            return false;
        }

        match &self.settled {
            Some((scope, key)) => node.has_settled(*scope, key),
            None => true,
        }
    }

    fn refuse(self, why: &WriteError) {
        for (_, write) in self.writes {
            write.refuse(why.clone());
        }
    }
}

/// The guarded writes that wait until the state is new enough for their checks.
#[derive(Default)]
pub(super) struct Unchecked(Vec<(Mark, Guarded)>);

impl Unchecked {
    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl NodeTask {
    /// Makes a write now, or when the throttle lets it pass.
    pub(super) fn throttle_write(&mut self, write: Write) {
        if write.is_of_catalogue() || self.effects.writers.throttle.admits(1) {
            self.write(write, None, None);
        } else {
            let writes = vec![(None, write)];
            let guarded = Guarded { writes, ..Guarded::default() };
            self.effects.writers.throttle.hold(Held::Writes(guarded));
        }
    }

    /// Like [`NodeTask::throttle_write`], for guarded writes.
    pub(super) fn throttle_guarded(&mut self, guarded: Guarded) {
        let is_of_catalogue = guarded.writes.iter().all(|(_, write)| write.is_of_catalogue());
        if is_of_catalogue || self.effects.writers.throttle.admits(guarded.writes.len()) {
            self.guard(guarded);
        } else {
            self.effects.writers.throttle.hold(Held::Writes(guarded));
        }
    }

    /// Makes or refuses the writes that need not wait for the throttle any longer.
    pub(super) fn release_throttled(&mut self) {
        // What a leaving node hands over must not be refused.
        if self.effects.writers.is_leaving() {
            self.effects.writers.throttle.end();
        }

        self.limits_writes.store(self.effects.writers.throttle.is_active(), Relaxed);

        while let Some((held, passes)) = self.effects.writers.throttle.release() {
            match held {
                // The caller may have stopped waiting.
                Held::Tasks(_, reply) => _ = reply.send(passes),
                // The refusal of a retry would wrongly say that nothing was written.
                Held::Writes(guarded) if passes || self.is_retry(&guarded) => self.guard(guarded),
                Held::Writes(guarded) => {
                    let waiting = self.effects.writers.throttle.waiting() + guarded.writes.len();
                    let why = WriteError::Busy { waiting };
                    for (_, write) in guarded.writes {
                        self.effects.observe(|observer| observer.written(Err(&why)));
                        write.refuse(why.clone());
                    }
                }
            }
        }
    }

    fn is_retry(&mut self, guarded: &Guarded) -> bool {
        let mut keys = guarded.writes.iter().filter_map(|(key, _)| key.as_ref());
        keys.any(|key| self.effects.writers.dedup.knows(key) != Known::No)
    }

    /// Gives a write to the node, under its idempotency key and as part of its caller's trace.
    pub(super) fn write(
        &mut self,
        write: Write,
        key: Option<IdempotencyKey>,
        trace: Option<TraceContext>,
    ) {
        match write {
            Write::Edit { edit, scope, agent, is_limited, reply } => {
                let Some(id) = self.effects.expect_stored(reply, key, false) else { return };
                self.effects.writers.unconfirmed.begin(id, scope);
                if let Some(parent) = trace {
                    self.effects.writers.set_trace(id, parent);
                }

                let now = self.clock.now();
                if is_limited {
                    self.node.edit_within_share(now, id, scope, &agent, edit, &mut self.effects);
                } else {
                    self.node.edit(now, id, scope, &agent, edit, &mut self.effects);
                }
                self.follow_up();
            }
            Write::Publish { topic, payload, scope, agent, reply } => {
                let id = self.effects.writers.expect_reply(reply, key);
                if let Some(why) = self.effects.writers.refusal_before_stop() {
                    self.effects.done(id, Err(why));
                    return;
                }

                if let Some(parent) = trace {
                    self.effects.writers.set_trace(id, parent);
                }

                if self.effects.links.is_empty() {
                    self.effects.writers.unconfirmed.note_published_offline(scope);
                }
                self.input(Input::Publish(id, scope, &agent, &topic, &payload));
            }
            Write::Send { draft, reply } => {
                // A leaving node refuses messages, except those that hand over its mail.
                let is_forwarded = draft.from_agent == TO_FORWARD;
                let Some(id) = self.effects.expect_stored(reply, key, is_forwarded) else { return };
                if let Some(context) = trace {
                    self.effects.mail_traces.expect(id, context, draft.to, &self.node);
                }

                self.input(Input::Send(id, &draft));
            }
        }
    }

    /// Makes guarded writes now, or queues them until the state is new enough for their check.
    pub(super) fn guard(&mut self, guarded: Guarded) {
        let mark = self.node.mark();
        if guarded.is_due(mark, &self.node) {
            self.write_guarded(guarded);
            return;
        }

        let waiting = self.effects.writers.unchecked.0.len();
        if waiting >= MAX_COMMANDS {
            guarded.refuse(&WriteError::Busy { waiting });
            return;
        }
        self.effects.writers.unchecked.0.push((mark, guarded));
    }

    /// Makes the queued writes for whose checks the state is now new enough.
    pub(super) fn check_waiting(&mut self) {
        for (mark, guarded) in take(&mut self.effects.writers.unchecked.0) {
            if guarded.is_due(mark, &self.node) {
                self.write_guarded(guarded);
            } else {
                self.effects.writers.unchecked.0.push((mark, guarded));
            }
        }
    }

    /// Runs the check and makes the new writes. A retry gets the result of its first attempt.
    fn write_guarded(&mut self, mut guarded: Guarded) {
        let mut known = Vec::with_capacity(guarded.writes.len());
        for (idempotency, _) in &guarded.writes {
            known.push(match idempotency {
                Some(key) => self.effects.writers.dedup.knows(key),
                None => Known::No,
            });
        }
        if known.contains(&Known::Reused) {
            guarded.refuse(&WriteError::KeyReused);
            return;
        }

        // A retry is not checked, because its first attempt may have made the condition false.
        let new_writes = known.iter().filter(|known| **known == Known::No).count();
        if let Some(check) = guarded.check.take()
            && new_writes > 0
        {
            let now = self.node.mesh_time(self.clock.now());
            if !check(&self.node, now) {
                // The check has told the caller why.
                return;
            }
        }

        let refusal = self.refusal_of_batch(new_writes);
        self.effects.disk.withheld.belongs_to(&self.node);

        for ((idempotency, write), known) in guarded.writes.into_iter().zip(known) {
            if known == Known::Yes
                && let Some(idempotency) = idempotency
            {
                let Some((key, reply)) = write.into_key_and_reply() else { continue };
                let disk = self.effects.disk.health();
                self.effects.writers.dedup.repeat(&idempotency, key, reply, disk);
            } else if let Some(why) = &refusal {
                write.refuse(why.clone());
            } else {
                self.write(write, idempotency, guarded.trace);
            }
        }
    }

    /// The error for all new writes of a batch, if the node's queue cannot take every one of them.
    fn refusal_of_batch(&self, new_writes: usize) -> Option<WriteError> {
        // The node itself refuses a single write if it is busy.
        if new_writes <= 1 {
            return None;
        }

        let (waiting, limit) = self.node.waiting_writes();
        if waiting + new_writes > limit {
            return Some(WriteError::Busy { waiting });
        }
        None
    }
}
