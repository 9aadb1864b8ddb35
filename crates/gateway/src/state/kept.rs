//! Renews the leases of a worker that runs but cannot do so itself, as when a call holds Python's
//! GIL (ADR 0139).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh::tasks::{Queue, TaskAction};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use super::AgentToken;
use super::workers::Peer;

/// Limit on the attempts that are kept. Further ones depend on the renewals of their workers.
const MAX_KEPT: usize = 65_536;

/// The name of the scope, that of the queue, and the fence.
pub(crate) type AttemptKey = (&'static str, String, u64);

/// Each attempt has a task, which hears of the worker's own renewals, and ends with its sender.
#[derive(Default)]
pub(crate) struct KeptAttempts(Mutex<HashMap<AttemptKey, watch::Sender<()>>>);

/// What the node needs to renew one attempt.
pub(crate) struct Lease {
    pub(crate) queue: Queue,
    pub(crate) id: String,
    pub(crate) fence: u64,
    pub(crate) ttl: Duration,
    pub(crate) worker: Peer,
    pub(crate) token: Option<Arc<AgentToken>>,
}

impl KeptAttempts {
    pub(crate) fn keep(self: &Arc<Self>, scope: &'static str, lease: Lease) {
        let key: AttemptKey = (scope, lease.queue.name().into(), lease.fence);
        let (sender, renewals) = watch::channel(());
        {
            let mut attempts = self.0.lock();
            if attempts.len() >= MAX_KEPT {
                return;
            }
            attempts.insert(key.clone(), sender);
        }

        let kept = Arc::clone(self);
        tokio::spawn(async move {
            lease.renew_when_late(renewals).await;

            // A repeated take may have replaced the entry.
            let mut attempts = kept.0.lock();
            if attempts.get(&key).is_some_and(watch::Sender::is_closed) {
                attempts.remove(&key);
            }
        });
    }

    pub(crate) fn note_renewal(&self, key: &AttemptKey) {
        if let Some(sender) = self.0.lock().get(key) {
            sender.send_replace(());
        }
    }

    pub(crate) fn note_end(&self, key: &AttemptKey) {
        self.0.lock().remove(key);
    }
}

impl Lease {
    /// Returns at the limit of the attempt at the latest, because the leader refuses then.
    async fn renew_when_late(self, mut renewals: watch::Receiver<()>) {
        // A worker renews after a third of its lease, so one that can causes no request here.
        let mut wait = self.ttl / 2;
        loop {
            let heard = timeout(wait, renewals.changed()).await;
            wait = self.ttl / 2;
            match heard {
                Ok(Ok(())) => continue,
                Ok(Err(_)) => return,
                Err(_) => {}
            }

            let is_revoked = self.token.as_ref().is_some_and(|token| token.check().is_err());
            if is_revoked || !self.worker.is_connected() {
                return;
            }
            if !self.worker.is_running() {
                continue;
            }

            match self.queue.act(&self.id, TaskAction::Renew(self.fence, self.ttl)).await {
                Ok(()) => wait = self.ttl / 3,
                Err(error) if error.is_transient() => wait = self.ttl / 10,
                Err(_) => return,
            }
        }
    }
}
