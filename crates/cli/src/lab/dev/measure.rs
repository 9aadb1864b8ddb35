//! Measures updates: a watcher at every node notes when it sees the update, and the last one ends
//! the measurement. No node is polled meanwhile.
//!
//! ```text
//!   set at a random node, t0 ─> ... ─> watcher 1 .. N: seen at t, count down
//!                                       the last one: max(t) - t0
//! ```

use std::sync::Arc;
use std::time::Duration;

use knhk_mesh::identity::Scope;
use knhk_mesh::{Mesh, Receipt, Watch, WriteError};
use knhk_mesh_core::rng::Rng;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::swarm::{Swarm, stopped};
use crate::failure::{Failure, Local};
use crate::process::boxed;

const PREFIX: &str = "dev/";
/// Further updates reuse the keys, so that no author runs out of slots.
const KEYS: u32 = 512;

/// The update that is being measured.
#[derive(Default)]
struct InFlight {
    /// Counted from 1; 0 is none.
    number: u32,
    missing: usize,
    last_seen: Option<Instant>,
}

/// Counts the receivers of the current update, and notes when the last one has seen it.
#[derive(Default)]
pub(super) struct Tracker {
    in_flight: Mutex<InFlight>,
    everywhere: Notify,
}

impl Tracker {
    pub(super) fn number(&self) -> u32 {
        self.in_flight.lock().number
    }

    pub(super) fn seen(&self, number: u32, count: usize, at: Instant) {
        let mut in_flight = self.in_flight.lock();
        if in_flight.number != number || count == 0 || in_flight.missing < count {
            return;
        }
        in_flight.last_seen = in_flight.last_seen.max(Some(at));
        in_flight.missing -= count;
        if in_flight.missing == 0 {
            self.everywhere.notify_one();
        }
    }

    /// Makes an update for `receivers`. Returns how many got it by `deadline`, and, if all did, the
    /// time until the last one.
    pub(super) async fn measure(
        &self,
        number: u32,
        receivers: usize,
        update: impl Future<Output = Result<Receipt, WriteError>>,
        deadline: Instant,
    ) -> Result<(usize, Option<Duration>), Failure> {
        *self.in_flight.lock() = InFlight { number, missing: receivers, last_seen: None };
        let start = Instant::now();
        let everywhere = async {
            update.await.map_err(|e| Failure::new(Local::Write, &e, "see the message"))?;
            while self.in_flight.lock().missing > 0 {
                self.everywhere.notified().await;
            }
            Ok::<_, Failure>(())
        };
        tokio::time::timeout_at(deadline, everywhere).await.unwrap_or(Ok(()))?;
        let InFlight { missing, last_seen, .. } = std::mem::take(&mut *self.in_flight.lock());
        Ok((receivers - missing, (missing == 0).then(|| last_seen.unwrap_or(start) - start)))
    }
}

/// Watchers at all nodes of a swarm.
pub(crate) struct Meter {
    tracker: Arc<Tracker>,
    made: u32,
    scope: Scope,
    /// The region of each node.
    regions: Vec<String>,
    /// Ends the watchers when dropped.
    _watchers: JoinSet<()>,
}

impl Meter {
    /// A meter of updates in `scope`.
    pub(crate) async fn attach(swarm: &Swarm, scope: Scope) -> Result<Self, Failure> {
        let tracker = Arc::new(Tracker::default());
        let mut watchers = JoinSet::new();
        let regions = swarm.statuses().await?.into_iter().map(|status| status.region).collect();
        for watch in
            swarm.each(|node| async move { of_scope(node, scope).watch(PREFIX).await }).await?
        {
            watchers.spawn(boxed(watcher(watch, Arc::clone(&tracker))));
        }
        Ok(Meter { tracker, made: 0, scope, regions, _watchers: watchers })
    }

    /// Makes one update at a random node; the time until the last watcher saw it, `None` if one had
    /// not by `deadline`.
    pub(crate) async fn update(
        &mut self,
        swarm: &Swarm,
        rng: &mut Rng,
        deadline: Instant,
    ) -> Result<Option<Duration>, Failure> {
        self.made += 1;
        let number = self.made;
        let at = rng.below(swarm.nodes.len() as u32) as usize;
        let author = swarm.nodes.get(at).ok_or_else(|| stopped(&"a node is gone"))?;
        let author = of_scope(author, self.scope);
        let is_reached =
            |region: &&String| self.scope == Scope::Mesh || **region == self.regions[at];
        let missing = self.regions.iter().filter(is_reached).count();
        let update = author.set(format!("{PREFIX}{}", number % KEYS), number.to_string());
        Ok(self.tracker.measure(number, missing, update, deadline).await?.1)
    }
}

pub(super) fn of_scope(node: Mesh, scope: Scope) -> Mesh {
    match scope {
        Scope::Mesh => node,
        Scope::Region => node.region(),
    }
}

async fn watcher(mut watch: Watch, tracker: Arc<Tracker>) {
    let mut newest = 0;
    while let Some(item) = watch.next().await {
        let at = Instant::now();
        let number = tracker.number();
        let seen = match item {
            Ok(change) => key_number(change.key.as_bytes()) == Some(number % KEYS),
            // Updates come one by one, so this cannot be the one under way.
            Err(_) => false,
        };
        if seen && number > newest {
            newest = number;
            tracker.seen(number, 1, at);
        }
    }
}

fn key_number(key: &[u8]) -> Option<u32> {
    std::str::from_utf8(key.strip_prefix(PREFIX.as_bytes())?).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_last_watcher_ends_an_update_and_late_ones_do_not_count_for_the_next() {
        let tracker = Tracker::default();
        let now = Instant::now();
        let later = now + Duration::from_millis(7);
        *tracker.in_flight.lock() = InFlight { number: 2, missing: 2, last_seen: None };
        tracker.seen(1, 1, later);
        tracker.seen(2, 1, later);
        assert_eq!(tracker.in_flight.lock().missing, 1);
        tracker.seen(2, 1, now);
        tracker.everywhere.notified().await;
        assert_eq!(tracker.in_flight.lock().last_seen, Some(later));
    }

    #[test]
    fn only_keys_of_updates_have_a_number() {
        assert_eq!(key_number(b"dev/17"), Some(17));
        assert_eq!(key_number(b"dev/x"), None);
        assert_eq!(key_number(b"other/17"), None);
    }
}
