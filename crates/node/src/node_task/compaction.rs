//! The node task's part in compacting the file with other nodes' records: it tells the file's
//! thread how much is live, and sends it those records.

use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_core::crdt::store::EntryIx;
use knhk_mesh_core::identity::Scope;
use knhk_mesh_store::Request;
use tokio::time::Instant;

use super::NodeTask;

/// Records encoded in one turn while the file is rewritten.
const RECORDS_PER_TURN: usize = 128;
/// The shortest time between two scans of all records for their size.
const MEASURE_EVERY: Duration = Duration::from_secs(10);
const WEEK_MS: u64 = 7 * 24 * 3_600_000;

#[derive(Default)]
pub(super) struct Compaction {
    /// While the file is rewritten: the live records that it still lacks.
    unwritten: Vec<(Scope, EntryIx)>,
    /// The same for the messages of the node's archive.
    unwritten_archive: Vec<Bytes>,
    /// When the records were last measured, and the numbers of merged and held ones at that time.
    measured: Option<(Instant, (u64, usize))>,
    /// The week of that measurement.
    week: Option<u64>,
}

impl NodeTask {
    /// Tells the thread the size of the live records, if they have changed.
    pub(super) fn report_live_records(&mut self) {
        let Some(others) = &self.effects.disk.others else { return };
        let stores = Scope::ALL.map(|scope| self.node.store(scope));
        let state: (u64, usize) =
            (self.node.counters().merged, stores.iter().map(|store| store.len()).sum());
        let is_due = |(at, before): (Instant, _)| before != state && at.elapsed() >= MEASURE_EVERY;
        if self.compaction.unwritten.is_empty() && self.compaction.measured.is_none_or(is_due) {
            self.compaction.measured = Some((Instant::now(), state));

            // A start replays the whole file, so it is also rewritten once a week, however little
            // of it is dead. Each node has its own hour for that.
            let offset = u64::from(self.node.id().0[0]) * 3_600_000;
            let week = self.clock.now().wall.0.saturating_add(offset) / WEEK_MS;
            if self.compaction.week.replace(week).is_some_and(|last| last < week) {
                return others.note_live(0, 0);
            }

            let [mesh, region] = stores.map(|store| store.size_of_others(&self.node.id()));
            others.note_live(mesh.0 + region.0, mesh.1 + region.1 + self.node.archived_bytes());
        }
    }

    /// Tells the node whether the file lacks records. A failure does not wake this task, so this
    /// has to come between each wait and the next write, which may reuse the slot of a deletion.
    pub(super) fn tell_others_unstored(&mut self) {
        self.node.set_others_unstored(self.effects.disk.are_others_unstored());
    }

    /// Sends the thread the next live records.
    pub(super) fn rewrite_others(&mut self, request: Request) {
        if request == Request::First {
            let me = self.node.id();
            let of = |scope| self.node.store(scope).entries_of_others(&me).into_iter();
            let all = Scope::ALL.into_iter().flat_map(|scope| of(scope).map(move |e| (scope, e)));
            self.compaction.unwritten = all.collect();
            self.compaction.unwritten_archive =
                self.node.archived().chain(self.node.position_notes()).collect();
            self.compaction.unwritten_archive.reverse();
            if let Some(others) = &self.effects.disk.others {
                self.node.besides_records().iter().for_each(|message| others.keep(message));
            }
        }
        let rest = self.compaction.unwritten.len().saturating_sub(RECORDS_PER_TURN);
        let part = self.compaction.unwritten.split_off(rest);
        let messages = part.chunk_by(|a, b| a.0 == b.0).flat_map(|part| {
            let entries: Vec<EntryIx> = part.iter().map(|(_, entry)| *entry).collect();
            self.node.store(part[0].0).export(&entries, usize::MAX).messages
        });
        let archived = std::iter::from_fn(|| self.compaction.unwritten_archive.pop());
        let archived: Vec<_> = archived.take(RECORDS_PER_TURN - part.len()).collect();
        if let Some(others) = &self.effects.disk.others {
            others.answer(messages.chain(archived).collect());
        }
    }
}
