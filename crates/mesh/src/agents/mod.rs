//! The agents that are attached to a node, and the numbers that they report (ADR 0049, 0050).
//!
//! ```text
//!   attach, set_state ─> table ─> index ──> a record of the node ─> find, at every node
//!   report ────────────>   '────> summary ─> aggregators ─> coordinators ─> aggregate
//! ```

mod find;
mod known;
mod table;

use std::mem::take;
use std::ops::Deref;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use knhk_mesh_core::config::is_name;
use knhk_mesh_core::messages::Input;
use knhk_mesh_core::summary::Aggregate;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::error::Stopped;
use crate::mesh::{Mesh, with_node};
use crate::node_task::Command;
pub use find::{Filter, Found, FoundAgent};
use table::Table;
#[cfg(test)]
pub(crate) use table::index_of;
pub(crate) use table::read_index;

const MAX_SKILLS_OF_AGENT: usize = 16;
const MAX_NOTE: usize = 256;
/// How long another node has for its answers.
const PATIENCE: Duration = Duration::from_millis(1_500);
/// The shortest time between two summaries.
const REPORT_EVERY: Duration = Duration::from_secs(1);
/// Changes within this time are published together.
const COALESCE: Duration = Duration::from_millis(50);
/// The time between two indexes of a node is this much for each member. Everybody checks each
/// index, so all nodes together write ten a second.
const INDEX_EVERY: Duration = Duration::from_millis(100);
/// How many indexes a node may write ahead of that rate.
const INDEX_BURST: u32 = 4;

/// What an agent says about itself.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Agent {
    /// Its name at its node: up to 64 letters, digits, `-`, `_` and `.`.
    pub name: String,
    /// Up to 16 names of things that it can do.
    pub skills: Vec<String>,
    /// Its state.
    pub state: AgentState,
    /// What it does, in up to 256 bytes. A language model should treat it as untrusted input.
    pub note: String,
}

impl Agent {
    /// An idle agent.
    #[must_use]
    pub fn new(name: impl Into<String>, skills: &[&str]) -> Self {
        let skills = skills.iter().map(ToString::to_string).collect();
        Agent { name: name.into(), skills, ..Agent::default() }
    }

    fn check(&self) -> Result<(), AgentError> {
        check_most(self.skills.len(), MAX_SKILLS_OF_AGENT, "skills of an agent")?;
        check_most(self.note.len(), MAX_NOTE, "bytes in a note")?;
        self.skills.iter().chain([&self.name]).try_for_each(|name| check_name(name))
    }
}

fn check_name(name: &str) -> Result<(), AgentError> {
    if is_name(name) { Ok(()) } else { Err(AgentError::Name(name.into())) }
}

const fn check_most(count: usize, most: usize, what: &'static str) -> Result<(), AgentError> {
    if count <= most { Ok(()) } else { Err(AgentError::TooMany { what, most }) }
}

/// The state of an agent.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AgentState {
    /// It is not ready yet.
    Starting,
    /// It is ready for work.
    #[default]
    Idle,
    /// It is busy.
    Working,
    /// It needs a person or another agent to go on.
    Waiting,
    /// It has to be woken, or its node is off.
    Asleep,
    /// It has ended. A node remembers the last 16 agents that were detached.
    Gone,
}

impl AgentState {
    /// All states.
    pub const ALL: [Self; 6] =
        [Self::Starting, Self::Idle, Self::Working, Self::Waiting, Self::Asleep, Self::Gone];

    /// The name on the command line and in JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        ["starting", "idle", "working", "waiting", "asleep", "gone"][self as usize]
    }
}

/// Why an agent was not attached, or its state or number was not taken. Nothing has changed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AgentError {
    /// The name of an agent, a skill or a key is not valid.
    #[error("{0:?} is not a name: use 1-64 letters, digits, '-', '_' and '.'")]
    Name(String),
    /// Another agent of this node has the name.
    #[error("this node has an agent called {0:?} already: choose another name")]
    Taken(String),
    /// The handle does not belong to an attached agent.
    #[error("no agent called {0:?} is attached to this node")]
    NotAttached(String),
    /// A limit was reached.
    #[error("there can be at most {most} {what}")]
    TooMany {
        /// What is limited.
        what: &'static str,
        /// The limit.
        most: usize,
    },
    /// A value is not finite, or a weight is negative.
    #[error("a value has to be finite, and a weight must not be negative")]
    Number,
}

/// Why there are no totals.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AggregateError {
    /// The mesh has no [leaders](Mesh::init_leaders), or this node has not heard of them yet.
    #[error("leaders compute the totals, and this node knows none")]
    NoLeaders,
    /// Most coordinators are gone, or this node is cut off from them.
    #[error("too few of the leaders that compute the totals have answered")]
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
}

impl Deref for Attached {
    type Target = Mesh;

    fn deref(&self) -> &Mesh {
        &self.0
    }
}

impl Drop for Attached {
    fn drop(&mut self) {
        self.inner.agents.change(|table| table.detach(&self.agent));
    }
}

/// # Agents
///
/// A node serves up to 16,384 agents. Others [find](Mesh::find) them, and read the totals of the
/// numbers that they report.
impl Mesh {
    /// Attaches an agent to this node.
    ///
    /// # Errors
    /// [`AgentError`].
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
    /// # Ok(())
    /// # }
    /// ```
    pub fn attach(&self, agent: Agent) -> Result<Attached, AgentError> {
        agent.check()?;
        let agent = self.inner.agents.change(|table| table.attach(agent))?;
        Ok(Attached(Mesh { agent, ..self.clone() }))
    }

    /// Sets the state and the note of the handle's agent.
    ///
    /// # Errors
    /// [`AgentError`].
    pub fn set_state(&self, state: AgentState, note: &str) -> Result<(), AgentError> {
        check_most(note.len(), MAX_NOTE, "bytes in a note")?;
        self.inner.agents.change(|table| table.set_state(&self.agent, state, note))
    }

    /// Replaces the number that the handle's agent, or the node itself, contributes to `key` in
    /// [`Mesh::aggregate`]. Of more than 32 keys in a mesh, the rarest are left out. Numbers are
    /// not stored on disk.
    ///
    /// # Errors
    /// [`AgentError`].
    pub fn report(&self, key: &str, value: impl Into<f64>) -> Result<(), AgentError> {
        self.report_weighted(key, value.into(), 1.0)
    }

    /// Does the same with a weight in the average, such as the number of tasks behind a rate.
    ///
    /// # Errors
    /// [`AgentError`].
    pub fn report_weighted(&self, key: &str, value: f64, weight: f64) -> Result<(), AgentError> {
        check_name(key)?;
        if !(value * weight).is_finite() || weight < 0.0 {
            return Err(AgentError::Number);
        }
        self.inner.agents.change(|table| table.report(&self.agent, key, value, weight))
    }

    /// The totals of what all agents [report](Mesh::report), with their coverage and age. They
    /// follow a report within three seconds. The coordinators are asked, and their median counts.
    ///
    /// # Errors
    /// [`AggregateError`].
    pub async fn aggregate(&self) -> Result<Aggregate, AggregateError> {
        let coordinators = self.with_node(|task| task.node.coordinators().to_vec()).await?;
        let voters = coordinators.len();
        let ask = |node| self.inner.leaders.clone().ask_for_totals(node, PATIENCE);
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
}

/// The table, which all handles of a node share.
#[derive(Default)]
pub(crate) struct Agents {
    table: Mutex<Table>,
    changed: Notify,
    /// Held while a question of another node is answered.
    answering: tokio::sync::Mutex<()>,
}

impl Agents {
    /// Answers the question of another node. That may search the whole table, so there is a pause
    /// before each answer.
    pub(crate) async fn page(&self, filter: &Filter, after: &str) -> Vec<Agent> {
        let _turn = self.answering.lock().await;
        sleep(Duration::from_millis(1)).await;
        self.lock().page(filter, after)
    }

    pub(crate) fn count(&self) -> usize {
        self.lock().len()
    }

    pub(crate) fn quotas(&self) -> [crate::health::Quota; 3] {
        self.lock().quotas()
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change<R>(&self, change: impl FnOnce(&mut Table) -> R) -> R {
        let result = change(&mut self.lock());
        self.changed.notify_one();
        result
    }

    /// Gives the node the index and the summary when they have changed, until it stops.
    pub(crate) async fn publish(self: Arc<Self>, node: mpsc::WeakSender<Command>) -> Option<()> {
        // The disk may hold the index of an earlier process.
        self.lock().index_changed = true;
        let mut numbers_at = Instant::now();
        let mut paid_at = Instant::now();
        let mut price = Duration::ZERO;
        loop {
            sleep(COALESCE).await;
            let now = Instant::now();
            let (index, summary, waits) = {
                let mut table = self.lock();
                let index = paid_at <= now + INDEX_BURST * price && take(&mut table.index_changed);
                let summary = numbers_at <= now && take(&mut table.numbers_changed);
                let waits = table.index_changed || table.numbers_changed;
                (index.then(|| table.index()), summary.then(|| table.summary()), waits)
            };
            if summary.is_some() {
                numbers_at = now + REPORT_EVERY;
            } else if index.is_none() {
                if !waits {
                    self.changed.notified().await;
                }
                continue;
            }
            // In one call, the index and a new member record share a signature.
            let (is_new, members) = with_node(&node.upgrade()?, move |task| {
                let is_new =
                    index.map_or(Some(false), |new| task.node.announce_agents(task.now, &new));
                if let Some(summary) = summary {
                    task.node.handle(task.now, Input::Numbers(summary), task.effects);
                }
                (is_new, task.node.registry().members())
            })
            .await
            .ok()?;
            price = INDEX_EVERY * members as u32;
            match is_new {
                Some(true) => paid_at = paid_at.max(now) + price,
                Some(false) => {}
                None => self.lock().index_changed = true,
            }
        }
    }
}
