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
use knhk_mesh_gateway::{Copies, Digest, Path, Status, Versions};

use super::{print_json, show, without_controls};
use crate::control::link::Link;
use crate::control::release;
use crate::failure::{Failure, Local};
use crate::flags::{ConnectionFlags, InScope};
use crate::output::formatting::{member_state, rights_in_words, short};
use crate::output::stdout;
use crate::output::table::{Column, in_columns};
use crate::output::terminal::escaped_json;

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
    /// Exit with code 1 if there is a problem, or if the node is not ready yet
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
        Command::Status(options) => show_status(&options, json).await,
        Command::Page(options) => show_page(&options, json).await,
        Command::Digest(at) => {
            let text = |Digest { scope, root, count }| format!("{scope} {root} {count}\n");
            show(&Link::in_scope(&at)?, GetDigest::new(), json, text).await
        }
    }
}

async fn show_page(options: &PageOptions, json: bool) -> Result<(), Failure> {
    let link = Link::to(&options.connection)?;
    let mut access: Access = match (options.read_only, options.allow_freeze) {
        (true, _) => link.call(GetPageAs::new("read-only")).await?,
        (_, true) => link.call(GetPageAs::new("freeze")).await?,
        _ => link.call(GetPage::new()).await?,
    };

    // The nodes of `dev` share one page, which takes the number from its address.
    let number = options.connection.number;
    if number > 0 {
        // The page would show another node in place of one that does not exist.
        link.call(GetDigest::new()).await?;
        access.url = format!("{}&node={number}", access.url);
    }

    if json {
        stdout::print_line(&escaped_json(&serde_json::json!(access).to_string()))
    } else {
        stdout::print_line(&access.url)
    }
}

async fn show_status(options: &Options, json: bool) -> Result<(), Failure> {
    let link = Link::to(&options.connection)?.accepting_older_node();
    let answer = link.json(GetStatus::new().explain(options.explain)).await?;
    let parsed: Status = without_controls(&answer)?;

    if json {
        print_json(&answer)?;
    } else {
        stdout::print(&whole_status(&parsed, options.explain))?;
    }
    if options.check { check(&parsed) } else { Ok(()) }
}

fn whole_status(whole: &Status, explain: bool) -> String {
    let mut out = status(whole);
    if explain {
        out += &details(&whole.health);
    }
    if let Some(topology) = &whole.topology {
        out += &topology::text(topology);
    }
    out
}

/// The state of a node for people: whether it is a member, who is here or offline, and what is
/// wrong.
fn status(status: &Status) -> String {
    let Status { versions, ephemeral, admins, copies, warnings, .. } = status;
    let Status { name, mesh, region, state, others, problems, .. } = status;
    let mesh = short(mesh);
    let zone = status.zone.as_ref().map(|zone| format!(", zone {zone}")).unwrap_or_default();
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
    if let Some(rights) = &status.rights {
        let _ = writeln!(out, "its rights: {}", rights_in_words(rights));
    }
    if others.is_empty() {
        out.push_str("no other members\n");
    }
    out.push_str(&present(status));
    out.push_str(&absent(status));
    out.push_str(partition(status));
    if !admins.is_empty() {
        let _ = writeln!(out, "admins: {}", admins.join(", "));
    }
    if !status.frozen.is_empty() {
        let _ = writeln!(out, "frozen: {}", status.frozen.join(", "));
    }
    out.push_str(&versions_in_words(name, versions));

    // A node that is no member does not learn who votes now.
    let is_member = matches!(&**state, "ready" | "starting" | "recovering");
    for copies in copies {
        if is_member && !copies.availability.is_empty() {
            let _ = writeln!(out, "{}", copies.availability);
        }
        if !others.is_empty() {
            out.push_str(&copies_in_words(copies, status));
        }
    }

    for warning in warnings {
        let _ = writeln!(out, "WARNING: {}", warning.message);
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
fn present(status: &Status) -> String {
    let Status { versions, paths, zones, .. } = status;
    let mut rows = Vec::new();
    let mut address_width = 0;
    for other in status.others.iter().filter(|other| other.state != "asleep") {
        address_width = address_width.max(other.address.as_ref().map_or(0, String::len));
        let is_relayed = paths.get(&other.name).is_some_and(|path| path.relay.is_some());
        let address = if is_relayed { "-" } else { other.address.as_deref().unwrap_or("-") };
        let member = versions.releases.get(&other.name);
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

fn versions_in_words(name: &str, versions: &Versions) -> String {
    let Versions { release, mesh_version, upgrade, .. } = versions;
    let mut out =
        format!("{name} runs {release}, and the mesh speaks protocol version {mesh_version}\n");
    if release::is_older(release) {
        let _ = writeln!(
            out,
            "{name} runs an older release than this command: restart it to run {RELEASE}"
        );
    }
    if let Some(upgrade) = upgrade {
        let _ = writeln!(out, "{upgrade}");
    }
    out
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

/// Fails if the node has a problem or is not ready, so that a rollout may go on after a success.
fn check(status: &Status) -> Result<(), Failure> {
    let codes: Vec<_> = status.problems.iter().map(|problem| &problem.code[..]).collect();
    let message = match codes[..] {
        [] if status.health.ready => return Ok(()),
        [] => {
            let sync = status.warnings.iter().find(|warning| warning.code == "initial_sync");
            let cause = sync.map(|warning| format!(": {}", warning.message)).unwrap_or_default();
            let message = format!("the node is not ready{cause}");
            let help = "keep the other machines running, and check again";
            return Err(Failure::new(Local::Unhealthy, &message, help));
        }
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
    use serde_json::{Value, from_value, json};

    fn sample() -> Value {
        let mut sample = json!({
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
        });
        let rest = json!({
            "release": "9.0.0", "protocol": 8, "mesh_version": 7, "upgrade": "upgrade bob",
            "copies": [
                { "current": ["ada", "bob"], "behind": ["cat"], "availability": "ada is needed" },
                { "region": "local", "current": ["ada"], "behind": [], "warning": "only one" },
            ],
            "paths": { "bob": { "path": "relayed", "relay": "vm" } },
            "releases": { "bob": { "release": "0.1.6", "protocol": 7 } },
            "health": {
                "ready": true, "can_write": true, "claims": "work", "undelivered": [],
                "quotas": [], "credentials": [],
            },
            "reach": {
                "addresses": [], "seen_at": [], "unknown_names": {}, "tcp_addresses": [],
                "tcp_failures": {}, "relayed_bytes": 0, "relay_dropped": 0,
            },
            "ephemeral": false, "admin": false, "admins": [], "frozen": [], "zones": {},
            "zone_warnings": [], "warnings": [{ "code": "one_copy", "message": "only one" }],
        });

        // One `json!` for all of it would exceed the recursion limit.
        sample.as_object_mut().unwrap().extend(rest.as_object().unwrap().clone());
        sample
    }

    fn shown(whole: &Value) -> String {
        status(&from_value(whole.clone()).unwrap())
    }

    #[test]
    fn the_status_says_who_is_here_what_is_wrong_and_what_to_do() {
        let lines = "ada is a member of the mesh mesh-id- (region local)\n  \
                     bob             here  -              0.1.6  relayed by vm\n\
                     offline: cat for 10 min\n\
                     ada runs 9.0.0, and the mesh speaks protocol version 7\n\
                     upgrade bob\n\
                     ada is needed\n\
                     tasks and claims are stored on ada, bob (behind: cat)\n\
                     WARNING: only one\n\
                     PROBLEM: the clock is wrong: set it\n";
        assert_eq!(shown(&sample()), lines);

        let mut absent_voter = sample();
        absent_voter["copies"] = json!([{ "current": ["ada", "bob", "cat"], "behind": [] }]);
        assert!(shown(&absent_voter).contains("are stored on ada, bob, cat (offline)\n"));

        let mut cut_off = sample();
        cut_off["partition"] = "partitioned".into();
        assert!(shown(&cut_off).contains("\npartitioned: too few members answer."));
        cut_off["problems"] = json!([{ "code": "partitioned", "message": "writes are refused" }]);
        assert!(!shown(&cut_off).contains("too few members answer"));

        let mut refused = sample();
        refused["state"] = "refused".into();
        assert!(shown(&refused).starts_with("ada is NOT a member"));
        assert!(!shown(&refused).contains("ada is needed"));
    }

    #[test]
    fn the_check_fails_until_the_node_is_ready() {
        let mut syncing = sample();
        syncing["problems"] = json!([]);
        check(&from_value(syncing.clone()).unwrap()).unwrap();

        syncing["health"]["ready"] = false.into();
        syncing["warnings"] = json!([{ "code": "initial_sync", "message": "it lacks the tasks" }]);
        let failure = check(&from_value(syncing).unwrap()).unwrap_err();
        assert_eq!(failure.message, "the node is not ready: it lacks the tasks");
    }

    #[test]
    fn only_a_ready_node_without_warnings_has_no_problems() {
        let mut calm = sample();
        calm["problems"] = json!([]);
        assert!(!shown(&calm).contains("no problems"));

        calm["warnings"] = json!([]);
        assert!(shown(&calm).ends_with("no problems\n"));

        calm["state"] = "starting".into();
        assert!(!shown(&calm).contains("no problems"));
    }
}
