//! The wire formats that the transport, the store and the node share.

pub mod batch;
pub mod files;
pub mod group_id;
