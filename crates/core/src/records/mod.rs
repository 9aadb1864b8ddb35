//! The records of a node: how its own are written, how long any record is kept, and how a lost one
//! is repaired. The part owns [`Records`], borrows a context for each call, and sends its effects
//! to a sink. `node` calls it, and passes the frames that it signs to the store and to gossip.
//!
//! # The life of a record
//!
//! An author has a fixed number of slots. A record ends when the next one takes its slot, and then
//! it ends on every replica. The names in capitals are the variants of [`slots::SlotState`].
//!
//! ```text
//!   write ──> next frame ──> signed ──> store, disk and peers
//!                 │
//!                 ├─ a value ──> LIVE ── an own record hides it ──> HIDDEN: value dropped ──┐
//!                 │               └───── other nodes hide it ──> RETAINED ──┐               │
//!                 │                                                         │ 7 days,       │
//!                 ├─ a deletion of a shared key ───> HIDING                 │ value dropped │
//!                 │                                    │ hides no value     │               │
//!                 │                                    v                    │               │
//!                 └─ another deletion, or expiry ──> ENDS AT <──────────────┘               │
//!                                                      │ that time is settled,              │
//!                                                      v or no other slot is left           │
//!                                              the slot is reused <─────────────────────────┘
//!
//!   its author cannot return ──> hidden or ended ──> erased ──> archived for 7 days ──> dropped
//!                                nothing is left, and the author is ephemeral ──> forgotten
//! ```
//!
//! A key is *shared* if another node has written it too. An expired value that hides an older one
//! is HIDING as well. A node without any other slot gives up a RETAINED value early, but never a
//! HIDING record.
//!
//! # When a deletion is freed
//!
//! A deletion that is freed too early brings back what it hid. So a record is freed only when no
//! member that can return may still bring something that it hides (ADR 0161). Every caller gets the
//! same answers:
//!
//! | question | function | file |
//! |---|---|---|
//! | Can this member return? | `MeshContext::ended_at` | `context.rs` |
//! | Up to when have all passed on their records? | `Evidence::scan` | `gc/settled.rs` |
//! | Does this record hide that one? | `hides` | `crdt/needed.rs` |
//! | Does it hide any stored value? | `hides_a_value` | `gc/needed.rs` |
//! | Does a newer one hide all that it could? | `supersedes` | `crdt/needed.rs` |
//!
//! These are the callers:
//!
//! | decision | function | file |
//! |---|---|---|
//! | The state of an own slot | `SlotState::after_write`, `Gc::search` | `gc/search.rs` |
//! | Dropping an own hidden value | `Gc::drop_hidden_values` | `gc/search.rs` |
//! | Reusing a slot | `take_free_slot`, `first_unneeded` | `write/allocation.rs` |
//! | Freeing early, on a full node | `free_or_evict_slot` | `write/allocation.rs` |
//! | Erasing what an own record hides | `erasable` | `gc/erasures.rs` |
//! | Erasing as the collector | `Step::judge` | `gc/verdict.rs` |
//! | Freeing an erasure | `forgettable`, `releasable_erasures` | `gc/forgetting.rs` |
//!
//! After a restart, no slot is reused while a peer may hold a newer record in it: see
//! `Slots::may_lack_records`.
//!
//! `Node::gc_timeout` in `node/gc.rs` runs the searches and the collector, and `node/evidence.rs`
//! records what the members have passed on. A slot is reused only when a record needs one.
//!
//! # Layers
//!
//! From the top: `repair`; `write`; `gc`; `own`; `slots` and `next_frame`; `context`; `tuning`.

mod context;
pub(crate) mod gc;
mod next_frame;
mod own;
pub(crate) mod repair;
mod slots;
#[cfg(test)]
mod tests;
mod tuning;
pub(crate) mod write;

use bytes::Bytes;

use crate::config::Settings;
use crate::crdt::Store;
use crate::identity::{NodeId, Scope};
use crate::time::Now;
pub(crate) use context::{Context, MeshContext};
use gc::erasures::Sweep;
use gc::{Archive, retention};
pub(crate) use next_frame::Unsigned;
use repair::Repair;
pub(crate) use slots::Settled;
use slots::SlotLimits;
pub use slots::SlotUse;
pub(crate) use tuning::DEFAULT_TUNING;
pub use tuning::{RETENTION, Tuning};
use write::Writer;

/// The state of writing, garbage collection and repair. The signed records are in the stores.
///
/// The fields are open so that the node can borrow several at once. Each changes only by its own
/// methods.
pub(crate) struct Records {
    /// The own records of both scopes, with their slots and their garbage collection.
    pub(crate) writer: Writer,
    pub(crate) slot_limits: SlotLimits,
    pub(crate) sweep: Sweep,
    pub(crate) archive: Archive,
    pub(crate) repair: Repair,
}

impl Records {
    pub(crate) fn new(settings: &Settings, now: Now) -> Self {
        Records {
            writer: Writer::new(settings, now),
            slot_limits: SlotLimits::default(),
            sweep: Sweep::default(),
            archive: Archive::default(),
            repair: Repair::default(),
        }
    }

    /// What the next start needs of this state: the archive, since when values are retained, and
    /// the gaps of the disk. `stores` are by scope.
    pub(crate) fn export<'a>(
        &'a self,
        stores: [&'a Store; 2],
        me: NodeId,
    ) -> impl Iterator<Item = Bytes> {
        let retained = Scope::ALL.into_iter().flat_map(move |scope| {
            let table = self.writer.scope(scope).slots();
            let slots = Vec::from_iter(table.retained());
            retention::encode(table, scope, stores[scope as usize], &me, &slots)
        });
        self.archive.export().chain(retained).chain(self.repair.note_of_gaps())
    }

    /// About the size of [`Records::export`] in bytes.
    pub(crate) fn export_size(&self) -> usize {
        let retained = Scope::ALL.map(|scope| self.writer.scope(scope).slots().retained().len());
        self.archive.size() + retention::BYTES_PER_SLOT * retained.iter().sum::<usize>()
    }

    /// Reads `bytes` if they are one of the notes of [`Records::export`]. The stores have to hold
    /// the node's own records already.
    pub(crate) fn restore_note(&mut self, stores: [&Store; 2], me: &NodeId, bytes: &[u8]) {
        if let Some((scope, body)) = retention::split(bytes) {
            let table = &mut self.writer.scope_mut(scope).own.slots;
            retention::restore(table, stores[scope as usize], me, body);
        }
        self.archive.restore_dates(bytes);
        self.repair.restore_gaps(bytes);
    }
}
