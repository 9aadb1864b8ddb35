//! `agents`, `attach`, `detach`, `report` and `aggregate`.

use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand, ValueEnum};
use knhk_mesh::AgentState;
use knhk_mesh_gateway::agents::{self, Found, Reports, Summary, Totals};
use knhk_mesh_gateway::exposed::{Listed, SERVER_SKILL};
use knhk_mesh_gateway::operations::{
    AttachAgent, DetachAgent, FindAgents, GetSummary, ListExposed, ListReports, ReportNumber,
};
use serde_json::{Value, json};

use super::{print_json, show, show_nothing, without_controls};
use crate::coding_agent::waking::CANNOT_BE_WOKEN;
use crate::control::link::Link;
use crate::failure::Failure;
use crate::flags::{ConnectionFlags, duration, millis};
use crate::output::table::table;
use crate::output::terminal::{escaped, escaped_json};
use crate::output::{eprint, stdout};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the agents of the whole mesh
    Agents(Agents),
    /// Attach an agent to this node, so that others find it
    ///
    /// For example: `knhk-mesh attach coder`. Repeat the command to update the agent.
    ///
    /// Prints its address. It stays until `detach`, or until the node stops. Other commands act in
    /// its name with --as.
    Attach(Attach),
    /// Detach an agent from this node; its messages and claims stay
    Detach(Detach),
    /// Set the number that this node or an agent adds to `aggregate`
    ///
    /// It counts until it is replaced or the node stops.
    Report(Report),
    /// Print the total of what all agents report
    ///
    /// For example: `knhk-mesh aggregate sum active_tasks`
    ///
    /// Coverage is the share of the reporting nodes that is included. Quantiles are estimates.
    Aggregate(Aggregate),
}

#[derive(Debug, Args)]
pub(crate) struct Agents {
    /// Only agents with this skill
    #[arg(long)]
    skill: Option<String>,
    /// Only agents in this state [default: all but gone]
    #[arg(long, value_parser = state())]
    state: Option<AgentState>,
    /// Only agents in this region
    #[arg(long, value_name = "NAME")]
    region: Option<String>,
    /// List at most this many, up to 10000; 0 only counts them
    #[arg(long, value_name = "N", default_value_t = 50)]
    limit: usize,
    #[command(flatten)]
    connection: ConnectionFlags,
}

#[derive(Debug, Args)]
pub(crate) struct Attach {
    /// Name of the agent
    name: String,
    /// A skill of the agent; can be repeated
    #[arg(long = "skill", value_name = "SKILL")]
    skills: Option<Vec<String>>,
    /// Its state [default: idle, or the one that it has]
    #[arg(long, value_parser = state())]
    state: Option<AgentState>,
    /// What it is doing
    #[arg(long, value_name = "TEXT")]
    note: Option<String>,
    /// Show it as asleep unless the command is repeated within this time
    #[arg(long, value_name = "D", value_parser = duration)]
    ttl: Option<Duration>,
    #[command(flatten)]
    connection: ConnectionFlags,
}

#[derive(Debug, Args)]
pub(crate) struct Detach {
    /// Name of the agent
    name: String,
    #[command(flatten)]
    connection: ConnectionFlags,
}

#[derive(Debug, Args)]
pub(crate) struct Report {
    /// The key, such as active_tasks
    key: String,
    /// The number
    #[arg(allow_negative_numbers = true, value_parser = finite)]
    value: f64,
    /// Its weight in the average [default: 1]
    #[arg(long, value_name = "W", value_parser = finite)]
    weight: Option<f64>,
    /// The attached agent whose number it is [default: the node itself]
    #[arg(long = "as", value_name = "AGENT")]
    as_agent: Option<String>,
    #[command(flatten)]
    connection: ConnectionFlags,
}

fn finite(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|x: &f64| x.is_finite()).ok_or("must be a number, such as 3 or 0.95")
}

#[derive(Debug, Args)]
pub(crate) struct Aggregate {
    /// What to print; JSON has all of these
    #[arg(value_enum)]
    function: Function,
    /// The key under which agents report
    key: String,
    /// Print a line for each region, or for each node with the greatest value first
    #[arg(long, value_parser = ["region", "node"])]
    by: Option<String>,
    #[command(flatten)]
    connection: ConnectionFlags,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Function {
    Sum,
    Avg,
    Min,
    Max,
    P50,
    P90,
    P99,
    Count,
}

pub(crate) async fn run(command: Command, json: bool) -> Result<(), Failure> {
    match command {
        Command::Agents(Agents { skill, state, region, limit, connection }) => {
            let find = FindAgents::new().skill(skill).state(state).region(region).limit(limit);
            find_agents(&Link::to(&connection)?, find, json).await
        }
        Command::Attach(Attach { name, skills, state, note, ttl, connection }) => {
            let about = agents::Attach { skills, state, note, ttl_ms: ttl.map(millis) };
            let attach = AttachAgent::new(name, about);
            show(&Link::to(&connection)?, attach, json, |agent| agent.address + "\n").await
        }
        Command::Detach(Detach { name, connection }) => {
            show_nothing(&Link::to(&connection)?, DetachAgent::new(name), json).await
        }
        Command::Report(Report { key, value, weight, as_agent, connection }) => {
            let report = ReportNumber::new(key, agents::Report { value, weight });
            show_nothing(&Link::to(&connection)?.for_agent(as_agent), report, json).await
        }
        Command::Aggregate(aggregate) if aggregate.by.as_deref() == Some("node") => {
            let list = ListReports::new(&aggregate.key);
            show(&Link::to(&aggregate.connection)?, list, json, |all| aggregate.by_node(all)).await
        }
        Command::Aggregate(aggregate) => {
            let get = GetSummary::new(&aggregate.key);
            show(&Link::to(&aggregate.connection)?, get, json, |summary| aggregate.text(&summary))
                .await
        }
    }
}

/// Prints the agents, and the load of those that are exposed servers.
async fn find_agents(link: &Link, find: FindAgents, json: bool) -> Result<(), Failure> {
    let answer = link.json(find).await?;
    let (found, mut servers) = (without_controls::<Found>(&answer)?, Vec::new());
    // The load is optional: the list takes as long as the slowest node of a server.
    if found.agents.iter().any(|agent| agent.skills.iter().any(|skill| skill == SERVER_SKILL))
        && let Ok(listed) = link.json(ListExposed::new()).await
    {
        servers = without_controls::<Vec<Listed>>(&listed)?;
        servers.retain(|server| found.agents.iter().any(|agent| agent.address == server.address));
    }
    if !json {
        return stdout::print(&(list(found) + &list_servers(&servers)));
    } else if servers.is_empty() {
        return print_json(&answer);
    }
    let mut all: Value = answer.text().parse().map_err(|why| Failure::other_version(&why))?;
    for agent in all["agents"].as_array_mut().into_iter().flatten() {
        if let Some(server) = servers.iter().find(|server| agent["address"] == server.address) {
            agent["load"] = json!(server.load);
        }
    }
    stdout::print_line(&escaped_json(&all.to_string()))
}

fn list_servers(servers: &[Listed]) -> String {
    let row = |Listed { address, limited, load, .. }: &Listed| {
        let state = match load {
            None => "unknown",
            Some(load) if load.down => "down",
            Some(load) if load.suspect.is_some() => "suspect",
            Some(_) => "up",
        };
        let [open, calls, failures] = load.map_or_else(Default::default, |load| {
            let slots = load.concurrency.map(|slots| format!(" of {slots}")).unwrap_or_default();
            [format!("{}{slots}", load.open), load.calls.to_string(), load.failures.to_string()]
        });
        let member = if *limited { ", limited member" } else { "" };
        [address.clone(), format!("{state}{member}"), open, calls, failures]
    };
    if servers.is_empty() {
        return String::new();
    }

    let titles = ["server", "state", "open", "calls", "failures"];
    let mut text = format!("\n{}", table(titles, servers.iter().map(row)));
    for server in servers {
        if let Some(why) = server.load.and_then(|load| load.suspect) {
            text += &format!("{} is suspect: {why}\n", escaped(&server.address));
        }
    }
    text
}

fn state() -> impl TypedValueParser<Value = AgentState> {
    PossibleValuesParser::new(AgentState::ALL.map(AgentState::name)).try_map(|name| {
        AgentState::ALL.into_iter().find(|state| state.name() == name).ok_or("no such state")
    })
}

impl Aggregate {
    fn number(&self, totals: &Totals) -> Option<f64> {
        match self.function {
            Function::Sum => totals.sum,
            Function::Avg => totals.avg,
            Function::Min => totals.min,
            Function::Max => totals.max,
            Function::P50 => totals.p50,
            Function::P90 => totals.p90,
            Function::P99 => totals.p99,
            Function::Count => Some(totals.count as f64),
        }
    }

    fn value(&self, totals: &Totals) -> String {
        self.number(totals).map_or("-".into(), |value| value.to_string())
    }

    /// Returns a table of the nodes. The regions that it lacks go to standard error.
    fn by_node(&self, reports: Reports) -> String {
        let Reports { summary, mut nodes, unlisted_regions, .. } = reports;
        for region in unlisted_regions {
            eprint(&format!(
                "(the nodes of {region} are missing, because too few of its voters have answered: \
                 see `knhk-mesh leaders`)\n"
            ));
        }

        nodes.sort_by(|a, b| {
            let [a, b] = [a, b].map(|node| self.number(&node.totals).unwrap_or(f64::MIN));
            b.total_cmp(&a)
        });
        let all = ("all".to_owned(), String::new(), summary.mesh);
        let rows = nodes.into_iter().map(|node| (node.name, node.region, node.totals)).chain([all]);
        let rows = rows.map(|(name, region, totals)| {
            [name, region, self.value(&totals), totals.count.to_string()]
        });
        table(["node", "region", "value", "agents"], rows)
    }

    /// Returns the value alone, so that scripts can use it. Coverage and age go to standard error.
    fn text(&self, summary: &Summary) -> String {
        let row = |name: &str, totals: &Totals| {
            let coverage = format!("{} %", (totals.coverage * 1_000.0).floor() / 10.0);
            let age = format!("{:.1} s", totals.age_ms as f64 / 1_000.0);
            let age = if totals.coverage > 0.0 { age } else { "lost".into() };
            [escaped(name), self.value(totals), totals.count.to_string(), coverage, age]
        };
        let all = row("all", &summary.mesh);
        if self.by.is_some() {
            let regions = summary.regions.iter().map(|(name, totals)| row(name, totals));
            return table(["region", "value", "agents", "coverage", "age"], regions.chain([all]));
        }
        let [_, value, agents, coverage, age] = all;
        let lost: String =
            summary.lost_regions.iter().map(|name| format!(", {name} is lost")).collect();
        eprint(&format!("(agents {agents}, coverage {coverage}, age {age}{lost})\n"));
        value + "\n"
    }
}

fn list(Found { total, agents, unanswered, .. }: Found) -> String {
    let listed = agents.len() as u64;
    if agents.iter().any(|agent| agent.note.starts_with(CANNOT_BE_WOKEN)) && stdout::is_terminal() {
        eprint(
            "(an agent that cannot be woken sees its messages only at its next tool call; \
             `knhk-mesh setup` adds the hooks that wake Claude Code and Codex at their prompt)\n",
        );
    }
    let rows = agents.into_iter().map(|agent| {
        [agent.address, agent.state, agent.region, agent.skills.join(","), agent.note]
    });
    let mut text = match listed {
        0 => format!("{total} agents\n"),
        _ => table(["agent", "state", "region", "skills", "note"], rows),
    };
    if (1..total).contains(&listed) {
        text += &format!("{listed} of {total} agents\n");
    }
    if unanswered > 0 {
        text += &format!("{unanswered} nodes did not answer\n");
    }
    text
}
