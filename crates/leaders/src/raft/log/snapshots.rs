//! When a voter takes a snapshot, and how it is written without blocking the log.
//!
//! ```text
//!   table ─freeze─► sync its blocks ─► parts, one commit each ─► its row: now it counts
//!                                                older parts and entries go, bit by bit
//! ```

use std::io::{self, Read};
use std::sync::Arc;
use std::time::{Duration, Instant};

use knhk_mesh_base::simulation;
use knhk_mesh_store::database::ChunkReader;
use knhk_mesh_store::rows::{Extension, ROWS};
use knhk_mesh_table::Frozen;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction};

use super::{Log, Meta, OWNER, SNAPSHOT, State};
use crate::block_file::Pin;
use crate::fs::blocking;
use crate::protocol::encode;

/// The chunks of a snapshot after the first one, by its last log index and the chunk number.
const PARTS: TableDefinition<'_, (u64, u32), &[u8]> = TableDefinition::new("snapshot");
/// With its key, this fills a page of redb whose size is a power of two.
const PART_BYTES: usize = (512 << 10) - 1_024;
/// How many entries and parts one commit removes, and how many bytes of them. redb reads what it
/// removes, and new entries wait meanwhile.
const ENTRIES_PER_COMMIT: usize = 500;
const BYTES_PER_COMMIT: usize = 1 << 20;
/// Between two such commits, the pause is this many times as long as the first one took.
const PAUSE_FACTOR: u32 = 8;
const MAX_PAUSE: Duration = Duration::from_millis(50);
/// A snapshot is due after this many entries or bytes, unless it would be larger than they are.
const MIN_ENTRIES: usize = 2_000;
const MIN_BYTES: usize = 16 << 20;
/// The overhead that is charged for each entry.
const BYTES_PER_ENTRY: usize = 512;

/// The newest snapshot of a log.
#[derive(Clone, Default)]
pub(crate) struct LastSnapshot {
    pub(crate) meta: Meta,
    /// `None` before the first snapshot.
    pub(crate) table: Option<Arc<Frozen>>,
    /// Its bytes in the file of the log; 0 if it is from before the start.
    pub(crate) len: usize,
}

/// How much the log has grown since its last snapshot.
#[derive(Clone, Copy, Default)]
pub(crate) struct Growth {
    entries: usize,
    bytes: usize,
}

impl State {
    /// Counts an entry, and returns whether a snapshot is due. A large snapshot is taken less
    /// often, so that the cost per entry does not grow with the number of tasks.
    pub(super) fn count_entry(&mut self, length: usize) -> bool {
        let Growth { entries, bytes } = &mut self.growth;
        *entries += 1;
        *bytes += length + BYTES_PER_ENTRY;
        let is_long = *entries >= simulation::scaled(MIN_ENTRIES) || *bytes >= MIN_BYTES;
        is_long && *bytes >= self.snapshot.len
    }
}

/// Reads the parts of the snapshot that ends at `index`, without the first one.
pub(super) fn read_parts(file: &Database, index: u64) -> Result<ChunkReader, redb::Error> {
    let parts = match file.begin_read()?.open_table(PARTS) {
        Err(redb::TableError::TableDoesNotExist(_)) => None,
        parts => Some(parts?),
    };
    let mut number = 0;
    Ok(ChunkReader::new(move || {
        number += 1;
        let part = parts.as_ref().map(|parts| parts.get((index, number)));
        let part = part.transpose().map_err(io::Error::other)?.flatten();
        Ok(part.map(|part| part.value().to_vec()).unwrap_or_default())
    }))
}

/// Reads up to `len` bytes on a blocking thread, and gives `from` back.
pub(crate) async fn read_part<R: Read + Send + 'static>(
    mut from: R,
    len: usize,
) -> io::Result<(R, Vec<u8>)> {
    blocking(move || {
        let mut part = Vec::new();
        from.by_ref().take(len as u64).read_to_end(&mut part)?;
        Ok((from, part))
    })
    .await
}

/// Removes some of what the snapshot that ends at `index` has replaced, and the parts of snapshots
/// that were not completed. Returns whether more may be left.
fn remove_some(transaction: &WriteTransaction, index: Option<u64>) -> Result<bool, redb::Error> {
    let mut rows = transaction.open_table(ROWS)?;
    let mut parts = transaction.open_table(PARTS)?;
    let mut bytes = 0;

    let mut entries = Vec::new();
    for row in rows.range(..index.map_or(0, |last| last + 1))?.take(ENTRIES_PER_COMMIT) {
        if bytes >= BYTES_PER_COMMIT {
            break;
        }
        let (key, entry) = row?;
        entries.push(key.value());
        bytes += entry.value().len();
    }

    let mut others = Vec::new();
    let (before, behind) = index.map_or((0, 0), |index| (index, index + 1));
    for part in parts.range(..(before, 0))?.chain(parts.range((behind, 0)..)?) {
        if bytes >= BYTES_PER_COMMIT {
            break;
        }
        let (key, part) = part?;
        others.push(key.value());
        bytes += part.value().len();
    }

    for entry in &entries {
        rows.remove(entry)?;
    }
    for part in &others {
        parts.remove(part)?;
    }
    Ok(entries.len() == ENTRIES_PER_COMMIT || bytes >= BYTES_PER_COMMIT)
}

impl Log {
    /// Replaces the entries on disk by a snapshot. A crash leaves either the old or the new one.
    /// The `rows` are written in the same commit.
    pub(super) async fn keep_snapshot(
        &self,
        meta: &Meta,
        table: Arc<Frozen>,
        mut rows: Vec<(u64, Vec<u8>)>,
    ) -> io::Result<()> {
        let began = Instant::now();
        let _alone = self.writing_snapshot.lock().await;
        let kept = self.state().snapshot.meta.last_log_id;
        let Some(last) = meta.last_log_id.filter(|last| Some(*last) > kept) else { return Ok(()) };
        let index = last.index.min(OWNER - 1);
        let before = kept.map(|id| id.index.min(OWNER - 1));
        // A snapshot that was not completed may have left parts with this index.
        self.remove_replaced(before).await?;
        let written = self.write_parts(index, &table).await;
        let (first, len) = written.inspect_err(|error| drop(self.state().fail(error)))?;
        // serde would visit each byte.
        rows.push((SNAPSHOT, [encode(&(meta, first.len())), first].concat()));
        self.store(move |file| {
            file.commit(|transaction| {
                let mut stored = transaction.open_table(ROWS)?;
                for (key, row) in &rows {
                    stored.insert(*key, &row[..])?;
                }
                Ok(())
            })?;
            file.skip_before(index + 1);
            Ok(())
        })
        .await?;
        self.observe_snapshot(index, table.blocks().len() > 0, began.elapsed());
        if let Some(blocks) = &self.blocks {
            blocks.pin(Pin::Snapshot, table.blocks());
            blocks.pin(Pin::NextSnapshot, []);
            if table.is_open {
                blocks.pin(Pin::Inherited, []);
            }
        }
        let new = LastSnapshot { meta: meta.clone(), table: Some(table), len };
        let _old = std::mem::replace(&mut self.state().snapshot, new);
        self.snapshot_taken.notify_one();
        self.remove_replaced(Some(index)).await
    }

    /// Makes it safe for a row to hold `table`, and to refer to its blocks.
    pub(super) async fn prepare_for(&self, table: &Frozen) -> io::Result<()> {
        let Some(blocks) = self.blocks.clone() else { return Ok(()) };
        if table.blocks().len() > 0 {
            blocks.pin(Pin::NextSnapshot, table.blocks());
            blocking(move || blocks.sync()).await?;
            self.store(|file| file.allow(Extension::Blocks)).await?;
        }
        if table.has_contents() {
            self.store(|file| file.allow(Extension::Contents)).await?;
        }
        Ok(())
    }

    /// Writes all parts of a snapshot but the first. Returns that one, and the bytes of all.
    async fn write_parts(&self, index: u64, table: &Frozen) -> io::Result<(Vec<u8>, usize)> {
        self.prepare_for(table).await?;
        let (mut rest, first) = read_part(table.clone().stored(), PART_BYTES).await?;
        let mut len = first.len();
        for number in 1.. {
            let part;
            (rest, part) = read_part(rest, PART_BYTES).await?;
            if part.is_empty() {
                break;
            }
            len += part.len();
            let write = move |transaction: &WriteTransaction| {
                transaction.open_table(PARTS)?.insert((index, number), &part[..])?;
                Ok(())
            };
            self.store(|file| file.commit(write)).await?;
        }
        Ok((first, len))
    }

    async fn remove_replaced(&self, index: Option<u64>) -> io::Result<()> {
        loop {
            let began = tokio::time::Instant::now();
            if !self.store(move |file| file.commit(|it| remove_some(it, index))).await? {
                return Ok(());
            }

            // New entries get most of the time, unless the next snapshot would have to wait.
            let Growth { entries, bytes } = self.state().growth;
            if entries < MIN_ENTRIES / 2 && bytes < MIN_BYTES / 2 {
                tokio::time::sleep((began.elapsed() * PAUSE_FACTOR).min(MAX_PAUSE)).await;
            }
        }
    }
}
