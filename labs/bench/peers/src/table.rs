//! The medians of all runs, and their ratios to those of the peer, as tables in Markdown.

use std::fmt::Write;

use crate::run::{Figures, Flood};
use crate::systems::System;

const HEAD: &str = "\
| nodes | system | forming, CPU s | idle, CPU ms/s | idle, KB/s | last node, ms: median / max \
| lost | messages/s | CPU us a delivery | lost | memory, MiB |
|---|---|---|---|---|---|---|---|---|---|---|
";

const RATIOS_HEAD: &str = "
Ratios to iroh-gossip. Above 1, the mesh is ahead.

| nodes | system | messages/s | last node | idle CPU |
|---|---|---|---|---|
";

pub fn render(all: &[Figures]) -> String {
    let mut text = HEAD.to_owned();
    let mut ratios = String::new();
    for same_size in all.chunk_by(|a, b| a.nodes == b.nodes) {
        let runs_of = |system: System| -> Vec<&Figures> {
            same_size.iter().filter(|one| one.system == system.name()).collect()
        };
        let peer = runs_of(System::IrohGossip);

        for system in [System::Knhk, System::KnhkReadOnly, System::IrohGossip] {
            let runs = runs_of(system);
            if runs.is_empty() {
                continue;
            }
            text += &row(&runs);
            if system != System::IrohGossip && !peer.is_empty() {
                ratios += &ratios_row(&runs, &peer);
            }
        }
    }

    if !ratios.is_empty() {
        text += RATIOS_HEAD;
        text += &ratios;
    }
    text
}

fn ratios_row(ours: &[&Figures], peer: &[&Figures]) -> String {
    let rate = median_rate(ours) / median_rate(peer);
    // The largest size has no flood.
    let rate = if rate.is_nan() { String::new() } else { format!("{rate:.2}") };
    let last = median(singles(peer)) / median(singles(ours));
    let idle = median_idle_cpu(peer) / median_idle_cpu(ours);
    format!("| {} | {} | {rate} | {last:.2} | {idle:.2} |\n", ours[0].nodes, ours[0].system)
}

fn median_rate(runs: &[&Figures]) -> f64 {
    median(runs.iter().filter_map(|run| run.flood.as_ref()).map(|flood| flood.rate).collect())
}

fn median_idle_cpu(runs: &[&Figures]) -> f64 {
    median(runs.iter().map(|run| run.idle_cpu_ms_s).collect())
}

/// The times of the single messages of all `runs`.
fn singles(runs: &[&Figures]) -> Vec<f64> {
    runs.iter().flat_map(|run| run.last_ms.iter().copied()).collect()
}

fn row(runs: &[&Figures]) -> String {
    let of = |figure: fn(&Figures) -> f64| median(runs.iter().map(|run| figure(run)).collect());
    let singles = singles(runs);
    let latest = singles.iter().copied().fold(0.0, f64::max);
    let lost: usize = runs.iter().map(|run| run.singles_lost).sum();
    let mut row = format!(
        "| {} | {} | {:.1} | {:.2} | {:.2} | {:.2} / {latest:.0} | {lost} |",
        runs[0].nodes,
        runs[0].system,
        of(|run| run.forming_cpu_s),
        median_idle_cpu(runs),
        of(|run| run.idle_kb_s),
        median(singles),
    );
    let floods: Vec<&Flood> = runs.iter().filter_map(|run| run.flood.as_ref()).collect();
    if floods.is_empty() {
        row += " | | |";
    } else {
        let of = |figure: fn(&Flood) -> f64| median(floods.iter().map(|run| figure(run)).collect());
        let lost: usize = floods.iter().map(|flood| flood.lost).sum();
        let rate = median_rate(runs);
        let cpu = of(|flood| flood.cpu_us_a_delivery);
        let _ = write!(row, " {rate:.0} | {cpu:.1} | {lost} |");
    }
    let _ = writeln!(row, " {:.0} |", of(|run| run.memory_mib));
    row
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_unstable_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}
