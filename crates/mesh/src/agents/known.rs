//! Whether an address means an agent that this node knows of.

use std::time::Duration;

use knhk_mesh_core::frame::Slot;
use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_core::node::Node;

use super::table::{FEW, MAX_AGENTS, read_index};
use super::{Agent, AgentState, Filter};
use crate::error::Stopped;
use crate::mesh::Mesh;

/// How long a node may take to list its agents, while a sender waits.
const PATIENCE: Duration = Duration::from_millis(500);

impl Mesh {
    /// The names of the agents that are attached to `node`, and of the last ones that were.
    /// Returns `None` if they are too many for its index, and the node does not list them in time.
    ///
    /// # Errors
    /// [`Stopped`].
    pub async fn agent_names(&self, node: NodeId) -> Result<Option<Vec<String>>, Stopped> {
        let attached = Filter { limit: MAX_AGENTS, ..Filter::default() };
        let agents = if node == self.node_id() {
            let gone = Filter { state: Some(AgentState::Gone), ..attached.clone() };
            let own = self.inner.agents.lock();
            Some(own.list(&attached, "").chain(own.list(&gone, "")).collect())
        } else if let Some(listed) = self.with_node(move |task| in_index(task.node, node)).await? {
            Some(listed)
        } else {
            // The end is never reached, because a list that was cut short would mislead.
            let end = tokio::time::Instant::now() + 2 * PATIENCE;
            let asked = self.clone().agents_of(node, attached, end);
            tokio::time::timeout(PATIENCE, asked).await.ok().flatten()
        };
        Ok(agents.map(|all: Vec<Agent>| all.into_iter().map(|agent| agent.name).collect()))
    }
}

/// `None` if the index only has counts.
fn in_index(node: &Node, of: NodeId) -> Option<Vec<Agent>> {
    let Some(index) = node.store(Scope::Mesh).record(&of, Slot::AGENTS) else {
        return Some(Vec::new());
    };
    let (counts, agents) = read_index(index.record.payload, "")?;
    if counts.iter().all(|count| *count == 0) {
        return Some(Vec::new());
    }
    let agents = postcard::from_bytes::<Vec<Agent>>(agents).ok()?.into_iter().take(FEW);
    Some(agents.filter(|agent| agent.check().is_ok()).collect())
}
