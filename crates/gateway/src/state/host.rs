//! The agents that clients attach to a node. The server keeps their handles.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use knhk_mesh::identity::NodeId;
use knhk_mesh::{AgentError, AgentState, Attached, Mesh, Stopped};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::seen::Seen;
use crate::types::Attach;

/// How long the names of the nodes are used for letters before the node is asked again.
const KEEP_NAMES: Duration = Duration::from_secs(1);
/// The most programs that are remembered for one agent.
const MAX_PROGRAMS: usize = 1_024;

type Names = BTreeMap<NodeId, String>;

/// A node and the agents that clients attached to it. The node limits their number.
#[derive(Debug)]
pub(crate) struct Host {
    pub(crate) node: Mesh,
    pub(crate) seen: Seen,
    agents: Mutex<BTreeMap<String, Entry>>,
    names: Mutex<Option<(Instant, Names)>>,
}

#[derive(Debug)]
struct Entry {
    handle: Attached,
    /// What the client said last, which counts again when it renews an agent that fell asleep.
    said: knhk_mesh::Agent,
    is_asleep: bool,
    renewed: Instant,
    /// The programs that share the name, each with its last renewal and how long that lasts.
    programs: BTreeMap<u64, (Instant, Duration)>,
    /// The task that lets the agent fall asleep. It ends with the entry.
    _timer: JoinSet<Option<()>>,
}

impl Host {
    pub(crate) fn new(node: Mesh) -> Arc<Self> {
        let (seen, agents, names) = Default::default();
        Arc::new(Host { node, seen, agents, names })
    }

    /// What to call `node`.
    pub(crate) async fn name_of(&self, node: NodeId) -> Result<Option<String>, Stopped> {
        let kept = || self.names.lock().unwrap_or_else(PoisonError::into_inner);
        let is_new = |(at, _): &&(Instant, Names)| at.elapsed() < KEEP_NAMES;
        if let Some(name) = kept().as_ref().filter(is_new).and_then(|(_, all)| all.get(&node)) {
            return Ok(Some(name.clone()));
        }
        let names = self.node.names().await?;
        let name = names.get(&node).cloned();
        *kept() = Some((Instant::now(), names));
        Ok(name)
    }

    fn agents(&self) -> MutexGuard<'_, BTreeMap<String, Entry>> {
        self.agents.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn attach(
        self: &Arc<Self>,
        name: &str,
        program: Option<u64>,
        wish: Attach,
    ) -> Result<knhk_mesh::Agent, AgentError> {
        let mut agents = self.agents();
        let before = agents.get(name).map(|entry| entry.said.clone()).unwrap_or_default();
        let mut said = knhk_mesh::Agent {
            name: name.into(),
            skills: wish.skills.unwrap_or(before.skills),
            state: wish.state.unwrap_or(before.state),
            note: wish.note.unwrap_or(before.note),
        };
        said.skills.sort_unstable();
        if let Some(entry) = agents.get(name) {
            entry.handle.set_state(said.state, &said.note)?;
        }
        let (handle, mut programs) = match agents.remove(name) {
            None => (self.node.attach(said.clone())?, BTreeMap::new()),
            Some(entry) if entry.said.skills == said.skills => (entry.handle, entry.programs),
            // A node takes skills only from a new agent.
            Some(mut entry) => {
                drop(entry.handle);
                match self.node.attach(said.clone()) {
                    Ok(handle) => (handle, entry.programs),
                    Err(error) => {
                        entry.handle = self.node.attach(entry.said.clone())?;
                        if entry.is_asleep {
                            entry.handle.set_state(AgentState::Asleep, &entry.said.note)?;
                        }
                        agents.insert(name.into(), entry);
                        return Err(error);
                    }
                }
            }
        };
        self.seen.add(self.node.node_id(), name);
        let renewed = Instant::now();
        let mut timer = JoinSet::new();
        let ttl = wish.ttl_ms.map(Duration::from_millis);
        programs.retain(|other, (at, ttl)| Some(*other) != program && at.elapsed() < *ttl);
        if let Some(program) = program.filter(|_| programs.len() < MAX_PROGRAMS) {
            programs.insert(program, (renewed, ttl.unwrap_or(Duration::MAX)));
        }
        if let Some(ttl) = ttl {
            timer.spawn(fall_asleep(Arc::downgrade(self), name.into(), renewed, ttl));
        }
        let entry = Entry {
            handle,
            said: said.clone(),
            is_asleep: false,
            renewed,
            programs,
            _timer: timer,
        };
        agents.insert(name.into(), entry);
        Ok(said)
    }

    /// Returns the agent as it is afterwards, or `None` if no client has attached it. It stays if
    /// only one of several programs leaves it.
    pub(crate) fn detach(&self, name: &str, program: Option<u64>) -> Option<knhk_mesh::Agent> {
        let mut agents = self.agents();
        let Entry { programs, said, .. } = agents.get_mut(name)?;
        programs.retain(|other, (at, ttl)| Some(*other) != program && at.elapsed() < *ttl);
        if program.is_some() && !programs.is_empty() {
            return Some(said.clone());
        }
        agents.remove(name).map(|entry| knhk_mesh::Agent { state: AgentState::Gone, ..entry.said })
    }
}

async fn fall_asleep(
    host: Weak<Host>,
    name: String,
    renewed: Instant,
    ttl: Duration,
) -> Option<()> {
    tokio::time::sleep(ttl).await;
    let host = host.upgrade()?;
    let mut agents = host.agents();
    // The agent may have been renewed while this task waited for the lock.
    let entry = agents.get_mut(&name).filter(|entry| entry.renewed == renewed)?;
    entry.is_asleep = true;
    entry.handle.set_state(AgentState::Asleep, &entry.said.note).ok()
}
