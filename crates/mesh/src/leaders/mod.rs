//! Leaders and claims. The mesh has one small Raft group, and so has each region if there are
//! several. Its log decides who holds a claim or a task. Shared state and messages never depend on
//! it.
//!
//! A voter's membership in its group is called its *seat*, and a member that could take one is a
//! *spare*. A voter that stops *hands over*: it gives up its seat, and transfers the leadership if
//! it has it. A single voter has up to two *learners*, which keep copies of its log.
//!
//! ```text
//!   Mesh::claim ─► the announced leader ─► voter ─► log, on a majority ─► table ─► Claim
//!                          ▲                 │
//!                          └──── gossip ◄─ duties: announce; reconfigurer: replace voters
//! ```
//!
//! Raft tolerates crashes, not liars, so only nodes whose pass allows it take part.

#[cfg(feature = "queues")]
pub(crate) mod availability;
#[cfg(feature = "queues")]
pub(crate) mod copies;
#[cfg(feature = "queues")]
mod merged;

pub use knhk_mesh_base::obstacle::{Obstacle, ObstacleKind};
pub use knhk_mesh_node::protocol::Group;
#[cfg(feature = "queues")]
pub use {
    copies::Copies,
    knhk_mesh_leaders::lease::Deadline,
    knhk_mesh_leaders::{
        Action, Claim, ClaimChanges, ClaimError, ClaimInfo, ClaimState, ClaimsCheck, FoundError,
        KeptSeat, LeaderSettings, Recovery, RecoverySource, WhyKept,
    },
    merged::{MergeError, Merged},
};
