//! The queues in which the updates of one key at this node wait for each other.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use knhk_mesh_core::identity::Scope;
use parking_lot::Mutex;

/// A fair lock, which is held for one update.
type Queue = tokio::sync::Mutex<()>;

#[derive(Default)]
pub(crate) struct UpdateQueues(Mutex<BTreeMap<(Scope, String), Weak<Queue>>>);

impl UpdateQueues {
    /// The queue of a key. It exists for as long as an update uses it.
    pub(crate) fn get(&self, key: (Scope, String)) -> Arc<Queue> {
        let mut queues = self.0.lock();
        if let Some(queue) = queues.get(&key).and_then(Weak::upgrade) {
            return queue;
        }

        queues.retain(|_, queue| queue.strong_count() > 0);
        let queue = Arc::default();
        queues.insert(key, Arc::downgrade(&queue));
        queue
    }
}
