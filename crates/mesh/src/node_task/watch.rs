//! Watches of keys. The node task records for each watcher which keys have changed. Their values
//! are read when the watcher asks for the next change. So a key that changes often waits only once,
//! and the memory of a watcher is bounded.
//!
//! ```text
//!   node task ── changed(key) ──> [ at most 1,024 keys ] ── next() ──> value, read now
//!                                        '── overflow: the oldest are dropped, then `Lagged`
//! ```

use std::collections::{BTreeSet, HashSet, VecDeque};
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_core::Stream;
use knhk_mesh_core::crdt::{Key, Store, Value, ValueKind};
use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_core::time::{Hlc, WallMs};
use tokio::sync::Notify;

use super::NodeHandle;

/// The most changed keys that wait for a watcher, besides the keys that existed at its start.
const CAPACITY: usize = 1_024;

/// A key after its newest change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Change {
    /// The key.
    pub key: Key,
    /// The type of the value.
    pub kind: ValueKind,
    /// The current value; `None` if it was deleted or has expired.
    pub value: Option<Value>,
    /// The author and the time of the newest write; `None` if its records were deleted.
    pub last_write: Option<(NodeId, Hlc)>,
}

impl Change {
    pub(crate) fn read(store: &Store, key: Key, kind: ValueKind, now: WallMs) -> Self {
        let value = store.read(kind, &key, now);
        let last_write = store.last_write(kind, &key);
        Change { key, kind, value, last_write }
    }
}

/// Why a watch has no change to deliver.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum WatchError {
    /// Too many changed keys were waiting, and the oldest changes were dropped. The watch
    /// continues.
    #[error("{0} changes were missed: list the keys again")]
    Lagged(u64),
    /// The node stopped, and the watch has ended.
    #[error("the node stopped")]
    Stopped,
}

/// Changes of the keys under one prefix: a [`Stream`] that ends after [`WatchError::Stopped`].
///
/// Each item carries the value that the key holds when the item is delivered. A key that changed
/// several times meanwhile is delivered once. Dropping the watch ends it; it does not keep the node
/// running.
pub struct Watch {
    feed: Arc<Feed>,
    handle: NodeHandle,
    /// The future of the next item; `None` after the last one.
    next: Option<Next>,
}

type Next = Pin<Box<dyn Future<Output = Result<Change, WatchError>> + Send>>;

impl Watch {
    pub(crate) fn new(feed: Arc<Feed>, handle: NodeHandle) -> Self {
        Watch { next: Some(next(Arc::clone(&feed), handle.clone())), feed, handle }
    }

    /// Waits for the next change; `None` after [`WatchError::Stopped`]. Cancel safe: no change is
    /// lost if the future is dropped.
    pub async fn next(&mut self) -> Option<Result<Change, WatchError>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }
}

impl Stream for Watch {
    type Item = Result<Change, WatchError>;

    fn poll_next(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Change, WatchError>>> {
        let Some(waiting) = &mut self.next else { return Poll::Ready(None) };
        let item = ready!(waiting.as_mut().poll(context));
        let goes_on = item != Err(WatchError::Stopped);
        self.next = goes_on.then(|| next(Arc::clone(&self.feed), self.handle.clone()));
        Poll::Ready(Some(item))
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Watch({:?})", self.feed.prefix)
    }
}

fn next(feed: Arc<Feed>, handle: NodeHandle) -> Next {
    Box::pin(async move {
        let (key, kind) = feed.changed().await?;
        let scope = feed.scope;
        let value = handle.with_node(move |task| {
            Change::read(task.node.store(scope), key, kind, task.node.mesh_time(task.now))
        });
        value.await.ok_or(WatchError::Stopped)
    })
}

#[derive(Debug)]
pub(crate) struct Feed {
    scope: Scope,
    prefix: Bytes,
    state: Mutex<Waiting>,
    wake: Notify,
}

/// The keys that changed and wait for the watcher.
#[derive(Debug, Default)]
struct Waiting {
    order: VecDeque<(Key, ValueKind)>,
    /// The same keys, to find duplicates.
    all: HashSet<(Key, ValueKind)>,
    most: usize,
    lagged: u64,
    stopped: bool,
}

impl Feed {
    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn offer(&self, changed: &(Key, ValueKind)) {
        let mut waiting = self.lock();
        if !waiting.all.insert(changed.clone()) {
            return;
        }
        waiting.order.push_back(changed.clone());
        if waiting.order.len() > waiting.most
            && let Some(oldest) = waiting.order.pop_front()
        {
            waiting.all.remove(&oldest);
            waiting.lagged += 1;
        }
        drop(waiting);
        self.wake.notify_one();
    }

    /// Waits for the next key that changed.
    async fn changed(&self) -> Result<(Key, ValueKind), WatchError> {
        loop {
            {
                let mut waiting = self.lock();
                if waiting.stopped {
                    return Err(WatchError::Stopped);
                }
                if waiting.lagged > 0 {
                    return Err(WatchError::Lagged(std::mem::take(&mut waiting.lagged)));
                }
                if let Some(next) = waiting.order.pop_front() {
                    waiting.all.remove(&next);
                    return Ok(next);
                }
            }
            // `notify_one` stores a permit, so a change since the check is not missed.
            self.wake.notified().await;
        }
    }
}

/// The watchers of one node; its task owns them.
#[derive(Debug, Default)]
pub(crate) struct Watchers(Vec<Weak<Feed>>);

impl Watchers {
    pub(crate) fn add(
        &mut self,
        scope: Scope,
        prefix: Bytes,
        existing: BTreeSet<(Key, ValueKind)>,
    ) -> Arc<Feed> {
        self.0.retain(|feed| feed.strong_count() > 0);
        let waiting = Waiting {
            most: CAPACITY + existing.len(),
            all: existing.iter().cloned().collect(),
            order: existing.into_iter().collect(),
            ..Waiting::default()
        };
        let feed = Feed { scope, prefix, state: Mutex::new(waiting), wake: Notify::new() };
        let feed = Arc::new(feed);
        self.0.push(Arc::downgrade(&feed));
        feed
    }

    pub(crate) fn changed(&self, scope: Scope, kind: ValueKind, key: &[u8]) {
        let mut changed = None;
        for feed in self.0.iter().filter_map(Weak::upgrade) {
            if feed.scope != scope || !key.starts_with(&feed.prefix) {
                continue;
            }
            if changed.is_none() {
                changed = Key::try_from(key).ok().map(|key| (key, kind));
            }
            changed.iter().for_each(|changed| feed.offer(changed));
        }
    }
}

impl Drop for Watchers {
    fn drop(&mut self) {
        for feed in self.0.iter().filter_map(Weak::upgrade) {
            feed.lock().stopped = true;
            feed.wake.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offer(watchers: &Watchers, key: &str) {
        watchers.changed(Scope::Mesh, ValueKind::Lww, key.as_bytes());
    }

    async fn next_of(feed: &Feed) -> String {
        match feed.changed().await {
            Ok((key, _)) => key.to_string(),
            Err(why) => why.to_string(),
        }
    }

    #[tokio::test]
    async fn a_watcher_gets_the_keys_of_its_prefix_and_each_of_them_once() {
        let mut watchers = Watchers::default();
        let tasks = watchers.add(Scope::Mesh, Bytes::from_static(b"task/"), BTreeSet::new());
        for key in ["task/2", "note", "task/1", "task/2"] {
            offer(&watchers, key);
        }
        assert_eq!([next_of(&tasks).await, next_of(&tasks).await], ["task/2", "task/1"]);
        offer(&watchers, "task/2");
        assert_eq!(next_of(&tasks).await, "task/2");
        drop(watchers);
        assert_eq!(next_of(&tasks).await, "the node stopped");
    }

    #[tokio::test]
    async fn a_slow_watcher_gets_the_newest_changes_and_the_number_of_the_others() {
        let mut watchers = Watchers::default();
        let existing = BTreeSet::from([("there".try_into().unwrap(), ValueKind::Lww)]);
        let feed = watchers.add(Scope::Mesh, Bytes::new(), existing);
        (0..CAPACITY + 3).for_each(|i| offer(&watchers, &i.to_string()));
        assert_eq!(feed.changed().await, Err(WatchError::Lagged(3)));
        assert_eq!(next_of(&feed).await, "2");
    }
}
