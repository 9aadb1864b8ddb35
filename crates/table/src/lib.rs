//! The table of claims and tasks, which a Raft group replicates. It is a pure state machine: equal
//! batches give equal tables, and it has no socket, clock, thread, file or randomness of its own.
//! Where its tasks are stored is up to a [`BlockStore`].
//!
//! This crate is internal: any release may change its interface. Depend on `knhk-mesh`, which
//! re-exports what programs need.
#![forbid(unsafe_code)]

// The layers, from the top. A module uses only those below its own (ARCHITECTURE.md).
mod table;

mod tasks;

mod blocks;
mod positions;
mod sorted;

pub mod protocol;

pub use blocks::{BLOCK_BYTES, BlockStore, CACHE_BYTES};
pub use table::{ClaimCounts, Commands, Decoder, Encoded, Frozen, Renewal, Salvage, Table};
pub use tasks::contents::Contents;
pub use tasks::difference::Difference;
pub use tasks::file_eviction::FileUse;
pub use tasks::prefetch::Pending;
pub use tasks::retention::simulate_retention;
pub use tasks::{FORGOTTEN_AT_ONCE, Parts, Queue, Tasks};
