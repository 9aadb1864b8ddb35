//! `/v1/claims` and `/v1/leaders`. The client renews its claims itself, so they expire if it dies.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use knhk_mesh::identity::NodeId;
use knhk_mesh::leaders::{
    self, Action, ClaimError, ClaimInfo, ClaimState, FoundError, Obstacle, ObstacleKind,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::tasks::LEADER_ERRORS;
use crate::error::{Code, Error};
use crate::operation::{Call, JsonBody, Kind, Needs, operation};
use crate::types::key_schema;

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
    /// The fencing token, if the client holds the claim now.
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
    /// The fencing token of the holder.
    pub fence: u64,
    /// The time until the claim is free, unless it is renewed.
    pub left_ms: u64,
}

/// The voters of the mesh or of a region.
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

/// Starts a group of voters at this node.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(rename = "Found")]
pub struct Founding {
    /// Whether it replaces a group whose majority is gone.
    pub recover: bool,
    /// The absolute path of the operator's key, if the node does not hold it.
    pub key: Option<PathBuf>,
}

fn name_of(node: &NodeId, names: &Names) -> String {
    names.get(node).cloned().unwrap_or_else(|| node.short())
}

pub(super) fn describe(claim: ClaimInfo, names: &Names) -> Claim {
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
            ClaimError::MissingRight(missing) => return missing.into(),
            ClaimError::FetchingWrites => {
                return Error { message: error.to_string(), ..Error::catching_up() };
            }
            ClaimError::Invalid(_) => (Code::Usage, "choose another value"),
            ClaimError::Lost => (Code::Lost, "stop the work, and take the claim again"),
            ClaimError::Unavailable => {
                (Code::NoMajority, "`knhk-mesh leaders` shows which nodes have to be reachable")
            }
            ClaimError::Busy => (
                Code::Busy,
                "try again later, send fewer requests at once, or use the scope of a region, which \
                 has its own leader",
            ),
            ClaimError::Version(_) => (Code::Conflict, "upgrade these machines, or retire them"),
            ClaimError::NotRevocable => (
                Code::Denied,
                "run the command on an admin or on the machine that founded the mesh, or wait \
                 until the claim expires",
            ),
            ClaimError::NoRegionLeaders => (
                Code::Conflict,
                "nothing was added: start a member in this region that was invited without \
                 --no-lead, --ephemeral or --allow, or use the scope of the mesh",
            ),
            ClaimError::MissingWrites { .. } => (
                Code::Unavailable,
                "the claim was not taken: start or reconnect that node. To go on without its \
                 writes, run `knhk-mesh reopen NAME`",
            ),
            ClaimError::NoLeaders => {
                (Code::NoLeaders, "run `knhk-mesh leaders init` once, on one node")
            }
            _ => (
                Code::QuotaExceeded,
                "free claims with `knhk-mesh reopen`, keep them for less with --done-for, or use a \
                 queue",
            ),
        };
        Error::with_code(code, error, help)
    }
}

/// Converts `error`. If no leader answered, the message names the current cause.
pub(super) async fn explained(call: &Call, error: ClaimError) -> Error {
    if let ClaimError::MissingWrites { author, .. } = error {
        let name = name_of(&author, &call.node.labels().await.unwrap_or_default());
        let message = format!("an earlier holder at {name} has writes that have not arrived");
        return Error { message, ..error.into() }.with(&json!({ "missing_writes": name }));
    }

    match obstacle_behind(call, &error).await {
        Some(obstacle) => Error { message: obstacle.cause, help: obstacle.remedy, ..error.into() },
        None => error.into(),
    }
}

/// Like [`explained`], for a request about tasks.
pub(super) async fn explained_for_tasks(call: &Call, error: ClaimError) -> Error {
    match obstacle_behind(call, &error).await {
        Some(obstacle) => {
            Error { message: obstacle.cause_for_tasks(), help: obstacle.remedy, ..error.into() }
        }
        None => error.into(),
    }
}

/// Why no leader has answered, if that says more than `error`.
async fn obstacle_behind(call: &Call, error: &ClaimError) -> Option<Obstacle> {
    if !error.is_transient() || matches!(error, ClaimError::Busy | ClaimError::FetchingWrites) {
        return None;
    }

    let obstacle = call.node.claims_obstacle().await.ok()?;
    if obstacle.kind == ObstacleKind::NoLeaders { None } else { Some(obstacle) }
}

fn taken(claim: &Claim) -> Error {
    let Claim { name, holder, .. } = claim;
    let left = knhk_mesh::in_words(Duration::from_millis(claim.left_ms));
    let error = if claim.state == "done" {
        let message = format!("{name} was done by {holder}, and nobody gets it for another {left}");
        Error::with_code(Code::Done, message, "`knhk-mesh reopen NAME` frees it")
    } else {
        let message =
            format!("{name} is held by {holder} for another {left}, unless it is renewed");
        Error::with_code(
            Code::Taken,
            message,
            "take another task, or wait for this one with --wait",
        )
    };
    error.with(&json!(claim))
}

impl JsonBody for Act {}

operation! {
    /// Takes, renews or releases a claim, or marks it as done.
    ActOnClaim {
        route: post("/v1/claims/{*name}").in_scope().by_agent(),
        path: { name: Vec<u8> = key_schema() },
        query: {
            /// For how long `done` keeps the claim from others (default 30 days).
            done_for_ms: Option<u64> = json!({ "minimum": 1_000, "maximum": 31_536_000_000_u64 }),
        },
        body: { act: Act },
        answer: Acted,
        errors: [KeyLength, Taken, Done, Lost, QuotaExceeded, Unavailable; LEADER_ERRORS],
        needs: Needs::Right("claim:NAME", |op, may| may.require(knhk_mesh::Verb::Claim, &op.name)),
        handler: act_on_claim,
    }
}

fn name_of_claim(name: Vec<u8>) -> Result<String, Error> {
    let name = String::from_utf8(name).map_err(Error::usage)?;
    // The library refuses this too, but with an error that has another code.
    if name.len() > 255 {
        let message = "the name of a claim must have 1 to 255 bytes";
        return Err(Error::with_code(Code::KeyLength, message, "choose a shorter name"));
    }
    Ok(name)
}

/// Lets a take wait until the node has caught up. Clients count the lease from their request, and
/// discard a grant that has less than half of it left.
pub(super) async fn before_take(call: &Call, action: Action) -> Result<(), Error> {
    match action {
        Action::Take(ttl) => call.until_caught_up(ttl / 4).await,
        _ => Ok(()),
    }
}

async fn act_on_claim(wanted: ActOnClaim, call: Call) -> Result<Acted, Error> {
    let name = name_of_claim(wanted.name)?;
    let Act { action, nonce, ttl_ms } = wanted.act;
    let done_for = wanted.done_for_ms.map(Duration::from_millis);
    if wanted.done_for_ms.is_some_and(|ms| !(1_000..=31_536_000_000).contains(&ms)) {
        return Err(Error::usage("a claim can stay done from one second to 365 days"));
    }
    if ttl_ms == 0 && matches!(action, Verb::Take | Verb::Renew) {
        let message = "taking or renewing a claim needs ttl_ms, from one second to one day";
        return Err(Error::with_code(Code::Usage, message, "add \"ttl_ms\":30000 to the body"));
    }
    let action = match action {
        Verb::Take => Action::Take(Duration::from_millis(ttl_ms)),
        Verb::Renew => Action::Renew(Duration::from_millis(ttl_ms)),
        Verb::Release => Action::Release,
        Verb::Done => Action::Done,
    };
    before_take(&call, action).await?;
    let acted = match done_for {
        Some(time) if action == Action::Done => {
            call.node.mark_claim_done(&name, nonce, time).await.map(|()| None)
        }
        _ => call.node.act_on_claim(&name, nonce, action).await,
    };
    match acted {
        Err(ClaimError::Taken(by)) => Err(taken(&describe(*by, &*call.node.labels().await?))),
        Err(ClaimError::Lost) => {
            let message = "the claim has expired, or was not taken by this agent with this nonce";
            Err(Error { message: message.into(), ..ClaimError::Lost.into() })
        }
        Err(error) => Err(explained(&call, error).await),
        Ok(fence) => Ok(Acted { fence }),
    }
}

/// The result of reopening a claim.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Reopened {
    /// False if it was free already.
    pub reopened: bool,
    /// The fence of the frozen or denied node that still held it, and may still be working.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revoked_fence: Option<u64>,
}

operation! {
    /// Frees a claim that is done, whoever did it. On the socket of an admin, it also frees one
    /// that a frozen or denied node holds.
    ReopenClaim {
        route: delete("/v1/claims/{*name}").in_scope(),
        path: { name: Vec<u8> = key_schema() },
        answer: Reopened,
        errors: [KeyLength, Taken; LEADER_ERRORS],
        needs: Needs::Right("claim:NAME", |op, may| may.require(knhk_mesh::Verb::Claim, &op.name)),
        handler: reopen_claim,
    }
}

async fn reopen_claim(ReopenClaim { name }: ReopenClaim, call: Call) -> Result<Reopened, Error> {
    let name = name_of_claim(name)?;
    let held = match call.node.reopen_claim(&name).await {
        Ok(reopened) => return Ok(Reopened { reopened, revoked_fence: None }),
        Err(ClaimError::Taken(held)) => *held,
        Err(error) => return Err(explained(&call, error).await),
    };
    let is_excluded = call.node.is_excluded(held.node).await?;
    if is_excluded && call.may.socket().is_ok() {
        match call.node.revoke_claim(&name, held.fence).await {
            Ok(()) => return Ok(Reopened { reopened: true, revoked_fence: Some(held.fence) }),
            Err(ClaimError::NotRevocable | ClaimError::Taken(_)) => {}
            Err(error) => return Err(explained(&call, error).await),
        }
    }
    let help = match is_excluded {
        true => {
            "its holder is frozen or denied, so it expires; `knhk-mesh reopen` on an admin or \
                 on the machine that founded the mesh frees it at once"
        }
        false => "it is not done, so only its holder can free it",
    };
    Err(Error { help: help.into(), ..taken(&describe(held, &*call.node.labels().await?)) })
}

operation! {
    /// Lists the claims that are held or done.
    ListClaims {
        route: get("/v1/claims").in_scope().paged(),
        query: {
            /// The first characters of the names; without it, all claims.
            prefix: String,
            /// The most items of a page; without it, all. `Link` leads to the next page.
            limit: usize,
            /// The name after which the page begins.
            after: Option<String>,
        },
        answer: Vec<Claim>,
        errors: [NoMajority, NoLeaders],
        needs: Needs::Read(|op, may| may.readable(Kind::Claim).require_listing(&op.prefix)),
        handler: list_claims,
    }
}

async fn list_claims(wanted: ListClaims, call: Call) -> Result<Vec<Claim>, Error> {
    let ListClaims { prefix, limit, after } = wanted;
    let mut claims = match call.node.claims(&prefix).await {
        Ok(claims) => claims,
        Err(error) => return Err(explained(&call, error).await),
    };
    let readable = call.may.readable(Kind::Claim);
    claims.retain(|claim| readable.has(&claim.name));

    let claims =
        call.answer.page(claims, (limit, after.as_deref()), |claim| Vec::from(&*claim.name))?;
    let names = call.node.labels().await?;
    Ok(claims.into_iter().map(|claim| describe(claim, &names)).collect())
}

operation! {
    /// Lists the groups of voters.
    ListLeaders {
        route: get("/v1/leaders"),
        answer: Vec<Group>,
        errors: [],
        needs: Needs::Look,
        handler: list_leaders,
    }
}

async fn list_leaders(_: ListLeaders, call: Call) -> Result<Vec<Group>, Error> {
    let names = call.node.labels().await?;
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
    Ok(call.node.check_leaders().await.into_iter().map(describe).collect())
}

impl JsonBody for Founding {}

operation! {
    /// Starts a group of voters at this node.
    StartLeaders {
        route: post("/v1/leaders").in_scope(),
        body: { how: Founding },
        answer: Vec<Group>,
        errors: [Conflict],
        needs: Needs::Socket,
        handler: start_leaders,
    }
}

async fn start_leaders(
    StartLeaders { how }: StartLeaders,
    call: Call,
) -> Result<Vec<Group>, Error> {
    if !call.node.rights().is_all() {
        let message = "a member with limited rights never leads";
        return Err(Error::with_code(Code::Denied, message, "run the command on another node"));
    }
    let Founding { recover, key } = how;
    let key = super::admission::load_operator_key(key)?;
    let founded = match recover {
        true => call.node.recover_leaders(key.as_ref()).await,
        false => call.node.init_leaders(key.as_ref()).await,
    };
    founded.map_err(|error| {
        let (code, help) = match error {
            FoundError::Exists | FoundError::Works => {
                (Code::Conflict, "`knhk-mesh leaders` shows them")
            }
            FoundError::WorksElsewhere { .. } => (
                Code::Conflict,
                "nothing was changed. Check the network of this node; `knhk-mesh leaders` on that \
                 member shows the leader",
            ),
            FoundError::LogElsewhere { .. } => {
                (Code::Conflict, "nothing was changed. Run the command on that node")
            }
            FoundError::CopyNotFetched { .. } => {
                (Code::Failed, "nothing was changed. Try again, or run the command on that node")
            }
            FoundError::NoOperatorKey => (
                Code::Denied,
                "run the command on an admin, or name a copy of operator.key: --key FILE. From \
                 protocol version 8 on, a single voter and its learners can recover without either",
            ),
            FoundError::EpochTooHigh { .. } => (
                Code::Failed,
                "nothing was changed. Freeze that member, or stop it and move its leaders.* files \
                 away, and try again",
            ),
            FoundError::Retired => {
                (Code::Denied, "nothing was changed. Run the command on a member, or join again")
            }
            FoundError::MayNotLead => (Code::Denied, "run the command on another node"),
            _ => (Code::Failed, "check the node and its disk, and try again"),
        };
        Error::with_code(code, error, help)
    })?;
    list_leaders(ListLeaders::new(), call).await
}
