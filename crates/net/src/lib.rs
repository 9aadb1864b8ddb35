//! The links between nodes, and the admission control that decides who gets one.
//!
//! **This crate is internal**, and any release may change its interface. Depend on `knhk-mesh`,
//! which re-exports what programs need.
#![forbid(unsafe_code)]

pub mod transport;

pub mod admission;

use knhk_mesh_base::{clock, dropped, error, fs, host, protocol};
