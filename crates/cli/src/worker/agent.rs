//! Keeps the agent of `--as` attached while the worker runs, and leaves it as it was found.

use std::cell::Cell;
use std::time::Duration;

use knhk_mesh_gateway::agents::{self, Attach};
use knhk_mesh_gateway::operations::{AttachAgent, DetachAgent, GetAgent, GetStatus};
use tokio::time::sleep;

use crate::control::claimant::random_nonce;
use crate::control::link::Link;
use crate::failure::{Code, Failure};

const RENEW_INTERVAL: Duration = Duration::from_secs(3);
/// Without a renewal, the agent falls asleep after this time.
const TTL_MS: u64 = 15_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// Another program keeps the agent attached. A renewal from here would give it a TTL.
    Guest,
    /// The agent was asleep, and falls asleep again after the worker.
    Renewer,
    /// The worker has attached it.
    Owner,
}

pub(super) struct Agent {
    link: Link,
    program: u64,
    role: Cell<Role>,
}

impl Agent {
    pub(super) fn new(link: &Link) -> Self {
        Agent { link: link.clone(), program: random_nonce(), role: Cell::new(Role::Guest) }
    }

    /// Returns only if there is no agent.
    pub(super) async fn stay_attached(&self) {
        while let Some(name) = &self.link.agent {
            if self.role.get() == Role::Guest {
                self.role.set(self.find_role(name).await.unwrap_or(Role::Guest));
            }
            if self.role.get() != Role::Guest {
                // The next round tries again.
                let _ = self.renew(name).await;
            }
            sleep(RENEW_INTERVAL).await;
        }
    }

    async fn find_role(&self, name: &str) -> Result<Role, Failure> {
        let node = self.link.call(GetStatus::new()).await?.node;
        let state = match self.link.call(GetAgent::new(format!("{name}@{node}"))).await {
            Ok(found) => found.state,
            Err(why) if why.is(Code::NotFound) => None,
            Err(why) => return Err(why),
        };
        Ok(match state.as_deref() {
            None | Some("gone") => Role::Owner,
            Some("asleep") => Role::Renewer,
            Some(_) => Role::Guest,
        })
    }

    async fn renew(&self, name: &str) -> Result<agents::Agent, Failure> {
        let about = Attach { ttl_ms: Some(TTL_MS), ..Attach::default() };
        self.link.call(AttachAgent::new(name, about).program(self.program)).await
    }

    /// Detaches the agent if the worker has attached it, and nobody has given it skills or a note
    /// since. If that fails, it falls asleep.
    pub(super) async fn leave(&self) {
        if self.role.get() == Role::Owner
            && let Some(name) = &self.link.agent
            && let Ok(agent) = self.renew(name).await
            && agent.skills.is_empty()
            && agent.note.is_empty()
        {
            let _ = self.link.call(DetachAgent::new(name).program(self.program)).await;
        }
    }
}
