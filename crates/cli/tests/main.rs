//! Tests of the command line, in one binary, so that it is linked once.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails by panicking"
)]

mod addresses;
mod admission;
mod ask;
mod backups;
mod branches;
mod chaos;
mod claims;
mod command;
mod common;
mod compat;
mod config;
mod damage;
mod demo;
mod disk;
mod docs;
mod doctor;
mod explain;
mod expose;
mod files;
mod fixed_access;
mod fleet;
mod former;
mod freezing;
mod harness;
mod health;
mod identity;
mod joining;
mod kill_loop;
mod life;
mod mail;
mod matrix;
mod mcp;
mod member_rights;
mod namespaces;
mod older_node;
mod once;
#[cfg(feature = "telemetry")]
mod operations;
mod options;
mod partition;
mod recovery_guide;
mod removal;
mod run;
#[cfg(feature = "s3")]
mod s3;
mod scale;
#[cfg(target_os = "linux")]
mod service;
mod setup;
mod shell_words;
mod sim;
#[cfg(target_os = "linux")]
mod surroundings;
mod task_jobs;
mod task_keys;
mod task_lists;
mod tasks;
#[cfg(feature = "telemetry")]
mod telemetry;
#[cfg(target_os = "linux")]
mod three_machines;
mod trust;
mod unsupported_release;
mod users;
#[cfg(target_os = "linux")]
mod work;
mod work_lists;
mod zones;
