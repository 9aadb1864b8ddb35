//! The protocol in simulated meshes. One binary, so that everything is linked once.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails by panicking"
)]

mod baseline;
mod busy;
mod byzantine;
mod chaos;
mod clocks;
mod common;
mod converged;
mod drill;
mod equivocation;
mod failures;
mod former_members;
mod forwarding;
mod freezing;
mod ghosts;
mod hierarchy;
mod hostile;
mod idle;
mod keep_lists;
mod leaders;
mod lives;
mod load;
mod mail;
mod membership;
mod recovery;
mod regional_members;
mod regions;
mod report;
mod roll_call;
mod rollback;
mod room;
mod scenario_files;
mod scenarios;
mod settling;
mod spread;
mod standing;
mod topics;
mod topology;
mod tree;
mod versions;
mod watching;
mod wrong_clocks;
mod zones;
