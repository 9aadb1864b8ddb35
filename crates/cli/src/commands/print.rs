//! Prints answers of a node, as JSON or as text. A value is printed as it is, a text with a newline
//! at the end, and escaped on a terminal.

use std::fmt::Write as _;
use std::io::{self, Write};

use knhk_mesh_core::RELEASE;
use knhk_mesh_gateway::agents::Agent;
use knhk_mesh_gateway::peers::{Peer, PeerRow};
use knhk_mesh_gateway::{
    Access, Content, Data, Digest, Event, Heard, Invited, Item, Message, Outcome, Status, Versions,
};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value as Json;

use super::args::Ask;
use super::{agents, explain, health, leaders, list, mail, topology};
use crate::control::{place, running};
use crate::failure::Failure;
use crate::terminal::{escaped, escaped_json, escaped_lines};
use crate::{exit, stdout};

/// The length of the short ids, as `dev` prints them.
const SHORT_ID: usize = 8;

/// Whether anybody still reads standard output.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Reader {
    There,
    /// The command ends without an error, as with `| head -1`.
    Gone,
}

/// Writes to standard output.
pub(super) fn write_out(bytes: &[u8]) -> Result<Reader, Failure> {
    let mut out = io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Ok(()) => Ok(Reader::There),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(Reader::Gone),
        Err(error) => {
            Err(Failure::new("output", &error, "check where standard output is written to"))
        }
    }
}

/// Prints what a node answered.
pub(super) fn answer(ask: &Ask, answer: &str, json: bool) -> Result<Reader, Failure> {
    if let Ask::Ping(_) = ask {
        // Without a link it fails, also with JSON output.
        let text = round_trip(&parse(answer)?)?;
        if !json {
            return write_out(text.as_bytes());
        }
    }
    if json {
        return write_out(format!("{}\n", escaped_json(answer)).as_bytes());
    }
    let on_terminal = stdout::is_terminal();
    let text = match ask {
        Ask::Get(get) => {
            let item: Item = parse(answer)?;
            let reach = &get.state.reach;
            if place::named(reach.control_socket.as_deref(), reach.data_dir.as_deref()).is_none() {
                tell_who_answered(&item);
            }
            return write_out(&whole_value(&item, on_terminal));
        }
        Ask::List(_) => list::text(&parse::<Vec<Item>>(answer)?, stdout::columns()),
        Ask::Peers(peers) if peers.explain => explain::text(&without_controls(answer)?),
        Ask::Peers(_) => peers(&without_controls::<Vec<PeerRow>>(answer)?, on_terminal),
        Ask::Status(asked) => whole_status(answer, asked.explain)?,
        Ask::Digest(_) => {
            let Digest { scope, root, count } = parse(answer)?;
            format!("{scope} {root} {count}\n")
        }
        Ask::Claims(_) => leaders::claims(&without_controls::<Vec<_>>(answer)?),
        Ask::Leaders(_) => leaders::groups(&without_controls::<Vec<_>>(answer)?),
        Ask::Agents(_) => agents::list(without_controls(answer)?),
        Ask::Attach(_) => parse::<Agent>(answer)?.address + "\n",
        Ask::Page(_) => parse::<Access>(answer)?.url + "\n",
        Ask::Aggregate(aggregate) => aggregate.text(&without_controls(answer)?),
        Ask::Sent(_) => mail::sent(&parse::<Vec<Outcome>>(answer)?),
        Ask::Denied(_) => denied(&parse(answer)?),
        Ask::Invite(_) => format!("{}\n", parse::<Invited>(answer)?.invitation),
        Ask::Backup(wanted) => {
            eprint(&super::backup::remarks(wanted, &parse(answer)?));
            return Ok(Reader::There);
        }
        // A success prints nothing; the other two have printed their results.
        Ask::Detach(_)
        | Ask::Report(_)
        | Ask::Set(_)
        | Ask::Del(_)
        | Ask::Incr(_)
        | Ask::Add(_)
        | Ask::Remove(_)
        | Ask::Watch(_)
        | Ask::Pub(_)
        | Ask::Sub(_)
        | Ask::Send(_)
        | Ask::Inbox(_)
        | Ask::Ping(_) => return Ok(Reader::There),
    };
    write_out(text.as_bytes())
}

/// Prints one event of a watch or a subscription.
pub(super) fn event(event: &str, json: bool) -> Result<Reader, Failure> {
    if json {
        return write_out(format!("{}\n", escaped_json(event)).as_bytes());
    }
    let item = match parse(event)? {
        Told::Watch(Event::Changed(item)) => item,
        Told::Watch(Event::Lagged { lagged }) => {
            eprint(&format!("{lagged} changes were missed: list the keys again\n"));
            return Ok(Reader::There);
        }
        Told::Subscription(Heard::Message(message)) => {
            return write_out(in_a_line(&message).as_bytes());
        }
        Told::Subscription(Heard::Missed { missed, sender }) => {
            let of = sender.map(|sender| format!(" of {}", short(&sender))).unwrap_or_default();
            eprint(&format!("{missed} messages{of} were missed\n"));
            return Ok(Reader::There);
        }
    };
    let key = shown(&item.key);
    let line = match item.value {
        None => format!("{key} deleted\n"),
        Some(_) => format!("{key} = {}\n", in_one_line(&item)),
    };
    write_out(line.as_bytes())
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Told {
    Watch(Event),
    Subscription(Heard),
}

/// A message with its topic and sender.
fn in_a_line(message: &Message) -> String {
    let agent = message.sender_agent.as_deref();
    let sender = mail::address(agent, message.sender_name.as_deref(), &message.sender);
    format!("{} {sender}: {}\n", shown(&message.topic), line_of(&message.message))
}

/// A message in one line, without the newline that `echo` adds.
pub(super) fn line_of(message: &Data) -> String {
    let text = bytes(message);
    escaped(&String::from_utf8_lossy(text.strip_suffix(b"\n").unwrap_or(&text)))
}

/// Names the node on standard error if another one might have been meant.
fn tell_who_answered(item: &Item) {
    let several_run = running::all().is_ok_and(|running| running.len() > 1);
    if let (Some(name), Some(id), true) = (&item.node_name, &item.node, several_run) {
        // Nodes on one machine mostly have the same name.
        eprint(&format!("(answered by {name}~{})\n", short(id)));
    }
}

pub(crate) fn eprint(text: &str) {
    // If standard error is closed, nothing can be reported.
    let _ = io::stderr().lock().write_all(text.as_bytes());
}

/// Reads the JSON of a node.
pub(super) fn parse<T: DeserializeOwned>(json: &str) -> Result<T, Failure> {
    serde_json::from_str(json).map_err(|error| Failure::other_version(&error))
}

/// Does the same, and escapes all texts for a terminal.
fn without_controls<T: DeserializeOwned>(json: &str) -> Result<T, Failure> {
    let escaped = all_escaped(parse(json)?);
    serde_json::from_value(escaped).map_err(|error| Failure::other_version(&error))
}

fn all_escaped(object: Json) -> Json {
    match object {
        Json::String(text) => escaped(&text).into(),
        Json::Array(all) => all.into_iter().map(all_escaped).collect(),
        Json::Object(all) => {
            all.into_iter().map(|(name, value)| (name, all_escaped(value))).collect()
        }
        other => other,
    }
}

/// The start of an id, which is enough to name a node.
pub(super) fn short(id: &str) -> &str {
    id.get(..SHORT_ID).unwrap_or(id)
}

/// What `get` prints. The lines of a single value remain lines, and a text gets a newline at the
/// end if it has none. Other bytes stay exactly as they are. A set has one member a line.
fn whole_value(item: &Item, on_terminal: bool) -> Vec<u8> {
    let mut out = Vec::new();
    match &item.value {
        Some(Content::Many(all)) => {
            for one in all {
                let one = if on_terminal { shown(one).into_bytes() } else { bytes(one) };
                out.extend([&one[..], b"\n"].concat());
            }
            return out;
        }
        Some(Content::One(one)) if on_terminal => {
            out.extend(escaped_lines(&String::from_utf8_lossy(&bytes(one))).into_bytes());
        }
        Some(Content::One(one @ Data::Binary { .. })) => return bytes(one),
        Some(Content::One(one)) => out.extend(bytes(one)),
        Some(Content::Integer(number)) => out.extend(number.to_string().into_bytes()),
        None => {}
    }
    if !out.ends_with(b"\n") {
        out.push(b'\n');
    }
    out
}

fn bytes(data: &Data) -> Vec<u8> {
    data.bytes().unwrap_or_default()
}

/// The value, escaped, so that it is one line.
pub(super) fn in_one_line(item: &Item) -> String {
    match &item.value {
        Some(Content::Many(all)) => all.iter().map(shown).collect::<Vec<_>>().join(", "),
        Some(Content::One(one)) => shown(one),
        Some(Content::Integer(number)) => number.to_string(),
        None => String::new(),
    }
}

/// The text, escaped for a terminal.
pub(super) fn shown(data: &Data) -> String {
    escaped(&String::from_utf8_lossy(&bytes(data)))
}

/// The round trip to a peer, if there is a link that measures it.
fn round_trip(peer: &Peer) -> Result<String, Failure> {
    let id = &peer.node;
    let Some(address) = peer.address.as_ref().filter(|_| peer.link.is_some()) else {
        let message = format!("this node has no link with {id}");
        let help = "run the command at a node that has a link with it";
        return Err(Failure::new("unreachable", &message, help).ending_with(exit::UNREACHABLE));
    };
    let Some(ms) = peer.rtt_ms else {
        let message = format!("the link with {id} uses TCP, which does not measure round trips");
        return Err(Failure::new("failed", &message, "use QUIC: `network.transport: QUIC`"));
    };
    Ok(format!("{id} at {address}: {ms} ms\n"))
}

fn denied(denials: &Json) -> String {
    let line = |one: &Json| {
        let what = if one["up_to"].is_null() { "denied" } else { "forgotten" };
        format!("{what:<9}  {}\n", one["node"].as_str().unwrap_or("-"))
    };
    denials.as_array().into_iter().flatten().map(line).collect()
}

/// A table of the peers. Only programs need the ids, so that a row fits into a terminal.
fn peers(peers: &[PeerRow], on_terminal: bool) -> String {
    let mut out = String::new();
    let width = if on_terminal { 9 } else { 12 };
    let row = |out: &mut String, cells: [&str; 9]| {
        let [name, state, address, region, rtt, link, id, release, mesh] = cells;
        let _ = write!(out, "{name:<15} {state:<6} {address:<21} {region:<width$} {rtt:>8} ");
        let _ = match on_terminal {
            true => writeln!(out, "{link:<8} {release}"),
            false => writeln!(out, "{link:<8} {release:<7} {mesh:<12} {id}"),
        };
    };
    let titles =
        ["name", "state", "address", "region", "rtt_ms", "link", "node", "release", "mesh_version"];
    row(&mut out, titles);
    for PeerRow { peer, release, mesh_version, .. } in peers {
        let cells = [
            &peer.name,
            &peer.state,
            peer.address.as_deref().unwrap_or("-"),
            &peer.region,
            &peer.rtt_ms.map_or("-".into(), |ms| ms.to_string()),
            peer.link.as_deref().unwrap_or("-"),
            &peer.node,
            release.as_deref().unwrap_or("-"),
            &mesh_version.map_or("-".into(), |version| version.to_string()),
        ];
        row(&mut out, cells);
    }
    if let Some(version) = peers.first().and_then(|row| row.mesh_version).filter(|_| on_terminal) {
        let _ = writeln!(out, "the mesh speaks protocol version {version}");
    }
    out
}

fn whole_status(answer: &str, explain: bool) -> Result<String, Failure> {
    let versions: Option<Versions> = without_controls(answer).ok();
    let health::WithHealth { health } = without_controls(answer)?;
    let answer: Status = without_controls(answer)?;
    Ok(status(&answer, versions.as_ref())
        + &health.as_ref().filter(|_| explain).map(health::details).unwrap_or_default()
        + &answer.topology.as_ref().map(topology::text).unwrap_or_default())
}

/// The state of a node for people: whether it is a member, who is here or asleep, and what is
/// wrong.
fn status(status: &Status, versions: Option<&Versions>) -> String {
    let Status { name, mesh, region, state, others, problems, .. } = status;
    let mesh = short(mesh);
    let mut out = match &**state {
        "ready" => format!("{name} is a member of the mesh {mesh} (region {region})\n"),
        "starting" | "recovering" => format!("{name} is {state}, and writes wait\n"),
        _ => format!("{name} is NOT a member of the mesh {mesh}: {state}\n"),
    };
    if others.is_empty() {
        out.push_str("no other members\n");
    }
    let here = others.iter().filter(|other| other.state != "asleep");
    let addresses = here.clone().filter_map(|other| other.address.as_ref());
    let address_width = addresses.map(String::len).max().unwrap_or_default();
    for other in here {
        let address = other.address.as_deref().unwrap_or("-");
        let member = versions.and_then(|versions| versions.releases.get(&other.name));
        let release = member.map_or("", |member| &member.release);
        let row =
            format!("  {:<15} {}  {address:<address_width$}  {release}", other.name, other.state);
        let _ = writeln!(out, "{}", row.trim_end());
    }
    out.push_str(&super::members::absent(status));
    out.push_str(&versions_in_words(name, versions));
    if let Some(only) = status.only_voter.as_ref().filter(|_| !others.is_empty()) {
        let why = "because it is the only leader";
        let _ = writeln!(out, "claims stop while {only} is off or asleep, {why}");
    }
    for problem in problems {
        let _ = writeln!(out, "PROBLEM: {}", problem.message);
    }
    if problems.is_empty() {
        out.push_str("no problems\n");
    }
    out
}

/// A node that sends no versions was started before this command was upgraded.
fn versions_in_words(name: &str, versions: Option<&Versions>) -> String {
    let Some(Versions { release, mesh_version, upgrade, .. }) = versions else {
        return format!("{name} runs an older release: restart it to run {RELEASE}\n");
    };
    let upgrade = upgrade.as_ref().map(|text| format!("{text}\n")).unwrap_or_default();
    format!("{name} runs {release}, and the mesh speaks protocol version {mesh_version}\n{upgrade}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    fn item(value: &Json) -> Item {
        let item = json!({
            "key": "k", "type": "lww", "value": value, "author": null, "at_ms": null,
            "concurrent": false,
        });
        from_value(item).unwrap()
    }

    #[test]
    fn values_are_escaped_on_a_terminal_only() {
        let hostile = "\u{1b}[2J\nforged";
        let text = item(&json!(hostile));
        assert_eq!(whole_value(&text, false), format!("{hostile}\n").as_bytes());
        assert_eq!(whole_value(&text, true), b"\\u{1b}[2J\nforged\n");
        assert_eq!(in_one_line(&text), r"\u{1b}[2J\nforged");
        let set = item(&json!([hostile, { "base64": "/xs=" }]));
        assert_eq!(whole_value(&set, false), b"\x1b[2J\nforged\n\xff\x1b\n");
        assert_eq!(whole_value(&set, true), "\\u{1b}[2J\\nforged\n\u{fffd}\\u{1b}\n".as_bytes());
    }

    #[test]
    fn a_text_ends_with_one_newline_and_other_bytes_stay_as_they_are() {
        for (value, shown) in [("", "\n"), ("a\tb", "a\tb\n"), ("a\nb\n", "a\nb\n")] {
            let item = item(&json!(value));
            assert_eq!([true, false].map(|to| whole_value(&item, to)), [shown.as_bytes(); 2]);
        }
        assert_eq!(whole_value(&item(&json!({ "base64": "/w==" })), false), b"\xff");
    }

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
            "releases": {
                "bob": { "release": "0.1.0", "protocol": 1 },
                "cat": { "release": "0.1.1", "protocol": 2 },
            },
        });
        let lines = "ada is a member of the mesh mesh-id- (region local)\n  \
                     bob             here  10.0.0.2:9000  0.1.0\n\
                     asleep: cat for 10 min\n\
                     ada runs 0.2.0, and the mesh speaks protocol version 1\n\
                     upgrade bob\n\
                     PROBLEM: the clock is wrong: set it\n";
        let versions = from_value(whole.clone()).unwrap();
        assert_eq!(status(&from_value(whole.clone()).unwrap(), Some(&versions)), lines);
        assert!(status(&from_value(whole.clone()).unwrap(), None).contains("an older release"));
        let mut refused = whole;
        refused["state"] = "refused".into();
        assert!(status(&from_value(refused).unwrap(), None).starts_with("ada is NOT a member"));
    }

    #[test]
    fn a_row_of_peers_fits_into_a_terminal_and_has_the_id_elsewhere() {
        let id = "aebagbafaydqqcikbmga2dqpcaireeyuculbogazdinryhi6d4qa";
        let peer = json!({
            "name": "adas-macbook-2", "node": id, "address": "203.0.113.250:65535",
            "region": "us-east-1", "state": "asleep",
            "rtt_ms": 1234.567, "reputation": 0.987, "link": "accepted",
            "release": "0.1.1", "protocol": 2, "mesh_version": 1,
        });
        let all = [from_value(peer).unwrap()];
        let shown = peers(&all, true);
        assert!(shown.lines().all(|line| line.len() <= 80), "{shown}");
        assert!(shown.contains("\nadas-macbook-2  asleep 203.0.113.250:65535 "), "{shown}");
        assert!(shown.ends_with(" 0.1.1\nthe mesh speaks protocol version 1\n"), "{shown}");
        assert!(peers(&all, false).ends_with(&format!(" 0.1.1   1            {id}\n")));
    }
}
