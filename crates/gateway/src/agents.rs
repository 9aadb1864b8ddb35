//! Agents and their numbers: `/v1/agents` and `/v1/summaries/{key}`.

use std::borrow::Cow;
use std::collections::BTreeMap;

use axum::Json;
use knhk_mesh::{AgentError, AgentState, AggregateError, Filter, FoundAgent};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::operations::NAME;
use crate::routes::{Answer, Body, Call};

/// The most agents in one list.
const MAX_LISTED: usize = 10_000;

/// The agents that match.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Found {
    /// How many they are.
    pub total: u64,
    /// Some or all of them.
    pub agents: Vec<Agent>,
    /// How many nodes were asked.
    pub asked: usize,
    /// How many of these did not answer.
    pub unanswered: usize,
    /// How long the search took.
    pub took_us: u64,
}

/// An agent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Agent {
    /// Where to send messages: `name@node`.
    pub address: String,
    /// The id of its node.
    pub node: String,
    /// The region of its node.
    pub region: String,
    /// What it can do.
    pub skills: Vec<String>,
    /// Its state.
    #[schemars(with = "StateName")]
    pub state: AgentState,
    /// What it says about its work.
    pub note: String,
}

/// What an agent says about itself. Absent fields stay as they are, except for `ttl_ms`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Attach {
    /// What it can do. A change withdraws the numbers that it reported.
    #[schemars(length(max = 16), inner(pattern(NAME)))]
    pub skills: Option<Vec<String>>,
    /// Its state; `idle` at first.
    #[schemars(with = "Option<StateName>")]
    pub state: Option<AgentState>,
    /// What it says about its work, in up to 256 bytes.
    #[schemars(length(max = 256))]
    pub note: Option<String>,
    /// After this time, the agent is `asleep` until the next such request; never if absent.
    pub ttl_ms: Option<u64>,
}

/// The schema of an [`AgentState`].
pub(crate) enum StateName {}

impl JsonSchema for StateName {
    fn schema_name() -> Cow<'static, str> {
        "AgentState".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "type": "string", "enum": AgentState::ALL })
    }
}

/// `GET /v1/agents?skill=&state=&region=&limit=`
pub(crate) async fn find(Call { node, params, .. }: Call) -> Answer<Found> {
    let limit = params.limit.unwrap_or(Filter::default().limit).min(MAX_LISTED);
    let filter = Filter { skill: params.skill, state: params.state, region: params.region, limit };
    let start = tokio::time::Instant::now();
    let knhk_mesh::Found { total, agents, asked, unanswered } = node.find(filter).await?;
    let took_us = start.elapsed().as_micros() as u64;
    let agents = agents.into_iter().map(|FoundAgent { address, node, region, agent }| {
        let knhk_mesh::Agent { skills, state, note, .. } = agent;
        Agent { address, node: node.to_string(), region, skills, state, note }
    });
    Ok(Json(Found { total, agents: agents.collect(), asked, unanswered, took_us }))
}

/// What all agents report under a key.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Summary {
    /// The key.
    pub key: String,
    /// The totals of the mesh.
    #[serde(flatten)]
    pub mesh: Totals,
    /// The regions of which no node is included.
    pub lost_regions: Vec<String>,
    /// The totals of each region.
    pub regions: BTreeMap<String, Totals>,
}

/// The figures of the mesh or of a region. Most are null if no agent is included.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Totals {
    /// The number of agents that reported.
    pub count: u64,
    /// The sum.
    pub sum: Option<f64>,
    /// The weighted average.
    pub avg: Option<f64>,
    /// The least number.
    pub min: Option<f64>,
    /// The greatest number.
    pub max: Option<f64>,
    /// An estimate of the median.
    pub p50: Option<f64>,
    /// An estimate of the 90th percentile.
    pub p90: Option<f64>,
    /// An estimate of the 99th percentile.
    pub p99: Option<f64>,
    /// The share of the reporting nodes that is included, 0-1.
    pub coverage: f64,
    /// The time since the oldest of these confirmed its numbers.
    pub age_ms: u64,
}

impl Totals {
    fn of(totals: &knhk_mesh::Totals, key: &str) -> Self {
        let stats = totals.keys.get(key);
        Totals {
            count: stats.map_or(0, |stats| stats.count),
            sum: stats.map(|stats| stats.sum),
            avg: stats.map(|stats| stats.avg),
            min: stats.map(|stats| stats.min),
            max: stats.map(|stats| stats.max),
            p50: stats.map(|stats| stats.p50),
            p90: stats.map(|stats| stats.p90),
            p99: stats.map(|stats| stats.p99),
            coverage: totals.coverage(),
            age_ms: totals.age.as_millis() as u64,
        }
    }
}

fn key_of(call: &Call) -> String {
    String::from_utf8_lossy(&call.rest("/v1/summaries/")).into_owned()
}

/// `GET /v1/summaries/{key}`
pub(crate) async fn summary(call: Call) -> Answer<Summary> {
    let key = key_of(&call);
    let all = call.node.aggregate().await.map_err(|error| match error {
        AggregateError::NoLeaders => Error::new("no_leaders", error, "see `knhk-mesh leaders`"),
        AggregateError::NoMajority => Error::new("no_majority", error, "see `knhk-mesh leaders`"),
        AggregateError::Stopped(stopped) => stopped.into(),
    })?;
    // The nodes that are missing may have the key.
    if !all.mesh.keys.contains_key(&key) && all.mesh.nodes == all.mesh.expected_nodes {
        let keys = Vec::from_iter(all.mesh.keys.into_keys());
        let help = format!("a report takes three seconds to arrive; the keys are {keys:?}");
        return Err(Error::new("not_found", format!("no agent reports {key:?}"), &help));
    }
    let regions = all.regions.iter().map(|(name, totals)| (name.clone(), Totals::of(totals, &key)));
    Ok(Json(Summary {
        mesh: Totals::of(&all.mesh, &key),
        lost_regions: all.lost_regions().map(Into::into).collect(),
        regions: regions.collect(),
        key,
    }))
}

/// The number of an agent.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Report {
    /// The number.
    pub value: f64,
    /// Its weight in the average (default 1).
    #[schemars(range(min = 0))]
    pub weight: Option<f64>,
}

/// `PUT /v1/summaries/{key}?agent=`
pub(crate) async fn report(call: Call, body: Body) -> Answer<Report> {
    let report: Report = body.json()?;
    let weight = report.weight.unwrap_or(1.0);
    if (report.value * weight).is_infinite() {
        let message = "the product of the value and the weight is too large";
        return Err(Error::new("overflow", message, "report smaller numbers"));
    }
    call.node.report_weighted(&key_of(&call), report.value, weight)?;
    Ok(Json(report))
}

impl From<AgentError> for Error {
    fn from(error: AgentError) -> Self {
        match error {
            AgentError::NotAttached(_) => {
                Error::new("not_found", error, "attach it with `knhk-mesh attach NAME`")
            }
            AgentError::Taken(_) => Error::new("conflict", error, "see `knhk-mesh agents`"),
            AgentError::TooMany { .. } => Error::new("quota_exceeded", error, "use fewer of them"),
            _ => Error::usage(error),
        }
    }
}
