//! The Raft storage of one voter: its log, its vote and its table. Reads come from memory. With a
//! data folder, each change is on disk before it is acknowledged. The log has a file of its own, so
//! that writes of records never delay it.

mod history;
mod snapshots;
mod stall;
mod writes;

use std::collections::BTreeMap;
use std::io::{self, Cursor};
use std::ops::RangeBounds;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use knhk_mesh_core::identity::Scope;
use knhk_mesh_table::Table;
use openraft::storage::{LogFlushed, RaftLogStorage, RaftStateMachine};
use openraft::{
    Entry, EntryPayload, LogId, LogState, RaftLogReader, RaftSnapshotBuilder, Snapshot,
    SnapshotMeta, StorageError, StorageIOError, StoredMembership, Vote,
};
use parking_lot::{Mutex, MutexGuard};
use postcard::experimental::serialized_size;
use redb::Database;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::task::{spawn_blocking, yield_now};
use tokio::time::Instant;

use crate::fs::{StoreError, blocking};
use crate::protocol::{Command, GroupId, NodeKey, Outcome, Types, VoterId, encode};
use crate::storage::rows::{self, FORMAT_KNOWN, RowFile, Rows};
use crate::storage::{damaged, database};
use snapshots::{Growth, LastSnapshot, read_parts};
use stall::Writes;

/// The files in the data folder, by scope.
pub(crate) const FILES: [&str; 2] = ["leaders.redb", "leaders-region.redb"];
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
pub(crate) type Meta = SnapshotMeta<VoterId, NodeKey>;

/// The voter to which a log belongs.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Owner {
    pub(crate) group: GroupId,
    pub(crate) id: VoterId,
    /// When the file was created. A copy has another time.
    pub(crate) created: Option<SystemTime>,
}

#[derive(Clone)]
pub(crate) struct Log {
    pub(crate) owner: Owner,
    state: Arc<Mutex<State>>,
    /// `None` without a data folder. The database is taken out when the log is closed.
    file: Option<Arc<Mutex<Option<RowFile>>>>,
    order: Arc<tokio::sync::Mutex<writes::Order>>,
    /// The lock is held while a snapshot is written, so that an older one cannot replace it.
    pub(crate) writing_snapshot: Arc<tokio::sync::Mutex<()>>,
    pub(crate) snapshot_due: Arc<Notify>,
    pub(crate) writes: Arc<Writes>,
}

#[derive(Default)]
pub(crate) struct State {
    vote: Option<Vote<VoterId>>,
    entries: BTreeMap<u64, Entry<Types>>,
    purged: Option<LogId<VoterId>>,
    applied: Meta,
    /// The newest snapshot that is on disk.
    pub(crate) snapshot: LastSnapshot,
    pub(crate) growth: Growth,
    /// The table that a recovery is importing. It is needed again if that is interrupted.
    inherited: Table,
    pub(crate) table: Table,
    /// A time not before the proposal of the table's last batch. The table's clock advances from
    /// here, so it never runs fast.
    pub(crate) last_batch: Option<Instant>,
    /// Why a write failed. The voter stops after that.
    pub(crate) last_error: Option<String>,
    /// A snapshot and entries before this index may have tasks of a region.
    regional_until: Option<u64>,
}

impl State {
    pub(crate) fn last_log_id(&self) -> Option<LogId<VoterId>> {
        self.entries.values().next_back().map(|entry| entry.log_id).or(self.purged)
    }

    pub(super) const fn last_applied(&self) -> Option<LogId<VoterId>> {
        self.applied.last_log_id
    }

    fn unapplied(&self) -> impl DoubleEndedIterator<Item = &Entry<Types>> {
        let first = self.last_applied().map_or(0, |last| last.index.saturating_add(1));
        self.entries.range(first..).map(|(_, entry)| entry)
    }

    /// The table after all entries, also those that are not known to be committed.
    fn with_unapplied(&self) -> Table {
        let mut table = self.table.clone();
        for entry in self.unapplied() {
            if let EntryPayload::Normal(batch) = &entry.payload {
                table.apply(batch);
            }
        }
        table
    }

    /// The same, or the table that the group inherits while its import is incomplete.
    pub(super) fn newest_table(&self) -> Table {
        let table = self.with_unapplied();
        if table.is_open { table } else { self.inherited.clone() }
    }

    /// The index up to which the log has to be purged so that it has no tasks of a region; `None`
    /// if it has none.
    pub(crate) fn regional_entries_until(&self) -> Option<u64> {
        let purged = self.purged.map(|last| last.index);
        self.regional_until.filter(|until| purged < Some(*until))
    }

    fn note_regional_tasks(&mut self) {
        if self.table.tasks.has_regional() {
            self.regional_until = self.applied.last_log_id.map(|it| it.index.saturating_add(1));
        }
    }

    /// Returns the table that it replaces.
    fn install(&mut self, meta: &Meta, table: Table) -> Table {
        self.applied = meta.clone();
        self.last_batch = Some(Instant::now());
        self.growth = Growth::default();
        let old = std::mem::replace(&mut self.table, table);
        self.note_regional_tasks();
        old
    }
}

fn decode_table(bytes: &[u8]) -> io::Result<Table> {
    Table::decode(bytes).map_err(io::Error::other)
}

fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> io::Result<T> {
    postcard::from_bytes(bytes).map_err(io::Error::other)
}

fn failed(error: &io::Error) -> StorageError<VoterId> {
    StorageIOError::write(error).into()
}

/// What the file of a voter holds.
struct FileContents {
    owner: Owner,
    state: State,
}

/// Returns `None` if the file has no log yet.
fn decode_rows(file: &Database, rows: &Rows) -> io::Result<Option<FileContents>> {
    let Some(owner) = rows.get(&OWNER) else { return Ok(None) };
    let vote = rows.get(&VOTE).map(|vote| decode(vote)).transpose()?;
    let inherited = decode_table(rows.get(&INHERITED).map_or(&[], Vec::as_slice))?;
    let mut state = State { vote, inherited, ..State::default() };
    if let Some(row) = rows.get(&SNAPSHOT) {
        let (meta, mut table): (Meta, Vec<u8>) = decode(row)?;
        let last = meta.last_log_id.map_or(0, |last| last.index);
        read_parts(file, last, &mut table).map_err(io::Error::other)?;
        state.install(&meta, decode_table(&table)?);
        state.purged = meta.last_log_id;
        state.snapshot = LastSnapshot { meta, table: Arc::new(table) };
    }
    // Entries that the snapshot has replaced are removed after it, so a crash may leave some.
    let first = state.purged.map_or(0, |last| last.index.saturating_add(1).min(OWNER));
    for (index, entry) in rows.range(first..OWNER) {
        state.entries.insert(*index, decode(entry)?);
    }
    Ok(Some(FileContents { owner: decode(owner)?, state }))
}

fn read_file(database: &Database, path: &Path) -> Result<Option<FileContents>, StoreError> {
    let rows = rows::read(database, path, &rows::log_of(path))?;
    decode_rows(database, &rows).map_err(|error| damaged(path, &error))
}

/// Checks whether a node could start with the log of `scope` in `folder`. Changes nothing.
pub(crate) fn inspect(folder: &Path, scope: Scope) -> Result<(), StoreError> {
    let path = folder.join(FILES[scope as usize]);
    database::look(&path, FORMAT_KNOWN, |copy| read_file(copy, &path)).map(drop)
}

/// Deletes the closed log of `scope` in `folder`.
pub(crate) fn remove(folder: &Path, scope: Scope) -> io::Result<()> {
    let path = folder.join(FILES[scope as usize]);
    std::fs::remove_file(&path)?;
    // It is left only after an error of the disk.
    match rows::log_of(&path).remove() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Opens or creates the file of `scope`, and returns what it holds and when it was created.
async fn open_file(
    folder: &Path,
    scope: Scope,
) -> Result<(RowFile, Option<FileContents>, Option<SystemTime>), StoreError> {
    let path = folder.join(FILES[scope as usize]);
    let name = path.clone();
    let open = move || {
        let unusable = |reason| database::unusable(&path, reason);
        database::create(&path)?;
        let (file, kept) =
            database::open(&path, &path, FORMAT_KNOWN, |copy| read_file(copy, &path))?;
        // A migration happens in place, because a new file would count as a copy.
        let file = RowFile::open(file, &path, rows::log_of(&path))?;
        Ok((file, kept, path.metadata().map_err(unusable)?.created().ok()))
    };
    spawn_blocking(open).await.map_err(|ended| database::unusable(&name, ended.into()))?
}

impl Log {
    fn new(owner: Owner, database: Option<RowFile>) -> Self {
        let file = database.map(|database| Arc::new(Mutex::new(Some(database))));
        Log {
            owner,
            state: Arc::default(),
            file,
            order: Default::default(),
            writing_snapshot: Arc::default(),
            snapshot_due: Arc::default(),
            writes: Default::default(),
        }
    }

    /// Creates the empty log of a new voter. It replaces an earlier one of the scope.
    pub(crate) async fn create(
        folder: Option<&Path>,
        group: GroupId,
        id: VoterId,
        inherited: Table,
    ) -> io::Result<Log> {
        let Some(folder) = folder else {
            return Ok(Log::new(Owner { group, id, created: None }, None));
        };
        let (database, _, created) =
            open_file(folder, group.scope()).await.map_err(io::Error::other)?;
        let log = Log::new(Owner { group, id, created }, Some(database));
        let frozen = inherited.freeze();
        let table = blocking(move || frozen.encode()).await;
        let rows = vec![(OWNER, encode(&log.owner)), (INHERITED, table)];
        log.store(|file| file.replace(rows)).await?;
        log.state().inherited = inherited;
        Ok(log)
    }

    /// Opens the log of `scope` if there is one, and says whether the file is the original. A copy
    /// may lack votes and entries, so it must not vote.
    pub(crate) async fn open(
        folder: &Path,
        scope: Scope,
    ) -> Result<Option<(Log, bool)>, StoreError> {
        if !folder.join(FILES[scope as usize]).exists() {
            return Ok(None);
        }
        let (database, kept, created) = open_file(folder, scope).await?;
        let Some(FileContents { owner, state }) = kept else { return Ok(None) };
        let log = Log::new(owner, Some(database));
        *log.state() = state;
        let is_original = log.owner.created == created;
        Ok(Some((log, is_original)))
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Whether `id` votes, according to the applied entries.
    pub(crate) fn is_voter(&self, id: VoterId) -> bool {
        self.state().applied.last_membership.voter_ids().any(|voter| voter == id)
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64> + Send>(
        &mut self,
        range: R,
    ) -> Stored<Vec<Entry<Types>>> {
        Ok(self.state().entries.range(range).map(|(_, entry)| entry.clone()).collect())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Stored<Vec<Entry<Types>>> {
        let state = self.state();
        let mut entries = Vec::new();
        let mut bytes = 0;
        // This is where openraft learns that a write in the background has failed.
        if let Some(why) = &state.last_error {
            return Err(failed(&io::Error::other(why.clone())));
        }
        for (_, entry) in state.entries.range(start..end) {
            bytes += if end - start > 1 { serialized_size(entry).unwrap_or(0) } else { 0 };
            if bytes > BYTES_PER_APPEND && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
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
        flushed.log_io_completed(self.write_entries(entries).await);
        Ok(())
    }

    async fn truncate(&mut self, from: LogId<VoterId>) -> Stored<()> {
        self.remove_entries_from(from.index).await.map_err(|error| failed(&error))
    }

    /// The disk drops the entries when it has their snapshot, which may be later.
    async fn purge(&mut self, up_to: LogId<VoterId>) -> Stored<()> {
        let mut state = self.state();
        state.entries.retain(|index, _| *index > up_to.index);
        state.purged = Some(up_to);
        Ok(())
    }
}

impl RaftSnapshotBuilder<Types> for Log {
    async fn build_snapshot(&mut self) -> Stored<Snapshot<Types>> {
        let (mut meta, frozen) = {
            let mut state = self.state();
            state.growth = Growth::default();
            (state.applied.clone(), state.table.freeze())
        };
        let table = Arc::new(blocking(move || frozen.encode()).await);
        meta.snapshot_id = format!("{:?}", meta.last_log_id);
        self.keep_snapshot(&meta, Arc::clone(&table)).await.map_err(|error| failed(&error))?;
        Ok(copied(meta, table).await)
    }
}

async fn copied(meta: Meta, table: Arc<Vec<u8>>) -> Snapshot<Types> {
    let table = blocking(move || Vec::clone(&table)).await;
    Snapshot { meta, snapshot: Box::new(Cursor::new(table)) }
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
        let apply = |entry: Entry<Types>| {
            let id = Some(entry.log_id);
            state.note_regional_tasks();
            state.applied.last_log_id = id;
            match entry.payload {
                EntryPayload::Normal(batch) => {
                    if state.count_entry(batch.commands.iter().map(Command::weight).sum()) {
                        self.snapshot_due.notify_one();
                    }
                    state.last_batch = Some(Instant::now());
                    let outcomes = state.table.apply(&batch);
                    state.note_regional_tasks();
                    return outcomes;
                }
                EntryPayload::Membership(members) => {
                    state.applied.last_membership = StoredMembership::new(id, members);
                }
                EntryPayload::Blank => {}
            }
            Vec::new()
        };
        Ok(entries.into_iter().map(apply).collect())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Stored<Box<Cursor<Vec<u8>>>> {
        Ok(Box::default())
    }

    async fn install_snapshot(&mut self, meta: &Meta, table: Box<Cursor<Vec<u8>>>) -> Stored<()> {
        let bytes = Arc::new(table.into_inner());
        let log = self.clone();
        let of = meta.clone();
        let copy = Arc::clone(&bytes);
        let installed = blocking(move || {
            let table = decode_table(&copy)?;
            // Dropping the old table takes a while, so it happens after the lock is released.
            let _old = log.state().install(&of, table);
            io::Result::Ok(())
        });
        installed.await.map_err(|error| failed(&error))?;
        self.keep_snapshot(meta, bytes).await.map_err(|error| failed(&error))
    }

    async fn get_current_snapshot(&mut self) -> Stored<Option<Snapshot<Types>>> {
        let LastSnapshot { meta, table } = self.state().snapshot.clone();
        let exists = meta.last_log_id.is_some();
        Ok(if exists { Some(copied(meta, table).await) } else { None })
    }
}

#[cfg(test)]
mod tests {
    use openraft::testing::{StoreBuilder, Suite};

    use super::*;
    use tempfile::TempDir;

    /// Builds each log in a folder of its own.
    struct OnDisk;

    impl StoreBuilder<Types, Log, Log, TempDir> for OnDisk {
        async fn build(&self) -> Stored<(TempDir, Log, Log)> {
            let folder = TempDir::new().unwrap();
            let log = Log::create(Some(folder.path()), group(), 7, Table::default()).await.unwrap();
            Ok((folder, log.clone(), log))
        }
    }

    fn group() -> GroupId {
        GroupId { epoch: 0, random: 1, region: String::new(), signature: Vec::new() }
    }

    #[test]
    fn the_log_passes_the_storage_tests_of_openraft() {
        Suite::test_all(OnDisk).unwrap();
    }

    #[tokio::test]
    async fn a_long_snapshot_returns_whole_and_replaces_the_entries_and_parts_before_it() {
        use crate::protocol::tasks::{TaskOp, TaskRequest, TaskSpec};
        use crate::protocol::{Batch, Holder, Name};
        let folder = TempDir::new().unwrap();
        let mut log = Log::create(Some(folder.path()), group(), 7, Table::default()).await.unwrap();
        log.state().table.is_open = true;
        let name = Name { region: String::new(), text: "q".into() };
        for index in 1..=600_u64 {
            let (body, limit) = (vec![1; 4_000].into(), std::time::Duration::MAX);
            let spec = TaskSpec {
                id: index.to_string(),
                body,
                after: vec![],
                max_attempts: 1,
                limit,
                trace: None,
            };
            let holder = Holder { node: [1; 32], agent: String::new(), nonce: 0 };
            let request = TaskRequest { name: name.clone(), holder, op: TaskOp::Add(vec![spec]) };
            let batch = Batch {
                after: 0,
                elapsed: limit,
                commands: [Command::TaskRequest(request)].into(),
            };
            let log_id = LogId::new(openraft::CommittedLeaderId::new(1, 7), index);
            log.apply([Entry { log_id, payload: EntryPayload::Normal(batch) }]).await.unwrap();
            if index % 300 == 0 {
                log.store(move |file| file.write(0..0, vec![(index, vec![0])])).await.unwrap();
                log.build_snapshot().await.unwrap();
            }
        }
        log.close().await;
        let (log, _) = Log::open(folder.path(), Scope::Mesh).await.unwrap().unwrap();
        assert_eq!(log.state().table.tasks.counts(&name).waiting, 600);
        let file = log.file.as_ref().unwrap().lock().take();
        drop(file);
        let path = folder.path().join(FILES[0]);
        let file = Database::open(&path).unwrap();
        let mut older = Vec::new();
        read_parts(&file, 300, &mut older).unwrap();
        let rows = rows::read(&file, &path, &rows::log_of(&path)).unwrap();
        assert!(older.is_empty() && rows.keys().all(|key| *key >= OWNER));
    }

    #[tokio::test]
    async fn a_vote_survives_a_restart_and_a_copy_of_the_file_is_recognised() {
        let folder = TempDir::new().unwrap();
        let mut inherited = Table::default();
        inherited.batches = 5;
        let mut log = Log::create(Some(folder.path()), group(), 7, inherited).await.unwrap();
        log.save_vote(&Vote::new(3, 9)).await.unwrap();
        log.close().await;
        let (mut log, is_original) = Log::open(folder.path(), Scope::Mesh).await.unwrap().unwrap();
        assert!(is_original && log.owner.id == 7);
        assert_eq!(log.state().newest_table().batches, 5, "a recovery can be repeated");
        assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(3, 9)));
        log.close().await;
        // File systems take their times from a coarse clock.
        std::thread::sleep(std::time::Duration::from_millis(20));
        std::fs::copy(folder.path().join(FILES[0]), folder.path().join(FILES[1])).unwrap();
        let (copy, is_original) = Log::open(folder.path(), Scope::Region).await.unwrap().unwrap();
        assert_eq!(is_original, copy.owner.created.is_none());
    }
}
