//! Scenarios: nodes that join a mesh, faults on a timeline, and what must hold. Each scenario is a
//! TOML file; those in `scenarios/` reproduce failures of existing systems.
//!
//! ```text
//!   file --> stage: the world and its time line      while faults last: safety
//!              |                                      after the faults:  liveness, in time
//!              `--> ledger: writes that must survive --> report
//! ```
//!
//! The two phases are those of TigerBeetle's VOPR. In the second one, adversaries stay active and
//! killed nodes stay down.
//!
//! ```toml
//! name = "split-heals"
//! source = "where the failure was reported"
//! agents = 20
//! seconds = 60                      # how long the faults last
//! [network]
//! latency = "world"                 # or { regions = [...], one_way_ms = [...] }
//! loss = 0.05
//! [load]
//! writes_per_s = 10
//! [[at]]
//! ms = 10000
//! split = 10                        # separates the nodes below 10 from the others
//! [[at]]
//! ms = 40000
//! heal = true
//! [expect]
//! agree_within_ms = 20000
//! ```
//!
//! docs/internals/simulation.md lists all entries.

mod file;
mod ledger;
mod report;
mod run;
mod stage;

use knhk_mesh_core::config::OutOfRange;

use crate::report::{Report, shell_word};
use crate::spread::Progress;

/// Why a scenario cannot run.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ScenarioError {
    /// The file is too long.
    #[error("the scenario file has {len} bytes; use at most {most}")]
    TooLong {
        /// Bytes of the file.
        len: usize,
        /// The largest number of bytes.
        most: usize,
    },
    /// The file is not a scenario. The text names the line.
    #[error("not a scenario: {0}")]
    Malformed(String),
    /// An entry of the timeline is not possible in this scenario.
    #[error("[[at]] number {entry} (at {ms} ms): {why}")]
    Entry {
        /// The number of the entry, from 1.
        entry: usize,
        /// Its time.
        ms: u64,
        /// What is wrong.
        why: String,
    },
    /// A setting of the nodes is out of range.
    #[error(transparent)]
    Setting(#[from] OutOfRange),
}

/// Runs the scenario `text`, with its own seed or another one. Equal arguments lead to equal
/// reports, whatever the number of threads (1-8).
///
/// # Errors
/// [`ScenarioError`] if the text is not a scenario. Nothing has run then.
///
/// # Panics
/// If the simulator itself has a bug. Violations of the protocol are in the report.
pub fn run(
    text: &str,
    seed: Option<u64>,
    threads: usize,
    progress: &mut dyn FnMut(Progress),
) -> Result<Report, ScenarioError> {
    let mut file = parse(text)?;
    file.seed = seed.unwrap_or(file.seed);
    run::run(&file, threads, progress)
}

/// The name of the scenario `text`.
///
/// # Errors
/// [`ScenarioError`] if the text is not a scenario.
pub fn name(text: &str) -> Result<String, ScenarioError> {
    Ok(parse(text)?.name.0)
}

/// The command that runs the scenario file at `path` again.
#[must_use]
pub fn reproduce(path: &str, seed: u64) -> String {
    format!("knhk-mesh sim --scenario {} --seed {seed}", shell_word(path))
}

fn parse(text: &str) -> Result<file::File, ScenarioError> {
    if text.len() > file::MAX_FILE {
        return Err(ScenarioError::TooLong { len: text.len(), most: file::MAX_FILE });
    }
    let mut file: file::File =
        toml::from_str(text).map_err(|why| ScenarioError::Malformed(why.to_string()))?;
    if file.at.len() > file::MAX_ENTRIES {
        let found = file.at.len();
        let most = file::MAX_ENTRIES;
        return Err(ScenarioError::Malformed(format!(
            "{found} entries [[at]]; use at most {most}"
        )));
    }
    let end = file.seconds.0 * 1_000;
    let mut nodes = file.agents.0;
    for (i, at) in file.at.iter().enumerate() {
        let wrong = |why: String| ScenarioError::Entry { entry: i + 1, ms: at.ms.0, why };
        nodes += at.join.map_or(0, |join| join.0);
        if at.ms.0 > end {
            return Err(wrong(format!("the faults end at {end} ms")));
        }
        if nodes > file::MAX_NODES {
            return Err(wrong(format!("{nodes} nodes; use at most {}", file::MAX_NODES)));
        }
        file.check(at).map_err(wrong)?;
    }
    file.hash = crate::latency::text_hash(text);
    file.at.sort_by_key(|at| at.ms.0);
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str = "name = 'x'\nsource = 'y'\nagents = 2\nseconds = 1\n";

    #[test]
    fn an_error_names_the_line_or_the_entry() {
        let cases = [
            ("surprise = 1", "line 5"),
            ("[network]\nloss = 1.5", "line 6"),
            ("[load]\nwrites_per_s = 100000", "use 0-10000"),
            ("[[at]]\nms = 1\nkill = 'some'", "`some` names no nodes"),
            ("[[at]]\nms = 1\nadversary = { who = '1', kind = 'rude' }", "silent, forge"),
            ("[[at]]\nms = 2000", "the faults end at 1000 ms"),
            ("[[at]]\nms = 1\ncut = { from = '0', to = 'region moon' }", "no region moon"),
            ("[[at]]\nms = 1\nwrite = { node = 0, key = '' }", "1-200 bytes"),
            ("[network]\nlatency = 'moon'", "`moon`"),
            ("[[at]]\nms = 1\nrestart = { who = '2 any' }", "restart takes `down`"),
            ("[[at]]\nms = 1\nkill = '0..3'", "there is no node 2; the nodes are 0-1"),
            ("[[at]]\nms = 1\nkill = '3 any'", "3 of only 2 nodes"),
            ("[[at]]\nms = 1\nsplit = 2", "has no effect"),
            ("[[at]]\nms = 1\ncut = { from = '0', to = '2' }", "there is no node 2"),
            ("[[at]]\nms = 1\nwrite = { node = 2, key = 'k' }", "there is no node 2"),
            ("[[at]]\nms = 1\ndelete = { node = 2, key = 'k' }", "there is no node 2"),
            ("[[at]]\nms = 1\nadversary = { who = 'all', kind = 'omit' }", "cannot be adversaries"),
            ("[[at]]\nms = 1\nadversary = { who = '1', kind = 'omit' }", "cannot be adversaries"),
            ("[[at]]\nms = 1\nadversary = { who = '1 any', kind = 'censor' }", "by number"),
            (
                "[[at]]\nms = 1\nadversary = { who = '1 any', kind = 'censor', hides = '2' }",
                "there is no node 2",
            ),
            (
                "[[at]]\nms = 1\nadversary = { who = '1 any', kind = 'omit', hides = '0' }",
                "does not take `hides`",
            ),
            ("[[at]]\nms = 1\njoin = 2000\n[[at]]\nms = 1\njoin = 2000", "4002 nodes"),
        ];
        for (text, part) in cases {
            let text = format!("{HEAD}{text}");
            let why = parse(&text).map(|_| ()).unwrap_err().to_string();
            assert!(why.contains(part), "{why}");
        }
        let agents = HEAD.replace("agents = 2", "agents = 1");
        assert!(parse(&agents).is_err_and(|why| why.to_string().contains("line 3")));
        assert!(matches!(parse(&"#".repeat(1 << 20)), Err(ScenarioError::TooLong { .. })));
    }

    #[test]
    fn a_latency_table_has_regions() {
        let latency = "[network.latency]\nregions = ['a', 'b']\none_way_ms = [[1, 40], [40, 1]]\n";
        let file = parse(&format!(
            "{HEAD}{latency}[[at]]\nms = 1\ncut = {{ from = 'region a', to = 'region b' }}"
        ));
        let regions = file.map(|f| f.network.latency.map(|latency| latency.0.regions().len()));
        assert_eq!(regions, Ok(Some(2)));
    }
}
