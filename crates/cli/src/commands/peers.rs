//! `peers` and `ping`: the other nodes, as one node sees them.

use std::fmt::Write as _;

use clap::{Args, Subcommand};
use knhk_mesh_gateway::operations::{GetNode, ListNodes};
use knhk_mesh_gateway::peers::{Explained, Peer};

use super::{print_json, show};
use crate::control::link::Link;
use crate::failure::{Code, Failure};
use crate::flags::ConnectionFlags;
use crate::output::formatting::{member_state, rights_in_words};
use crate::output::stdout;
use crate::output::table::{Column, in_columns};
use crate::output::terminal::escaped;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the peers that a node knows
    ///
    /// With --explain, also list the failed, denied, barred and convicted ones, and show how the
    /// reputation of each was computed.
    Peers(Peers),
    /// Print the last round-trip time to a linked peer, and its path
    Ping(Ping),
}

#[derive(Debug, Args)]
pub(crate) struct Peers {
    /// Show how the reputation of each peer was computed
    #[arg(long)]
    explain: bool,
    #[command(flatten)]
    connection: ConnectionFlags,
}

#[derive(Debug, Args)]
pub(crate) struct Ping {
    /// Name or id of the peer, or the first characters of its id
    node: String,
    #[command(flatten)]
    connection: ConnectionFlags,
}

pub(crate) async fn run(command: Command, json: bool) -> Result<(), Failure> {
    match command {
        Command::Peers(Peers { explain, connection }) => {
            let list = ListNodes::new().explain(explain);
            let text = |rows: Vec<Peer>| match explain {
                true => explained(&rows),
                false => peers(&rows, stdout::is_terminal()),
            };
            show(&Link::to(&connection)?, list, json, text).await
        }
        Command::Ping(Ping { node, connection }) => {
            let answer = Link::to(&connection)?.json(GetNode::new(node)).await?;
            // Without a link it fails, also with JSON output.
            let text = round_trip(&answer.parse()?)?;
            if json { print_json(&answer) } else { stdout::print(&text) }
        }
    }
}

/// The round trip to a peer, if there is a link that measures it.
fn round_trip(peer: &Peer) -> Result<String, Failure> {
    let Peer { node: id, path, .. } = peer;
    let has_lost_its_relay = peer.link.is_some() && path.path.is_none();
    if peer.state == "asleep" || has_lost_its_relay {
        let message = format!("{} does not answer", peer.name);
        let help =
            "start it, or the member that relays for it; `knhk-mesh status` shows who is online";
        return Err(Failure::new(Code::Unreachable, &message, help));
    }
    if peer.link.is_none() {
        let message = format!("this node has no link with {id}");
        let help = "run the command at a node that has a link with it";
        return Err(Failure::new(Code::Unreachable, &message, help));
    }
    let Some(ms) = peer.rtt_ms else {
        let message = format!("the link with {id} uses TCP, which does not measure round trips");
        return Err(Failure::new(Code::Failed, &message, "use QUIC: `network.transport: QUIC`"));
    };
    let address = match &peer.address {
        Some(address) if path.relay.is_none() => format!(" at {address}"),
        _ => String::new(),
    };
    let path = path.in_words().map(|words| format!(", {words}")).unwrap_or_default();
    Ok(format!("{id}{address}{path}: {ms} ms\n"))
}

/// A table of the peers. Scripts read its columns, so each cell is one word, and the state is as
/// JSON has it.
fn table_for_pipe(peers: &[Peer]) -> String {
    let has_zones = peers.iter().any(|row| row.zone.is_some());
    let titles = [
        "name",
        "state",
        "address",
        "region",
        "rtt_ms",
        "link",
        "release",
        "mesh_version",
        "path",
        "role",
        "node",
        if has_zones { "zone" } else { "" },
    ];
    let mut rows = vec![titles.map(String::from)];
    for peer in peers {
        let Peer { release, mesh_version, path, admin, frozen, rights, zone, .. } = peer;
        let path = match &path.relay {
            Some(relay) => format!("relayed:{relay}"),
            None => or_dash(path.path.as_ref()),
        };
        rows.push([
            peer.name.clone(),
            if *frozen { "frozen".into() } else { peer.state.clone() },
            or_dash(peer.address.as_ref()),
            peer.region.clone(),
            or_dash(peer.rtt_ms),
            or_dash(peer.link.as_ref()),
            or_dash(release.as_ref()),
            mesh_version.to_string(),
            path,
            role(*admin, rights.as_deref()),
            peer.node.clone(),
            if has_zones { or_dash(zone.as_ref()).replace(' ', "%20") } else { String::new() },
        ]);
    }
    in_columns(columns([15, 6, 21, 12, 8, 8, 7, 12, 16, 6, 0, 0]), &rows)
}

/// To fit the width, this omits the ids and the direction of the link, and shows a relay in place
/// of the address.
fn table_for_terminal(peers: &[Peer]) -> String {
    let has_zones = peers.iter().any(|row| row.zone.is_some());
    let place = if has_zones { "region/zone" } else { "region" };
    let titles = ["name", "state", "address", place, "rtt_ms", "path", "release"];
    let mut rows = vec![titles.map(String::from)];
    for peer in peers {
        let Peer { release, path, frozen, zone, .. } = peer;
        let state = if *frozen { "frozen" } else { member_state(&peer.state) };
        let address = match &path.relay {
            Some(relay) => format!("by {relay}"),
            None => or_dash(peer.address.as_ref()),
        };
        rows.push([
            peer.name.clone(),
            state.into(),
            address,
            match zone {
                Some(zone) => format!("{}/{zone}", peer.region),
                None => peer.region.clone(),
            },
            or_dash(peer.rtt_ms),
            or_dash(path.path.as_ref()),
            or_dash(release.as_ref()),
        ]);
    }
    in_columns(columns([15, 7, 21, 9, 8, 7, 0]), &rows)
}

fn columns<const N: usize>(min_widths: [usize; N]) -> [Column; N] {
    const ROUND_TRIP: usize = 4;
    std::array::from_fn(|at| {
        let column = if at == ROUND_TRIP { Column::RIGHT } else { Column::LEFT };
        column.at_least(min_widths[at]).tight()
    })
}

fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or("-".into(), |value| value.to_string())
}

/// The text of `peers`. A terminal gets the roles and the protocol version below the table.
fn peers(peers: &[Peer], on_terminal: bool) -> String {
    if !on_terminal {
        return table_for_pipe(peers);
    }

    let mut out = table_for_terminal(peers);
    let admins: Vec<_> = peers.iter().filter(|row| row.admin).map(|row| &*row.name).collect();
    if !admins.is_empty() {
        let _ = writeln!(out, "admins among them: {}", admins.join(", "));
    }
    for Peer { name, rights, .. } in peers {
        if let Some(rights) = rights {
            let _ = writeln!(out, "rights of {name}: {}", rights_in_words(rights));
        }
    }
    if let Some(version) = peers.first().map(|row| row.mesh_version) {
        let _ = writeln!(out, "the mesh speaks protocol version {version}");
    }
    out
}

/// The role of a member or its list of rights, as one word.
fn role(admin: bool, rights: Option<&[String]>) -> String {
    match rights {
        None if admin => "admin".into(),
        None => "member".into(),
        Some([]) => "reader".into(),
        Some(all) => escaped(&all.join(",")).replace(' ', "%20"),
    }
}

/// A line for each node, and below it what changed its reputation.
fn explained(peers: &[Peer]) -> String {
    let mut out = String::new();
    for Peer { name, node, state, link, reputation, explained, .. } in peers {
        let Some(explained) = explained else { continue };
        let link = link.as_ref().map(|link| format!(", {link}")).unwrap_or_default();
        let trust = trust(explained);
        let _ = writeln!(out, "{name} {node}  {state}{link}, reputation {reputation:.3}{trust}");
        let reasons = reasons(*reputation, explained);
        if reasons.is_empty() {
            out.push_str("  no complaints\n");
        }
        for reason in reasons {
            let _ = writeln!(out, "  {reason}");
        }
    }
    out
}

fn trust(peer: &Explained) -> String {
    let threshold = peer.threshold;
    if peer.trusted {
        return format!(" (trusted from {threshold:.3} on)");
    }
    let seconds = peer.trusted_in_s;
    format!(" (NOT trusted, below {threshold:.3}; trusted again in {seconds} s)")
}

fn reasons(reputation: f64, peer: &Explained) -> Vec<String> {
    let mut all = Vec::new();
    for part in &peer.taken {
        all.push(format!(
            "-{:.3}  {}: {} ({} times, last {} s ago)",
            part.amount, part.reason, part.means, part.times, part.last_s,
        ));
    }
    let back = peer.given_back;
    if back != 0.0 {
        let whose = if back > 0.0 { "restored by time" } else { "subtracted by the application" };
        all.push(format!("{back:+.3}  {whose}"));
    }
    if reputation < 1.0 {
        all.push(format!("completely restored in {} s", peer.whole_in_s));
    }
    if let Some(seconds) = peer.barred_s {
        all.push(format!("barred: this node refuses links with it for {seconds} s more"));
    }
    if let Some(suspected) = peer.suspected.filter(|suspected| suspected.observers > 0) {
        let verdict = if suspected.confirmed { "failed" } else { "suspected" };
        let observers = suspected.observers;
        let quorum = suspected.quorum;
        all.push(format!("{verdict}: {observers} observers cannot reach it, {quorum} are needed"));
    }
    if peer.suspected.is_some_and(|suspected| suspected.by_this_node) {
        all.push("suspected: this node cannot reach it".into());
    }
    if peer.convicted > 0 {
        let key = if peer.key_convicted { ", and so is its key" } else { "" };
        let starts = peer.convicted;
        all.push(format!(
            "convicted: it signed contradicting records after {starts} of its starts{key}"
        ));
    }
    if peer.denied {
        all.push("denied by the operator or an admin".into());
    } else if let Some(up_to) = peer.void_up_to {
        all.push(format!("forgotten by the operator: records up to incarnation {up_to} are void"));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn zones_are_shown_only_if_a_peer_has_one() {
        let rows: [Peer; 2] = [Some("rack 1"), None].map(|zone| {
            let peer = json!({
                "name": "ada", "node": "id", "region": "us", "zone": zone, "state": "here",
                "reputation": 1.0, "mesh_version": 7, "admin": false, "frozen": false,
            });
            from_value(peer).unwrap()
        });
        let piped = table_for_pipe(&rows);
        let last = Vec::from_iter(piped.lines().filter_map(|row| row.split_whitespace().nth(11)));
        assert_eq!(last, ["zone", "rack%201", "-"]);
        assert!(table_for_terminal(&rows).contains(" us/rack 1 "));
        assert!(!peers(&rows[1..], true).contains("zone"));
        assert!(!peers(&rows[1..], false).contains("zone"));
    }

    #[test]
    fn a_long_name_does_not_shift_the_columns() {
        let rows: [Peer; 2] = ["ada", "gpu-worker-eu-central-1a"].map(|name| {
            let peer = json!({
                "name": name, "node": "id", "address": "203.0.113.250:65535", "region": name,
                "state": "here", "rtt_ms": 1.5, "reputation": 1.0, "link": "accepted",
                "release": "0.1.7", "protocol": 8, "mesh_version": 7, "path": "direct",
                "admin": false, "frozen": false,
            });
            from_value(peer).unwrap()
        });
        for table in [table_for_pipe(&rows), table_for_terminal(&rows)] {
            for row in table.lines().skip(1) {
                assert_eq!(row.find("203."), table.find("address"), "{table}");
                assert_eq!(row.find("direct"), table.find("path"), "{table}");
            }
        }
    }

    #[test]
    fn a_row_of_peers_fits_into_a_terminal_and_has_the_id_elsewhere() {
        let id = "aebagbafaydqqcikbmga2dqpcaireeyuculbogazdinryhi6d4qa";
        let peer = json!({
            "name": "adas-macbook-2", "node": id, "address": "203.0.113.250:65535",
            "region": "us-east-1", "state": "asleep",
            "rtt_ms": 1234.567, "reputation": 0.987, "link": "accepted",
            "release": "0.1.7", "protocol": 8, "mesh_version": 7, "path": "direct",
            "admin": false, "frozen": false,
        });
        let all = [from_value(peer.clone()).unwrap()];
        let shown = peers(&all, true);
        assert!(shown.lines().all(|line| line.len() <= 80), "{shown}");
        assert!(shown.contains("\nadas-macbook-2  offline 203.0.113.250:65535 "), "{shown}");
        assert!(peers(&all, false).contains("\nadas-macbook-2  asleep 203."));
        assert!(shown.ends_with(" 0.1.7\nthe mesh speaks protocol version 7\n"), "{shown}");
        assert!(
            peers(&all, false)
                .ends_with(&format!(" 0.1.7   7            direct           member {id}\n"))
        );

        assert!(round_trip(&all[0]).is_err(), "it is asleep");
        let mut peer = peer;
        (peer["path"], peer["relay"]) = ("relayed".into(), "vm".into());
        (peer["state"], peer["admin"]) = ("here".into(), true.into());
        let all = [from_value(peer.clone()).unwrap()];
        let shown = peers(&all, true);
        assert!(shown.contains(" here    by vm ") && shown.contains(" relayed 0.1.7"), "{shown}");
        assert!(peers(&all, false).ends_with(&format!(" relayed:vm       admin  {id}\n")));
        assert!(shown.contains("\nadmins among them: adas-macbook-2\n"), "{shown}");
        assert_eq!(round_trip(&all[0]).unwrap(), format!("{id}, relayed by vm: 1234.567 ms\n"));
        let mut ci = peer.clone();
        (ci["admin"], ci["rights"]) = (false.into(), json!(["write:a b", "work:lint"]));
        let ci = [from_value(ci).unwrap()];
        assert!(peers(&ci, false).ends_with(&format!(" write:a%20b,work:lint {id}\n")));
        assert!(peers(&ci, true).contains("\nrights of adas-macbook-2: write:a b, work:lint\n"));
        peer["path"] = serde_json::Value::Null;
        assert!(round_trip(&from_value(peer).unwrap()).is_err(), "its relay is gone");
    }
}
