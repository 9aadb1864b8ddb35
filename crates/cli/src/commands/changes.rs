//! `changes`: lists what one node has done.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Args;
use knhk_mesh::parse_duration;
use knhk_mesh_gateway::changes::{MadeChange, MadeChanges};
use knhk_mesh_gateway::operations::ListChanges;

use super::{print_json, without_controls};
use crate::control::link::Link;
use crate::failure::{Code, Failure};
use crate::flags::{ConnectionFlags, millis};
use crate::output::formatting::{age, counted, shown};
use crate::output::stdout;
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
    let answer = Link::to(&connection)?.json(list).await?;
    let MadeChanges { changes, truncated, leaders_error, .. } = without_controls(&answer)?;
    if json {
        print_json(&answer)?;
    } else {
        stdout::print(&listed(changes))?;
    }

    // Whoever cleans up after a node must not take a part of its changes for all.
    if let Some(why) = leaders_error {
        let message = format!("tasks and claims are missing, because {why}");
        return Err(Failure::new(Code::Failed, &message, "try again when the voters answer"));
    }
    if truncated && limit.is_none() {
        let help = "--limit shows more, unless the voters have dropped them; --since asks for less";
        return Err(Failure::new(Code::Failed, &"older changes are left out", help));
    }
    Ok(())
}

fn listed(changes: Vec<MadeChange>) -> String {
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
