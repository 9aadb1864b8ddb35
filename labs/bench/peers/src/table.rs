//! The medians of all runs as one table in Markdown.

use std::fmt::Write;

use crate::run::{Figures, Flood};

const HEAD: &str = "\
| nodes | system | forming, CPU s | idle, CPU ms/s | idle, KB/s | last node, ms: median / max \
| lost | messages/s | CPU us a delivery | lost | memory, MiB |
|---|---|---|---|---|---|---|---|---|---|---|
";

pub fn render(all: &[Figures]) -> String {
    let mut text = HEAD.to_owned();
    let mut rest = all;
    while let Some(first) = rest.first() {
        let size = rest.iter().take_while(|one| one.nodes == first.nodes).count();
        let (same_size, later) = rest.split_at(size);
        rest = later;
        let mut systems: Vec<&str> = same_size.iter().map(|one| one.system.as_str()).collect();
        systems.sort_unstable();
        systems.dedup();
        for system in systems {
            let runs: Vec<&Figures> = same_size.iter().filter(|one| one.system == system).collect();
            text += &row(&runs);
        }
    }
    text
}

fn row(runs: &[&Figures]) -> String {
    let of = |figure: fn(&Figures) -> f64| median(runs.iter().map(|run| figure(run)).collect());
    let singles: Vec<f64> = runs.iter().flat_map(|run| run.last_ms.iter().copied()).collect();
    let latest = singles.iter().copied().fold(0.0, f64::max);
    let lost: usize = runs.iter().map(|run| run.singles_lost).sum();
    let mut row = format!(
        "| {} | {} | {:.1} | {:.2} | {:.2} | {:.1} / {latest:.0} | {lost} |",
        runs[0].nodes,
        runs[0].system,
        of(|run| run.forming_cpu_s),
        of(|run| run.idle_cpu_ms_s),
        of(|run| run.idle_kb_s),
        median(singles),
    );
    let floods: Vec<&Flood> = runs.iter().filter_map(|run| run.flood.as_ref()).collect();
    if floods.is_empty() {
        row += " | | |";
    } else {
        let of = |figure: fn(&Flood) -> f64| median(floods.iter().map(|run| figure(run)).collect());
        let lost: usize = floods.iter().map(|flood| flood.lost).sum();
        let rate = of(|flood| flood.rate);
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
