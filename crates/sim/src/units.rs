//! How all parts of the simulator count time and name nodes.

/// Milliseconds of virtual time since the start.
pub type Ms = u64;

/// The index of a node in its world.
pub type NodeIx = usize;
