//! Renews the leases of a worker that runs but cannot do so itself, as when a call holds Python's
//! GIL (ADR 0139).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh::tasks::{Queue, TaskAction, TaskError, TaskInfo};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use super::AgentToken;
use super::workers::Peer;

/// Limit on the attempts that are kept. Further ones depend on the renewals of their workers.
const MAX_KEPT: usize = 65_536;

/// The name of the scope, that of the queue, and the fence.
pub(crate) type AttemptKey = (&'static str, String, u64);

/// Each lease has a task, which hears of the worker's own renewals, and ends with its last sender.
#[derive(Default)]
pub(crate) struct KeptAttempts(Mutex<HashMap<AttemptKey, watch::Sender<()>>>);

/// A prefetched task of a list.
pub(crate) struct Listed {
    pub(crate) fence: u64,
    pub(crate) nonce: u64,
}

/// The attempts that are renewed together.
pub(crate) enum Attempts {
    One { id: String, fence: u64 },
    List(Vec<Listed>),
}

impl Attempts {
    pub(crate) fn one(task: &TaskInfo) -> Self {
        Attempts::One { id: task.id.clone(), fence: task.fence }
    }

    fn fences(&self) -> Vec<u64> {
        match self {
            Attempts::One { fence, .. } => vec![*fence],
            Attempts::List(list) => list.iter().map(|listed| listed.fence).collect(),
        }
    }
}

/// What the node needs to renew them.
pub(crate) struct Lease {
    pub(crate) queue: Queue,
    pub(crate) attempts: Attempts,
    pub(crate) ttl: Duration,
    pub(crate) worker: Peer,
    pub(crate) token: Option<Arc<AgentToken>>,
}

impl KeptAttempts {
    pub(crate) fn keep(self: &Arc<Self>, scope: &'static str, lease: Lease) {
        let fences = lease.attempts.fences();
        let (sender, renewals) = watch::channel(());
        {
            let mut attempts = self.0.lock();
            if attempts.len() >= MAX_KEPT {
                return;
            }
            for fence in &fences {
                attempts.insert(lease.key(scope, *fence), sender.clone());
            }
        }

        let kept = Arc::clone(self);
        tokio::spawn(async move {
            lease.renew_when_late(&kept, scope, renewals).await;

            // A repeated take may have replaced the entry.
            let mut attempts = kept.0.lock();
            for fence in fences {
                let key = lease.key(scope, fence);
                if attempts.get(&key).is_some_and(watch::Sender::is_closed) {
                    attempts.remove(&key);
                }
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
    fn key(&self, scope: &'static str, fence: u64) -> AttemptKey {
        (scope, self.queue.name().into(), fence)
    }

    async fn renew(&self, kept: &KeptAttempts, scope: &'static str) -> Result<(), TaskError> {
        let list = match &self.attempts {
            Attempts::One { id, fence } => {
                return self.queue.act(id, TaskAction::Renew(*fence, self.ttl)).await;
            }
            Attempts::List(list) => list,
        };

        // An attempt that the worker has tried to end must expire if that request was lost.
        let mut nonces = Vec::new();
        for listed in list {
            if kept.0.lock().contains_key(&self.key(scope, listed.fence)) {
                nonces.push(listed.nonce);
            }
        }
        self.queue.renew_list(nonces, self.ttl).await
    }

    /// Returns at the limit of the attempt at the latest, because the leader refuses then.
    async fn renew_when_late(
        &self,
        kept: &KeptAttempts,
        scope: &'static str,
        mut renewals: watch::Receiver<()>,
    ) {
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

            match self.renew(kept, scope).await {
                Ok(()) => wait = self.ttl / 3,
                Err(error) if error.is_transient() => wait = self.ttl / 10,
                Err(_) => return,
            }
        }
    }
}
