//! When a voter takes a snapshot, and how it is written without blocking the log.
//!
//! ```text
//!   table ─share─► encode on a blocking thread ─► parts, one commit each ─► its row: now it counts
//!                                                       older parts and entries go, bit by bit
//! ```

use std::io;
use std::sync::Arc;

use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction};

use super::{Log, Meta, OWNER, SNAPSHOT, State};
use crate::protocol::encode;
use crate::storage::rows::ROWS;

/// The chunks of a snapshot after the first one, by its last log index and the chunk number.
const PARTS: TableDefinition<'_, (u64, u32), &[u8]> = TableDefinition::new("snapshot");
/// With its key, this fills a page of redb whose size is a power of two.
const PART_BYTES: usize = (512 << 10) - 1_024;
/// How many entries or parts one commit removes.
const ENTRIES_PER_COMMIT: usize = 500;
const PARTS_PER_COMMIT: usize = 16;
/// A snapshot is due after this many entries or bytes, unless it would be larger than they are.
const MIN_ENTRIES: usize = 2_000;
const MIN_BYTES: usize = 16 << 20;
/// The overhead that is charged for each entry.
const BYTES_PER_ENTRY: usize = 512;

/// The newest snapshot of a log.
#[derive(Clone, Default)]
pub(crate) struct LastSnapshot {
    pub(crate) meta: Meta,
    /// The encoded table.
    pub(crate) table: Arc<Vec<u8>>,
}

/// How much the log has grown since its last snapshot.
#[derive(Default)]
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
        (*entries >= MIN_ENTRIES || *bytes >= MIN_BYTES) && *bytes >= self.snapshot.table.len()
    }
}

/// Appends the parts of the snapshot that ends at `index`.
pub(super) fn read_parts(file: &Database, index: u64, to: &mut Vec<u8>) -> Result<(), redb::Error> {
    let parts = match file.begin_read()?.open_table(PARTS) {
        Err(redb::TableError::TableDoesNotExist(_)) => return Ok(()),
        parts => parts?,
    };
    for part in parts.range((index, 0)..=(index, u32::MAX))? {
        to.extend(part?.1.value());
    }
    Ok(())
}

/// Removes some of what the snapshot that ends at `index` has replaced, and the parts of snapshots
/// that were not completed. Returns whether more may be left.
fn remove_some(transaction: &WriteTransaction, index: Option<u64>) -> Result<bool, redb::Error> {
    let mut rows = transaction.open_table(ROWS)?;
    let mut parts = transaction.open_table(PARTS)?;
    let mut entries = Vec::new();
    for row in rows.range(..index.map_or(0, |last| last + 1))?.take(ENTRIES_PER_COMMIT) {
        entries.push(row?.0.value());
    }
    let mut others = Vec::new();
    let (before, behind) = index.map_or((0, 0), |index| (index, index + 1));
    for part in
        parts.range(..(before, 0))?.chain(parts.range((behind, 0)..)?).take(PARTS_PER_COMMIT)
    {
        others.push(part?.0.value());
    }
    for entry in &entries {
        rows.remove(entry)?;
    }
    for part in &others {
        parts.remove(part)?;
    }
    Ok(entries.len() == ENTRIES_PER_COMMIT || others.len() == PARTS_PER_COMMIT)
}

impl Log {
    /// Replaces the entries on disk by a snapshot. A crash leaves either the old or the new one.
    pub(super) async fn keep_snapshot(&self, meta: &Meta, table: Arc<Vec<u8>>) -> io::Result<()> {
        let _alone = self.writing_snapshot.lock().await;
        let kept = self.state().snapshot.meta.last_log_id;
        let Some(last) = meta.last_log_id.filter(|last| Some(*last) > kept) else { return Ok(()) };
        let index = last.index.min(OWNER - 1);
        let before = kept.map(|id| id.index.min(OWNER - 1));
        // A snapshot that was not completed may have left parts with this index.
        self.remove_replaced(before).await?;
        for number in 1..table.len().div_ceil(PART_BYTES) {
            let table = Arc::clone(&table);
            let write = move |transaction: &WriteTransaction| {
                let part = table.chunks(PART_BYTES).nth(number).unwrap_or_default();
                transaction.open_table(PARTS)?.insert((index, number as u32), part)?;
                Ok(())
            };
            self.store(|file| file.commit(write)).await?;
        }
        let row = encode(&(meta, &table[..table.len().min(PART_BYTES)]));
        self.store(move |file| {
            file.commit(|it| Ok(it.open_table(ROWS)?.insert(SNAPSHOT, &row[..]).map(drop)?))?;
            file.skip_before(index + 1);
            Ok(())
        })
        .await?;
        self.state().snapshot = LastSnapshot { meta: meta.clone(), table };
        self.remove_replaced(Some(index)).await
    }

    async fn remove_replaced(&self, index: Option<u64>) -> io::Result<()> {
        while self.store(move |file| file.commit(|it| remove_some(it, index))).await? {}
        Ok(())
    }
}
