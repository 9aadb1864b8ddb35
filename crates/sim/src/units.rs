//! The units of the simulator: virtual time and node indexes.

/// Milliseconds of virtual time since the start.
pub type Ms = u64;

/// The index of a node in its world.
pub type NodeIx = usize;
