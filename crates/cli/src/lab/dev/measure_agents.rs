//! Measures what reaches the agents: messages to all of them, the sum of what they report, and
//! searches among them.

use std::time::Duration;

use knhk_mesh::identity::Scope;
use knhk_mesh::{AgentState, Filter, Mesh};
use knhk_mesh_core::rng::Rng;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::LOST_AFTER;
use super::agents::{Agents, RECEIVED, SKILLS, TOPIC};
use super::measure::of_scope;
use super::plan::Plan;
use super::report::{Times, progress, progress_bar, summarise};
use super::swarm::{Swarm, stopped};
use crate::failure::Failure;

/// The number of searches of each kind.
const SEARCHES: usize = 21;

/// The figures of a run with agents; the field names are part of the command's interface.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub(crate) struct AgentFigures {
    /// From the start until the totals of a hierarchy covered all nodes.
    pub(super) ready_ms: u64,
    /// The least number of agents whose own subscription received a message.
    pub(super) delivered: usize,
    /// From the call of `publish` to the last agent.
    pub(super) last_agent_ms: Times,
    /// The messages that did not reach all agents in time.
    #[serde(skip)]
    pub(super) lost: u32,
    /// Counting the idle agents with a skill, for which no node is asked.
    pub(super) find_index_ms: Times,
    /// Listing 100 of them in a random region.
    pub(super) find_asking_ms: Times,
    /// The sum of the messages that the agents say they have received.
    pub(super) summary: Option<Summary>,
}

#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub(super) struct Summary {
    pub(super) sum: f64,
    pub(super) expected: usize,
    pub(super) coverage: f64,
    pub(super) age_ms: u64,
}

pub(super) async fn measured(
    plan: &Plan,
    agents: &Agents,
    swarm: &Swarm,
    rng: &mut Rng,
    messages: u32,
    end: Instant,
) -> Result<AgentFigures, Failure> {
    let shape = &plan.shape;
    let nodes = swarm.nodes.running();
    let mut any_node = || &nodes[rng.below(nodes.len() as u32) as usize];
    let mut times = Vec::new();
    let mut delivered = Vec::new();
    for number in (1..=messages).take_while(|_| Instant::now() < end) {
        progress(&format!("message {number} of {messages} to all agents"));
        let (at, author) = any_node();
        let author = of_scope(author.clone(), agents.scope);
        let is_reached =
            |i: &usize| agents.scope == Scope::Mesh || shape.region(*i) == shape.region(*at);
        let receivers = (0..nodes.len()).filter(is_reached).map(|i| shape.agents_of(i).len()).sum();
        let publish = author.publish(TOPIC, number.to_string());
        let give_up = end.min(Instant::now() + LOST_AFTER);
        let (count, time) = agents.tracker.measure(number, receivers, publish, give_up).await?;
        delivered.push(count);
        times.extend(time);
    }
    let mut summary = None;
    if shape.leaders() > 0 {
        let give_up = end.min(Instant::now() + LOST_AFTER);
        summary = settled(&any_node().1, delivered.iter().sum(), give_up).await;
    }
    let mut searches = [Vec::new(), Vec::new()];
    for i in (0..2 * SEARCHES).take_while(|_| Instant::now() < end) {
        let asks = i >= SEARCHES;
        let filter = Filter {
            skill: Some(SKILLS[i % SKILLS.len()].into()),
            state: Some(AgentState::Idle),
            region: asks.then(|| shape.region(any_node().0).into()),
            limit: if asks { 100 } else { 0 },
        };
        let start = Instant::now();
        any_node().1.find(filter).await.map_err(|e| stopped(&e))?;
        searches[usize::from(asks)].push(start.elapsed());
    }
    let [find_index_ms, find_asking_ms] =
        searches.map(|mut times| summarise(&mut times, plan.interval).0);
    Ok(AgentFigures {
        ready_ms: 0,
        delivered: delivered.into_iter().min().unwrap_or(0),
        lost: messages - times.len() as u32,
        last_agent_ms: summarise(&mut times, plan.interval).0,
        find_index_ms,
        find_asking_ms,
        summary,
    })
}

/// The totals at `node` as soon as they are complete, or at `give_up`.
pub(super) async fn settled(node: &Mesh, expected: usize, give_up: Instant) -> Option<Summary> {
    loop {
        let all = node.aggregate().await.unwrap_or_default().mesh;
        progress_bar(all.nodes as usize, all.expected_nodes as usize, "nodes are in the totals");
        let summary = all.keys.get(RECEIVED).map(|stats| Summary {
            sum: stats.sum,
            expected,
            coverage: all.coverage(),
            age_ms: all.age.as_millis() as u64,
        });
        if summary.is_some_and(|s| s.sum == expected as f64 && s.coverage == 1.0)
            || Instant::now() >= give_up
        {
            return summary;
        }
        sleep(Duration::from_millis(200)).await;
    }
}
