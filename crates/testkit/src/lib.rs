//! The harness of the integration tests. It starts nodes, and gives every wait a time limit.
//!
//! | to | use |
//! |---|---|
//! | start a node in this process | [`on`], [`over`], [`on_loopback`], [`swarm`], [`invited`] |
//! | start a node as a child process | [`Node`] |
//! | run any other child process | [`command`] or [`program`], and then [`Run`] |
//! | wait in a blocking test | [`until`] |
//! | wait in an asynchronous test | [`eventually`], [`within`], [`InTime`] |
//! | give an expensive test a small and a large size | [`sized`] |
//! | read the log of refused requests, or of errors | [`refusals`] |
//!
//! Any other wait is limited by a watchdog: a test that has used the harness, and then makes no
//! call to it for ten minutes, ends the whole run.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

mod child_node;
mod environment;
mod failure_report;
mod folder;
mod in_process;
mod pipe;
mod process;
pub mod refusals;
mod size;
mod wait;
mod watchdog;

pub use child_node::{Node, await_agreement};
pub use environment::{binary, command, isolated, key_of_commands, program};
pub use folder::Folder;
pub use in_process::{
    START, agree, await_members, invited, on, on_loopback, over, problem_names, started, swarm,
    virtual_clock, withhold_records,
};
pub use pipe::{Lines, Pipe, json, text};
pub use process::{Process, Run};
pub use size::sized;
pub use wait::{
    DETECTION_TIMEOUT, InTime, MINUTE, StopOnDrop, TIMEOUT, eventually, until, until_within, within,
};
pub use watchdog::keep_alive;
