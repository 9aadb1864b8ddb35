//! `leaders recover`: starts a new group, and prints what it has kept.

use std::path::PathBuf;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressFinish};
use knhk_mesh_gateway::claims::{Founding, Group};
use knhk_mesh_gateway::operations::{GetStatus, StartLeaders};
use knhk_mesh_gateway::{Copies, Recovery, Status};
use serde_json::json;

use super::groups;
use crate::commands::without_controls;
use crate::control::link::Link;
use crate::failure::Failure;
use crate::flags::{InScope, ScopeFlag};
use crate::output::formatting::counted;
use crate::output::{eprint, stdout};

/// The default of `--timeout`. The newest copy may have to come over a slow line.
const TIMEOUT: Duration = Duration::from_secs(600);

const ALONE: &str = "warning: this node reached no other copy, so its own may be old. If it is \
                     only offline, the others continue, and both sides may run the same tasks and \
                     claims until they meet. Their results and unfinished tasks are merged then, \
                     and conflicts are listed in unmerged.jsonl\n";

pub(super) async fn run(key: Option<PathBuf>, mut at: InScope, json: bool) -> Result<(), Failure> {
    at.connection.timeout.get_or_insert(TIMEOUT);
    let link = Link::in_scope(&at)?;
    let spinner = ProgressBar::new_spinner()
        .with_message("importing the newest copy")
        .with_finish(ProgressFinish::AndClear);
    spinner.enable_steady_tick(Duration::from_millis(100));
    let all = link.json(StartLeaders::new(Founding { recover: true, key })).await?;
    drop(spinner);

    let status: Status = without_controls(&link.json(GetStatus::new()).await?)?;
    // The group of the mesh is the first, and stands for a region that has none.
    let copies = match at.scope {
        ScopeFlag::Mesh => status.copies.first(),
        ScopeFlag::Region => status.copies.last(),
    };
    let recovery = copies.and_then(|copies| copies.recovery.as_ref());
    if recovery.is_some_and(|recovery| recovery.was_alone) {
        eprint(ALONE);
    }
    for problem in status.problems.iter().filter(|problem| problem.code == "set_aside") {
        eprint(&format!("note: {}\n", problem.message));
    }
    let all: Vec<Group> = without_controls(&all)?;
    if !json {
        let groups = groups::text(&all, Some(&status));
        return stdout::print(&(recovery.map(kept).unwrap_or_default() + &groups));
    }
    let with_recovery = |group: &Group| {
        let is_recovered = copies.is_some_and(|Copies { region, .. }| *region == group.region);
        let mut object = json!(group);
        object["recovery"] = if is_recovered { json!(recovery) } else { json!(null) };
        object
    };
    stdout::print_line(&all.iter().map(with_recovery).collect::<serde_json::Value>())
}

fn kept(recovery: &Recovery) -> String {
    let Recovery { tasks, done_tasks, held_claims, done_claims, unreached, .. } = recovery;
    let from = recovery.from.as_deref().unwrap_or_default();
    let count =
        |all: u64, noun: &str, done: &u64| format!("{} ({done} done)", counted(all as usize, noun));
    let tasks = count(tasks.saturating_sub(recovery.lost_tasks), "task", done_tasks);
    let claims = count(held_claims + done_claims, "claim", done_claims);
    let mut first: String = match &recovery.source[..] {
        "copy" => format!("kept {tasks} and {claims}, from the copy on {from}\n"),
        "backup" => format!("kept {tasks} and {claims}, from the backup\n"),
        "other_recovery" => format!("{from} has recovered the voters at the same time\n"),
        _ => "kept NO tasks and claims, because no reachable member has a copy\n".into(),
    };
    if recovery.lost_tasks > 0 {
        first = format!(
            "{first}LOST with a damaged disk: {}. Each stays in its queue as a failed task, which \
             `knhk-mesh task list QUEUE --state failed` shows. Add those again, with their \
             dependencies and options\n",
            counted(recovery.lost_tasks as usize, "task")
        );
    }
    if unreached.is_empty() {
        return first;
    }
    format!(
        "{first}not reached: {}. When they return, their tasks and results are merged. One that \
         was retired writes them to unmerged.jsonl, for `leaders merge`\n",
        unreached.join(", ")
    )
}
