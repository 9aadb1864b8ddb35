//! The commands that begin and end a membership. `leave`, `retire` and `deny` keep what the member
//! wrote, `freeze` hides it, and `forget` deletes it, like `deny` after `freeze`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use knhk_mesh::admission::Denial;
use knhk_mesh::identity::{Incarnation, NodeId};
use knhk_mesh_gateway::life::{Author, Departure, Left, Retired, Retirement};
use knhk_mesh_gateway::operations::admission::Exclusion;
use knhk_mesh_gateway::operations::freezes::{Freezing, Frozen};
use knhk_mesh_gateway::operations::{self, DenyNode, GetAuthor, GetNode, GetStatus, ListDenials};
use knhk_mesh_gateway::{Denied, Excluded, Status};

use super::invitations::{self, Invite, rejoin_advice};
use super::key_path::KeyPath;
use super::{print_json, show, until_interrupted, without_controls};
use crate::control::link::Link;
use crate::control::{OPERATOR_FILE, socket};
use crate::failure::{Code, Failure, Local};
use crate::flags::ConnectionFlags;
use crate::operator;
use crate::output::formatting::{counted, short};
use crate::output::table::{Column, in_columns};
use crate::output::terminal::escaped;
use crate::output::{ask, eprint, stdout};
use crate::process::block_on_current_thread;

/// How long a node may take to hand everything over, or to look for a member.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(45);
const WITHHELD_RESULTS: &str =
    "The tasks that it has finished count as failed, and their results cannot be read.\n";
const POSTPONED: &str = "A member runs release 0.1.6, so its records and results are hidden until \
    all members are upgraded. Only this node holds the records meanwhile: keep its data folder.\n";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Print an invitation for other machines, or list and revoke them
    ///
    /// They run `knhk-mesh join INVITATION`.
    ///
    /// It is a secret. This node has to run when it is used.
    Invite(Invite),
    /// Remove this machine from the mesh for good; its data stays
    ///
    /// The node first hands its records, its queued messages and its vote to other members, and
    /// then stops. To come back, the machine joins with an invitation, as a new member.
    Leave(Leave),
    /// Remove a lost machine from the mesh; its data stays
    ///
    /// It no longer receives data, counts for the quorum, votes or holds its name. Run this on a
    /// machine that can invite, or give the operator's key.
    Retire(Retire),
    /// Cut a node off and hide what it did, until `unfreeze`
    ///
    /// Run this on an admin, or with the operator's key. What the node overwrote or deleted in the
    /// last seven days shows again, and its unread messages are held back. Nothing is deleted.
    /// This also undoes what `deny` has kept of a node.
    Freeze(Freeze),
    /// Undo `freeze`
    ///
    /// The node is a member again, and what it wrote counts again.
    Unfreeze(Freeze),
    /// Exclude a node from the mesh for good, and keep its finished work
    ///
    /// Run this on an admin, or with the operator's key. It is for a machine that was stolen or
    /// does harm, which needs a new key to return. The values, files and results that this node
    /// holds of it stay, and nothing else counts. After `freeze`, everything is deleted.
    ///
    /// A denial with the operator's key is final. If it excludes an admin, it also revokes that
    /// admin's denials.
    Deny(Deny),
    /// Delete what a node wrote until now
    ///
    /// Run this on an admin, or with the operator's key. The node no longer counts as a member. If
    /// it starts again, it is a new member. `retire` keeps what a node wrote.
    Forget(Deny),
    /// List the nodes that are denied or forgotten
    Denied(ConnectionFlags),
}

#[derive(Debug, Args)]
pub(crate) struct Leave {
    /// Leave even if that loses records or messages
    #[arg(long)]
    force: bool,
    /// Do not ask on a terminal
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    connection: ConnectionFlags,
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
    connection: ConnectionFlags,
}

#[derive(Debug, Args)]
pub(crate) struct Freeze {
    /// Name or id of the node, or the first characters of its id
    node: String,
    /// File of the operator's key; an admin needs none [default: operator.key in the data folder]
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    #[command(flatten)]
    connection: ConnectionFlags,
}

#[derive(Debug, Args)]
pub(crate) struct Deny {
    /// Name or id of the node, or the first characters of its id
    node: String,
    /// File of the operator's key; an admin needs none [default: operator.key in the data folder]
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    /// Do not ask on a terminal
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    connection: ConnectionFlags,
}

pub(crate) fn run(command: Command, json: bool) -> Result<(), Failure> {
    match command {
        Command::Invite(options) => until_interrupted(invitations::run(options, json)),
        Command::Denied(connection) => until_interrupted(list_denied(&connection, json)),
        Command::Retire(options) => until_interrupted(retire(&options, json)),
        Command::Freeze(options) => until_interrupted(freeze(&options, true, json)),
        Command::Unfreeze(options) => until_interrupted(freeze(&options, false, json)),
        // These wait for an answer on the terminal, which a handler of Ctrl-C would not end.
        Command::Leave(options) => block_on_current_thread(leave(&options, json)),
        Command::Deny(options) => block_on_current_thread(deny(&options, json)),
        Command::Forget(options) => block_on_current_thread(forget(&options, json)),
    }
}

async fn list_denied(connection: &ConnectionFlags, json: bool) -> Result<(), Failure> {
    show(&Link::to(connection)?, ListDenials::new(), json, denials).await
}

fn denials(excluded: Vec<Excluded>) -> String {
    let mut rows = Vec::new();
    for Excluded { node, up_to, by, .. } in excluded {
        let what = if up_to.is_none() { "denied" } else { "forgotten" };
        let by = by.map(|admin| format!("by the admin {admin}")).unwrap_or_default();
        rows.push([what.into(), node, by]);
    }
    in_columns([Column::LEFT.at_least(9), Column::LEFT, Column::LEFT], &rows)
}

fn with_default_timeout(connection: &ConnectionFlags) -> ConnectionFlags {
    ConnectionFlags { timeout: connection.timeout.or(Some(DEFAULT_TIMEOUT)), ..connection.clone() }
}

/// Asks a person before something that cannot be undone. A program is not asked.
fn confirm(question: &str, yes: bool) -> Result<(), Failure> {
    if yes || ask(question) != Some(false) {
        return Ok(());
    }
    Err(Failure::new(Local::Declined, &"nothing was changed", ""))
}

async fn leave(options: &Leave, json: bool) -> Result<(), Failure> {
    let socket = socket::to_stop(&options.connection)?;
    let mut link = Link::at(socket, &with_default_timeout(&options.connection));
    let Status { name, .. } = link.call(GetStatus::new()).await?;
    // Handing over files has no time limit. The node gives up by itself if no member takes them.
    link.connection.timeout = options.connection.timeout.or(Some(Duration::MAX));
    let has_key = link.socket.with_file_name(OPERATOR_FILE).exists();
    let key = if has_key { " The mesh still needs the operator.key in its folder." } else { "" };
    let question = format!("{name} leaves the mesh for good. What it wrote stays.{key} Go on?");
    confirm(&question, options.yes)?;
    let progress = indicatif::ProgressBar::new_spinner().with_message("handing over");
    progress.enable_steady_tick(Duration::from_millis(100));
    let request = operations::Leave::new(Departure::new(options.force));
    let answer = link.json(request).await;
    progress.finish_and_clear();
    let answer = answer?;
    // In a container, this process ends with the node.
    if json { print_json(&answer) } else { stdout::print(&left(&without_controls(&answer)?)) }?;
    // The next command may be `join`, which needs the folder. The other nodes of `dev` go on.
    let ended = async {
        while !socket::is_free(&link.socket) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let _ = tokio::time::timeout(Duration::from_secs(5), ended).await;
    Ok(())
}

fn left(left: &Left) -> String {
    let Left { name, node, .. } = left;
    let mut lines = vec![format!("{name} has left the mesh.")];
    if left.records > 0 && left.records_unconfirmed == 0 {
        lines.push(format!("The mesh keeps what it wrote: {}.", counted(left.records, "record")));
    }
    if left.mail_forwarded > 0 {
        let messages = counted(left.mail_forwarded, "message");
        lines.push(format!("Another member keeps {messages} for receivers that are offline."));
    }
    if left.mail_unread > 0 {
        lines.push(format!("Nobody has read {} to it.", counted(left.mail_unread, "message")));
    }
    lines.extend(left.losses.iter().map(|loss| format!("NOT HANDED OVER: {loss}.")));
    if left.unheard {
        let start = short(node);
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

async fn retire(options: &Retire, json: bool) -> Result<(), Failure> {
    let for_node = options.key.as_deref().map(KeyPath::of).transpose()?;
    let key = for_node.as_ref().map(|key| key.path.clone());
    let request = operations::Retire::new(Retirement::new(&options.node, key));

    // A member that is gone for good holds up an upgrade, until it is retired.
    let link = Link::to(&with_default_timeout(&options.connection))?.accepting_older_node();
    show(&link, request, json, retired).await
}

fn retired(retired: Retired) -> String {
    let Retired { author: Author { name, records, .. }, new, .. } = retired;
    let state = if new { "is retired" } else { "was no longer a member" };
    let kept = counted(records, "record");
    let mut text = format!("{name} {state}. The mesh keeps what it wrote: {kept}.\n");
    if new {
        text += "Its messages on topics are dropped, so `sub --since` no longer shows them.\n";
    }
    let groups = &retired.majority_lost_in;
    if groups.contains(&None) {
        text +=
            "Too few voters are left, so claims are stopped: see `knhk-mesh leaders recover`.\n";
    }
    for region in groups.iter().flatten() {
        text += &format!(
            "Too few voters are left in the region {region}, so its own claims are stopped. To \
             close it, retire its other members. To keep it, see `knhk-mesh leaders recover \
             --scope region` on one of them.\n"
        );
    }
    text += &rejoin_advice(&retired.joined_with, false);
    if retired.was_admin {
        text += "It was an admin. Revoke each fleet invitation that it has made or could read: \
                 `knhk-mesh invite --list`.\n";
    }
    text
}

async fn freeze(options: &Freeze, frozen: bool, json: bool) -> Result<(), Failure> {
    let link = Link::to(&options.connection)?;
    let own_key = link.socket.with_file_name(OPERATOR_FILE);
    let key = options.key.as_ref().or(own_key.exists().then_some(&own_key));
    let for_node = key.map(|file| KeyPath::of(file)).transpose()?;
    let key = for_node.as_ref().map(|key| key.path.clone());
    let request = operations::Freeze::new(&options.node, Freezing::new(frozen, key));
    show(&link, request, json, frozen_in_words).await
}

fn frozen_in_words(answer: Frozen) -> String {
    let Frozen { name, node, frozen, new, records, inviter, .. } = answer;
    let (records, node) = (counted(records, "record"), short(&node));
    let mut text = match (frozen, new) {
        (true, true) => format!("{name} is frozen. All nodes ignore what it wrote: {records}.\n"),
        (true, false) => format!("{name} was frozen already.\n"),
        (false, true) => format!("{name} is unfrozen. What it wrote counts again: {records}.\n"),
        (false, false) => format!("{name} was not frozen.\n"),
    };
    if frozen {
        text += &format!(
            "  knhk-mesh changes --by {node}   lists what it did\n  \
             knhk-mesh unfreeze {node}       undoes the freeze\n  \
             knhk-mesh deny {node}           makes it final, and deletes what it wrote\n"
        );
    }
    if frozen && inviter {
        text += "It can still sign passes for other machines. Only `deny` excludes those too.\n";
    }
    text
}

/// The node that `deny` or `forget` is about.
struct Target {
    link: Link,
    status: Status,
    /// The file of the operator's key; `None` if the node signs as an admin.
    key: Option<PathBuf>,
    node: NodeId,
    /// Such as "3 records of bob".
    records: String,
}

impl Target {
    async fn find(options: &Deny) -> Result<Target, Failure> {
        let link = Link::to(&with_default_timeout(&options.connection))?;
        let own_key = link.socket.with_file_name(OPERATOR_FILE);
        let status = link.call(GetStatus::new()).await?;
        let key = options.key.clone().or(own_key.exists().then_some(own_key));
        if key.is_none() && !status.admin {
            let help = "run the command on an admin or on the machine that founded the mesh, or \
                        name a copy of its operator.key: --key FILE";
            let message =
                "only an admin or the operator's key can remove nodes, and this node has neither";
            return Err(Failure::new(Code::Denied, &message, help));
        }

        // The key may come through a pipe, so it is read here only for the error.
        if let Some(file) = &key
            && !file.exists()
        {
            operator::key::load(file)?;
        }

        let node = node_id(&link, &options.node).await?;
        // This fails for a node that is known only by its id.
        let held = link.call(GetAuthor::new(node.to_string())).await.ok();
        let records = held.map_or("the records".into(), |held| counted(held.records, "record"));
        let records = format!("{records} of {}", escaped(&options.node));
        Ok(Target { link, status, key, node, records })
    }

    fn confirm(&self, question: &str, yes: bool) -> Result<(), Failure> {
        // The node refuses to remove itself, so there is nothing to confirm.
        confirm(question, yes || self.status.node == self.node.to_string())
    }

    fn deletion_warning(&self) -> String {
        format!(
            "This deletes {} on all machines, and cannot be undone. Values that they replaced or \
             deleted can come back.\n",
            self.records
        )
    }
}

/// Signs a denial of what the node wrote until now. The running node says which mesh it is for.
async fn forget(options: &Deny, json: bool) -> Result<(), Failure> {
    let target = Target::find(options).await?;
    let Target { link, node, .. } = &target;
    let key = target.key.as_deref().map(operator::key::load).transpose()?;
    let mesh = target.status.mesh.parse().map_err(|error| Failure::other_version(&error))?;
    let question = target.deletion_warning()
        + "`knhk-mesh retire` removes a machine that is gone, and keeps what it wrote.\n\
           Delete them?";
    target.confirm(&question, options.yes)?;

    let answer = match &key {
        Some(key) => {
            let now = operator::key::now();
            // Asked again, because the confirmation takes time.
            let held = link.call(GetAuthor::new(node.to_string())).await.ok();
            let so_far = held.and_then(|held| held.forget_up_to);
            let so_far = so_far.map_or_else(|| Incarnation::after(None, now), Incarnation);
            let denial = Denial::up_to(key, &mesh, *node, so_far, now).encode();
            link.json(operations::Deny::new(denial)).await?
        }
        None => link.json(DenyNode::new(node.to_string(), Exclusion::new(true))).await?,
    };
    if json {
        return print_json(&answer);
    }
    eprint(&format!("Deleted {}.\n{}", target.records, side_effects(&without_controls(&answer)?)));
    Ok(())
}

/// The running node signs the denial, because that names the records which it holds then.
async fn deny(options: &Deny, json: bool) -> Result<(), Failure> {
    let target = Target::find(options).await?;
    let Target { link, node, .. } = &target;
    let peer = link.call(GetNode::new(node.to_string())).await.ok();
    let is_admin = peer.as_ref().is_some_and(|peer| peer.admin);

    let mut question = match &peer {
        Some(peer) if !peer.frozen => format!(
            "This excludes {} for good. Its results and {} stay. Its unfinished tasks, unread \
             messages and claims go. If it has done harm, run `knhk-mesh freeze` first.\n",
            escaped(&options.node),
            target.records
        ),
        Some(_) => target.deletion_warning() + WITHHELD_RESULTS,
        None => format!(
            "This excludes it for good. If it is frozen, it also deletes {}.\n",
            target.records
        ),
    };
    if is_admin {
        question += "The machines that this admin invited are excluded too.\n";
    }
    target.confirm(&(question + "Go on?"), options.yes)?;

    let for_node = target.key.as_deref().map(KeyPath::of).transpose()?;
    let how = Exclusion::new(false).with_key(for_node.as_ref().map(|key| key.path.clone()));
    let answer = link.json(DenyNode::new(node.to_string(), how)).await?;
    let denied = without_controls(&answer)?;
    if json {
        print_json(&answer)?;
        return check_all_kept(&denied);
    }

    eprint(&format!(
        "{}{}It is excluded for good. `knhk-mesh changes --by {}` lists what is left.\n\
         Make new backups: one from before this denial would admit it again.\n",
        what_is_kept(&denied, &target),
        side_effects(&denied),
        node.short()
    ));
    if is_admin && target.key.is_none() {
        eprint(&format!(
            "It was an admin. Only the operator's key revokes the denials that it signs:\n  \
             knhk-mesh deny {node} --key operator.key\n"
        ));
    }
    check_all_kept(&denied)
}

/// Fails if the denial is in force, but could not keep everything. During a rolling upgrade, it
/// succeeds as in release 0.1.6, whose nodes cannot say what they hold.
fn check_all_kept(denied: &Denied) -> Result<(), Failure> {
    let is_incomplete =
        denied.results_missing || denied.members_not_reached || denied.region_not_reached.is_some();
    if denied.postponed || !is_incomplete {
        return Ok(());
    }

    let message = "the node is excluded, but a part of its work is not kept";
    let help = "do that work again: `knhk-mesh task retry QUEUE --all` repeats failed tasks";
    Err(Failure::new(Code::Unavailable, &message, help))
}

fn what_is_kept(denied: &Denied, target: &Target) -> String {
    let mut text = if denied.postponed {
        POSTPONED.to_owned()
    } else if denied.records > 0 && denied.kept == 0 {
        format!("Deleted {}.\n{WITHHELD_RESULTS}", target.records)
    } else if denied.kept == 0 {
        "Kept no records.\n".to_owned()
    } else {
        format!(
            "Kept {}. `knhk-mesh freeze {}` hides what is kept.\n",
            counted(denied.kept, "record"),
            target.node.short()
        )
    };

    text += "Its unfinished tasks and its unread messages are gone.\n";
    if denied.kept > 0 {
        text += "Its claims are free, also those that it had marked as done.\n";
    }

    if denied.members_not_reached {
        text += "NOT KEPT: what only other members hold of it, because none has answered.\n";
    }
    if denied.results_missing {
        text += "NOT KEPT: its results, because no leader has answered.\n";
    }
    if let Some(region) = &denied.region_not_reached {
        text += &format!(
            "NOT KEPT: what it did in the region {region}, because no member there has answered.\n"
        );
    }
    text
}

/// What a denial has changed besides the denied node.
fn side_effects(denied: &Denied) -> String {
    let mut text = String::new();
    if !denied.also_excluded.is_empty() {
        let names = denied.also_excluded.join(", ");
        text += &format!(
            "Excluded too, because it admitted them: {names}. Each keeps its data if it joins with \
             a new invitation.\n"
        );
    }
    if !denied.revoked.is_empty() {
        text += "Its denials of these nodes are revoked. Each returns by itself, unless you deny \
                 it again:\n";
        text.extend(denied.revoked.iter().map(|node| format!("  {node}\n")));
    }
    text += &rejoin_advice(&denied.joined_with, true);
    if denied.invitations_ended {
        text += "The invitations made on this machine were revoked, because the removed node could \
                 come back with them.\n`knhk-mesh invite` makes a new one.\n";
    }
    text
}

/// The id of the node to deny. A complete id need not be known to the running node.
async fn node_id(link: &Link, text: &str) -> Result<NodeId, Failure> {
    if let Ok(id) = text.parse() {
        return Ok(id);
    }
    // This also finds a node that is no member any more.
    let found = link.call(GetAuthor::new(text)).await?;
    found.node.parse().map_err(|error| Failure::other_version(&error))
}
