//! The workers that have asked for tasks over one long connection. Its end is the first sign that
//! their process has died, long before their leases run out.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use knhk_mesh::tasks::Queue;
use parking_lot::Mutex;
use rustix::process::Pid;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::processes::{Processes, is_running};

/// Limit on the workers that are tracked. Further ones are listed until their leases end.
const MAX_WORKERS: usize = 1_024;
/// Limit on the sessions of one process. `work` has 100 at most, and the oldest have ended.
const MAX_SESSIONS: usize = 256;
/// For how long after the end of a connection the node waits for the end of its process.
const WATCH_FOR: Duration = Duration::from_secs(30);
/// Limit on the processes that are watched at a time. Further ones keep their leases.
static WATCHES: Semaphore = Semaphore::const_new(1_024);

/// The id of a worker, the name of its queue, its agent, and the name of its scope.
pub(crate) type WorkerKey = (u64, String, Option<String>, &'static str);

/// When it is dropped, it reports its workers to their leaders as disconnected, and as dead if
/// their processes end.
pub(crate) struct ConnectedWorkers {
    /// The process at the other end, if the system names it.
    peer: Option<Pid>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// With each, whether all its takes end with their process.
    workers: HashMap<WorkerKey, (Queue, bool)>,
    sessions: Vec<Pid>,
}

/// The process at the other end of a long connection.
pub(crate) struct Peer {
    pid: Pid,
    connection: Weak<ConnectedWorkers>,
}

impl Peer {
    pub(super) fn is_connected(&self) -> bool {
        self.connection.strong_count() > 0
    }

    pub(super) fn is_running(&self) -> bool {
        is_running(self.pid)
    }
}

fn pid(number: i32) -> Option<Pid> {
    (number > 0).then(|| Pid::from_raw(number)).flatten()
}

impl ConnectedWorkers {
    pub(crate) fn new(peer: Option<i32>) -> Arc<Self> {
        Arc::new(ConnectedWorkers { peer: peer.and_then(pid), state: Mutex::default() })
    }

    /// The peer, if it is the first of `processes` and so no proxy.
    pub(crate) fn peer(self: &Arc<Self>, processes: &[i32]) -> Option<Peer> {
        let own = pid(*processes.first()?)?;
        if self.peer != Some(own) {
            return None;
        }
        Some(Peer { pid: own, connection: Arc::downgrade(self) })
    }

    /// `processes` are the ids of the worker's process and of its sessions, as the worker sees
    /// them. If there are none, its attempts keep their leases.
    pub(crate) fn add(&self, key: WorkerKey, queue: &Queue, processes: &[i32]) {
        let State { workers, sessions } = &mut *self.state.lock();
        // The peer may be a proxy, and the ids of another PID namespace mean nothing here.
        let is_known = processes.first().is_some_and(|own| pid(*own) == self.peer);
        if is_known {
            for session in processes.iter().skip(1).filter_map(|id| pid(*id)) {
                sessions.retain(|other| *other != session);
                sessions.push(session);
                sessions.drain(..sessions.len().saturating_sub(MAX_SESSIONS));
            }
        }
        if workers.len() < MAX_WORKERS || workers.contains_key(&key) {
            workers.entry(key).or_insert_with(|| (queue.clone(), true)).1 &= is_known;
        }
    }
}

impl Drop for ConnectedWorkers {
    fn drop(&mut self) {
        let State { mut workers, sessions } = std::mem::take(self.state.get_mut());
        let processes = self.peer.map(|worker| Processes { worker, sessions });
        if let Ok(runtime) = tokio::runtime::Handle::try_current()
            && !workers.is_empty()
        {
            runtime.spawn(async move {
                for ((worker, ..), (queue, _)) in &workers {
                    queue.report_disconnected(*worker).await;
                }
                workers.retain(|_, (_, ends_with_process)| *ends_with_process);
                if !workers.is_empty()
                    && let Some(processes) = processes
                    && let Ok(_permit) = WATCHES.try_acquire()
                    && timeout(WATCH_FOR, processes.have_ended()).await == Ok(true)
                {
                    // After an error, the leases expire.
                    join_all(workers.iter().map(|(key, (queue, _))| queue.report_ended(key.0)))
                        .await;
                }
            });
        }
    }
}
