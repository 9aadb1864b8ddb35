//! `/v1/leave` and `/v1/retirements` end a membership, and keep what the member wrote.

use std::collections::BTreeMap;
use std::path::PathBuf;

use axum::Json;
use knhk_mesh::identity::NodeId;
use knhk_mesh::{
    FindError, Handover, LeaveError, Mesh, NotRetired, RetireError, Stopped, WriteError, key_file,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::routes::{Answer, Body, Call};

/// How a node leaves.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Leave {
    /// Whether it leaves although something is lost by that.
    force: bool,
}

/// What became of the things of a node that has left.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Left {
    /// Its name.
    pub name: String,
    /// Its id.
    pub node: String,
    /// The number of its records, deletions included.
    pub records: usize,
    /// How many of them no lasting member has confirmed.
    pub records_unconfirmed: usize,
    /// The number of messages for absent members that another member brings them.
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
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Retire {
    /// Its name, its id or the start of its id.
    node: String,
    /// The file of the operator's key, unless the node that is asked is an inviter.
    key: Option<PathBuf>,
}

/// A member that was retired.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Retired {
    /// Whose records stay.
    #[serde(flatten)]
    pub author: Author,
    /// False if it was no member any more.
    pub new: bool,
    /// Whether too few voters are left, so that claims need `leaders recover`.
    pub majority_lost: bool,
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
}

/// `POST /v1/leave`
pub(crate) async fn leave(call: Call, body: Body) -> Answer<Left> {
    let Leave { force } = if body.0.is_empty() { Leave::default() } else { body.json()? };
    let node = call.node.clone();
    // A client that gives up must not leave the node half gone.
    let departed = tokio::spawn(async move { node.depart(force).await }).await;
    match departed.unwrap_or(Err(Stopped.into())) {
        Ok(handover) => Ok(Json(Left::new(&call.node, handover))),
        Err(error @ LeaveError::WouldLose(_)) => {
            let help = "run it again when another member is here, or leave all the same: \
                        `knhk-mesh leave --force`";
            Err(Error::new("conflict", error, help))
        }
        Err(_) => Err(Stopped.into()),
    }
}

/// `POST /v1/retirements`
pub(crate) async fn retire(call: Call, body: Body) -> Answer<Retired> {
    let Retire { node, key } = body.json()?;
    let key = key.map(|file| key_file::load(&file)).transpose();
    let key = key.map_err(|error| Error::new("usage", error, "name a copy of operator.key"))?;
    let (id, author) = author(&call.node, &node).await?;
    let new = call.node.retire(id, key).await.map_err(|error| {
        let (code, help) = match error {
            RetireError::Stopped(stopped) => return stopped.into(),
            RetireError::Refused(NotRetired::Write(WriteError::Busy { .. })) => {
                let message = "this node cannot write yet, so it cannot retire a member";
                return Error::new("busy", message, "`knhk-mesh status` says what it waits for");
            }
            RetireError::Refused(NotRetired::Write(error)) => return error.into(),
            RetireError::Here(_) => ("conflict", "run `knhk-mesh leave` on that machine"),
            RetireError::Unknown(_) => ("not_found", "list the nodes with `knhk-mesh peers`"),
            RetireError::NoKey => (
                "no_admission_key",
                "a member that has failed stops counting for the quorum after an hour",
            ),
            RetireError::Version(_) => ("conflict", "upgrade these machines first"),
            RetireError::Refused(NotRetired::Full) => (
                "quota_exceeded",
                "use another inviter, and admit short-lived machines with `knhk-mesh invite \
                 --ephemeral`",
            ),
            _ => (
                "denied",
                "run the command on a machine that can invite, or name a copy of operator.key: \
                 --key FILE",
            ),
        };
        Error::new(code, error, help)
    })?;
    Ok(Json(Retired { author, new, majority_lost: call.node.has_lost_majority().await? }))
}

/// `GET /v1/authors/{name}`
pub(crate) async fn one(call: Call) -> Answer<Author> {
    let wanted = String::from_utf8_lossy(&call.rest("/v1/authors/")).into_owned();
    Ok(Json(author(&call.node, &wanted).await?.1))
}

/// The node that `text` names.
pub(crate) async fn find(node: &Mesh, text: &str) -> Result<NodeId, Error> {
    match node.find_node(text).await {
        Ok(id) => Ok(id),
        Err(error) => Err(not_found(node, error).await),
    }
}

async fn author(node: &Mesh, text: &str) -> Result<(NodeId, Author), Error> {
    let id = find(node, text).await?;
    let name = node.names().await?.remove(&id).unwrap_or_default();
    Ok((id, Author { name, node: id.to_string(), records: node.records_of(id).await? }))
}

/// The error for a text that names no node, or several. If an absent member has the name too, it
/// says how to free the name.
pub(crate) async fn not_found(node: &Mesh, error: FindError) -> Error {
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
        [one] => format!("{one} is absent. If it is"),
        _ => format!("{} of them are absent. If they are", absent.len()),
    };
    format!(
        "{who} gone for good, this frees the name and keeps the data; run it on a machine that can \
         invite:{}",
        lines.collect::<String>()
    )
}
