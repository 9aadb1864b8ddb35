//! Simulated machines in one process, on which unchanged Rust code runs repeatably (ADR 0132).
//!
//! A program that links this crate gets its own versions of some functions of the C library. They
//! pass every call on, except in the threads of a [`simulate`]:
//!
//! ```text
//!   threads, futexes, sleeps   one thread runs at a time, until it blocks
//!   clocks                     virtual; they jump to the next deadline when all threads wait
//!   getrandom                  drawn from the seed
//!   files                      real, but each change can be undone until it is synced
//! ```
//!
//! Sockets are not simulated, so a tokio runtime must not have the I/O driver.
#![cfg(all(target_os = "linux", target_env = "gnu", target_pointer_width = "64"))]

mod c_library;
mod disk;
mod host;
mod kernel;
mod machine;

pub use disk::{DiskFault, Snapshot, SyncedWrite};
pub use host::pin_to_core;
pub use machine::{Machine, monotonic_lead, now, simulate, skip};
