//! Hosts at which a node looks for its mesh while it misses members: those of `--via`, and the
//! addresses of an invitation. Unlike seeds, they are left alone while all is well, and it is no
//! problem if they never answer.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use knhk_mesh_core::partition::PartitionStatus;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::dropped::Dropped;
use crate::host::Host;
use crate::node_task::{NodeHandle, TaskContext};
use crate::transport::Target;

/// The most hosts besides the configured ones. The newest stay.
const MAX_HINTS: usize = 16;
/// The pause between dials of a node that is alone or cut off.
const WHILE_LOST: Duration = Duration::from_secs(5);
/// The pause between dials of a node that only misses some members.
const WHILE_MISSING: Duration = Duration::from_secs(60);

/// The hosts of one node.
pub(crate) struct Via {
    /// Those of the configuration.
    pub(crate) given: Vec<Host>,
    hints: Mutex<Vec<Host>>,
    added: Notify,
}

impl Via {
    pub(crate) fn new(given: Vec<Host>, hints: Vec<Host>) -> Arc<Self> {
        Arc::new(Via { given, hints: Mutex::new(hints), added: Notify::new() })
    }

    /// Adds hosts, and dials all at once.
    pub(crate) fn add(&self, hosts: Vec<Host>) {
        let mut hints = self.hints();
        hints.retain(|hint| !hosts.contains(hint));
        hints.splice(..0, hosts.into_iter().take(MAX_HINTS));
        hints.truncate(MAX_HINTS);
        self.added.notify_one();
    }

    /// Dials the hosts whenever that is due. Ends when the node stops.
    pub(crate) async fn follow(self: Arc<Self>, handle: NodeHandle) -> Option<()> {
        let mut dialled = None;
        loop {
            let hosts = [self.given.clone(), self.hints().clone()].concat();
            if hosts.is_empty() {
                self.added.notified().await;
                continue;
            }
            let is_due = match dialled {
                None => true,
                Some(at) => handle.at_once(move |task| is_due(task, at)).await?,
            };
            if is_due {
                dialled = Some(Instant::now());
                dial(&handle, hosts).await?;
            }
            if timeout(WHILE_LOST, self.added.notified()).await.is_ok() {
                dialled = None;
            }
        }
    }

    fn hints(&self) -> MutexGuard<'_, Vec<Host>> {
        self.hints.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn is_due(task: &mut TaskContext<'_>, dialled: Instant) -> bool {
    if task.effects.links.is_empty() || task.node.partition() != PartitionStatus::Healthy {
        return true;
    }
    // In a larger mesh, no node has a link with every member.
    let status = task.node.status(task.now);
    let wants_all = status.members <= task.node.settings().chosen_links;
    wants_all && status.links + 1 < status.members && dialled.elapsed() >= WHILE_MISSING
}

async fn dial(handle: &NodeHandle, mut hosts: Vec<Host>) -> Option<()> {
    // Addresses do not wait for a slow resolver.
    hosts.sort_by_key(|host| host.ip().is_none());
    for host in hosts {
        let found = match host.address() {
            Some(address) => vec![address],
            None => host.look_up().await.or_debug("a host is not found").unwrap_or_default(),
        };
        let dial = move |task: &mut TaskContext<'_>| {
            for addr in found.into_iter().filter(|_| !task.effects.dialler.has_stopped()) {
                task.transport.dial(Target { node: None, addr });
            }
        };
        handle.at_once(dial).await?;
    }
    Some(())
}
