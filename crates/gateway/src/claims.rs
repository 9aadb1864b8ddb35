//! `/v1/claims` and `/v1/leaders`. The client renews its claims itself, so they expire if it dies.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use axum::Json;
use knhk_mesh::identity::NodeId;
use knhk_mesh::key_file;
use knhk_mesh::leaders::{
    self, Action, ClaimError, ClaimInfo, ClaimState, FoundError, ObstacleKind,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::error::Error;
use crate::routes::{Answer, Body, Call};

type Names = BTreeMap<NodeId, String>;

/// What to do with a claim.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Verb {
    /// Gets the claim.
    Take,
    /// Keeps it.
    Renew,
    /// Frees it.
    Release,
    /// Marks it as done.
    Done,
}

/// A request about one claim. It can be repeated.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("anyOf" = [
    { "properties": { "action": { "enum": ["release", "done"] } } },
    {
        "required": ["ttl_ms"],
        "properties": { "ttl_ms": { "minimum": 1_000, "maximum": 86_400_000 } },
    },
]))]
pub struct Act {
    /// What to do.
    pub action: Verb,
    /// A random number that identifies the holder, the same in all its requests.
    pub nonce: u64,
    /// For how long to take or renew the claim.
    #[serde(default)]
    pub ttl_ms: u64,
}

/// The answer to a request about a claim.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Acted {
    /// The fence, if the client holds the claim now.
    pub fence: Option<u64>,
}

/// A claim that is held or done.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Claim {
    /// Its name.
    pub name: String,
    /// `held` or `done`.
    pub state: String,
    /// The name of the holder's node, or `agent@node`.
    pub holder: String,
    /// The id of that node.
    pub node: String,
    /// The fence of the holder.
    pub fence: u64,
    /// The time until the claim is free, unless it is renewed.
    pub left_ms: u64,
}

/// The leaders of the mesh or of a region.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Group {
    /// The region; null for the mesh.
    pub region: Option<String>,
    /// It rises with each recovery.
    pub epoch: u16,
    /// It rises with each election.
    pub term: u64,
    /// The name of the leader; null if none with a majority answers.
    pub leader: Option<String>,
    /// The names of the voters.
    pub voters: Vec<String>,
    /// Those that do not answer the leader.
    pub silent: Vec<String>,
}

/// Starts a group of leaders at this node.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Found {
    /// Whether it replaces a group whose majority is gone.
    pub recover: bool,
    /// The absolute path of the operator's key, if the node does not hold it.
    pub key: Option<PathBuf>,
}

fn name_of(node: &NodeId, names: &Names) -> String {
    names.get(node).cloned().unwrap_or_else(|| node.short())
}

pub(crate) fn describe(claim: ClaimInfo, names: &Names) -> Claim {
    let node = name_of(&claim.node, names);
    Claim {
        name: claim.name,
        state: if claim.state == ClaimState::Done { "done" } else { "held" }.into(),
        holder: if claim.agent.is_empty() { node } else { format!("{}@{node}", claim.agent) },
        node: claim.node.to_string(),
        fence: claim.fence,
        left_ms: claim.left.as_millis() as u64,
    }
}

impl From<ClaimError> for Error {
    fn from(error: ClaimError) -> Self {
        let (code, help) = match error {
            ClaimError::Stopped(stopped) => return stopped.into(),
            ClaimError::Invalid(_) => ("usage", "choose another value"),
            ClaimError::Lost => ("lost", "stop the work, and take the claim again"),
            ClaimError::Unavailable => {
                ("no_majority", "`knhk-mesh leaders` shows which nodes have to be reachable")
            }
            ClaimError::NoLeaders => {
                ("no_leaders", "run `knhk-mesh leaders init` once, on one node")
            }
            _ => ("quota_exceeded", "wait until claims expire, and free claims that need not stay"),
        };
        Error::new(code, error, help)
    }
}

/// The error of a request that has just failed, with the reason why no leader answered.
async fn explained(call: &Call, error: ClaimError) -> Error {
    let is_stopped = matches!(error, ClaimError::Unavailable | ClaimError::NoLeaders);
    let plain = Error::from(error);
    if is_stopped
        && let Ok(obstacle) = call.node.claims_obstacle().await
        && obstacle.kind != ObstacleKind::NoLeaders
    {
        return Error { message: obstacle.cause, help: obstacle.remedy, ..plain };
    }
    plain
}

fn taken(claim: &Claim) -> Error {
    let Claim { name, holder, .. } = claim;
    let left = knhk_mesh::in_words(Duration::from_millis(claim.left_ms));
    let error = if claim.state == "done" {
        let message = format!("{name} was done by {holder}, and nobody gets it for another {left}");
        Error::new("done", message, "use another name to do the work again")
    } else {
        let message =
            format!("{name} is held by {holder} for another {left}, unless it is renewed");
        Error::new("taken", message, "take another task, or wait for this one with --wait")
    };
    error.with(&json!(claim))
}

/// `POST /v1/claims/{name}`.
pub(crate) async fn act(call: Call, body: Body) -> Answer<Acted> {
    let name = String::from_utf8(call.rest("/v1/claims/")).map_err(Error::usage)?;
    if name.len() > 255 {
        let message = "the name of a claim has 1 to 255 bytes";
        return Err(Error::new("key_length", message, "choose a shorter name"));
    }
    let Act { action, nonce, ttl_ms } = body.json()?;
    let action = match action {
        Verb::Take => Action::Take(Duration::from_millis(ttl_ms)),
        Verb::Renew => Action::Renew(Duration::from_millis(ttl_ms)),
        Verb::Release => Action::Release,
        Verb::Done => Action::Done,
    };
    match call.node.act_on_claim(&name, nonce, action).await {
        Err(ClaimError::Taken(by)) => Err(taken(&describe(*by, &call.node.names().await?))),
        Err(error) => Err(explained(&call, error).await),
        Ok(fence) => Ok(Json(Acted { fence })),
    }
}

/// `GET /v1/claims?prefix=`.
pub(crate) async fn list(call: Call) -> Answer<Vec<Claim>> {
    let claims = match call.node.claims(call.prefix()).await {
        Ok(claims) => claims,
        Err(error) => return Err(explained(&call, error).await),
    };
    let names = call.node.names().await?;
    Ok(Json(claims.into_iter().map(|claim| describe(claim, &names)).collect()))
}

/// `GET /v1/leaders`.
pub(crate) async fn groups(call: Call) -> Answer<Vec<Group>> {
    let names = call.node.names().await?;
    let sorted = |nodes: &[NodeId]| {
        let mut all: Vec<String> = nodes.iter().map(|node| name_of(node, &names)).collect();
        all.sort_unstable();
        all
    };
    let describe = |(group, silent): (leaders::Group, Option<Vec<NodeId>>)| Group {
        leader: silent.is_some().then(|| name_of(&group.leader, &names)),
        voters: sorted(&group.voters),
        silent: sorted(&silent.unwrap_or_default()),
        region: group.region,
        epoch: group.epoch,
        term: group.term,
    };
    Ok(Json(call.node.check_leaders().await.into_iter().map(describe).collect()))
}

/// `POST /v1/leaders`.
pub(crate) async fn found(call: Call, body: Body) -> Answer<Vec<Group>> {
    let Found { recover, key } = body.json()?;
    let key = key.map(|file| key_file::load(&file)).transpose();
    let key = key.map_err(|error| Error::new("usage", error, "name a copy of operator.key"))?;
    let founded = match recover {
        true => call.node.recover_leaders(key.as_ref()).await,
        false => call.node.init_leaders(key.as_ref()).await,
    };
    founded.map_err(|error| {
        let (code, help) = match error {
            FoundError::Exists | FoundError::Works => {
                ("conflict", "`knhk-mesh leaders` shows them")
            }
            FoundError::WorksElsewhere { .. } => (
                "conflict",
                "nothing was changed. Check the network of this node; `knhk-mesh leaders` on that \
                 member shows the leader",
            ),
            FoundError::NoOperatorKey => ("denied", "name a copy of operator.key: --key FILE"),
            FoundError::MayNotLead => ("denied", "run the command on another node"),
            _ => ("failed", "check the node and its disk, and try again"),
        };
        Error::new(code, error, help)
    })?;
    groups(call).await
}
