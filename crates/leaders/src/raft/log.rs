//! The Raft storage of one voter: its log, its vote and its table. Entries are read from memory,
//! unless they are archived. With a data folder, each change is on disk before it is acknowledged.
//! The log has a file of its own, so that writes of records never delay it.

mod archive;
mod continuation;
mod damaged;
mod file;
mod history;
mod observed;
mod receiving;
mod snapshots;
mod stall;
mod transitions;
mod writes;

use std::collections::BTreeMap;
use std::io;
use std::ops::RangeBounds;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use knhk_mesh_base::background::Background;
use knhk_mesh_base::simulation::{self, Rare};
use knhk_mesh_store::rows::{RowFile, Rows};
use knhk_mesh_table::Table;
use openraft::storage::{LogFlushed, RaftLogStorage, RaftStateMachine};
use openraft::{
    Entry, EntryPayload, LogId, LogState, RaftLogReader, RaftSnapshotBuilder, Snapshot,
    SnapshotMeta, StorageError, StorageIOError, StoredMembership, Vote,
};
use parking_lot::{Mutex, MutexGuard};
use postcard::serialized_size;

use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio::time::Instant;

use crate::block_file::BlockFile;
use crate::folder::read_table;
use crate::fs::blocking;
use crate::protocol::copies::{LogPosition, Origin};
use crate::protocol::snapshot::SnapshotData;
use crate::protocol::{self, Command, GroupId, NodeKey, Outcome, Types, VoterId};
use archive::Archive;
pub(crate) use continuation::Continuation;
pub(crate) use damaged::{DamagedLog, Found, mark_replaced};
pub use file::FILES;
pub(crate) use file::remove;
use receiving::Receiving;
pub(crate) use snapshots::read_part;
use snapshots::{Growth, LastSnapshot};
pub use stall::Writes;
pub(crate) use transitions::{Applied, TASK_LOG_TARGET};

/// The keys of four rows. The others are the entries, by their index.
pub(super) const OWNER: u64 = u64::MAX - 4;
const INHERITED: u64 = u64::MAX - 3;
const VOTE: u64 = u64::MAX - 2;
pub(super) const SNAPSHOT: u64 = u64::MAX - 1;
/// The size of a snapshot's chunks.
pub(super) const BYTES_PER_REQUEST: usize = 64 << 10;
/// The most bytes of several commands in one entry, and of several entries in one append request.
/// One commit is in flight at a time, so this is also the most that is committed in a round trip.
pub(super) const BYTES_PER_APPEND: usize = 224 << 10;

type Stored<T> = Result<T, StorageError<VoterId>>;
/// The last entry and the members of a snapshot.
pub type Meta = SnapshotMeta<VoterId, NodeKey>;

/// The voter to which a log belongs.
#[derive(Clone, Serialize, Deserialize)]
pub struct Owner {
    /// The group.
    pub group: GroupId,
    /// The id of the log in that group.
    pub id: VoterId,
    /// When the file was created. A copy has another time.
    pub created: Option<SystemTime>,
    /// Where the log comes from.
    #[serde(deserialize_with = "source_or_unknown", skip_serializing_if = "Source::is_unknown")]
    pub source: Source,
}

/// Where the first table of a log comes from.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    /// A leader sends it, or the release that made the log did not record its source.
    #[default]
    Unknown,
    /// This node imports it in a recovery. If that is a copy, the log keeps it until it is open.
    /// Anything else, such as a backup, stays where it is.
    Recovery(Origin),
    /// This node begins the empty group of a fleet.
    Bootstrap(Origin),
}

impl Source {
    /// What the group began with, if this node has founded it. It is stored here, because a crash
    /// can come before the first announcement.
    pub(crate) const fn origin(&self) -> Option<Origin> {
        match self {
            Source::Unknown => None,
            Source::Recovery(origin) | Source::Bootstrap(origin) => Some(*origin),
        }
    }

    /// The position of the copy that this node imports.
    pub(crate) fn copy(&self) -> Option<LogPosition> {
        self.origin()?.source
    }

    const fn is_unknown(&self) -> bool {
        matches!(self, Source::Unknown)
    }
}

/// Earlier releases end an [`Owner`] before its source.
fn source_or_unknown<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Source, D::Error> {
    Ok(Source::deserialize(from).unwrap_or_default())
}

/// The Raft log of one voter or learner, with its table. Clones share it.
#[derive(Clone)]
pub struct Log {
    /// Whose log it is.
    pub owner: Owner,
    state: Arc<Mutex<State>>,
    /// `None` without a data folder. The database is taken out when the log is closed.
    file: Option<Arc<Mutex<Option<RowFile>>>>,
    /// Where its table keeps the tasks, if it has a file.
    pub(crate) blocks: Option<Arc<BlockFile>>,
    receiving: Arc<Mutex<Receiving>>,
    order: Arc<tokio::sync::Mutex<writes::Order>>,
    /// The lock is held while a snapshot is written, so that an older one cannot replace it.
    pub(crate) writing_snapshot: Arc<tokio::sync::Mutex<()>>,
    pub(crate) snapshot_due: Arc<Notify>,
    pub(crate) snapshot_taken: Arc<Notify>,
    /// The pending writes to its file.
    pub writes: Arc<Writes>,
}

/// What a log holds in memory.
#[derive(Default)]
pub struct State {
    vote: Option<Vote<VoterId>>,
    entries: BTreeMap<u64, Entry<Types>>,
    /// The entries before those, which the leader keeps for members that lag.
    archive: Archive,
    purged: Option<LogId<VoterId>>,
    applied: Meta,
    /// The newest snapshot that is on disk.
    pub(crate) snapshot: LastSnapshot,
    pub(crate) growth: Growth,
    /// The table that a recovery is importing. It is needed again if that is interrupted.
    pub(super) inherited: Table,
    /// The claims and tasks after the applied entries.
    pub table: Table,
    /// A time not before the proposal of the table's last batch. The table's clock advances from
    /// here, so it never runs fast.
    pub(crate) last_batch: Option<Instant>,
    /// Why a write failed. The voter stops after that.
    pub(crate) last_error: Option<String>,
    /// Whether that error is the deletion of the block file.
    pub(crate) is_block_file_deleted: bool,
    /// Gets a panic in the code of the file. The voter of this log restarts after that.
    pub(crate) background: Background,
    /// Whether a panic has left the table in the middle of a batch.
    is_half_applied: bool,
    /// A snapshot and entries before this index may have tasks or claims of a region.
    regional_until: Option<u64>,
    /// The index of the last entry that has a command of protocol version 8.
    version_8_until: Option<u64>,
    subscriber: Option<transitions::Subscriber>,
}

impl State {
    /// Whether the log has all of the table with which its group began.
    fn has_table(&self) -> bool {
        self.table.is_open || self.with_unapplied().is_open
    }

    /// The last entry, even if it is purged.
    pub fn last_log_id(&self) -> Option<LogId<VoterId>> {
        self.entries.values().next_back().map(|entry| entry.log_id).or(self.purged)
    }

    /// The last entry that the table has applied.
    pub const fn last_applied(&self) -> Option<LogId<VoterId>> {
        self.applied.last_log_id
    }

    /// How far the table's clock has advanced since its last batch.
    pub(crate) fn since_last_batch(&self) -> Duration {
        self.last_batch.map_or(Duration::ZERO, |at| at.elapsed())
    }

    fn unapplied(&self) -> impl DoubleEndedIterator<Item = &Entry<Types>> {
        let first = self.last_applied().map_or(0, |last| last.index.saturating_add(1));
        self.entries.range(first..).map(|(_, entry)| entry)
    }

    /// The table after all entries, also those that are not known to be committed.
    pub(super) fn with_unapplied(&self) -> Table {
        let mut table = self.table.clone();
        table.tasks.suspend_paging();
        for entry in self.unapplied() {
            if let EntryPayload::Normal(batch) = &entry.payload {
                table.apply(batch);
            }
        }
        table
    }

    /// Reads the entries among `rows`. Those that the snapshot has replaced are removed after it,
    /// so a crash may leave some.
    fn read_entries(&mut self, rows: &Rows) -> io::Result<()> {
        let first = self.purged.map_or(0, |last| last.index.saturating_add(1).min(OWNER));
        for (index, entry) in rows.range(first..OWNER) {
            self.entries.insert(*index, decode(entry)?);
        }
        Ok(())
    }

    /// The index up to which the log has to be purged so that it has no tasks or claims of a
    /// region; `None` if it has none.
    pub(crate) fn regional_entries_until(&self) -> Option<u64> {
        let purged = self.purged.map(|last| last.index);
        self.regional_until.filter(|until| purged < Some(*until))
    }

    /// The index up to which the log has to be purged so that a node of the last release can decode
    /// it; `None` if it can.
    pub(crate) fn newer_entries_until(&self) -> Option<u64> {
        let purged = self.purged.map(|last| last.index);
        self.version_8_until.filter(|until| purged < Some(*until))
    }

    fn note_regional_tasks(&mut self) {
        if self.table.tasks.has_regional() {
            self.regional_until = self.applied.last_log_id.map(|it| it.index.saturating_add(1));
        }
    }

    /// Notes the claims of a region in a snapshot of the table.
    fn note_regional_snapshot(&mut self) {
        if self.table.founders.is_empty() && self.table.has_regional_claims() {
            self.regional_until = self.applied.last_log_id.map(|it| it.index.saturating_add(1));
        }
    }

    /// Notes the claims of a region in the entry `index`.
    ///
    /// Once regions have groups, only a move counts. A region in which nobody may lead goes on
    /// claiming here, and new voters would wait for ever for a log without its claims.
    fn note_regional_commands(&mut self, index: u64, commands: &[Command]) {
        let is_only_group = self.table.founders.is_empty();
        let is_regional = commands.iter().any(|command| match command {
            Command::Moved { .. } => true,
            Command::Claim { name, .. } => is_only_group && !name.region.is_empty(),
            Command::TaskRequest(request) => is_only_group && !request.name.region.is_empty(),
            _ => false,
        });
        if is_regional {
            self.regional_until = self.regional_until.max(Some(index));
        }
    }

    /// Fails if the table must be neither saved nor copied, because it differs from that of the
    /// other voters.
    pub(crate) fn check_table(&self) -> io::Result<()> {
        if self.is_half_applied {
            return Err(io::Error::other(
                "a panic has interrupted a change of the tasks and claims",
            ));
        }
        Ok(())
    }

    /// Notes why the voter stops.
    pub(crate) fn fail(&mut self, error: &io::Error) -> StorageError<VoterId> {
        self.last_error.get_or_insert_with(|| error.to_string());
        failed(error)
    }

    /// Returns the table that it replaces.
    fn install(&mut self, meta: &Meta, table: Table) -> Table {
        self.applied = meta.clone();
        self.last_batch = Some(Instant::now());
        self.growth = Growth::default();
        let old = std::mem::replace(&mut self.table, table);
        self.note_regional_tasks();
        self.note_regional_snapshot();
        old
    }
}

fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> io::Result<T> {
    protocol::decode(bytes).map_err(io::Error::other)
}

fn failed(error: &io::Error) -> StorageError<VoterId> {
    StorageIOError::write(error).into()
}

impl Log {
    fn new(owner: Owner, files: Option<(RowFile, Arc<BlockFile>)>) -> Self {
        let (database, blocks) = files.unzip();
        let file = database.map(|database| Arc::new(Mutex::new(Some(database))));
        Log {
            owner,
            state: Arc::default(),
            file,
            blocks,
            receiving: Arc::default(),
            order: Default::default(),
            writing_snapshot: Arc::default(),
            snapshot_due: Arc::default(),
            snapshot_taken: Arc::default(),
            writes: Default::default(),
        }
    }

    /// Locks the state.
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Whether this node began the log's group in a recovery, and has not imported all its table.
    /// No other node knows such a group.
    pub(crate) fn is_unfinished_recovery(&self) -> bool {
        let state = self.state();
        let is_recovery =
            matches!(self.owner.source, Source::Recovery(_)) || state.inherited.is_open;
        is_recovery && !state.has_table()
    }

    /// Whether this log has no other voter, and lacks a part of the table with which its group
    /// began. Its import is under way or was interrupted, or its disk has gone back to that time.
    pub(crate) fn is_half_founded(&self) -> bool {
        let state = self.state();
        !state.has_table() && state.members().voter_ids().all(|id| id == self.owner.id)
    }

    /// Whether this log is half founded, and has no task or claim of its region so far.
    pub(crate) fn is_half_founded_and_empty(&self) -> bool {
        if !self.is_half_founded() {
            return false;
        }

        let region = &self.owner.group.region;
        let table = self.state().with_unapplied();
        !table.tasks.has_region(region) && !table.has_claims_of(region)
    }

    /// Whether `id` votes, according to the applied entries.
    pub(crate) fn is_voter(&self, id: VoterId) -> bool {
        self.state().applied.last_membership.voter_ids().any(|voter| voter == id)
    }
}

fn needs_version_8(entry: &Entry<Types>) -> bool {
    let EntryPayload::Normal(batch) = &entry.payload else { return false };
    batch.commands.iter().any(Command::needs_version_8)
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64> + Send>(
        &mut self,
        range: R,
    ) -> Stored<Vec<Entry<Types>>> {
        let range = (range.start_bound().cloned(), range.end_bound().cloned());
        self.state().entries_in(range).collect::<io::Result<_>>().map_err(|error| failed(&error))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Stored<Vec<Entry<Types>>> {
        let state = self.state();
        let mut entries = Vec::new();
        let mut bytes = 0;
        // This is where openraft learns that a write in the background has failed.
        if let Some(why) = &state.last_error {
            return Err(failed(&io::Error::other(why.clone())));
        }
        for entry in state.entries_in(start..end) {
            let entry = entry.map_err(|error| failed(&error))?;
            bytes += if end - start > 1 { serialized_size(&entry).unwrap_or(0) } else { 0 };
            if bytes > BYTES_PER_APPEND && !entries.is_empty() {
                break;
            }
            entries.push(entry);
        }
        Ok(entries)
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Stored<LogState<Types>> {
        let state = self.state();
        Ok(LogState { last_purged_log_id: state.purged, last_log_id: state.last_log_id() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<VoterId>) -> Stored<()> {
        self.write_vote(*vote).await.map_err(|error| failed(&error))
    }

    async fn read_vote(&mut self) -> Stored<Option<Vote<VoterId>>> {
        Ok(self.state().vote)
    }

    async fn append<I>(&mut self, entries: I, flushed: LogFlushed<Types>) -> Stored<()>
    where
        I: IntoIterator<Item = Entry<Types>> + Send,
    {
        let entries = Vec::from_iter(entries);
        self.observe_append(&entries);
        let first = entries.first().map(|entry| entry.log_id.index);

        let written = self.write_entries(entries).await;
        if written.is_ok() {
            self.observe_report(first);
        }
        flushed.log_io_completed(written);
        Ok(())
    }

    async fn truncate(&mut self, from: LogId<VoterId>) -> Stored<()> {
        self.remove_entries_from(from.index).await.map_err(|error| failed(&error))
    }

    /// The disk drops the entries when it has their snapshot, which may be later.
    async fn purge(&mut self, up_to: LogId<VoterId>) -> Stored<()> {
        let mut state = self.state();
        state.entries.retain(|index, _| *index > up_to.index);
        state.archive.purge(up_to.index);
        state.purged = Some(up_to);
        Ok(())
    }
}

impl RaftSnapshotBuilder<Types> for Log {
    async fn build_snapshot(&mut self) -> Stored<Snapshot<Types>> {
        let (mut meta, table) = {
            let mut state = self.state();
            state.check_table().map_err(|error| failed(&error))?;
            if simulation::is_running() && state.table.tasks.check_store().is_ok() {
                assert_eq!(state.table.tasks.check_indexes(), Ok(()));
            }
            state.growth = Growth::default();
            state.note_regional_snapshot();
            (state.applied.clone(), Arc::new(state.table.freeze()))
        };
        meta.snapshot_id = format!("{:?}", meta.last_log_id);
        let kept = self.keep_snapshot(&meta, Arc::clone(&table), Vec::new()).await;
        kept.map_err(|error| failed(&error))?;
        Ok(Snapshot { meta, snapshot: Box::new(SnapshotData::Table(table)) })
    }
}

impl RaftStateMachine<Types> for Log {
    type SnapshotBuilder = Self;

    async fn applied_state(
        &mut self,
    ) -> Stored<(Option<LogId<VoterId>>, StoredMembership<VoterId, NodeKey>)> {
        let applied = self.state().applied.clone();
        Ok((applied.last_log_id, applied.last_membership))
    }

    async fn apply<I>(&mut self, entries: I) -> Stored<Vec<Vec<Outcome>>>
    where
        I: IntoIterator<Item = Entry<Types>> + Send,
    {
        if self.state().vote.is_some_and(|vote| vote.leader_id.node_id != self.owner.id) {
            // The leader waits for the answer to its append, and nobody waits for this table.
            yield_now().await;
        }
        let mut state = self.state();
        // The lock is held throughout, so others see this flag only after a panic.
        state.is_half_applied = true;
        let apply = |entry: Entry<Types>| {
            let id = Some(entry.log_id);
            state.note_regional_tasks();
            state.applied.last_log_id = id;

            let mut outcomes = Vec::new();
            if let EntryPayload::Normal(batch) = &entry.payload {
                if state.count_entry(batch.commands.iter().map(Command::weight).sum()) {
                    self.snapshot_due.notify_one();
                }
                state.last_batch = Some(Instant::now());
                state.note_regional_commands(entry.log_id.index, &batch.commands);
                if needs_version_8(&entry) {
                    state.version_8_until = state.version_8_until.max(Some(entry.log_id.index));
                }
                outcomes = state.apply_batch(entry.log_id.index, batch);
                state.note_regional_tasks();
            }
            self.observe_apply(&state, &entry, &outcomes);

            if let EntryPayload::Membership(members) = entry.payload {
                state.applied.last_membership = StoredMembership::new(id, members);
            }
            outcomes
        };
        let outcomes = entries.into_iter().map(apply).collect();
        state.is_half_applied = false;

        if state.table.is_open && state.inherited.is_open {
            state.inherited = Table::default();
        }
        match state.table.tasks.check_store() {
            Ok(()) => Ok(outcomes),
            Err(error) => Err(state.fail(&error)),
        }
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Stored<Box<SnapshotData>> {
        self.begin_receiving().map(Box::new).map_err(|error| self.state().fail(&error))
    }

    async fn install_snapshot(&mut self, meta: &Meta, data: Box<SnapshotData>) -> Stored<()> {
        let log = self.clone();
        let of = meta.clone();
        let installed = blocking(move || {
            let table = read_table(*data, log.blocks.as_ref())?;
            let frozen = Arc::new(table.freeze());
            // Dropping the old table takes a while, so it happens after the lock is released.
            let _old = log.state().install(&of, table);
            io::Result::Ok(frozen)
        });
        let table = installed.await.map_err(|error| self.state().fail(&error))?;
        *self.receiving.lock() = Receiving::default();
        simulation::reached(Rare::InstalledSnapshot);
        self.keep_snapshot(meta, table, Vec::new()).await.map_err(|error| failed(&error))
    }

    async fn get_current_snapshot(&mut self) -> Stored<Option<Snapshot<Types>>> {
        let LastSnapshot { meta, table, .. } = self.state().snapshot.clone();
        Ok(table.map(|table| Snapshot { meta, snapshot: Box::new(SnapshotData::Table(table)) }))
    }
}

#[cfg(test)]
mod tests;
