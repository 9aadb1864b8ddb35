//! The tools that answer the question of a task, and throttle a queue.

use knhk_mesh::Verb;
use knhk_mesh_gateway::operations::SetThrottle;
use knhk_mesh_gateway::throttles::{Concurrency, Off, ThrottleChange};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::json;

use super::access::Needs;
use super::answer::Answer;
use super::tool::{Call, Tool};
use crate::control::worker::{self, SignalValue};

pub(super) fn tools() -> Vec<Tool> {
    let reply = "Answers the question of a task, which then runs again.";
    let throttle = "Limits how fast the tasks of a queue run, for all workers.";
    vec![
        Tool::new("task_reply", reply, task_reply)
            .needs(Needs::Reply)
            .non_destructive()
            .never_cancelled(),
        Tool::new("task_throttle", throttle, task_throttle)
            .needs(Needs::Right(Verb::Manage))
            .non_destructive()
            .idempotent(),
    ]
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Reply {
    queue: String,
    id: String,
    text: String,
    /// The `fence` that was shown with the question.
    fence: Option<u64>,
    /// The `signal` that was shown with it, if any.
    #[serde(default)]
    signal: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Throttle {
    queue: String,
    /// Such as 60/m, or off.
    rate: Option<String>,
    burst: Option<u32>,
    /// 0 pauses, -1 is off.
    concurrency: Option<i32>,
    #[serde(default)]
    lift_hold: bool,
}

async fn task_reply(Call { session, .. }: Call, reply: Reply) -> Answer {
    let Reply { queue, id, text, fence, signal } = reply;
    if !signal.is_empty() {
        let value = SignalValue::typed_by_a_person(text);
        worker::signal(&session.link, &queue, &id, signal, value).await?;
        return Ok(json!({ "replied": true }));
    }

    // Some clients fill each optional number with 0.
    let fence = fence.filter(|fence| *fence > 0);
    worker::reply(&session.link, &format!("{queue}/{id}"), fence, text).await?;
    Ok(json!({ "replied": true }))
}

async fn task_throttle(Call { session, .. }: Call, wanted: Throttle) -> Answer {
    let mut change = ThrottleChange::default();
    (change.rate, change.burst, change.lift_hold) = (wanted.rate, wanted.burst, wanted.lift_hold);
    let limit = |count| u32::try_from(count).map_or(Concurrency::Off(Off::Off), Concurrency::Limit);
    change.concurrency = wanted.concurrency.map(limit);
    Ok(json!(session.link.call_retrying(SetThrottle::new(wanted.queue, change)).await?))
}
