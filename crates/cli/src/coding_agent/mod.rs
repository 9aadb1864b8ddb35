//! What `mcp`, the hooks and the worker know about Claude Code and Codex on this machine: their
//! commands, processes, sessions and projects.

pub(crate) mod client;
pub(crate) mod client_process;
mod plain_roots;
pub(crate) mod project;
pub(crate) mod reservations;
pub(crate) mod sessions;
pub(crate) mod waking;
