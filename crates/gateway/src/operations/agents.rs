//! Agents and their numbers: `/v1/agents`, `/v1/summaries/{key}` and `/v1/reports/{key}`.

use std::collections::BTreeMap;

use knhk_mesh::config::is_name;
use knhk_mesh::{
    AgentError, AgentState, AggregateError, Filter, FindError, FoundAgent, Mesh, Verb,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::task::JoinSet;

use crate::error::{Code, Error};
use crate::operation::{Call, JsonBody, Kind, Needs, operation};
pub use crate::types::Attach;
use crate::types::{NAME, StateName};

/// Limit on the agents in one answer.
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
    pub state: String,
    /// What it says about its work.
    pub note: String,
}

operation! {
    /// Lists the agents of the mesh that match.
    FindAgents {
        route: get("/v1/agents").paged(),
        query: {
            /// The skill of the agents to find.
            skill: Option<String>,
            /// The state of the agents to find.
            state: Option<AgentState>,
            /// The region of the agents to find.
            region: Option<String>,
            /// The most agents to list.
            limit: Option<usize>,
            /// The address after which the page begins, or nothing for the first page. Only with
            /// it are the agents sorted, and `Link` leads to the next page.
            after: Option<String>,
        },
        answer: Found,
        errors: [],
        needs: Needs::Look,
        handler: find_agents,
    }
}

async fn find_agents(wanted: FindAgents, call: Call) -> Result<Found, Error> {
    let FindAgents { skill, state, region, limit, after } = wanted;
    let skill = skill.map(|id| match super::exposed::skill_name(&id) {
        name if name.is_empty() || is_name(&id) => id,
        name => name,
    });
    let limit = limit.unwrap_or(Filter::default().limit).min(MAX_LISTED);
    // A search stops once it has enough agents, in no particular order. So paging has to fetch all
    // of them.
    let is_paged = after.is_some() && limit > 0;
    let readable = call.may.readable(Kind::Agent);
    let fetch_limit = if is_paged || !readable.is_all() { MAX_LISTED } else { limit };
    let filter = Filter { skill, state, region, limit: fetch_limit };
    let start = tokio::time::Instant::now();
    let knhk_mesh::Found { mut total, mut agents, asked, unanswered } =
        call.node.find(filter).await?;

    if !readable.is_all() {
        agents.retain(|found| readable.has(&found.agent.name));
        total = agents.len() as u64;
        agents.truncate(if is_paged { MAX_LISTED } else { limit });
    }

    let page = if is_paged { (limit, after.as_deref()) } else { (0, None) };
    let agents = call.answer.page(agents, page, |agent| Vec::from(&*agent.address))?;
    let took_us = start.elapsed().as_micros() as u64;
    let agents = agents.into_iter().map(|FoundAgent { address, node, region, agent }| {
        let knhk_mesh::Agent { skills, state, note, .. } = agent;
        Agent { address, node: node.to_string(), region, skills, state: state.name().into(), note }
    });
    Ok(Found { total, agents: agents.collect(), asked, unanswered, took_us })
}

/// Where an agent is.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Located {
    /// Where to send messages: `name@node`.
    pub address: String,
    /// The id of its node.
    pub node: String,
    /// Its state; null if it is not attached, but reads its inbox.
    #[schemars(with = "Option<StateName>")]
    pub state: Option<String>,
}

operation! {
    /// Finds the one agent with this name, or that at `agent@node`.
    GetAgent {
        route: get("/v1/agents/{name}"),
        path: { name: String = super::mail::address_schema() },
        answer: Located,
        errors: [Ambiguous],
        needs: Needs::Read(|op, may| may.readable(Kind::Agent).require(name_in(&op.name))),
        handler: get_agent,
    }
}

/// The agent in `agent@node`.
fn name_in(address: &str) -> &str {
    address.split_once('@').map_or(address, |(name, _)| name)
}

async fn get_agent(GetAgent { name }: GetAgent, call: Call) -> Result<Located, Error> {
    let (found, state) = call.node.find_agent(&name).await.map_err(|error| match error {
        FindError::UnknownAddress(_) => {
            let message = format!("no agent is called {name:?}");
            Error::with_code(Code::NotFound, message, "see `knhk-mesh agents`")
        }
        error => error.into(),
    })?;
    let node = found.node.to_string();
    let label = call.node.labels().await?.get(&found.node).cloned().unwrap_or_else(|| node.clone());
    Ok(Located {
        address: format!("{}@{label}", found.agent),
        node,
        state: state.map(|state| state.name().into()),
    })
}

impl JsonBody for Attach {}

operation! {
    /// Attaches an agent to the node, or updates and renews it.
    AttachAgent {
        route: put("/v1/agents/{name}"),
        path: { name: String = json!({ "pattern": NAME }) },
        query: {
            /// A number that tells this program from others which use the same name.
            program: Option<u64>,
        },
        body: { about: Attach },
        answer: Agent,
        errors: [Conflict, QuotaExceeded],
        needs: Needs::Right("own", |op, may| may.act().and(may.name(&op.name))),
        handler: attach_agent,
    }
}

async fn attach_agent(
    AttachAgent { name, program, about }: AttachAgent,
    call: Call,
) -> Result<Agent, Error> {
    let region = call.node.status().await?.region;
    Ok(describe(&call.node, call.host.attach(&name, program, about)?, region))
}

operation! {
    /// Detaches an agent. Its messages and claims stay.
    DetachAgent {
        route: delete("/v1/agents/{name}"),
        path: { name: String = json!({ "pattern": NAME }) },
        query: {
            /// The number with which this program attached it. The agent then stays if another
            /// program with a number has attached it too, and its `ttl_ms` is not over.
            program: Option<u64>,
        },
        answer: Agent,
        errors: [],
        needs: Needs::Right("own", |op, may| may.act().and(may.name(&op.name))),
        handler: detach_agent,
    }
}

async fn detach_agent(wanted: DetachAgent, call: Call) -> Result<Agent, Error> {
    let DetachAgent { name, program } = wanted;
    let region = call.node.status().await?.region;
    let detached = call.host.detach(&name, program).ok_or_else(|| {
        let message = format!("no client has attached an agent called {name:?} to this node");
        Error::with_code(Code::NotFound, message, "see `knhk-mesh agents`")
    })?;
    Ok(describe(&call.node, detached, region))
}

fn describe(node: &Mesh, agent: knhk_mesh::Agent, region: String) -> Agent {
    let knhk_mesh::Agent { name, skills, state, note } = agent;
    let address = format!("{name}@{}", node.name());
    Agent {
        address,
        node: node.node_id().to_string(),
        region,
        skills,
        state: state.name().into(),
        note,
    }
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

operation! {
    /// Returns the totals of what all agents report under a key.
    GetSummary {
        route: get("/v1/summaries/{key}"),
        path: { key: String },
        answer: Summary,
        errors: [NoLeaders, NoMajority],
        needs: Needs::Read(|op, may| may.readable(Kind::Report).require(&op.key)),
        handler: get_summary,
    }
}

async fn get_summary(GetSummary { key }: GetSummary, call: Call) -> Result<Summary, Error> {
    summary_of(&call, key).await
}

async fn summary_of(call: &Call, key: String) -> Result<Summary, Error> {
    let all = call.node.aggregate().await.map_err(|error| match error {
        AggregateError::NoLeaders => {
            Error::with_code(Code::NoLeaders, error, "see `knhk-mesh leaders`")
        }
        AggregateError::NoMajority => {
            Error::with_code(Code::NoMajority, error, "see `knhk-mesh leaders`")
        }
        AggregateError::Stopped(stopped) => stopped.into(),
    })?;
    // Only "not found" if every node has reported, because a missing one may have the key.
    if !all.mesh.keys.contains_key(&key) && all.mesh.nodes == all.mesh.expected_nodes {
        let readable = call.may.readable(Kind::Report);
        let keys: Vec<_> = all.mesh.keys.into_keys().filter(|it| readable.has(it)).collect();
        let help = format!("a report takes three seconds to arrive; the keys are {keys:?}");
        return Err(Error::with_code(Code::NotFound, format!("no agent reports {key:?}"), &help));
    }
    let regions = all.regions.iter().map(|(name, totals)| (name.clone(), Totals::of(totals, &key)));
    Ok(Summary {
        mesh: Totals::of(&all.mesh, &key),
        lost_regions: all.lost_regions().map(Into::into).collect(),
        regions: regions.collect(),
        key,
    })
}

/// The totals of a key, and what each node contributes to them.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Reports {
    /// The totals of the mesh and its regions.
    #[serde(flatten)]
    pub summary: Summary,
    /// The nodes that report the key, sorted by name.
    pub nodes: Vec<NodeReport>,
    /// The regions whose nodes are missing, because too few of their aggregators have answered.
    pub unlisted_regions: Vec<String>,
    /// Always empty.
    pub outdated: Vec<String>,
}

/// What the agents of one node report under a key.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct NodeReport {
    /// The name of the node.
    pub name: String,
    /// Its id.
    pub node: String,
    /// Its region.
    pub region: String,
    /// Its figures.
    #[serde(flatten)]
    pub totals: Totals,
}

operation! {
    /// Returns the totals of a key, and what each node reports under it.
    ListReports {
        route: get("/v1/reports/{key}"),
        path: { key: String },
        answer: Reports,
        errors: [NoLeaders, NoMajority],
        needs: Needs::Read(|op, may| may.readable(Kind::Report).require(&op.key)),
        handler: list_reports,
    }
}

async fn list_reports(ListReports { key }: ListReports, call: Call) -> Result<Reports, Error> {
    let summary = summary_of(&call, key.clone()).await?;
    let mut asked = JoinSet::new();
    for region in summary.regions.keys() {
        let (node, region, key) = (call.node.clone(), region.clone(), key.clone());
        asked.spawn(async move { (node.aggregate_by_node(&region, &key).await, region) });
    }

    let names = call.node.labels().await?;
    let mut nodes = Vec::new();
    let mut unlisted_regions = Vec::new();
    for (answer, region) in asked.join_all().await {
        let answer = answer?;
        let Some(listed) = answer.nodes else {
            unlisted_regions.push(region);
            continue;
        };
        for (id, totals) in listed {
            nodes.push(NodeReport {
                name: names.get(&id).cloned().unwrap_or_else(|| id.short()),
                node: id.to_string(),
                region: region.clone(),
                totals: Totals::of(&totals, &key),
            });
        }
    }

    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    unlisted_regions.sort_unstable();
    Ok(Reports { summary, nodes, unlisted_regions, outdated: Vec::new() })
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

impl JsonBody for Report {}

operation! {
    /// Sets the number that the node or an attached agent contributes.
    ReportNumber {
        route: put("/v1/summaries/{key}").by_agent(),
        path: { key: String = json!({ "pattern": NAME }) },
        body: { report: Report },
        answer: Report,
        errors: [Overflow, QuotaExceeded],
        needs: Needs::Right("report:KEY", |op, may| may.require(Verb::Report, &op.key)),
        handler: report,
    }
}

async fn report(ReportNumber { key, report }: ReportNumber, call: Call) -> Result<Report, Error> {
    let weight = report.weight.unwrap_or(1.0);
    if (report.value * weight).is_infinite() {
        let message = "the product of the value and the weight is too large";
        return Err(Error::with_code(Code::Overflow, message, "report smaller numbers"));
    }
    let agent = call.agent.as_deref();
    call.host.report(agent, &key, || call.node.report_weighted(&key, report.value, weight))?;
    Ok(report)
}

impl From<AgentError> for Error {
    fn from(error: AgentError) -> Self {
        match error {
            AgentError::NotAttached(_) => {
                Error::with_code(Code::NotFound, error, "attach it with `knhk-mesh attach NAME`")
            }
            AgentError::Taken(_) => {
                Error::with_code(Code::Conflict, error, "see `knhk-mesh agents`")
            }
            AgentError::TooMany { .. } => {
                Error::with_code(Code::QuotaExceeded, error, "use fewer of them")
            }
            AgentError::MissingRight(missing) => missing.into(),
            _ => Error::usage(error),
        }
    }
}
