//! The agents that clients attach to a node. The server keeps their handles.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use knhk_mesh::identity::NodeId;
use knhk_mesh::{AgentError, AgentState, Attached, Mesh, Stopped};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::seen::SeenAgents;
use crate::types::Attach;

/// How long the cached node names are used for letters.
const NAME_CACHE_TTL: Duration = Duration::from_secs(1);
/// Limit on the programs that are tracked for one agent.
const MAX_PROGRAMS: usize = 1_024;

type Names = BTreeMap<NodeId, String>;

/// A node and the agents that clients attached to it. The node limits their number.
#[derive(Debug)]
pub(crate) struct Host {
    pub(crate) node: Mesh,
    pub(crate) seen: SeenAgents,
    agents: Mutex<BTreeMap<String, Entry>>,
    names: Mutex<Option<(Instant, Names)>>,
}

#[derive(Debug)]
struct Entry {
    handle: Attached,
    /// The client's last description of the agent. A renewal restores it if the agent has fallen
    /// asleep.
    declared: knhk_mesh::Agent,
    is_asleep: bool,
    renewed: Instant,
    /// The programs that have attached this name, each with its last renewal and its TTL.
    programs: BTreeMap<u64, (Instant, Duration)>,
    /// The timer that marks the agent asleep when its TTL expires. Dropping the entry cancels it.
    _timer: JoinSet<()>,
}

impl Host {
    pub(crate) fn new(node: Mesh) -> Arc<Self> {
        Arc::new(Host {
            node,
            seen: Default::default(),
            agents: Default::default(),
            names: Default::default(),
        })
    }

    /// The display name of `node`, from a short-lived cache.
    pub(crate) async fn name_of(&self, node: NodeId) -> Result<Option<String>, Stopped> {
        let cache = || self.names.lock();
        let is_fresh = |(at, _): &&(Instant, Names)| at.elapsed() < NAME_CACHE_TTL;
        if let Some(name) = cache().as_ref().filter(is_fresh).and_then(|(_, all)| all.get(&node)) {
            return Ok(Some(name.clone()));
        }
        let names = self.node.names().await?;
        let name = names.get(&node).cloned();
        *cache() = Some((Instant::now(), names));
        Ok(name)
    }

    pub(crate) fn attach(
        self: &Arc<Self>,
        name: &str,
        program: Option<u64>,
        request: Attach,
    ) -> Result<knhk_mesh::Agent, AgentError> {
        let mut agents = self.agents.lock();
        let before = agents.get(name).map(|entry| entry.declared.clone()).unwrap_or_default();
        let mut declared = knhk_mesh::Agent {
            name: name.into(),
            skills: request.skills.unwrap_or(before.skills),
            state: request.state.unwrap_or(before.state),
            note: request.note.unwrap_or(before.note),
        };
        declared.skills.sort_unstable();
        if let Some(entry) = agents.get(name) {
            entry.handle.set_state(declared.state, &declared.note)?;
        }
        let (handle, mut programs) = match agents.remove(name) {
            None => (self.node.attach(declared.clone())?, BTreeMap::new()),
            Some(entry) if entry.declared.skills == declared.skills => {
                (entry.handle, entry.programs)
            }
            // The skills of an attached agent cannot change, so attach it again.
            Some(mut entry) => {
                drop(entry.handle);
                match self.node.attach(declared.clone()) {
                    Ok(handle) => (handle, entry.programs),
                    Err(error) => {
                        entry.handle = self.node.attach(entry.declared.clone())?;
                        if entry.is_asleep {
                            entry.handle.set_state(AgentState::Asleep, &entry.declared.note)?;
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
        let ttl = request.ttl_ms.map(Duration::from_millis);
        programs.retain(|other, (at, ttl)| Some(*other) != program && at.elapsed() < *ttl);
        if let Some(program) = program
            && programs.len() < MAX_PROGRAMS
        {
            programs.insert(program, (renewed, ttl.unwrap_or(Duration::MAX)));
        }
        if let Some(ttl) = ttl {
            timer.spawn(fall_asleep(Arc::downgrade(self), name.into(), renewed, ttl));
        }
        let entry = Entry {
            handle,
            declared: declared.clone(),
            is_asleep: false,
            renewed,
            programs,
            _timer: timer,
        };
        agents.insert(name.into(), entry);
        Ok(declared)
    }

    /// Returns the agent as it is afterwards, or `None` if no client has attached it. It stays if
    /// only one of several programs leaves it.
    pub(crate) fn detach(&self, name: &str, program: Option<u64>) -> Option<knhk_mesh::Agent> {
        let mut agents = self.agents.lock();
        let Entry { programs, declared, .. } = agents.get_mut(name)?;
        programs.retain(|other, (at, ttl)| Some(*other) != program && at.elapsed() < *ttl);
        if program.is_some() && !programs.is_empty() {
            return Some(declared.clone());
        }
        agents
            .remove(name)
            .map(|entry| knhk_mesh::Agent { state: AgentState::Gone, ..entry.declared })
    }
}

async fn fall_asleep(host: Weak<Host>, name: String, renewed: Instant, ttl: Duration) {
    tokio::time::sleep(ttl).await;
    let Some(host) = host.upgrade() else { return };
    let mut agents = host.agents.lock();
    // The agent may have been renewed while this task waited for the lock.
    if let Some(entry) = agents.get_mut(&name).filter(|entry| entry.renewed == renewed) {
        entry.is_asleep = true;
        // The note was accepted when the agent was attached.
        let _ = entry.handle.set_state(AgentState::Asleep, &entry.declared.note);
    }
}
