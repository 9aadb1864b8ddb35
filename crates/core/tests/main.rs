//! What holds for the whole of core, and for the repository. One binary, so that everything is
//! linked once.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails by panicking"
)]

mod documented_tests;
mod overload;
mod tidy;
mod wire_vectors;
