//! The agents of `dev`. Each has a skill, a state and its own subscription, and reports how many
//! messages it has received. One task for each node reads the subscriptions in turn.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use knhk_mesh::identity::Scope;
use knhk_mesh::{Agent, AgentError, AgentState, Attached, Mesh, Subscription};
use tokio::time::{Instant, timeout};

use super::measure::{Tracker, of_scope};
use super::swarm::stopped;
use crate::failure::{Code, Failure, exit};
use crate::process::spawn;

/// The topic to which all agents subscribe.
pub(super) const TOPIC: &str = "all";
/// The key under which they report the number of messages on it.
pub(super) const RECEIVED: &str = "received";
pub(super) const SKILLS: [&str; 3] = ["code", "review", "test"];
/// Agents report this long after a message.
const REPORT_AFTER: Duration = Duration::from_secs(1);
/// So many agents subscribe at a time, and share a turn of the node task.
const SUBSCRIBE_BATCH: usize = 25;

/// What the agents of all nodes have in common.
pub(crate) struct Agents {
    pub(super) report: bool,
    pub(super) scope: Scope,
    /// Counts the agents that have received a message whose text is a number.
    pub(super) tracker: Tracker,
}

struct Running {
    handle: Attached,
    subscription: Subscription,
    received: u32,
}

impl Agents {
    pub(super) fn new(report: bool, scope: Scope) -> Arc<Self> {
        Arc::new(Agents { report, scope, tracker: Tracker::default() })
    }

    /// Starts the agents with these numbers, which run until `node` stops.
    pub(super) async fn start(
        self: &Arc<Self>,
        node: &Mesh,
        numbers: Range<usize>,
    ) -> Result<(), Failure> {
        let node = of_scope(node.clone(), self.scope);
        let handles: Result<Vec<_>, _> = numbers.map(|i| self.attach(&node, i)).collect();
        let handles = handles.map_err(|e| {
            Failure::new(Code::Usage, &e, "lower --per-node").with_exit_code(exit::FAILED)
        })?;
        let mut subscriptions = Vec::with_capacity(handles.len());
        for batch in handles.chunks(SUBSCRIBE_BATCH) {
            let subscribed = try_join_all(batch.iter().map(|handle| handle.subscribe(TOPIC))).await;
            subscriptions.extend(subscribed.map_err(|e| stopped(&e))?);
        }
        let running = |(handle, subscription)| Running { handle, subscription, received: 0 };
        let all = handles.into_iter().zip(subscriptions).map(running).collect();
        spawn(Arc::clone(self).listen(all));
        Ok(())
    }

    fn attach(&self, node: &Mesh, i: usize) -> Result<Attached, AgentError> {
        let tasks = (i % 4) as u32;
        let state = if tasks == 0 { AgentState::Idle } else { AgentState::Working };
        let agent = Agent::new(format!("agent-{i}"), &[SKILLS[i % SKILLS.len()]]);
        let handle = node.attach(Agent { state, ..agent })?;
        if self.report {
            handle.report("active_tasks", tasks)?;
            handle.report(RECEIVED, 0)?;
        }
        Ok(handle)
    }

    async fn listen(self: Arc<Self>, mut all: Vec<Running>) -> Option<()> {
        let mut report_at: Option<Instant> = None;
        loop {
            let pause = report_at.map_or(Duration::MAX, |at| at - Instant::now());
            let Ok(mut first) = timeout(pause, all.first_mut()?.subscription.next()).await else {
                if self.report {
                    for agent in all.iter() {
                        agent.handle.report(RECEIVED, agent.received).ok()?;
                    }
                }
                report_at = None;
                continue;
            };
            report_at.get_or_insert_with(|| Instant::now() + REPORT_AFTER);
            let measured = self.tracker.number();
            let text = measured.to_string();
            let mut count = 0;
            for agent in &mut all {
                let item = match first.take() {
                    Some(item) => item,
                    None => agent.subscription.next().await?,
                };
                agent.received += u32::from(item.is_ok());
                count += usize::from(item.is_ok_and(|message| message.payload == text));
            }
            self.tracker.seen(measured, count, Instant::now());
        }
    }
}
