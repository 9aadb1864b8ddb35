//! What the running attempts of clients have asked for in their calls of `subtasks` (ADR 0176).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh::identity::NodeId;
use knhk_mesh::tasks::{Queue, Replay, TaskInfo};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Most attempts end sooner, through a request that [`Replays::forget`] hears of.
const WATCHED_AFTER: Duration = Duration::from_secs(5);
const RETRY: Duration = Duration::from_secs(1);

/// The node, the name of the scope, the task as `QUEUE/ID`, and the fence.
pub(crate) type ReplayKey = (NodeId, &'static str, String, u64);

struct Entry {
    replay: Arc<Replay>,
    /// Removes the entry if the attempt ends in another way.
    _watcher: JoinSet<()>,
}

#[derive(Default)]
pub(crate) struct Replays(Mutex<HashMap<ReplayKey, Entry>>);

impl Replays {
    pub(crate) fn get(&self, key: &ReplayKey) -> Option<Arc<Replay>> {
        self.0.lock().get(key).map(|entry| Arc::clone(&entry.replay))
    }

    /// The replay of the running attempt of `task`, which a concurrent request may have begun.
    pub(crate) fn begin(
        self: &Arc<Self>,
        key: &ReplayKey,
        queue: &Queue,
        task: &TaskInfo,
    ) -> Arc<Replay> {
        let mut entries = self.0.lock();
        let entry = entries.entry(key.clone()).or_insert_with(|| {
            let (replays, key, queue) = (Arc::downgrade(self), key.clone(), queue.clone());
            let (id, fence, limit) = (task.id.clone(), task.fence, task.limit);

            let mut watcher = JoinSet::new();
            watcher.spawn(async move {
                _ = timeout(limit, until_replaced(&queue, &id, fence)).await;
                if let Some(replays) = replays.upgrade() {
                    replays.forget(&key);
                }
            });
            Entry { replay: Arc::new(Replay::new(task)), _watcher: watcher }
        });
        Arc::clone(&entry.replay)
    }

    pub(crate) fn forget(&self, key: &ReplayKey) {
        // A replay may be large, so it is dropped without the lock.
        let entry = self.0.lock().remove(key);
        drop(entry);
    }
}

/// Returns when the task is finished or gone, or has a later attempt than that with `fence`.
async fn until_replaced(queue: &Queue, id: &str, fence: u64) {
    sleep(WATCHED_AFTER).await;
    while Box::pin(queue.wait_for_task(id, Some(fence))).await.is_err_and(|it| it.is_transient()) {
        sleep(RETRY).await;
    }
}
