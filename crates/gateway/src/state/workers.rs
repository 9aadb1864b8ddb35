//! The workers that have asked for tasks over one long connection. Its end is the first sign that
//! their process has died, long before their leases run out.

use std::collections::HashMap;

use knhk_mesh::tasks::Queue;
use parking_lot::Mutex;

/// Limit on the workers that are tracked. Further ones are listed until their leases end.
const MAX_WORKERS: usize = 1_024;

/// The id of a worker, the name of its queue, its agent, and the name of its scope.
pub(crate) type WorkerKey = (u64, String, Option<String>, &'static str);

/// Reports its workers to their leaders as disconnected when it is dropped.
#[derive(Default)]
pub(crate) struct ConnectedWorkers(Mutex<HashMap<WorkerKey, Queue>>);

impl ConnectedWorkers {
    pub(crate) fn add(&self, key: WorkerKey, queue: &Queue) {
        let mut all = self.0.lock();
        if all.len() < MAX_WORKERS {
            all.entry(key).or_insert_with(|| queue.clone());
        }
    }
}

impl Drop for ConnectedWorkers {
    fn drop(&mut self) {
        let all = std::mem::take(self.0.get_mut());
        if let Ok(runtime) = tokio::runtime::Handle::try_current()
            && !all.is_empty()
        {
            runtime.spawn(async move {
                for ((worker, ..), queue) in all {
                    queue.report_disconnected(worker).await;
                }
            });
        }
    }
}
