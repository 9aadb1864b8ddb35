//! Copies of claims and tasks that have diverged from the group's (ADR 0114): how they are stored
//! until their merge, how they are sent to the leader, and the list of what is left.

mod ancestors;
mod queue;
pub mod sending;
mod steps;
pub(crate) mod superseded;
pub mod unmerged;
