//! `leaders merge`: merges an `unmerged.jsonl`, and prints what has become of its lines.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use knhk_mesh_gateway::merge::{LeftLine, MergeReport, MergeSource};
use knhk_mesh_gateway::operations::MergeUnmerged;

use crate::commands::{absolute_path, print_json, without_controls};
use crate::control::link::Link;
use crate::failure::{Code, Failure};
use crate::flags::InScope;
use crate::output::formatting::counted;
use crate::output::stdout;

/// The default of `--timeout`. Long results may have to be copied over a slow line.
const TIMEOUT: Duration = Duration::from_secs(3_600);

pub(super) async fn run(
    path: &Path,
    key: Option<PathBuf>,
    mut at: InScope,
    json: bool,
) -> Result<(), Failure> {
    at.connection.timeout.get_or_insert(TIMEOUT);
    let merge = MergeUnmerged::new(MergeSource { path: absolute_path(path)?, key });
    let answer = Link::to(&at.connection)?.json(merge).await?;
    let report: MergeReport = without_controls(&answer)?;
    if json {
        print_json(&answer)?;
    } else {
        stdout::print(&text(&report))?;
    }
    if report.left == report.other_results {
        return Ok(());
    }
    let help = "keep the file. Fix the problems listed above, and run the command again";
    Err(Failure::new(Code::Conflict, &"some lines were not merged", help))
}

fn text(MergeReport { merged, known, left, left_lines, .. }: &MergeReport) -> String {
    let lines = |count: &u64| counted(*count as usize, "line");
    let mut text = format!("merged {}; the mesh knew {known} already\n", lines(merged));
    if *left == 0 {
        return text + "nothing is left, so the file can be deleted\n";
    }
    let _ = writeln!(text, "NOT merged: {}", lines(left));
    for LeftLine { line, why, .. } in left_lines {
        let _ = writeln!(text, "  line {line}: {why}");
    }
    text
}
