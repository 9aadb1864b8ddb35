//! The links between nodes, and the admission control that decides who gets one.
//!
//! This crate is a part of `knhk-mesh`, which re-exports what is stable. Depend on that one.
#![forbid(unsafe_code)]

pub mod transport;

pub mod admission;

use knhk_mesh_base::{clock, dropped, error, fs, host, protocol};
