//! The node of this machine: its configuration, its start and stop, its log, and `doctor`.

pub(crate) mod config;
mod disk;
pub(crate) mod doctor;
pub(crate) mod down;
pub(crate) mod fixed_access;
pub(crate) mod log;
pub(crate) mod node_yaml;
pub(crate) mod probes;
pub(crate) mod proxy_options;
pub(crate) mod run;
pub(crate) mod service;
pub(crate) mod serving;
pub(crate) mod telemetry;
pub(crate) mod up;
