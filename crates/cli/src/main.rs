//! The command line of knhk-mesh. Results go to standard output and everything else to standard
//! error. An error says what happened and what to do.
//!
//! A module uses only those in the lines below its own:
//!
//! ```text
//!   usage                  parses the arguments, and runs the command that they name
//!   commands  mcp  lab     requests to a running node; the same for coding agents; dev, chaos, sim
//!   operator               keys, certificates and restoring, without a running node
//!   node                   up, run, down, service, config, doctor, and the log
//!   worker  s3             work, which runs a command for each task; backups in object storage
//!   git  coding_agent      clones, worktrees and bundles; the sessions of Claude Code and Codex
//!   control                finds the nodes of this machine, and sends requests to them
//!   supervisor             runs the commands of work and claim, and ends their descendants
//!   replace                replaces a file, and keeps its owner and mode
//!   flags  output  process shared options; printing; the runtime and limits of this process
//!   failure  allocator     errors and exit codes; the memory allocator
//! ```
#![forbid(unsafe_code)]

#[cfg(target_os = "linux")]
mod allocator;
mod coding_agent;
mod commands;
mod control;
mod failure;
mod flags;
mod git;
mod lab;
mod mcp;
mod node;
mod operator;
mod output;
mod process;
mod replace;
mod s3;
mod supervisor;
mod usage;
mod worker;

fn main() -> std::process::ExitCode {
    #[cfg(target_os = "linux")]
    allocator::configure();
    hide_panics_of_the_store_check();
    let arguments: Vec<_> = std::env::args_os().collect();
    supervisor::run_if_asked(&arguments).unwrap_or_else(|| usage::run(arguments))
}

/// Hides the panics of the thread that checks a store: a damaged file is reported as an error.
fn hide_panics_of_the_store_check() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if std::thread::current().name() != Some(knhk_mesh::storage::CHECK_THREAD) {
            report(panic);
        }
    }));
}
