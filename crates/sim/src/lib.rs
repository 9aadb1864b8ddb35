//! A deterministic simulator of knhk-mesh. It runs the protocol code of production nodes under
//! virtual time, with a network, clocks and disks that can fail. Equal seeds lead to equal runs on
//! every machine and with any number of threads, so that a failure can be repeated.
//!
//! This crate is internal, and may change in any release. Its interface is `knhk-mesh sim`.
//!
//! ```text
//!   spread, load, scenario, drill   what is simulated      report   the results
//!          |
//!     crowd, world            nodes, links, faults
//!          |
//!        engine               virtual time, threads
//!          |
//!     knhk-mesh-core          Node
//! ```
#![forbid(unsafe_code)]

pub mod adversary;
pub mod chaos;
mod checkers;
mod crowd;
pub mod drill;
pub mod engine;
pub mod latency;
pub mod load;
pub mod network;
pub mod report;
pub mod scenario;
pub mod shape;
pub mod spread;
mod units;
pub mod world;

pub use network::Network;
pub use world::{NodeIx, World};
