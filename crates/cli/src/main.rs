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
//!   s3                     backups in object storage
//!   control                finds the nodes of this machine, and sends requests to them
//!   supervisor             runs the commands of work and claim, and ends their descendants
//!   flags  output  process shared options; printing; the runtime and limits of this process
//!   failure  allocator     errors and exit codes; the memory allocator
//! ```
#![forbid(unsafe_code)]

#[cfg(target_os = "linux")]
mod allocator;
mod commands;
mod control;
mod failure;
mod flags;
mod lab;
mod mcp;
mod node;
mod operator;
mod output;
mod process;
mod s3;
mod supervisor;
mod usage;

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
