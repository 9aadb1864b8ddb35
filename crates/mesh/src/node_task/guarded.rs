//! How writes enter the node. A guarded write is made only if it is not a retry and the state
//! passes its check. Check and write are one step of the task, so no other write comes in between.

use std::mem::take;
use std::sync::Arc;

use bytes::Bytes;
use knhk_mesh_core::crdt::{Edit, Key};
use knhk_mesh_core::error::WriteError;
use knhk_mesh_core::identity::Scope;
use knhk_mesh_core::mail::Draft;
use knhk_mesh_core::messages::{Input, Receipt};
use knhk_mesh_core::node::{Mark, Node};
use knhk_mesh_core::time::WallMs;
use tokio::sync::oneshot;

use super::NodeTask;
use super::dedup::{IdempotencyKey, Known};
use super::handle::MAX_COMMANDS;
use crate::protocol::{TO_FORWARD, TraceContext};

type Reply = oneshot::Sender<Result<Receipt, WriteError>>;

/// A request that ends with a [`Receipt`].
pub(crate) enum Write {
    /// Changes a value.
    Edit { edit: Edit, scope: Scope, agent: Arc<str>, is_limited: bool, reply: Reply },
    /// Publishes a message on a topic.
    Publish { topic: Key, payload: Bytes, scope: Scope, agent: Arc<str>, reply: Reply },
    /// Sends a direct message.
    Send { draft: Draft, reply: Reply },
}

/// A precondition, which gets the node and the mesh time. If it returns false, it has told the
/// caller why.
pub(crate) type Check = Box<dyn FnOnce(&Node, WallMs) -> bool + Send>;

/// Writes, messages on topics or direct messages, which are accepted or refused together.
#[derive(Default)]
pub(crate) struct Guarded {
    pub(crate) writes: Vec<(Option<IdempotencyKey>, Write)>,
    /// The check sees all writes that were acknowledged before. A retry is not checked again.
    pub(crate) check: Option<Check>,
    /// The check is delayed until the pending writes to this key have been applied.
    pub(crate) settled: Option<(Scope, Key)>,
    /// The trace that the writes continue.
    pub(crate) trace: Option<TraceContext>,
}

impl Guarded {
    fn is_due(&self, mark: Mark, node: &Node) -> bool {
        (self.check.is_none() || node.shows(mark))
            && self.settled.as_ref().is_none_or(|(scope, key)| node.has_settled(*scope, key))
    }

    fn refuse(self, why: &WriteError) {
        for (_, reply) in self.writes.into_iter().filter_map(|(_, write)| parts_of(write)) {
            // The caller may have stopped waiting.
            let _ = reply.send(Err(why.clone()));
        }
    }
}

/// Returns the key for the write's receipt, and its reply channel.
fn parts_of(write: Write) -> Option<(Key, Reply)> {
    match write {
        Write::Edit { edit, reply, .. } => Some((edit.key().clone(), reply)),
        Write::Publish { topic, reply, .. } => Some((topic, reply)),
        Write::Send { draft, reply } => Some((Key::new(draft.to.to_string()).ok()?, reply)),
    }
}

impl NodeTask {
    /// Gives a write to the node, under its idempotency key and as part of its caller's trace.
    pub(super) fn write(
        &mut self,
        write: Write,
        key: Option<IdempotencyKey>,
        trace: Option<TraceContext>,
    ) {
        match write {
            Write::Edit { edit, scope, agent, is_limited, reply } => {
                if let Some(id) = self.effects.expect_stored(reply, key, false) {
                    self.effects.write_traces.extend(trace.map(|parent| (id, parent)));
                    let write = if is_limited { Node::edit_within_share } else { Node::edit };
                    write(
                        &mut self.node,
                        self.clock.now(),
                        id,
                        scope,
                        &agent,
                        edit,
                        &mut self.effects,
                    );
                    self.follow_up();
                }
            }
            Write::Publish { topic, payload, scope, agent, reply } => {
                let id = self.effects.expect_reply(reply, key);
                self.effects.write_traces.extend(trace.map(|parent| (id, parent)));
                self.input(Input::Publish(id, scope, &agent, &topic, &payload));
            }
            Write::Send { draft, reply } => {
                let is_forwarded = draft.from_agent == TO_FORWARD;
                if let Some(id) = self.effects.expect_stored(reply, key, is_forwarded) {
                    if let Some(context) = trace {
                        self.effects.mail_traces.expect(id, context, draft.to, &self.node);
                    }
                    self.input(Input::Send(id, &draft));
                }
            }
        }
    }

    /// Makes guarded writes now, or queues them until the state is new enough for their check.
    pub(super) fn guard(&mut self, guarded: Guarded) {
        let mark = self.node.mark();
        let waiting = self.effects.unchecked.len();
        if guarded.is_due(mark, &self.node) {
            self.write_guarded(guarded);
        } else if waiting >= MAX_COMMANDS {
            guarded.refuse(&WriteError::Busy { waiting });
        } else {
            self.effects.unchecked.push((mark, guarded));
        }
    }

    /// Makes the queued writes for whose checks the state is now new enough.
    pub(super) fn check_waiting(&mut self) {
        for (mark, guarded) in take(&mut self.effects.unchecked) {
            if guarded.is_due(mark, &self.node) {
                self.write_guarded(guarded);
            } else {
                self.effects.unchecked.push((mark, guarded));
            }
        }
    }

    fn write_guarded(&mut self, mut guarded: Guarded) {
        let dedup = &self.effects.dedup;
        let knows = |(key, _): &(Option<_>, _)| key.map_or(Known::No, |key| dedup.knows(&key));
        let known: Vec<Known> = guarded.writes.iter().map(knows).collect();
        if known.contains(&Known::Reused) {
            return guarded.refuse(&WriteError::KeyReused);
        }
        let new = known.iter().filter(|known| **known == Known::No).count();
        if let Some(check) = guarded.check.take().filter(|_| new > 0)
            && !check(&self.node, self.node.mesh_time(self.clock.now()))
        {
            return;
        }
        // The node itself refuses a single write if it is busy.
        let load = (new > 1).then(|| self.node.waiting_writes());
        let busy = load.filter(|(waiting, limit)| waiting + new > *limit);
        self.effects.withheld.belongs_to(&self.node);
        for ((idempotency, write), known) in guarded.writes.into_iter().zip(known) {
            if let (Some(idempotency), Known::Yes) = (idempotency, known) {
                let Some((key, reply)) = parts_of(write) else { continue };
                let disk = self.effects.health();
                self.effects.dedup.repeat(&idempotency, key, reply, disk);
            } else if let Some((waiting, _)) = busy {
                let Some((_, reply)) = parts_of(write) else { continue };
                // The caller may have stopped waiting.
                let _ = reply.send(Err(WriteError::Busy { waiting }));
            } else {
                self.write(write, idempotency, guarded.trace);
            }
        }
    }
}
