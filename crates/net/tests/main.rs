//! Tests of all transports.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod pair;

mod admission;
mod back_pressure;
mod exchange;
mod quic;
mod suites;
mod users;
