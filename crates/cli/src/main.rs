//! The command line of knhk-mesh. Results go to standard output and everything else to standard
//! error. An error says what happened and what to do.
//!
//! ```text
//!   usage ─> args ─┬─> up, join, down   the node of this machine
//!                  ├─> run              one node as a service
//!                  ├─> service          a unit of systemd, which starts it at boot
//!                  ├─> commands         get, set ...: requests to a node over its control socket
//!                  ├─> dev              many nodes in one process, and measurements of them
//!                  ├─> chaos            faults between the nodes of dev
//!                  ├─> sim              the simulator
//!                  ├─> config           checks and explains configurations
//!                  ├─> keygen, genesis  the identities of nodes and meshes
//!                  ├─> cert             certificates, signed with the operator's key
//!                  ├─> restore          the records of a node from a backup
//!                  ├─> doctor           finds what would keep a node from running
//!                  └─> shell_words      completions and manual pages
//! ```
#![forbid(unsafe_code)]

mod args;
mod cert;
mod chaos;
mod commands;
mod config;
mod control;
mod dev;
mod doctor;
mod down;
mod exit;
mod failure;
mod genesis;
mod keygen;
mod latency;
mod operator_key;
mod process;
mod restore;
mod run;
mod service;
mod shell_words;
mod sim;
mod stdout;
mod telemetry;
mod terminal;
mod up;
mod usage;

use std::process::ExitCode;

use args::{Command, Output};
use failure::Failure;

fn main() -> ExitCode {
    hide_panics_of_the_store_check();
    let cli = match usage::parse(std::env::args_os().collect()) {
        Ok(cli) => cli,
        Err(ended) => return ended,
    };
    let json = cli.output == Output::Json;
    let result = match cli.command {
        Command::Dev(dev) => block_on(dev::run(dev, cli.output)),
        Command::Chaos(chaos) => block_on(chaos::run(chaos, json)),
        Command::Up(up) => return up::up(&up, json),
        Command::Join(join) => return up::join(&join, json),
        Command::Down(down) => block_on(down::run(down, json)),
        Command::Service(service) => block_on(service::run(service, json)),
        Command::Run(run) => return run::run(&run, json),
        Command::Claim(claim) => block_on(commands::claim::run(claim, json)),
        Command::Mcp(mcp) => commands::mcp::run(mcp),
        Command::Ask(ask) => commands::run(&ask, json),
        Command::Members(members) => block_on(commands::members::run(members, json)),
        Command::Sim(sim) => sim::run(&sim, cli.output),
        Command::Config(config) => config::run(&config, json),
        Command::Keygen(keygen) => keygen::run(&keygen, json),
        Command::Cert(cert) => cert::run(&cert, json),
        Command::Restore(restore) => restore::run(&restore, json),
        Command::Genesis(genesis) => genesis::run(&genesis, json),
        Command::Doctor(doctor) => block_on(doctor::run(doctor, json)),
        Command::Completions(completions) => shell_words::completions(&completions, json),
        Command::Man(man) => shell_words::man(&man, json),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            failure.print(json);
            ExitCode::from(failure.exit_code)
        }
    }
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

fn block_on(command: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime
        .map_err(|e| Failure::new("runtime", &e, "raise the limit of threads (ulimit -u)"))?;
    let result = runtime.block_on(command);
    runtime.shutdown_background();
    result
}
