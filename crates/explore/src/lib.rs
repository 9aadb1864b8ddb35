//! Whole nodes on simulated machines, with random work and faults that a seed repeats.
//! docs/internals/explore.md is the manual, and `examples/explore` the program.
//!
//! A process runs one simulation, and a killed node never frees anything. So shared state is
//! `'static`. No lock is held while a thread waits, because that thread may be killed there.
#![cfg(all(target_os = "linux", target_env = "gnu", target_pointer_width = "64"))]
#![forbid(unsafe_code)]

// The layers, from the top.
pub mod run;

mod absences;
mod bursts;
mod disasters;
mod outages;
mod replacement;

mod destruction;
mod healing;
pub mod merges;
mod upgrade;

mod operator;

mod faults;
pub mod raft;
mod residency;
mod work;

pub mod cluster;
mod records;
pub mod simulation;

pub mod disks;

pub mod network;
pub mod node;

mod losses;
pub mod plan;
pub mod rules;

mod log;
pub mod report;

mod random;
mod timeline;
