//! Random scenarios. Each seed leads to a scenario file with a mix of faults, which can be kept and
//! reduced if the run fails.
//!
//! At most a third of the first nodes are adversaries, clock errors are within what the protocol
//! tolerates, and killed nodes start again.

use core::fmt::Write as _;

use knhk_mesh_core::rng::{Rng, mix};

use crate::adversary::Kind;
use crate::report::Report;
use crate::scenario::{self, ScenarioError};

/// The maximum number of nodes that start to flood or replay at one time, because simulating their
/// messages is slow.
const MAX_LOUD: u32 = 2;
/// The largest clock error in milliseconds.
const MAX_CLOCK_ERROR_MS: u32 = 1_000;

/// Runs the random scenario of `seed`.
///
/// # Errors
/// [`ScenarioError`] if `agents` or `seconds` are out of range.
///
/// # Panics
/// If the simulator itself has a bug. Violations of the protocol are in the report.
pub fn run(seed: u64, agents: u32, seconds: u32, threads: usize) -> Result<Report, ScenarioError> {
    let text = scenario(seed, agents, seconds);
    let mut report = scenario::run(&text, None, threads, &mut |_| ())?;
    report.reproduce = format!(
        "cargo run --release -p knhk-mesh-sim --example nightly -- --first {seed} --seeds 1 \
         --agents {agents} --seconds {seconds} --print"
    );
    Ok(report)
}

/// The scenario file of `seed`.
#[must_use]
pub fn scenario(seed: u64, agents: u32, seconds: u32) -> String {
    let rng = Rng::new(mix(seed ^ 0x0063_6861_6f73));
    let mut random = Random { rng, agents, end: seconds * 1_000, entries: Vec::new() };
    let head = random.head(seed, seconds);
    random.adversaries();
    random.splits();
    random.one_way_cuts();
    random.network_faults();
    random.restarts();
    random.slow_nodes_and_clocks();
    random.joins_and_leaves();
    random.entries.sort_unstable();
    let entries = random.entries.iter().map(|(ms, what)| format!("[[at]]\nms = {ms}\n{what}\n"));
    head + &entries.collect::<String>()
}

struct Random {
    rng: Rng,
    agents: u32,
    /// Milliseconds until the faults end.
    end: u32,
    /// The entries of the timeline, with their times.
    entries: Vec<(u32, String)>,
}

impl Random {
    fn up_to(&mut self, max: u32) -> u32 {
        self.rng.below(max + 1)
    }

    fn one_of<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.rng.below(all.len() as u32) as usize]
    }

    /// A time after the first second.
    fn time(&mut self) -> u32 {
        1_000 + self.rng.below(self.end.saturating_sub(1_000).max(1))
    }

    fn at(&mut self, ms: u32, what: String) {
        self.entries.push((ms.min(self.end), what));
    }

    fn head(&mut self, seed: u64, seconds: u32) -> String {
        let latency = self.one_of(&["lan", "lan", "1-5ms", "10-50ms", "world"]);
        let shares = [self.up_to(100), self.up_to(50), self.up_to(50)];
        let [loss, duplicate, reorder] = shares.map(|share| f64::from(share) / 1_000.0);
        let lanes = self.one_of(&["all", "all", "repair"]);
        let writes = 5 + self.up_to(15);
        let mut text = String::new();
        let written = write!(
            text,
            "name = \"chaos-{seed}\"\nsource = \"random faults\"\nagents = {}\n\
             seconds = {seconds}\nseed = {seed}\n[config]\nlanes = \"{lanes}\"\n[network]\n\
             latency = \"{latency}\"\nloss = {loss}\nduplicate = {duplicate}\nreorder = {reorder}\n\
             [load]\nwrites_per_s = {writes}\nfrom_ms = 1000\n[expect]\nagree_within_ms = 30000\n",
            self.agents
        );
        assert!(written.is_ok(), "writing to a string does not fail");
        text
    }

    fn adversaries(&mut self) {
        let max = self.agents / 3;
        let mut open = self.up_to(max);
        while open > 0 {
            let kind = self.one_of(&Kind::ALL);
            let mut count = 1 + self.up_to(open - 1);
            let ms = self.rng.below(self.end / 2);
            if matches!(kind, Kind::Flood | Kind::Replay) {
                count = count.min(MAX_LOUD);
            }
            let mut target = || format!(", hides = \"{}\"", self.rng.below(self.agents));
            let hides = if kind.has_targets() { target() } else { String::new() };
            let what = format!("adversary = {{ who = \"{count} any\", kind = \"{kind}\"{hides} }}");
            self.at(ms, what);
            open -= count;
        }
    }

    fn splits(&mut self) {
        for _ in 0..self.up_to(2) {
            let ms = self.time();
            let split = 1 + self.rng.below(self.agents - 1);
            self.at(ms, format!("split = {split}"));
            let healed = ms + 500 + self.up_to(15_000);
            self.at(healed, "heal = true".into());
        }
    }

    fn one_way_cuts(&mut self) {
        for _ in 0..self.up_to(2) {
            let ms = self.time();
            let mut side = || {
                let first = self.rng.below(self.agents);
                let end = first + 1 + self.rng.below(self.agents / 2);
                format!("{first}..{}", end.min(self.agents))
            };
            let from = side();
            let to = side();
            let loss = self.one_of(&["", ", loss = 0.8", ", loss = 0.3"]);
            self.at(ms, format!("cut = {{ from = \"{from}\", to = \"{to}\"{loss} }}"));
            let healed = ms + 500 + self.up_to(15_000);
            self.at(healed, "heal = true".into());
        }
    }

    fn network_faults(&mut self) {
        for _ in 0..self.up_to(3) {
            let ms = self.time();
            let what = self.one_of(&["loss", "duplicate", "reorder"]);
            let share = f64::from(self.up_to(400)) / 1_000.0;
            self.at(ms, format!("{what} = {share}"));
            let over = ms + 500 + self.up_to(10_000);
            self.at(over, format!("{what} = 0.0"));
        }
    }

    fn restarts(&mut self) {
        for _ in 0..1 + self.up_to(5) {
            let ms = self.time();
            let count = 1 + self.up_to(self.agents / 8);
            self.at(ms, format!("kill = \"{count} any\""));
            let disk = self.one_of(&[true, true, false]);
            let moved = self.one_of(&[true, false, false]);
            let back = ms + self.up_to(8_000);
            let how = format!("disk = {disk}, moved = {moved}");
            self.at(back, format!("restart = {{ who = \"down\", {how} }}"));
        }
        self.at(self.end, "restart = { who = \"down\" }".into());
    }

    fn slow_nodes_and_clocks(&mut self) {
        for _ in 0..self.up_to(2) {
            let ms = self.time();
            let by = 20 + self.up_to(1_000);
            self.at(ms, format!("slow = {{ who = \"10%\", by_ms = {by} }}"));
        }
        for _ in 0..self.up_to(2) {
            let ms = self.time();
            let ahead =
                i64::from(self.up_to(2 * MAX_CLOCK_ERROR_MS)) - i64::from(MAX_CLOCK_ERROR_MS);
            self.at(ms, format!("clock = {{ who = \"10%\", ahead_ms = {ahead} }}"));
        }
    }

    fn joins_and_leaves(&mut self) {
        for _ in 0..self.up_to(2) {
            let ms = self.time();
            let count = 1 + self.up_to(self.agents / 20);
            self.at(ms, format!("join = {count}"));
        }
        for _ in 0..self.up_to(2) {
            let ms = self.time();
            let count = 1 + self.up_to(self.agents / 20);
            let notice = self.one_of(&[true, false]);
            self.at(ms, format!("leave = {{ who = \"{count} any\", notice = {notice} }}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_seed_leads_to_a_valid_scenario() {
        for seed in 0..300 {
            let name = scenario::name(&scenario(seed, 100, 60));
            assert!(name.is_ok(), "seed {seed}: {name:?}");
        }
    }

    /// In unit tests every step runs on several threads.
    #[test]
    fn a_run_does_not_depend_on_the_number_of_threads() {
        let [one, three] = [1, 3].map(|threads| run(103, 12, 6, threads).unwrap().trace_hash);
        assert_eq!(one, three);
    }
}
