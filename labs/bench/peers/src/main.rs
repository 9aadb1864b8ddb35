//! Measures the mesh beside iroh-gossip on this machine and prints one table.
//!
//! ```text
//! main     one process for each run, the systems in turns ──► medians ──► table
//! run      form ─► idle ─► single messages ─► flood           (in the process of the run)
//! systems  knhk, iroh: how nodes start, publish and receive
//! ```
//!
//! All nodes of a run share its process and talk over the loopback interface.

mod process;
mod receipts;
mod run;
mod systems;
mod table;

use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use run::Figures;
use systems::System;

/// How often a run of the peer is tried. A failure of the mesh is a result, and is not repeated.
const PEER_ATTEMPTS: usize = 3;

/// Measures the mesh beside iroh-gossip.
#[derive(Parser, Clone)]
struct Args {
    /// Sizes of the mesh.
    #[arg(long, value_delimiter = ',', default_value = "10,50,200")]
    nodes: Vec<usize>,
    /// Runs of each system and size; the table shows the medians.
    #[arg(long, default_value_t = 3)]
    runs: usize,
    /// Single messages in a run.
    #[arg(long, default_value_t = 70)]
    singles: usize,
    /// Messages that one node publishes without a pause, with up to 50 nodes.
    #[arg(long, default_value_t = 50_000)]
    flood: usize,
    /// The systems to measure.
    #[arg(long, value_delimiter = ',', default_value = "knhk,iroh-gossip")]
    systems: Vec<System>,
    /// Prints the figures of each run as JSON instead of a table.
    #[arg(long)]
    json: bool,
    /// Measures once in this process.
    #[arg(long, hide = true)]
    here: bool,
}

fn main() -> Result<()> {
    let args = Args::parse();
    if args.here {
        process::isolate();
        let runtime = tokio::runtime::Runtime::new()?;
        let figures = runtime.block_on(run::run(args.systems[0], args.nodes[0], &args))?;
        println!("{}", serde_json::to_string(&figures)?);
        // Neither system has to shut down cleanly, because nothing is left to measure.
        std::process::exit(0);
    }
    let mut all = Vec::new();
    let mut failures = 0;
    for &nodes in &args.nodes {
        for run in 1..=args.runs {
            for &system in &args.systems {
                eprintln!("{nodes} nodes, run {run} of {}: {}", args.runs, system.name());
                match attempt(system, nodes, &args) {
                    Ok(figures) if args.json => println!("{}", serde_json::to_string(&figures)?),
                    Ok(figures) => all.push(figures),
                    Err(error) => {
                        eprintln!("  failed: {error:#}");
                        failures += 1;
                    }
                }
            }
        }
    }
    if !args.json {
        print!("{}", table::render(&all));
    }
    ensure!(failures == 0, "the figures lack the runs that have failed: {failures}");
    Ok(())
}

fn attempt(system: System, nodes: usize, args: &Args) -> Result<Figures> {
    if system == System::IrohGossip {
        for _ in 1..PEER_ATTEMPTS {
            match measure(system, nodes, args) {
                Ok(figures) => return Ok(figures),
                Err(error) => eprintln!("  failed: {error:#}; starting it again"),
            }
        }
    }
    measure(system, nodes, args)
}

/// Measures once in a new process.
fn measure(system: System, nodes: usize, args: &Args) -> Result<Figures> {
    let output = Command::new(std::env::current_exe()?)
        .args(["--here", "--systems", system.name(), "--nodes", &nodes.to_string()])
        .args(["--singles", &args.singles.to_string(), "--flood", &args.flood.to_string()])
        .stderr(Stdio::inherit())
        .output()?;
    ensure!(output.status.success(), "{}", output.status);
    serde_json::from_slice(&output.stdout).context("the run printed no figures")
}
