//! Attaching agents, finding them, and adding up their numbers.

use std::ops::Deref;
use std::sync::Arc;

use knhk_mesh_core::admission::Verb;
use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::summary::Aggregate;
use tokio::task::JoinSet;

use super::Mesh;
use crate::agents::by_node::{self, NodeTotals};
use crate::agents::{
    AgentError, Found, MAX_NOTE, Table, check_limit, check_name, find, names_at, totals_of,
};
use crate::error::Stopped;
use crate::protocol::{Agent, AgentState, Filter};

/// Why there are no totals.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AggregateError {
    /// The mesh has no [leaders](Mesh::init_leaders), or this node has not heard of them yet.
    #[error("voters compute the totals, and this node knows none")]
    NoLeaders,
    /// Most coordinators are gone, or this node is cut off from them.
    #[error("too few of the voters that compute the totals have answered")]
    NoMajority,
    /// The node stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// An attached agent. It has all methods of [`Mesh`], which act in its name. Dropping it detaches
/// the agent and withdraws its numbers.
#[derive(Debug)]
#[must_use = "the agent is gone when this is dropped"]
pub struct Attached(Mesh);

impl Attached {
    /// The address for [`Mesh::send`]: `name@node`.
    #[must_use]
    pub fn address(&self) -> String {
        format!("{}@{}", self.agent, self.name())
    }

    /// Takes what the agent has reported under `key` out of the totals.
    #[doc(hidden)]
    pub fn withdraw_number(&self, key: &str) {
        self.inner.agents.change(|table| table.withdraw_number(&self.agent, key));
    }
}

impl Deref for Attached {
    type Target = Mesh;

    fn deref(&self) -> &Mesh {
        &self.0
    }
}

impl Drop for Attached {
    fn drop(&mut self) {
        self.inner.agents.change(|table| {
            table.detach(&self.agent);
            self.tell_inboxes(&self.agent, None);
        });
    }
}

/// # Agents
///
/// A node serves up to 16,384 agents. Others [find](Mesh::find) them, and read the totals of the
/// numbers that they report.
impl Mesh {
    /// Attaches an agent to this node. Other nodes do not list the agents of a member without any
    /// [right](Mesh::rights).
    ///
    /// # Errors
    /// Fails if a name is not valid or is taken, or if a limit is reached. Nothing has changed.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use knhk_mesh::{Agent, AgentState, Filter, Mesh};
    /// let mesh = Mesh::builder().name("ada").join().await?;
    /// let reviewer = mesh.attach(Agent::new("reviewer", &["rust"]))?;
    /// reviewer.set_state(AgentState::Working, "reads parser.rs")?;
    /// reviewer.report("active_tasks", 3)?;
    ///
    /// let found = mesh.find(Filter { skill: Some("rust".into()), ..Filter::default() }).await?;
    /// assert_eq!(found.agents[0].address, "reviewer@ada");
    /// mesh.close().await;
    /// # Ok(())
    /// # }
    /// ```
    pub fn attach(&self, agent: Agent) -> Result<Attached, AgentError> {
        agent.check()?;
        let state = Some(agent.state);
        let attach =
            |table: &mut Table| table.attach(agent).inspect(|name| self.tell_inboxes(name, state));
        let agent = self.inner.agents.change(attach)?;
        Ok(Attached(Mesh { agent, ..self.clone() }))
    }

    /// Sets the state and the note of the handle's agent.
    ///
    /// # Errors
    /// Fails if the note is too long, or if the handle is not that of an attached agent.
    pub fn set_state(&self, state: AgentState, note: &str) -> Result<(), AgentError> {
        check_limit(note.len(), MAX_NOTE, "bytes in a note")?;
        self.inner.agents.change(|table| {
            table.set_state(&self.agent, state, note)?;
            self.tell_inboxes(&self.agent, Some(state));
            Ok(())
        })
    }

    /// Passes an agent's state to the inboxes. The caller holds the lock of the agent table, so
    /// that both see the changes in the same order.
    fn tell_inboxes(&self, agent: &Arc<str>, state: Option<AgentState>) {
        self.change_inboxes(|inboxes| inboxes.set_state(agent, state));
    }

    /// Replaces the number that the handle's agent, or the node itself, contributes to `key` in
    /// [`Mesh::aggregate`]. Of more than 32 keys in a mesh, the rarest are left out. Numbers are
    /// not stored on disk, and do not count while their agent sleeps.
    ///
    /// # Errors
    /// Fails if the key or the number is not valid, if there are too many keys, or if the agent of
    /// the handle is not attached.
    pub fn report(&self, key: &str, value: impl Into<f64>) -> Result<(), AgentError> {
        self.report_weighted(key, value.into(), 1.0)
    }

    /// Does the same with a weight in the average, such as the number of tasks behind a rate.
    ///
    /// # Errors
    /// Fails like [`Mesh::report`], and if the weight is negative.
    pub fn report_weighted(&self, key: &str, value: f64, weight: f64) -> Result<(), AgentError> {
        check_name(key)?;
        self.rights().require(Verb::Report, key)?;
        if !(value * weight).is_finite() || weight < 0.0 {
            return Err(AgentError::Number);
        }
        self.inner.agents.change(|table| table.report(&self.agent, key, value, weight))
    }

    /// The totals of what all agents [report](Mesh::report), with their coverage and age. They
    /// follow a report within three seconds. The coordinators are asked, and their median counts.
    ///
    /// # Errors
    /// Fails if the mesh has no voters, or if no majority of the coordinators answers.
    pub async fn aggregate(&self) -> Result<Aggregate, AggregateError> {
        let coordinators = self.query(|view| view.node.coordinators().to_vec()).await?;
        let voters = coordinators.len();
        let ask = |node| totals_of(self.inner.handle.clone(), node);
        let mut asked = JoinSet::from_iter(coordinators.into_iter().map(ask));
        let mut answers: Vec<Aggregate> = Vec::new();
        while let Some(answer) = asked.join_next().await {
            answers.extend(answer.ok().flatten());
            let has_majority = |new| answers.iter().filter(|a| a.agrees(new)).count() > voters / 2;
            if answers.last().is_some_and(has_majority) {
                break;
            }
        }
        let error =
            if voters == 0 { AggregateError::NoLeaders } else { AggregateError::NoMajority };
        Aggregate::median(&answers, voters).ok_or(error)
    }

    /// What each node of `region` contributes to `key` in [`Mesh::aggregate`], which lists the
    /// regions. The region's aggregators are asked, and their median counts.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn aggregate_by_node(&self, region: &str, key: &str) -> Result<NodeTotals, Stopped> {
        by_node::of_region(&self.inner.handle, region, key).await
    }

    /// Finds [attached](Mesh::attach) agents in the whole mesh.
    ///
    /// Every node holds an index of every other one. It has the agents themselves if they are at
    /// most 64, and otherwise counts. Such nodes are asked until the limit is reached, those with a
    /// link first, and at most 32 others. If agents change all the time, an index lags by up to
    /// 100 ms for each member of the mesh.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn find(&self, filter: Filter) -> Result<Found, Stopped> {
        find(&self.inner.agents, &self.inner.handle, filter).await.ok_or(Stopped)
    }

    /// The names of the agents that are attached to `node`, and of the last ones that were.
    /// Returns `None` if they are too many for its index, and the node does not list them in time.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    #[doc(hidden)]
    pub async fn agent_names(&self, node: NodeId) -> Result<Option<Vec<String>>, Stopped> {
        names_at(&self.inner.agents, &self.inner.handle, self.node_id(), node).await
    }
}
