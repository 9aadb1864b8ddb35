//! `/v1/leave` and `/v1/retirements` end a membership, and keep what the member wrote.

use std::collections::BTreeMap;
use std::path::PathBuf;

use knhk_mesh::identity::NodeId;
use knhk_mesh::{
    FindError, Handover, LeaveError, Mesh, NotRetired, RetireError, Stopped, WriteError,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::invitations::{Invitations, used_by};
use crate::error::{Code, Error};
use crate::operation::{Call, JsonBody, Needs, operation};

/// How a node leaves.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Departure {
    /// Whether it leaves although something is lost by that.
    pub force: bool,
}

impl Departure {
    /// Returns a departure that is refused if something would be lost, unless `force` is set.
    #[must_use]
    pub fn new(force: bool) -> Self {
        Departure { force }
    }
}

/// What a node handed over when it left, and what was lost.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Left {
    /// Its name.
    pub name: String,
    /// Its id.
    pub node: String,
    /// The number of its records, deletions included.
    pub records: usize,
    /// How many of them no permanent member has confirmed.
    pub records_unconfirmed: usize,
    /// The number of messages for absent members that another member will forward.
    pub mail_forwarded: usize,
    /// The numbers of messages that nobody has taken, by the name of their receiver.
    pub mail_undelivered: BTreeMap<String, usize>,
    /// The number of messages to the node that nobody has read.
    pub mail_unread: usize,
    /// Whether no other member has heard that it leaves.
    pub unheard: bool,
    /// Whether none of the members that stay can invite or renew passes.
    pub was_last_inviter: bool,
    /// What was lost, in words.
    pub losses: Vec<String>,
}

impl Left {
    fn new(node: &Mesh, handover: Handover) -> Self {
        Left {
            name: node.name().into(),
            node: node.node_id().to_string(),
            losses: handover.losses(),
            records: handover.records,
            records_unconfirmed: handover.records_unconfirmed,
            mail_forwarded: handover.mail_forwarded,
            mail_undelivered: handover.mail_undelivered,
            mail_unread: handover.mail_unread,
            unheard: handover.is_unheard,
            was_last_inviter: handover.was_last_inviter,
        }
    }
}

/// The member to retire.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Retirement {
    /// Its name, its id or the start of its id.
    pub node: String,
    /// The file of the operator's key, unless the node that is asked is an inviter.
    pub key: Option<PathBuf>,
}

impl Retirement {
    /// Returns the retirement of `node`, signed with the operator's `key` or by the node.
    #[must_use]
    pub fn new(node: impl Into<String>, key: Option<PathBuf>) -> Self {
        Retirement { node: node.into(), key }
    }
}

/// A member that was retired.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Retired {
    /// The member, whose records stay.
    #[serde(flatten)]
    pub author: Author,
    /// False if it was no member any more.
    pub new: bool,
    /// Whether too few voters are left, so that claims need `leaders recover`.
    pub majority_lost: bool,
    /// The regions whose groups have too few voters left; null stands for the group of the mesh.
    pub majority_lost_in: Vec<Option<String>>,
    /// The invitations with which the machine could join again, as a new member.
    pub joined_with: Invitations,
    /// Always empty: no member sends records to a retired one.
    pub still_serving: Vec<String>,
    /// Whether it was an admin, whose standing invitations go on if they are in use.
    pub was_admin: bool,
}

/// What the node holds of one author.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Author {
    /// The name of the author; empty if it is not known.
    pub name: String,
    /// Its id.
    pub node: String,
    /// The number of its records, deletions included.
    pub records: usize,
    /// The incarnation up to which a denial deletes all that it has written until now. Only in the
    /// answer to a request for an author.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forget_up_to: Option<u64>,
}

impl JsonBody for Departure {}

operation! {
    /// Hands everything over, leaves the mesh for good, and stops the node.
    Leave {
        route: post("/v1/leave").optional_body(),
        body: { departure: Departure },
        answer: Left,
        errors: [Conflict],
        needs: Needs::Socket,
        handler: leave,
    }
}

async fn leave(Leave { departure }: Leave, call: Call) -> Result<Left, Error> {
    let node = call.node.clone();
    // Spawned, so that a client that disconnects cannot cancel the departure halfway.
    let departed = tokio::spawn(async move { node.depart(departure.force).await }).await;
    match departed.unwrap_or(Err(Stopped.into())) {
        Ok(handover) => Ok(Left::new(&call.node, handover)),
        Err(LeaveError::WouldLose(handover)) => {
            let remedy = if handover.needs_new_voter() {
                "first add a machine that may vote, with a plain `knhk-mesh invite`"
            } else {
                "run it again when another member is online"
            };
            let help = format!("{remedy}, or leave anyway: `knhk-mesh leave --force`");
            Err(Error::with_code(Code::Conflict, LeaveError::WouldLose(handover), &help))
        }
        Err(_) => Err(Stopped.into()),
    }
}

impl JsonBody for Retirement {}

operation! {
    /// Takes a member that is gone out of the mesh. Its records stay.
    Retire {
        route: post("/v1/retirements"),
        body: { retirement: Retirement },
        answer: Retired,
        errors: [Ambiguous, Conflict, NoAdmissionKey; Code::WRITE_ERRORS],
        needs: Needs::Socket,
        handler: retire,
    }
}

async fn retire(Retire { retirement }: Retire, call: Call) -> Result<Retired, Error> {
    let Retirement { node, key } = retirement;
    if key.is_none() && !call.node.rights().is_all() {
        let help = "run the command on a machine that can invite";
        let message = "a member with limited rights cannot retire others";
        return Err(Error::with_code(Code::Denied, message, help));
    }
    let key = super::admission::load_operator_key(key)?;
    let (id, author) = author(&call.node, &node).await?;
    let was_admin = call.node.admins().await?.contains(&id);
    let new = call.node.retire(id, key).await.map_err(not_retired)?;
    let stopped = call.node.groups_without_majority().await?;
    Ok(Retired {
        author,
        new,
        majority_lost: !stopped.is_empty(),
        majority_lost_in: stopped.into_iter().map(|group| group.region).collect(),
        joined_with: used_by(&call.node, id).await?,
        still_serving: Vec::new(),
        was_admin,
    })
}

fn not_retired(error: RetireError) -> Error {
    let (code, help) = match error {
        RetireError::Stopped(stopped) => return stopped.into(),
        RetireError::Refused(NotRetired::Write(WriteError::Busy { .. })) => {
            let message = "this node cannot write yet, so it cannot retire a member";
            return Error::with_code(
                Code::Busy,
                message,
                "`knhk-mesh status` says what it waits for",
            );
        }
        RetireError::Refused(NotRetired::Write(error)) => return error.into(),
        RetireError::Here(_) => (
            Code::Conflict,
            "run `knhk-mesh leave` on that machine. Or `freeze` it, retire it, and `unfreeze` it",
        ),
        RetireError::Unknown(_) => (Code::NotFound, "list the nodes with `knhk-mesh peers`"),
        RetireError::NoKey => (
            Code::NoAdmissionKey,
            "a member that has failed stops counting for the quorum after an hour",
        ),
        RetireError::Refused(NotRetired::Full) => (
            Code::QuotaExceeded,
            "use another inviter, and admit short-lived machines with `knhk-mesh invite \
                 --ephemeral`",
        ),
        _ => (
            Code::Denied,
            "run the command on a machine that can invite, or name a copy of operator.key: \
                 --key FILE",
        ),
    };
    Error::with_code(code, error, help)
}

operation! {
    /// Counts the records of the node with this name or id.
    GetAuthor {
        route: get("/v1/authors/{name}"),
        path: { name: String },
        answer: Author,
        errors: [Ambiguous],
        needs: Needs::Look,
        handler: get_author,
    }
}

async fn get_author(GetAuthor { name }: GetAuthor, call: Call) -> Result<Author, Error> {
    let (id, author) = author(&call.node, &name).await?;
    Ok(Author { forget_up_to: Some(call.node.incarnation_so_far(id).await?.0), ..author })
}

/// The node that `text` names.
pub(super) async fn find(node: &Mesh, text: &str) -> Result<NodeId, Error> {
    match node.find_node(text).await {
        Ok(id) => Ok(id),
        Err(error) => Err(not_found(node, error).await),
    }
}

pub(super) async fn author(node: &Mesh, text: &str) -> Result<(NodeId, Author), Error> {
    let id = find(node, text).await?;
    let name = node.names().await?.remove(&id).unwrap_or_default();
    let records = node.records_of(id).await?;
    Ok((id, Author { name, node: id.to_string(), records, forget_up_to: None }))
}

/// The error for a text that names no node, or several. If an absent member has the name too, it
/// says how to free the name.
pub(super) async fn not_found(node: &Mesh, error: FindError) -> Error {
    let absent = match &error {
        FindError::Ambiguous { text, .. } => node.absent_namesakes(text).await.unwrap_or_default(),
        _ => Vec::new(),
    };
    let mut error = Error::from(error);
    if !absent.is_empty() {
        error.help = advice_about_namesakes(&absent);
    }
    error
}

/// Says how to free a name from these absent members.
#[must_use]
pub fn advice_about_namesakes(absent: &[String]) -> String {
    let lines = absent.iter().take(10).map(|name| format!("\n    knhk-mesh retire {name}"));
    let who = match absent {
        [one] => format!("{one} is offline. If it is"),
        _ => format!("{} of them are offline. If they are", absent.len()),
    };
    format!(
        "{who} gone for good, this frees the name and keeps the data; run it on a machine that can \
         invite:{}",
        lines.collect::<String>()
    )
}
