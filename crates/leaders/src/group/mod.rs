//! The membership of the groups: this node's own voters with their lifecycle, and how a leader
//! chooses, adds and replaces the voters and learners of its group.

pub mod bootstrap;
mod choice;
mod contest;
mod delegating;
pub(crate) mod duties;
mod exclusion;
pub mod finished_work;
pub(crate) mod following;
pub mod hand_over;
mod handlers;
mod reconfigurer;
mod regions;
pub(crate) mod repair;
pub mod voters;
