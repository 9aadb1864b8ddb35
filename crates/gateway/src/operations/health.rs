//! What works at a node, as a part of `/v1/status`, and `/v1/ready` for probes.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::error::{Code, Error};
use crate::operation::{Call, Needs, operation};
use crate::types::Problem;

/// What works at a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Health {
    /// Whether the node is a member, is not behind its peers, and neither writes nor claims fail.
    pub ready: bool,
    /// Whether writes are acknowledged, as far as there is capacity for them.
    pub can_write: bool,
    /// `work`, `fail`, or `off` in a mesh without voters.
    pub claims: String,
    /// The members for which direct messages wait.
    pub undelivered: Vec<Undelivered>,
    /// The usage of each quota.
    pub quotas: Vec<Quota>,
    /// The pass and the certificates of the node, unless they never end.
    pub credentials: Vec<Credential>,
    /// Present while the node has the problem `overloaded`, which alone leaves it ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overload: Option<Overload>,
}

/// A node gets more work than it has CPU time for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Overload {
    /// How late it handles what it receives.
    pub behind_ms: u64,
    /// Whether it rate-limits its own writes and messages.
    pub limits_writes: bool,
    /// The number of those that wait for the rate limit.
    pub waiting_writes: usize,
    /// The number of received frames that it has left to repair since its start.
    pub dropped_frames: u64,
}

/// The direct messages that wait for one member.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Undelivered {
    /// The name of the member.
    pub to: String,
    /// The number of messages.
    pub messages: usize,
    /// Whether the member is here.
    pub here: bool,
}

/// A limited resource. When it is full, requests that need it are refused.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Quota {
    /// A name for programs, which does not change.
    pub name: String,
    /// How much is in use: bytes for `outbox`, `inbox`, `files`, `disk`, `tasks` and
    /// `finished_tasks`, and otherwise a number.
    pub used: usize,
    /// The limit, in the same unit.
    pub limit: usize,
}

/// A pass or a certificate that ends.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Credential {
    /// `pass`, `certificate` or `authority`.
    pub kind: String,
    /// When it ends, in milliseconds since 1970.
    pub until_ms: u64,
    /// The time until then; 0 if it has ended.
    pub left_s: u64,
}

impl From<&knhk_mesh::health::Health> for Health {
    fn from(health: &knhk_mesh::health::Health) -> Self {
        let undelivered = health.undelivered.iter().map(|one| Undelivered {
            to: one.name.clone(),
            messages: one.messages,
            here: one.is_here,
        });
        let quotas = health.quotas.iter().map(|one| Quota {
            name: one.kind.name().into(),
            used: one.used,
            limit: one.limit,
        });
        let credentials = health.credentials.iter().map(|one| Credential {
            kind: one.kind.name().into(),
            until_ms: one.until.0,
            left_s: one.left.as_secs(),
        });
        let overload = Overload {
            behind_ms: u64::try_from(health.load.behind.as_millis()).unwrap_or(u64::MAX),
            limits_writes: health.load.limits_writes,
            waiting_writes: health.load.waiting_writes,
            dropped_frames: health.load.dropped_frames,
        };
        Health {
            ready: health.is_ready(),
            can_write: health.can_write,
            claims: health.claims.name().into(),
            undelivered: undelivered.collect(),
            quotas: quotas.collect(),
            credentials: credentials.collect(),
            overload: health.load.is_overloaded.then_some(overload),
        }
    }
}

/// A node that is ready.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Ready {
    /// What works.
    #[serde(flatten)]
    pub health: Health,
    /// What is wrong or will be soon, but keeps neither writes nor claims from working.
    pub problems: Vec<Problem>,
}

operation! {
    /// Succeeds if the node is a member, has its data, and its writes and claims work.
    GetReady {
        route: get("/v1/ready"),
        answer: Ready,
        errors: [NotReady],
        needs: Needs::Look,
        handler: get_ready,
    }
}

async fn get_ready(_: GetReady, call: Call) -> Result<Ready, Error> {
    let health = call.node.health().await?;
    let problems: Vec<_> = health.problems.iter().map(Problem::from).collect();
    if health.is_ready() {
        return Ok(Ready { health: Health::from(&health), problems });
    }

    // The first problem may be one that does not keep the node unready.
    let cause = match (health.initial_sync(), problems.first()) {
        (Some(initial_sync), _) if health.can_write => initial_sync.to_string(),
        (_, Some(first)) => first.message.clone(),
        (_, None) => "the node has left the mesh".into(),
    };
    let error = Error::with_code(Code::NotReady, &cause, "`knhk-mesh status` shows all problems");
    Err(error.with(&json!({ "problems": problems })))
}
