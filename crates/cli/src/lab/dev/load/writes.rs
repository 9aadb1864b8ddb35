//! Follows each write of the load until every node of its scope has seen it.

use std::collections::HashMap;
use std::fmt::Display;

use knhk_mesh::{Change, Mesh, Value, Watch, WatchError};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::payload::id_in;
use super::recorder::Recorder;

/// Each agent has the key with this prefix and its number.
pub(super) const PREFIX: &str = "load/";

#[derive(Default)]
pub(super) struct Writes {
    pub(super) recorder: Recorder,
    /// The writes that some node lacks, by agent.
    pending: Mutex<HashMap<usize, Vec<PendingWrite>>>,
}

struct PendingWrite {
    id: u64,
    /// A bit for each node that has seen it.
    seen: Vec<u64>,
    missing: usize,
    /// It was acknowledged or seen. Until then it may be refused, even if a later one has arrived.
    was_made: bool,
}

impl Writes {
    /// Returns the id of a write of `agent` that so many nodes have to see.
    pub(super) fn offer(&self, agent: usize, receivers: usize, due: Instant) -> u64 {
        let id = self.recorder.offer(due);
        let write = PendingWrite { id, seen: Vec::new(), missing: receivers, was_made: false };
        self.pending.lock().entry(agent).or_default().push(write);
        id
    }

    pub(super) fn acknowledge(&self, agent: usize, id: u64) {
        self.recorder.acknowledge(id);
        self.update(&mut self.pending.lock(), agent, |writes| {
            for write in writes {
                write.was_made |= write.id == id;
            }
        });
    }

    pub(super) fn refuse(&self, agent: usize, id: u64, error: &dyn Display) {
        self.recorder.refuse(id, error);
        self.update(&mut self.pending.lock(), agent, |writes| {
            writes.retain(|write| write.id != id);
        });
    }

    /// Notes what the node with this number sees, until it stops.
    pub(super) async fn follow(&self, node: Mesh, number: usize, mut watch: Watch) {
        loop {
            let position = watch.position();
            let changes = match watch.next_many().await {
                Some(Ok(changes)) => changes,
                Some(Err(WatchError::Lagged(0))) => node.list(PREFIX).await.unwrap_or_default(),
                // Resuming costs far less than listing all keys.
                Some(Err(WatchError::Lagged(_))) => {
                    let Ok(resumed) = node.resume_watch(PREFIX, position).await else { return };
                    watch = resumed;
                    continue;
                }
                Some(Err(WatchError::Stopped)) | None => return,
            };
            self.see(number, &Vec::from_iter(changes.iter().filter_map(agent_and_id)));
        }
    }

    /// Takes agents with the ids of their writes. A node that has one needs no earlier one.
    fn see(&self, node: usize, seen: &[(usize, u64)]) {
        let mut pending = self.pending.lock();
        let bit: u64 = 1 << (node % 64);
        for &(agent, id) in seen {
            self.update(&mut pending, agent, |writes| {
                for write in writes.iter_mut().filter(|write| write.id <= id) {
                    write.was_made |= write.id == id;
                    write.seen.resize(write.seen.len().max(node / 64 + 1), 0);
                    if write.seen[node / 64] & bit == 0 {
                        write.seen[node / 64] |= bit;
                        write.missing -= 1;
                    }
                }
            });
        }
    }

    /// Changes the pending writes of an agent, and finishes those that are then done.
    fn update(
        &self,
        pending: &mut HashMap<usize, Vec<PendingWrite>>,
        agent: usize,
        change: impl FnOnce(&mut Vec<PendingWrite>),
    ) {
        let Some(writes) = pending.get_mut(&agent) else { return };
        change(writes);
        for write in writes.extract_if(.., |write| write.was_made && write.missing == 0) {
            self.recorder.finish(write.id);
        }
        if writes.is_empty() {
            pending.remove(&agent);
        }
    }
}

fn agent_and_id(change: &Change) -> Option<(usize, u64)> {
    let Some(Value::Lww(entry)) = &change.value else { return None };
    let number = change.key.as_bytes().strip_prefix(PREFIX.as_bytes())?;
    Some((str::from_utf8(number).ok()?.parse().ok()?, id_in(&entry.value)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_write_is_done_when_every_node_has_it_or_a_later_one() {
        let writes = Writes::default();
        let [first, second] = [(); 2].map(|()| writes.offer(7, 2, Instant::now()));
        writes.see(0, &[(7, first)]);
        writes.see(0, &[(7, first)]);
        writes.see(70, &[(8, second)]);
        assert_eq!(writes.recorder.figures().done, 0);
        writes.see(70, &[(7, second)]);
        assert_eq!(writes.recorder.figures().done, 1);
        writes.see(0, &[(7, second)]);
        assert_eq!(writes.recorder.figures().done, 2);
    }

    #[tokio::test]
    async fn a_later_write_completes_only_one_that_is_acknowledged() {
        let writes = Writes::default();
        let [refused, slow, last] = [(); 3].map(|()| writes.offer(7, 1, Instant::now()));
        writes.see(0, &[(7, last)]);
        assert_eq!(writes.recorder.figures().unanswered, 2);
        writes.acknowledge(7, slow);
        writes.refuse(7, refused, &"busy");
        let figures = writes.recorder.figures();
        assert_eq!((figures.done, figures.refused), (2, 1));
        assert!(writes.pending.lock().is_empty());
    }
}
