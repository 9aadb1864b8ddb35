//! The table of idempotency keys, in memory and in `state.redb`, by which a node detects a repeated
//! write.
//!
//! A key is stored in the same batch as the record of its write, so both are committed atomically.
//! Each commit adds one row to a separate table, which older releases ignore.
//!
//! ```text
//!   row:   the number of entries up to its last one -> entries
//!   entry: key (12 bytes), request (4), incarnation (8), seq (8), timestamp (8); little endian
//! ```

use std::collections::{BTreeMap, HashMap, VecDeque};

use bytes::Bytes;
use knhk_mesh_core::crdt::Key;
use knhk_mesh_core::identity::{Incarnation, Seq};
use knhk_mesh_core::messages::Receipt;
use knhk_mesh_core::messages::sink::Stored;
use knhk_mesh_core::time::Hlc;
use redb::{
    Database, ReadableDatabase, ReadableTable, TableDefinition, TableError, WriteTransaction,
};

/// How many of its latest idempotency keys a node remembers at least.
pub const REMEMBERED_WRITES: usize = 600_000;
/// Entries are evicted one generation at a time. This many fill a hash table of 65,536 buckets.
const GENERATION: usize = 57_344;
/// Old rows are deleted after this many new entries.
const TRIM_EVERY: u64 = 1_024;

const ROWS: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("idempotency");
/// In a batch, entries have this key prefix, followed by their running count.
const PREFIX: &[u8] = b"\xffidempotency";
const ENTRY_LEN: usize = 40;
/// The `seq` of a write that changed nothing.
const NO_SEQ: u64 = u64::MAX;

/// The hash of an idempotency key.
pub type KeyHash = [u8; 12];

/// What is remembered of a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Outcome {
    /// The hash of the request.
    pub request: [u8; 4],
    /// Incarnation, seq and timestamp of the receipt, as bytes to avoid padding in the table.
    receipt: [[u8; 8]; 3],
}

impl Outcome {
    /// The outcome of the request with the hash `request`.
    pub fn new(request: [u8; 4], receipt: &Receipt) -> Self {
        let seq = receipt.seq.map_or(NO_SEQ, |seq| seq.0);
        let receipt = [receipt.incarnation.0, seq, receipt.hlc.0].map(u64::to_le_bytes);
        Outcome { request, receipt }
    }

    /// Rebuilds the receipt of the write to `key`.
    pub fn receipt(&self, key: Key) -> Receipt {
        let [incarnation, seq, hlc] = self.receipt.map(u64::from_le_bytes);
        let seq = (seq != NO_SEQ).then_some(Seq(seq));
        Receipt { key, incarnation: Incarnation(incarnation), seq, hlc: Hlc(hlc) }
    }
}

/// The latest writes that had an idempotency key.
#[derive(Debug, Default)]
pub struct Remembered {
    /// The newest first.
    generations: VecDeque<HashMap<KeyHash, Outcome>>,
    /// The entries for the next batch.
    unsaved: Vec<u8>,
    /// The number of entries that were ever handed to the store.
    saved: u64,
}

impl Remembered {
    /// Looks up an idempotency key.
    pub fn get(&self, key: &KeyHash) -> Option<&Outcome> {
        self.generations.iter().find_map(|generation| generation.get(key))
    }

    /// Remembers a write in memory only.
    pub fn insert(&mut self, key: KeyHash, outcome: Outcome) {
        if self.generations.front().is_none_or(|newest| newest.len() >= GENERATION) {
            self.generations.truncate(REMEMBERED_WRITES.div_ceil(GENERATION));
            // Preallocate from the second generation on: a node that filled one will fill the next.
            let capacity = if self.generations.is_empty() { 0 } else { GENERATION };
            self.generations.push_front(HashMap::with_capacity(capacity));
        }
        self.generations[0].insert(key, outcome);
    }

    /// Adds a write to the next [`Remembered::take_unsaved`].
    pub fn save(&mut self, key: &KeyHash, outcome: &Outcome) {
        for part in [&key[..], &outcome.request, outcome.receipt.as_flattened()] {
            self.unsaved.extend_from_slice(part);
        }
    }

    /// Takes the unsaved entries, as a record for the next batch.
    pub fn take_unsaved(&mut self) -> Option<Stored> {
        if self.unsaved.is_empty() {
            return None;
        }
        self.saved += (self.unsaved.len() / ENTRY_LEN) as u64;
        let key = [PREFIX, &self.saved.to_be_bytes()].concat().into();
        Some(Stored { key, bytes: std::mem::take(&mut self.unsaved).into() })
    }

    pub(super) fn read(database: &Database) -> Result<Self, redb::Error> {
        let mut remembered = Remembered::default();
        let rows = match database.begin_read()?.open_table(ROWS) {
            Err(TableError::TableDoesNotExist(_)) => return Ok(remembered),
            rows => rows?,
        };
        for row in rows.iter()? {
            let (number, entries) = row?;
            remembered.saved = number.value();
            for entry in entries.value().chunks(ENTRY_LEN) {
                let cut = || redb::Error::Corrupted("an idempotency key is cut off".into());
                let (key, outcome) = decode(entry).ok_or_else(cut)?;
                remembered.insert(key, outcome);
            }
        }
        Ok(remembered)
    }
}

fn decode(entry: &[u8]) -> Option<(KeyHash, Outcome)> {
    let (key, rest) = entry.split_first_chunk()?;
    let (request, rest) = rest.split_first_chunk()?;
    Some((*key, Outcome { request: *request, receipt: rest.as_chunks().0.try_into().ok()? }))
}

/// The running count in the batch key of entries; `None` for the key of an ordinary record.
pub(super) fn number_in(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(key.strip_prefix(PREFIX)?.try_into().ok()?))
}

/// Writes the entries among `records` as one row, and deletes rows that are too old.
pub(super) fn write(
    transaction: &WriteTransaction,
    records: &BTreeMap<Bytes, Bytes>,
) -> Result<(), redb::Error> {
    let (mut row, mut last) = (Vec::new(), 0);
    for (key, entries) in records.range(Bytes::from_static(PREFIX)..) {
        if let Some(number) = number_in(key) {
            row.extend_from_slice(entries);
            last = number;
        }
    }
    if row.is_empty() {
        return Ok(());
    }
    let mut rows = transaction.open_table(ROWS)?;
    rows.insert(last, row.as_slice())?;
    let before = last.saturating_sub((row.len() / ENTRY_LEN) as u64);
    if before / TRIM_EVERY != last / TRIM_EVERY {
        rows.retain_in(..=last.saturating_sub(REMEMBERED_WRITES as u64), |_, _| false)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use redb::backends::InMemoryBackend;

    use super::*;

    fn entry(n: u64) -> (KeyHash, Outcome) {
        let mut key = KeyHash::default();
        key[..8].copy_from_slice(&n.to_le_bytes());
        (key, Outcome { request: *b"same", receipt: [n.to_le_bytes(); 3] })
    }

    #[test]
    fn the_bytes_of_an_entry_never_change() {
        let key = Key::new(&b"k"[..]).unwrap();
        let receipt = Receipt { key, incarnation: Incarnation(1), seq: Some(Seq(2)), hlc: Hlc(3) };
        let mut remembered = Remembered::default();
        remembered.save(b"twelve bytes", &Outcome::new(*b"four", &receipt));
        let bytes = remembered.take_unsaved().unwrap().bytes;
        let numbers = b"\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0";
        assert_eq!(bytes, [&b"twelve bytesfour"[..], numbers].concat());
        assert_eq!(decode(&bytes).unwrap().1.receipt(receipt.key.clone()), receipt);
    }

    #[test]
    fn memory_and_disk_keep_the_promised_number_and_not_much_more() {
        let database = Database::builder().create_with_backend(InMemoryBackend::new()).unwrap();
        let mut running = Remembered::default();
        let all = 700_000;
        for n in 0..all {
            let (key, outcome) = entry(n);
            running.insert(key, outcome);
            running.save(&key, &outcome);
            if (n + 1) % 20_000 == 0 {
                let Stored { key, bytes } = running.take_unsaved().unwrap();
                let transaction = database.begin_write().unwrap();
                write(&transaction, &[(key, bytes)].into()).unwrap();
                transaction.commit().unwrap();
            }
        }
        for remembered in [Remembered::read(&database).unwrap(), running] {
            let (oldest, outcome) = entry(all - REMEMBERED_WRITES as u64);
            assert_eq!(remembered.get(&oldest), Some(&outcome));
            assert_eq!(remembered.get(&entry(0).0), None);
            assert_eq!(remembered.saved, all);
        }
    }
}
