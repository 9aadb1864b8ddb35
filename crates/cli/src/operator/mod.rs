//! The commands that work on keys, certificates and backups, and need no running node.

pub(crate) mod cert;
pub(crate) mod genesis;
pub(crate) mod key;
pub(crate) mod keygen;
mod replaced;
pub(crate) mod restore;
