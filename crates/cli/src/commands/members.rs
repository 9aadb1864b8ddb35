//! The commands that end a membership: `leave` and `retire` keep what the member wrote, and
//! `forget` and `deny` delete it.

use std::io::{BufRead as _, IsTerminal as _};
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use knhk_mesh::admission::Denial;
use knhk_mesh::identity::{Incarnation, NodeId};
use knhk_mesh::in_words;
use knhk_mesh_gateway::life::{Author, Left, Retired};
use knhk_mesh_gateway::peers::Peer;
use knhk_mesh_gateway::{Method, Request, Status};
use serde_json::{Value, json};

use super::link::Link;
use super::{Reach, absolute_path, print};
use crate::control::{place, running};
use crate::failure::Failure;
use crate::terminal::{escaped, escaped_json, escaped_lines};
use crate::{exit, operator_key, stdout};

/// How long a node may take to hand everything over, or to look for a member.
const PATIENCE: Duration = Duration::from_secs(45);
/// How many absent members `status` names.
const MOST_NAMED: usize = 3;

#[derive(Debug, Subcommand)]
pub(crate) enum Members {
    /// Take this machine out of the mesh for good; what it wrote stays
    ///
    /// The node first hands its records, its queued messages and its vote to other members, and
    /// then stops. To come back, the machine joins with an invitation, as a new member.
    Leave(Leave),
    /// Take a machine that is gone out of the mesh; what it wrote stays
    ///
    /// It no longer counts for the quorum, votes or holds its name. Run this on a machine that can
    /// invite, or give the operator's key.
    Retire(Retire),
    /// Exclude a node from the mesh for good, and delete what it wrote
    ///
    /// Signs a denial with the admission key and passes it to a running node, which sends it to the
    /// whole mesh. This is for a machine that was stolen or does harm, and cannot be undone: the
    /// machine needs a new key to return.
    Deny(Deny),
    /// Delete what a node wrote until now
    ///
    /// Signs with the admission key that everything the node wrote until now is void, and passes
    /// this to a running node, which sends it to the whole mesh. The node no longer counts as a
    /// member. If it starts again, it is a new member. `retire` keeps what a node wrote.
    Forget(Deny),
}

#[derive(Debug, Args)]
pub(crate) struct Leave {
    /// Leave also if records or messages are lost by that
    #[arg(long)]
    force: bool,
    /// Do not ask on a terminal
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    reach: Reach,
}

#[derive(Debug, Args)]
pub(crate) struct Retire {
    /// Name or id of the node, or the first characters of its id
    node: String,
    /// File of the operator's key, unless this machine can invite
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    /// Accepted as by `leave` and `forget`; this command deletes nothing, and does not ask
    #[arg(long, hide = true)]
    yes: bool,
    #[command(flatten)]
    reach: Reach,
}

#[derive(Debug, Args)]
pub(crate) struct Deny {
    /// Name or id of the node, or the first characters of its id
    node: String,
    /// File of the operator's key [default: operator.key in the data folder of the node]
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    /// Do not ask on a terminal
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    reach: Reach,
}

/// Runs one of the commands.
pub(crate) async fn run(command: Members, json: bool) -> Result<(), Failure> {
    match command {
        Members::Leave(ask) => leave(&ask, json).await,
        Members::Retire(ask) => retire(&ask, json).await,
        Members::Deny(ask) => deny(&ask, true, json).await,
        Members::Forget(ask) => deny(&ask, false, json).await,
    }
}

fn link(reach: &Reach) -> Result<Link, Failure> {
    let socket = running::find(reach.control_socket.as_deref(), reach.data_dir.as_deref())?;
    Ok(Link { socket, reach: reach.clone(), agent: None })
}

fn patient(reach: &Reach) -> Reach {
    Reach { timeout: reach.timeout.or(Some(PATIENCE)), ..reach.clone() }
}

fn status() -> Request {
    Request::new(Method::GET, "/v1/status")
}

/// Prints the answer of the node, or else `text`.
fn show(answer: &Value, text: &str, json: bool) -> Result<(), Failure> {
    match json {
        true => stdout::print_line(&escaped_json(&answer.to_string())),
        false => stdout::print(&escaped_lines(text)),
    }
}

/// Asks a person before something that cannot be undone. A program is not asked.
fn confirm(question: &str, yes: bool) -> Result<(), Failure> {
    if yes || !std::io::stdin().is_terminal() || !std::io::stderr().is_terminal() {
        return Ok(());
    }
    print::eprint(&format!("{} [y/N] ", escaped_lines(question)));
    let mut answer = String::new();
    // An answer that cannot be read is no consent.
    let _ = std::io::stdin().lock().read_line(&mut answer);
    if ["y", "yes"].contains(&&*answer.trim().to_lowercase()) {
        return Ok(());
    }
    Err(Failure::new("declined", &"nothing was changed", ""))
}

fn counted(count: usize, thing: &str) -> String {
    format!("{count} {thing}{}", if count == 1 { "" } else { "s" })
}

/// The line of `status` about the members that are absent; empty if there are none.
pub(super) fn absent(status: &Status) -> String {
    let mut absent: Vec<_> = status.others.iter().filter(|one| one.state == "asleep").collect();
    absent.sort_by_key(|one| one.asleep_s.unwrap_or(u64::MAX));
    let named = absent.iter().take(MOST_NAMED).map(|one| match one.asleep_s {
        Some(since @ 2..) => format!("{} for {}", one.name, in_words(Duration::from_secs(since))),
        _ => one.name.clone(),
    });
    let named = named.collect::<Vec<_>>().join(", ");
    match absent.len().checked_sub(MOST_NAMED) {
        _ if absent.is_empty() => String::new(),
        Some(more @ 1..) => format!("asleep: {named} and {more} more, see `knhk-mesh peers`\n"),
        _ => format!("asleep: {named}\n"),
    }
}

async fn leave(ask: &Leave, json: bool) -> Result<(), Failure> {
    let socket = crate::down::own_socket(&ask.reach)?;
    let link = Link { socket, reach: patient(&ask.reach), agent: None };
    let Status { name, .. } = link.ask(status()).await?;
    let has_key = link.socket.with_file_name("operator.key").exists();
    let key = if has_key { " The mesh still needs the operator.key in its folder." } else { "" };
    let question = format!("{name} leaves the mesh for good. What it wrote stays.{key} Go on?");
    confirm(&question, ask.yes)?;
    let progress = indicatif::ProgressBar::new_spinner().with_message("handing over");
    progress.enable_steady_tick(Duration::from_millis(100));
    let request = Request::new(Method::POST, "/v1/leave").json(&json!({ "force": ask.force }));
    let answer: Result<Value, Failure> = link.ask(request).await;
    // The next command may be `join`, which needs the folder. The other nodes of `dev` go on.
    let ended = async {
        while answer.is_ok() && !place::is_free(&link.socket) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let _ = tokio::time::timeout(Duration::from_secs(5), ended).await;
    progress.finish_and_clear();
    let answer = answer?;
    show(&answer, &left(&print::parse(&answer.to_string())?), json)
}

fn left(left: &Left) -> String {
    let Left { name, node, .. } = left;
    let mut lines = vec![format!("{name} has left the mesh.")];
    if left.records > 0 && left.records_unconfirmed == 0 {
        lines.push(format!("The mesh keeps what it wrote: {}.", counted(left.records, "record")));
    }
    if left.mail_forwarded > 0 {
        let messages = counted(left.mail_forwarded, "message");
        lines.push(format!("Another member keeps {messages} for receivers that are absent."));
    }
    if left.mail_unread > 0 {
        lines.push(format!("Nobody has read {} to it.", counted(left.mail_unread, "message")));
    }
    lines.extend(left.losses.iter().map(|loss| format!("NOT HANDED OVER: {loss}.")));
    if left.unheard {
        let start = node.get(..8).unwrap_or(node);
        lines.push(format!(
            "Tell the others, on a machine that can invite: knhk-mesh retire {start}"
        ));
    }
    if left.was_last_inviter {
        lines.push(
            "No other member can invite or renew passes. Copy operator.key into the data folder \
             of one, and restart it."
                .into(),
        );
    }
    lines.join("\n") + "\n"
}

async fn retire(ask: &Retire, json: bool) -> Result<(), Failure> {
    let key = ask.key.as_deref().map(absolute_path).transpose()?;
    let body = json!({ "node": ask.node, "key": key });
    let request = Request::new(Method::POST, "/v1/retirements").json(&body);
    let answer: Value = link(&patient(&ask.reach))?.ask(request).await?;
    let Retired { author: Author { name, records, .. }, new, majority_lost, .. } =
        print::parse(&answer.to_string())?;
    let state = if new { "is retired" } else { "was no member any more" };
    let kept = counted(records, "record");
    let mut text = format!("{name} {state}. The mesh keeps what it wrote: {kept}.\n");
    if majority_lost {
        text +=
            "Too few voters are left, so claims are stopped: see `knhk-mesh leaders recover`.\n";
    }
    show(&answer, &text, json)
}

/// Signs a denial, for ever or up to now. The node says which mesh it is for.
async fn deny(ask: &Deny, for_ever: bool, json: bool) -> Result<(), Failure> {
    let link = link(&ask.reach)?;
    let own_key = link.socket.with_file_name("operator.key");
    if ask.key.is_none() && !own_key.exists() {
        // Without a node, that is what to report.
        link.ask::<Value>(status()).await?;
        let help = "run the command on the machine that founded the mesh, or name a copy of its \
                    operator.key: --key FILE";
        let message = "only the operator's key removes nodes, and this node does not have it";
        return Err(Failure::new("denied", &message, help).ending_with(exit::DENIED));
    }
    let Status { mesh, node: own, .. } = link.ask(status()).await?;
    let key = operator_key::load(ask.key.as_ref().unwrap_or(&own_key))?;
    let mesh = mesh.parse().map_err(|error| Failure::other_version(&error))?;
    let node = node_id(&link, &ask.node).await?;
    // A node that was started before this command was upgraded cannot count.
    let author = Request::named(Method::GET, "/v1/authors", &node.to_string());
    let records = link.ask::<Author>(author).await.ok().map(|author| author.records);
    let records = records.map_or("the records".into(), |count| counted(count, "record"));
    let what = format!("{records} of {}", escaped(&ask.node));
    let question = format!(
        "This deletes {what} on all machines, and cannot be undone. Values that they replaced or \
         deleted can come back.\n`knhk-mesh retire` removes a machine that is gone, and keeps what \
         it wrote.\nDelete them?"
    );
    // The node refuses to remove itself, so there is nothing to ask.
    confirm(&question, ask.yes || own == node.to_string())?;
    let now = operator_key::now();
    // Incarnations follow the clock, so a later start of the node has a higher one.
    let up_to = if for_ever { Denial::FOR_EVER } else { Incarnation::after(None, now) };
    let denial = Denial::up_to(&key, &mesh, node, up_to, now).encode();
    let answer: Value = link.ask(Request::new(Method::POST, "/v1/denials").body(denial)).await?;
    if json {
        return show(&answer, "", json);
    }
    print::eprint(&format!("Deleted {what}.\n"));
    if answer["invitations_ended"] == true {
        print::eprint(
            "The invitations of this node ended, because the removed one could come back with \
             them.\n`knhk-mesh invite` makes a new one.\n",
        );
    }
    Ok(())
}

/// The id of the node to deny. A complete id need not be known to the running node.
async fn node_id(link: &Link, text: &str) -> Result<NodeId, Failure> {
    if let Ok(id) = text.parse() {
        return Ok(id);
    }
    let found: Peer = link.ask(Request::named(Method::GET, "/v1/nodes", text)).await?;
    found.node.parse().map_err(|error| Failure::other_version(&error))
}
