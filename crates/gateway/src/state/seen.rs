//! The agents that a node has seen, so that it can warn of a mistyped address. Mail to an unknown
//! agent is sent all the same, because the agent may start later.
//!
//! An agent has been seen if it was attached, made a request here, sent mail here, or read mail
//! from here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use knhk_mesh::identity::NodeId;
use knhk_mesh::{Address, MailState, Mesh};
use tokio::time::Instant;

/// The most agents that are remembered. With more, the memory starts again.
const MAX_SEEN: usize = 65_536;
/// The most addresses whose check is remembered, and for how long. A check looks at every agent of
/// the receiver's node, which is too much for each message.
const MAX_CHECKED: usize = 1_024;
const CHECK_EVERY: Duration = Duration::from_secs(1);

type Checked = BTreeMap<String, (Instant, Option<Unknown>)>;

#[derive(Debug, Default)]
pub(crate) struct Seen {
    all: Mutex<BTreeSet<(NodeId, String)>>,
    checked: Mutex<Checked>,
}

/// An address at which no agent was seen.
#[derive(Clone, Debug)]
pub(crate) struct Unknown {
    pub(crate) warning: String,
    pub(crate) nearest: Option<String>,
}

impl Seen {
    fn all(&self) -> MutexGuard<'_, BTreeSet<(NodeId, String)>> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn add(&self, node: NodeId, agent: &str) {
        let mut all = self.all();
        if all.len() >= MAX_SEEN {
            all.clear();
        }
        all.insert((node, agent.into()));
    }

    /// `None` if `mesh` has seen the agent at `address`, which means `to`, or cannot tell.
    pub(crate) async fn check(&self, mesh: &Mesh, address: &str, to: &Address) -> Option<Unknown> {
        let (agent, name) = address.rsplit_once('@')?;
        if name.starts_with("nearest:") || self.all().contains(&(to.node, agent.into())) {
            return None;
        }
        let checked = || self.checked.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, it)) = checked().get(address).filter(|it| it.0.elapsed() < CHECK_EVERY) {
            return it.clone();
        }
        let unknown = self.look(mesh, agent, to.node, name).await;
        let mut checked = checked();
        if checked.len() >= MAX_CHECKED {
            checked.clear();
        }
        checked.insert(address.into(), (Instant::now(), unknown.clone()));
        unknown
    }

    async fn look(&self, mesh: &Mesh, agent: &str, node: NodeId, name: &str) -> Option<Unknown> {
        // A single agent costs less to find than the list of all.
        if mesh.find_agent(&format!("{agent}@{node}")).await.is_ok() {
            self.add(node, agent);
            return None;
        }
        let mut there = mesh.agent_names(node).await.ok()??;
        let sent = mesh.sent().await.ok()?.into_iter();
        let read = sent.filter(|sent| sent.to == node && sent.state == MailState::Read);
        there.extend(read.map(|sent| sent.to_agent));
        if there.iter().any(|known| known == agent) {
            self.add(node, agent);
            return None;
        }
        let from_here = (node, String::new())..;
        there.extend(
            self.all()
                .range(from_here)
                .map_while(|(at, agent)| (*at == node).then(|| agent.clone())),
        );
        let nearest = nearest(agent, &there).map(|agent| format!("{agent}@{name}"));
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

fn nearest<'a>(wrong: &str, names: &'a [String]) -> Option<&'a String> {
    let wrong = wrong.to_ascii_lowercase();
    let likeness = |name: &str| strsim::jaro_winkler(&wrong, &name.to_ascii_lowercase());
    let rated = names.iter().filter(|name| !name.is_empty()).map(|name| (likeness(name), name));
    rated.max_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, name)| name)
}
