//! `/v1/throttles`: how fast the tasks of a queue are handed out.

use knhk_mesh::tasks::{self, Rate};
use knhk_mesh::{Verb, parse_duration};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::queues::{Queue, read_queue};
use super::tasks::{LEADER_ERRORS, with_advice};
use crate::error::Error;
use crate::operation::{Call, JsonBody, Needs, operation};
use crate::types::NAME;

const RATE: &str = "^(off|[1-9][0-9]{0,8}/([smhd]|[1-9][0-9]?[sm]))$";

/// The limits of a queue, for all its workers together.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Throttle {
    /// How many tokens come in which time, such as `60/m`. An attempt takes the weight of its task.
    pub rate: Option<String>,
    /// How many tokens are saved up.
    pub burst: Option<u32>,
    /// How many attempts run at a time. With 0, the queue is paused.
    pub concurrency: Option<u32>,
}

impl Throttle {
    pub(super) fn of(throttle: tasks::Throttle) -> Option<Self> {
        let tasks::Throttle { rate, concurrency, .. } = throttle;
        let burst = rate.map(|rate| rate.burst);
        (throttle != tasks::Throttle::default()).then(|| Throttle {
            rate: rate.map(|rate| rate.to_string()),
            burst,
            concurrency,
        })
    }
}

/// A worker has told the whole queue to retry later.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Hold {
    /// The name of its node, or `agent@node`.
    pub worker: String,
    /// The time until the queue goes on.
    pub left_ms: u64,
}

/// The word that removes a limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Off {
    /// There is no limit.
    Off,
}

/// How many attempts run at a time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "the concurrency must be a number from 0, or \"off\"")]
pub enum Concurrency {
    /// So many. 0 pauses the queue.
    Limit(#[schemars(range(max = u32::MAX))] u32),
    /// Any number.
    Off(Off),
}

/// New limits. What is left out stays as it is.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct ThrottleChange {
    /// Such as `60/m`, `5/s` or `100/10s`, or `off`.
    #[schemars(pattern(RATE))]
    pub rate: Option<String>,
    /// How many tokens of the rate are saved up. A new rate has 1, which spaces attempts evenly.
    #[schemars(range(min = 1, max = u32::MAX))]
    pub burst: Option<u32>,
    /// How many attempts run at a time, or `off`.
    pub concurrency: Option<Concurrency>,
    /// Ends the hold that a worker has put on the queue, and forgives the debt of a heavy task.
    pub lift_hold: bool,
}

impl JsonBody for ThrottleChange {}

operation! {
    /// Changes the throttle of a queue, which stays while the queue is empty.
    SetThrottle {
        route: put("/v1/throttles/{name}").in_scope().by_agent(),
        path: { name: String = json!({ "pattern": NAME }) },
        body: { change: ThrottleChange },
        answer: Queue,
        errors: [; LEADER_ERRORS],
        needs: Needs::Right("manage:QUEUE", |op, may| may.require(Verb::Manage, &op.name)),
        handler: set_throttle,
    }
}

fn parse_rate(text: &str) -> Result<Option<Rate>, Error> {
    let parse = || {
        let (tokens, period) = text.split_once('/')?;
        let one = if period.trim().starts_with(char::is_alphabetic) { "1" } else { "" };
        let period = parse_duration(&format!("{one}{}", period.trim())).ok()?;
        Some(Rate::new(tokens.trim().parse().ok()?, period))
    };
    let malformed = || {
        let message = "a rate must be a whole number per period, or `off`";
        Error::with_code(crate::Code::Usage, message, "write it like 60/m, 5/s or 1/10s")
    };
    if text.trim().eq_ignore_ascii_case("off") {
        Ok(None)
    } else {
        parse().map(Some).ok_or_else(malformed)
    }
}

async fn set_throttle(
    SetThrottle { name, change }: SetThrottle,
    call: Call,
) -> Result<Queue, Error> {
    let ThrottleChange { rate, burst, concurrency, lift_hold } = change;
    let queue = call.node.queue(&name);
    let mut change = tasks::ThrottleChange::default();
    change.rate = rate.as_deref().map(parse_rate).transpose()?;
    change.burst = burst;
    change.concurrency = concurrency.map(|concurrency| match concurrency {
        Concurrency::Limit(limit) => Some(limit),
        Concurrency::Off(_) => None,
    });

    // A change without an effect needs neither a right of the node nor a commit.
    let old = with_advice(&call, queue.obstacles().await).await?.throttle;
    if change.applied_to(old) != Some(old) {
        with_advice(&call, queue.change_throttle(change).await).await?;
    }
    if lift_hold {
        with_advice(&call, queue.lift_hold().await).await?;
    }
    read_queue(&call, name).await
}
