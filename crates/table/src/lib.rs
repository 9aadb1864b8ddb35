//! The table of claims and tasks, which a Raft group replicates. It is a pure state machine: equal
//! batches give equal tables, and it has no socket, clock, thread, file or randomness of its own.
//!
//! This crate is a part of `knhk-mesh`, which re-exports what is stable. Depend on that one.
#![forbid(unsafe_code)]

// The layers, from the top. A module uses only those below its own (ARCHITECTURE.md).
mod table;

mod tasks;

pub mod protocol;

pub use table::{ClaimCounts, Frozen, Renewal, Table};
pub use tasks::prefetch::Pending;
pub use tasks::{FORGOTTEN_AT_ONCE, Queue, Shared, Tasks};
