//! Git tasks: a commit and a prompt go in, and a branch comes out (ADR 0103).
//!
//! ```text
//!   task add --git ──> base.rs: bundles in the mesh's files
//!   work --worktree ─> base.rs, dependencies.rs ─> worktree.rs, capture.rs, replay.rs ─> result
//!   task fetch ──────> branches.rs, review.rs ─> mesh/QUEUE/ID
//! ```
//!
//! `capture.rs` judges a change with `leaks.rs`, `left_behind.rs` and `markers.rs`.
//! Only `task`, `base` and `dependencies` send requests to a node.

pub(crate) mod base;
mod bounds;
mod branches;
mod capture;
mod change;
mod checkout;
pub(crate) mod command;
pub(crate) mod dependencies;
mod findings;
mod format;
mod include;
mod kept;
mod leaks;
mod left_behind;
mod markers;
mod private;
pub(crate) mod python;
pub(crate) mod redaction;
mod remote;
mod replay;
pub(crate) mod repository;
pub(crate) mod review;
mod secrets;
mod settings;
pub(crate) mod task;
mod trees;
pub(crate) mod worktree;
