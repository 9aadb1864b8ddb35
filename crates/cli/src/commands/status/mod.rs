//! `status`, `page` and `digest`: the state of one node.

mod topology;

use std::fmt::Write as _;
use std::time::Duration;

use clap::{Args, Subcommand};
use knhk_mesh::in_words;
use knhk_mesh_core::RELEASE;
use knhk_mesh_gateway::Access;
use knhk_mesh_gateway::health::Health;
use knhk_mesh_gateway::operations::{GetDigest, GetPage, GetPageAs, GetStatus};
use knhk_mesh_gateway::{Copies, Digest, Path, Status, Versions, WholeStatus};

use super::{print_json, show, without_controls};
use crate::control::link::Link;
use crate::failure::{Failure, Local};
use crate::flags::{ConnectionFlags, InScope};
use crate::output::formatting::{member_state, rights_in_words, short};
use crate::output::stdout;
use crate::output::table::{Column, in_columns};

/// How many absent members `status` names.
const MAX_NAMED: usize = 3;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Print the state of a node
    Status(Options),
    /// Print the address of the page that shows the work and the mesh
    ///
    /// It contains the token for HTTP, which is a secret, and works until the node stops.
    Page(PageOptions),
    /// Print a hash of a node's records
    ///
    /// It is equal at nodes with equal records.
    Digest(InScope),
}

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Also show the quotas, when the pass expires, the latency of each peer, and which peers
    /// gossip prefers
    #[arg(long)]
    explain: bool,
    /// Exit with code 1 if there is a problem
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    connection: ConnectionFlags,
}

#[derive(Debug, Args)]
pub(crate) struct PageOptions {
    /// Print a read-only address
    #[arg(long)]
    read_only: bool,
    /// Print an address that can also freeze and unfreeze members, if this node may
    #[arg(long, conflicts_with = "read_only")]
    allow_freeze: bool,
    #[command(flatten)]
    connection: ConnectionFlags,
}

pub(crate) async fn run(command: Command, json: bool) -> Result<(), Failure> {
    match command {
        Command::Status(options) => {
            let get = GetStatus::new().explain(options.explain);
            let answer = Link::to(&options.connection)?.json(get).await?;
            match json {
                true => print_json(&answer)?,
                false => {
                    stdout::print(&whole_status(&without_controls(&answer)?, options.explain))?;
                }
            }
            if options.check { check(&answer.parse()?.status) } else { Ok(()) }
        }
        Command::Page(PageOptions { read_only, allow_freeze, connection }) => {
            let (link, url) = (Link::to(&connection)?, |access: Access| access.url + "\n");
            match (read_only, allow_freeze) {
                (true, _) => show(&link, GetPageAs::new("read-only"), json, url).await,
                (_, true) => show(&link, GetPageAs::new("freeze"), json, url).await,
                _ => show(&link, GetPage::new(), json, url).await,
            }
        }
        Command::Digest(at) => {
            let text = |Digest { scope, root, count }| format!("{scope} {root} {count}\n");
            show(&Link::in_scope(&at)?, GetDigest::new(), json, text).await
        }
    }
}

fn whole_status(whole: &WholeStatus, explain: bool) -> String {
    let mut out = status(whole);
    if explain && let Some(health) = &whole.health {
        out += &details(health);
    }
    if let Some(topology) = &whole.status.topology {
        out += &topology::text(topology);
    }
    out
}

/// The state of a node for people: whether it is a member, who is here or offline, and what is
/// wrong.
fn status(whole: &WholeStatus) -> String {
    let WholeStatus { status, versions, ephemeral, admins, copies, .. } = whole;
    let versions = versions.as_ref();
    let Status { name, mesh, region, state, others, problems, .. } = status;
    let mesh = short(mesh);
    let zone = whole.zone.as_ref().map(|zone| format!(", zone {zone}")).unwrap_or_default();
    let mut out = match &**state {
        "ready" => format!("{name} is a member of the mesh {mesh} (region {region}{zone})\n"),
        "starting" | "recovering" => format!("{name} is {state}, and writes wait\n"),
        _ if problems.iter().any(|problem| problem.code == "retired") => {
            format!("{name} is NOT a member of the mesh {mesh}: retired\n")
        }
        _ => format!("{name} is NOT a member of the mesh {mesh}: {state}\n"),
    };
    if *ephemeral {
        out.push_str("it is ephemeral: it leaves the mesh for good when it stops\n");
    }
    if let Some(rights) = &whole.rights {
        let _ = writeln!(out, "its rights: {}", rights_in_words(rights));
    }
    if others.is_empty() {
        out.push_str("no other members\n");
    }
    out.push_str(&present(whole));
    out.push_str(&absent(status));
    out.push_str(partition(status));
    if !admins.is_empty() {
        let _ = writeln!(out, "admins: {}", admins.join(", "));
    }
    if !whole.frozen.is_empty() {
        let _ = writeln!(out, "frozen: {}", whole.frozen.join(", "));
    }
    out.push_str(&versions_in_words(name, versions));
    if !others.is_empty() {
        if let Some(only) = &status.only_voter {
            let why = "because it is the only voter";
            let _ = writeln!(out, "tasks and claims stop while {only} is offline, {why}");
        }
        for copies in copies {
            out.push_str(&copies_in_words(copies, status));
        }
    }
    let warnings = whole.warnings();
    for warning in &warnings {
        let _ = writeln!(out, "WARNING: {warning}");
    }
    for problem in problems {
        let _ = writeln!(out, "PROBLEM: {}", problem.message);
    }
    if problems.is_empty() && warnings.is_empty() && state == "ready" {
        out.push_str("no problems\n");
    }
    out
}

/// A line for each other member that is here.
fn present(whole: &WholeStatus) -> String {
    let WholeStatus { status, versions, paths, zones, .. } = whole;
    let mut rows = Vec::new();
    let mut address_width = 0;
    for other in status.others.iter().filter(|other| other.state != "asleep") {
        address_width = address_width.max(other.address.as_ref().map_or(0, String::len));
        let is_relayed = paths.get(&other.name).is_some_and(|path| path.relay.is_some());
        let address = if is_relayed { "-" } else { other.address.as_deref().unwrap_or("-") };
        let member = versions.as_ref().and_then(|versions| versions.releases.get(&other.name));
        let release = member.map_or("", |member| &member.release);
        let path = paths.get(&other.name).and_then(Path::in_words).unwrap_or_default();
        let state = member_state(&other.state);
        rows.push([
            format!("  {}", other.name),
            state.into(),
            address.into(),
            release.into(),
            path,
            zones.get(&other.name).map(|zone| format!("zone {zone}")).unwrap_or_default(),
        ]);
    }
    let left = Column::LEFT;
    let columns = [left.at_least(17).tight(), left, left.at_least(address_width), left, left, left];
    in_columns(columns, &rows)
}

fn copies_in_words(copies: &Copies, status: &Status) -> String {
    let Copies { region, current, behind, warning, .. } = copies;
    if warning.is_some() && current.len() <= 1 {
        // The warning names the only copy.
        return String::new();
    }
    let of = region.as_ref().map(|region| format!(" of region {region}")).unwrap_or_default();
    let behind = match &behind[..] {
        [] => String::new(),
        names => format!(" (behind: {})", names.join(", ")),
    };
    // An offline voter stays in `current`, but may lack the latest commits.
    let current = Vec::from_iter(current.iter().map(|name| {
        let is_asleep = status.others.iter().any(|it| it.name == *name && it.state == "asleep");
        if is_asleep { format!("{name} (offline)") } else { name.clone() }
    }));
    format!("tasks and claims{of} are stored on {}{behind}\n", current.join(", "))
}

/// `versions` is `None` for a node of an older release than this command.
fn versions_in_words(name: &str, versions: Option<&Versions>) -> String {
    let Some(Versions { release, mesh_version, upgrade, .. }) = versions else {
        return format!("{name} runs an older release: restart it to run {RELEASE}\n");
    };
    let upgrade = upgrade.as_ref().map(|text| format!("{text}\n")).unwrap_or_default();
    format!("{name} runs {release}, and the mesh speaks protocol version {mesh_version}\n{upgrade}")
}

/// The line of `status` about the members that are offline; empty if there are none.
fn absent(status: &Status) -> String {
    let mut absent: Vec<_> = status.others.iter().filter(|one| one.state == "asleep").collect();
    absent.sort_by_key(|one| one.asleep_s.unwrap_or(u64::MAX));
    let named = absent.iter().take(MAX_NAMED).map(|one| match one.asleep_s {
        Some(since @ 2..) => format!("{} for {}", one.name, in_words(Duration::from_secs(since))),
        _ => one.name.clone(),
    });
    let named = named.collect::<Vec<_>>().join(", ");
    match absent.len().checked_sub(MAX_NAMED) {
        _ if absent.is_empty() => String::new(),
        Some(more @ 1..) => format!("offline: {named} and {more} more, see `knhk-mesh peers`\n"),
        _ => format!("offline: {named}\n"),
    }
}

/// The line about a partition that no problem reports, because the node goes on working in it.
fn partition(status: &Status) -> &'static str {
    let is_reported = status.problems.iter().any(|problem| problem.code == "partitioned");
    if status.partition != "partitioned" || status.state != "ready" || is_reported {
        return "";
    }
    "partitioned: too few members answer. Their writes and this node's merge when they are back\n"
}

/// Fails if the node has a problem.
fn check(status: &Status) -> Result<(), Failure> {
    let codes: Vec<_> = status.problems.iter().map(|problem| &problem.code[..]).collect();
    let message = match codes[..] {
        [] => return Ok(()),
        [code] => format!("the node has a problem: {code}"),
        _ => format!("the node has {} problems: {}", codes.len(), codes.join(", ")),
    };
    Err(Failure::new(Local::Unhealthy, &message, "the text of each problem says what to do"))
}

/// What works, how full the quotas are, and when the credentials end.
fn details(health: &Health) -> String {
    let writes = if health.can_write { "work" } else { "fail" };
    let claims = match &health.claims[..] {
        "off" => "are off, because the mesh has no voters",
        other => other,
    };
    let mut out = format!("\nwrites {writes}, and claims {claims}\n");
    if let Some(overload) = &health.overload {
        let (writes, frames) = (overload.waiting_writes, overload.dropped_frames);
        let _ = writeln!(out, "overload: {writes} writes wait, {frames} frames were dropped");
    }
    for waiting in &health.undelivered {
        let state = if waiting.here { "here" } else { "absent" };
        let _ =
            writeln!(out, "messages for {} ({state}): {} waiting", waiting.to, waiting.messages);
    }
    for credential in &health.credentials {
        let left = in_words(Duration::from_secs(credential.left_s));
        let _ = writeln!(out, "time left of the {}: {left}", credential.kind);
    }

    let mut rows = vec![["QUOTA", "USED", "LIMIT"].map(String::from)];
    for quota in &health.quotas {
        rows.push([quota.name.clone(), quota.used.to_string(), quota.limit.to_string()]);
    }
    let number = Column::RIGHT.at_least(12).tight();
    out + &in_columns([Column::LEFT.at_least(20).tight(), number, number], &rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn the_status_says_who_is_here_what_is_wrong_and_what_to_do() {
        let whole = json!({
            "name": "ada", "node": "n", "incarnation": 1, "mesh": "mesh-id-of-52",
            "region": "local",
            "state": "ready", "members": 3, "links": 1, "converged": true, "lag_ms": 0, "root": "",
            "records": 0, "clock_skew_ms": null, "partition": "healthy",
            "partition_mode": "available", "reachable": null, "required": null, "recovery_ms": null,
            "storage": "ok", "storage_error": null, "seeds": [],
            "refused": { "links": {}, "messages": {} },
            "others": [
                { "name": "bob", "state": "here", "asleep_s": null, "address": "10.0.0.2:9000" },
                { "name": "cat", "state": "asleep", "asleep_s": 600, "address": null },
            ],
            "problems": [{ "code": "wrong_clock", "message": "the clock is wrong: set it" }],
            "release": "0.2.0", "protocol": 2, "mesh_version": 1, "upgrade": "upgrade bob",
            "copies": [
                { "current": ["ada", "bob"], "behind": ["cat"] },
                { "region": "local", "current": ["ada"], "behind": [], "warning": "only one" },
            ],
            "paths": { "bob": { "path": "relayed", "relay": "vm" } },
            "releases": {
                "bob": { "release": "0.1.0", "protocol": 1 },
                "cat": { "release": "0.1.1", "protocol": 2 },
            },
        });
        let lines = "ada is a member of the mesh mesh-id- (region local)\n  \
                     bob             here  -              0.1.0  relayed by vm\n\
                     offline: cat for 10 min\n\
                     ada runs 0.2.0, and the mesh speaks protocol version 1\n\
                     upgrade bob\n\
                     tasks and claims are stored on ada, bob (behind: cat)\n\
                     WARNING: an offline copy may lack the latest tasks and claims: cat\n\
                     WARNING: only one\n\
                     PROBLEM: the clock is wrong: set it\n";
        assert_eq!(status(&from_value(whole.clone()).unwrap()), lines);
        let mut absent_voter = whole.clone();
        absent_voter["copies"] = json!([{ "current": ["ada", "bob", "cat"], "behind": [] }]);
        let shown = status(&from_value(absent_voter).unwrap());
        assert!(shown.contains("are stored on ada, bob, cat (offline)\n"), "{shown}");
        let mut calm = whole.clone();
        calm["problems"] = json!([]);
        for (copies, state, is_well) in [
            (json!({ "current": ["ada", "bob"], "behind": [] }), "ready", true),
            (json!({ "current": ["ada", "bob"], "behind": ["cat"] }), "ready", false),
            (json!({ "current": ["ada", "bob"], "behind": [] }), "starting", false),
            (json!({ "current": ["ada", "bob", "cat"], "behind": [] }), "ready", false),
            (json!({ "current": ["ada"], "behind": [], "warning": "only one" }), "ready", false),
        ] {
            (calm["copies"], calm["state"]) = (json!([copies]), state.into());
            let shown = status(&from_value(calm.clone()).unwrap());
            assert_eq!(shown.contains("no problems"), is_well, "{shown}");
            assert_eq!(shown.contains("WARNING: "), !is_well && state == "ready", "{shown}");
        }
        calm["copies"] = json!([{ "current": ["ada", "bob"], "behind": ["cat"] }]);
        calm["only_voter"] = "ada".into();
        assert!(status(&from_value(calm).unwrap()).ends_with("no problems\n"), "cat is a learner");
        let mut cut_off = whole.clone();
        (cut_off["zone"], cut_off["partition"]) = ("a".into(), "partitioned".into());
        let shown = status(&from_value(cut_off.clone()).unwrap());
        assert!(shown.contains("because bob has an older release"), "{shown}");
        assert!(shown.contains("\npartitioned: too few members answer."), "{shown}");
        cut_off["problems"] = json!([{ "code": "partitioned", "message": "writes are refused" }]);
        let shown = status(&from_value(cut_off).unwrap());
        assert!(!shown.contains("too few members answer"), "{shown}");
        let mut older = whole.clone();
        let newer = ["release", "protocol", "mesh_version", "upgrade", "releases"];
        older.as_object_mut().unwrap().retain(|name, _| !newer.contains(&name.as_str()));
        assert!(status(&from_value(older).unwrap()).contains("an older release"));
        let mut refused = whole;
        refused["state"] = "refused".into();
        assert!(status(&from_value(refused).unwrap()).starts_with("ada is NOT a member"));
    }
}
