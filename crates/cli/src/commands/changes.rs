//! `changes`: lists what one node has done.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Args;
use knhk_mesh::parse_duration;
use knhk_mesh_gateway::changes::{MadeChange, MadeChanges};
use knhk_mesh_gateway::operations::ListChanges;

use super::show;
use crate::control::link::Link;
use crate::failure::Failure;
use crate::flags::{ConnectionFlags, millis};
use crate::output::eprint;
use crate::output::formatting::{age, counted, shown};
use crate::output::table::table;

#[derive(Debug, Args)]
pub(crate) struct Changes {
    /// The name or the id of the node
    #[arg(long, value_name = "NODE")]
    by: String,
    /// Only what it did within this time, such as 30m or 2d
    #[arg(long, value_name = "D", value_parser = parse_duration)]
    since: Option<Duration>,
    /// List only the newest N changes, up to 100000 [default: 20000]
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    #[command(flatten)]
    connection: ConnectionFlags,
}

pub(crate) async fn run(options: Changes, json: bool) -> Result<(), Failure> {
    let Changes { by, since, limit, connection } = options;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let since_ms = since.map(|since| millis(now.saturating_sub(since)));
    let list = ListChanges::new(by).since_ms(since_ms).limit(limit);
    show(&Link::to(&connection)?, list, json, listed).await
}

fn listed(MadeChanges { changes, truncated, leaders_error, .. }: MadeChanges) -> String {
    if let Some(why) = leaders_error {
        eprint(&format!("warning: tasks and claims are missing, because {why}\n"));
    }
    if truncated {
        eprint("warning: older changes are left out; --limit may show more\n");
    }
    if changes.is_empty() {
        return String::new();
    }
    table(["AGE", "KIND", "ACTION", "AGENT", "NAME"], changes.into_iter().map(row))
}

fn row(change: MadeChange) -> [String; 5] {
    let MadeChange { scope, kind, action, name, task, count, agent, at_ms, .. } = change;
    let name = match (task, count) {
        (Some(id), _) => format!("{} {id}", shown(&name)),
        (_, Some(count)) => format!("{} ({})", shown(&name), counted(count as usize, "task")),
        _ => shown(&name),
    };
    let kind = if scope == "mesh" { kind } else { format!("{kind} ({scope})") };
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".into());
    [or_dash(at_ms.map(age)), kind, action, or_dash(agent), name]
}
