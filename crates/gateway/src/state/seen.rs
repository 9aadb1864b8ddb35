//! The agents that a node has seen, so that it can warn of a mistyped address. Mail to an unknown
//! agent is sent all the same, because the agent may start later.
//!
//! An agent has been seen if it was attached, made a request here, sent mail here, or read mail
//! from here.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knhk_mesh::identity::NodeId;
use knhk_mesh::{Address, MailState, Mesh};
use parking_lot::Mutex;
use tokio::time::Instant;

/// When this many agents are remembered, the set is cleared.
const MAX_SEEN: usize = 65_536;
/// The size and TTL of the cache of checks. A check scans every agent of the receiver's node, which
/// is too slow to do for each message.
const MAX_CHECKED: usize = 1_024;
const CHECK_CACHE_TTL: Duration = Duration::from_secs(1);

/// A less similar name, by the Jaro-Winkler measure, is that of another agent and no typing error.
const MIN_SIMILARITY: f64 = 0.8;

type Checked = BTreeMap<String, (Instant, Option<Unknown>)>;

#[derive(Debug, Default)]
pub(crate) struct SeenAgents {
    all: Mutex<BTreeSet<(NodeId, String)>>,
    checked: Mutex<Checked>,
}

/// An address at which no agent was seen.
#[derive(Clone, Debug)]
pub(crate) struct Unknown {
    pub(crate) warning: String,
    pub(crate) nearest: Option<String>,
}

impl SeenAgents {
    pub(crate) fn add(&self, node: NodeId, agent: &str) {
        let mut all = self.all.lock();
        if all.len() >= MAX_SEEN {
            all.clear();
        }
        all.insert((node, agent.into()));
    }

    /// Returns a warning if no agent was seen at `address`, which has resolved to `to`. `None` if
    /// one was, or if `mesh` cannot tell.
    pub(crate) async fn check(&self, mesh: &Mesh, address: &str, to: &Address) -> Option<Unknown> {
        let (agent, name) = address.rsplit_once('@')?;
        if name.starts_with("nearest:") || self.all.lock().contains(&(to.node, agent.into())) {
            return None;
        }
        let checked = || self.checked.lock();
        if let Some((at, cached)) = checked().get(address)
            && at.elapsed() < CHECK_CACHE_TTL
        {
            return cached.clone();
        }
        let unknown = self.look_up(mesh, agent, to.node, name).await;
        let mut checked = checked();
        if checked.len() >= MAX_CHECKED {
            checked.clear();
        }
        checked.insert(address.into(), (Instant::now(), unknown.clone()));
        unknown
    }

    async fn look_up(&self, mesh: &Mesh, agent: &str, node: NodeId, name: &str) -> Option<Unknown> {
        // Try the lookup of one agent first, which is cheaper than listing all.
        if mesh.find_agent(&format!("{agent}@{node}")).await.is_ok() {
            self.add(node, agent);
            return None;
        }
        let mut known_agents = mesh.agent_names(node).await.ok()??;
        let sent = mesh.sent().await.ok()?.into_iter();
        let read = sent.filter(|sent| sent.to == node && sent.state == MailState::Read);
        known_agents.extend(read.map(|sent| sent.to_agent));
        if known_agents.iter().any(|known| known == agent) {
            self.add(node, agent);
            return None;
        }
        let from_here = (node, String::new())..;
        known_agents.extend(
            self.all
                .lock()
                .range(from_here)
                .map_while(|(at, agent)| (*at == node).then(|| agent.clone())),
        );
        let nearest = nearest(agent, &known_agents).map(|agent| format!("{agent}@{name}"));
        let advice = match &nearest {
            Some(nearest) => format!("did you mean {nearest}?"),
            None => "`knhk-mesh agents` lists the agents.".into(),
        };
        let warning = format!(
            "no agent called {agent} has been seen at {name}; {advice} The message was sent, and \
             waits there for that agent."
        );
        Some(Unknown { warning, nearest })
    }
}

pub(crate) fn nearest<'a>(wrong: &str, names: &'a [String]) -> Option<&'a String> {
    let wrong = wrong.to_ascii_lowercase();
    let similarity = |name: &str| strsim::jaro_winkler(&wrong, &name.to_ascii_lowercase());
    let rated = names.iter().filter(|name| !name.is_empty()).map(|name| (similarity(name), name));
    let (similarity, name) = rated.max_by(|a, b| a.0.total_cmp(&b.0))?;
    (similarity >= MIN_SIMILARITY).then_some(name)
}
