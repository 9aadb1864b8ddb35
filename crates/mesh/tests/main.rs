//! The tests of the public interface. They are one binary, so that everything is linked once.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails by panicking"
)]

mod admins;
mod admission;
mod agents;
mod backups;
mod chaos;
mod clocks;
mod closing;
mod conditions;
#[cfg(feature = "config-file")]
mod config_file;
mod deliveries;
mod denying;
mod diskless;
mod distant_lines;
mod durability;
mod ended_invitations;
mod events;
mod files;
mod fleet;
mod freezing;
mod health;
mod hostile;
mod inbox;
mod joining;
mod key_locks;
mod leaders;
mod life;
mod links;
mod mail;
mod moving;
mod offline;
mod once;
mod others;
mod peer_registry;
mod questions;
mod queues;
mod redelivery;
mod refused_calls;
mod regions;
mod relays;
mod renewers;
mod restart;
mod reused_folders;
mod rights;
mod room;
mod shared_state;
mod shares;
mod signatures;
mod slow_lines;
mod space;
mod spans;
mod streams;
mod tcp;
mod topics;
mod traces;
mod users;
mod versions;
mod watching;
