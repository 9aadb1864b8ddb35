//! What each disk has synced. It comes from the simulated machines, and not from the nodes, so a
//! node that skips a sync cannot hide that.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use knhk_mesh::identity::NodeId;
use knhk_mesh_base::protocol::batch;
use knhk_mesh_core::crdt::value::Payload;
use knhk_mesh_core::frame::Unverified;
use knhk_mesh_core::node::Tuning;
use knhk_mesh_core::time::Hlc;
use knhk_mesh_machine::{SyncedWrite, now};
use memchr::memmem::Finder;
use parking_lot::Mutex;

use crate::node::Node;
use crate::rules::on_host;

/// The HMAC before each entry of `others.log`.
const TAG_BYTES: usize = 32;

/// The parts of a data folder.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Part {
    /// The node's own records, and its direct messages.
    State,
    /// The records of other nodes.
    Others,
    /// The Raft logs.
    Log,
    /// Files, and long bodies and results.
    Contents,
}

impl Part {
    pub(crate) const ALL: &[Part] = &[Part::State, Part::Others, Part::Log, Part::Contents];

    /// The part with this file. A temporary file has the name of its target in its own.
    pub(crate) fn of(path: &str) -> Part {
        if path.contains("state.") {
            Part::State
        } else if path.contains("others.") {
            Part::Others
        } else if path.contains("leaders") {
            Part::Log
        } else {
            Part::Contents
        }
    }
}

struct Write {
    synced: Duration,
    bytes: Bytes,
    is_destroyed: bool,
}

/// By node and part, the oldest first.
static WRITES: Mutex<BTreeMap<(usize, Part), Vec<Write>>> = Mutex::new(BTreeMap::new());

fn with_writes<R>(node: &Node, part: Part, work: impl FnOnce(&mut [Write]) -> R) -> R {
    let mut all = WRITES.lock();
    for SyncedWrite { path, time, bytes } in node.machine.take_synced() {
        let part = Part::of(&path.to_string_lossy());
        if part != Part::Contents {
            let write = Write { synced: time, bytes: bytes.into(), is_destroyed: false };
            all.entry((node.number, part)).or_default().push(write);
        }
    }
    work(all.entry((node.number, part)).or_default())
}

/// Bytes that a node stores in one piece, and that nothing else contains.
pub(crate) struct Needle<'a> {
    pub(crate) part: Part,
    pub(crate) bytes: &'a [u8],
    /// They did not exist before this time.
    pub(crate) since: Duration,
}

impl Needle<'_> {
    /// Whether `node` has ever synced them.
    pub(crate) fn was_synced_by(&self, node: &Node) -> bool {
        self.find(node, |_| true)
    }

    /// Whether `node` has synced them, and no disaster has destroyed that copy.
    pub(crate) fn survives_at(&self, node: &Node) -> bool {
        self.find(node, |write| !write.is_destroyed)
    }

    fn find(&self, node: &Node, counts: fn(&Write) -> bool) -> bool {
        let finder = Finder::new(self.bytes);
        with_writes(node, self.part, |writes| {
            let mut recent = writes.iter().rev().take_while(|write| write.synced >= self.since);
            recent.any(|write| counts(write) && finder.find(&write.bytes).is_some())
        })
    }
}

/// Whether `node` has synced its own record of this `time`, which a program has `asked` for then.
pub fn has_synced_record(node: &Node, time: Hlc, asked: Duration) -> bool {
    Needle { part: Part::State, bytes: &time.0.to_le_bytes(), since: asked }.was_synced_by(node)
}

/// The same for a removal. While a sync stalls, a later record can take its slot. The disk then
/// gets only that one, which replaces the removed value just as well.
pub fn has_synced_removal(node: &Node, time: Hlc, asked: Duration) -> bool {
    if has_synced_record(node, time, asked) {
        return true;
    }

    let after = |span: Duration| time.wall().0 + span.as_millis() as u64;
    let may_reuse = after(Tuning::default().reuse_delay)..=after(now() - asked);
    with_writes(node, Part::State, |writes| {
        let recent = writes.iter().rev().take_while(|write| write.synced >= asked);
        let mut words = recent.flat_map(|write| write.bytes.array_windows());
        words.any(|word| may_reuse.contains(&Hlc(u64::from_le_bytes(*word)).wall().0))
    })
}

/// Notes that `node` has lost what it has synced of `part` since that time.
pub(crate) fn note_destroyed(node: &Node, part: Part, since: Duration) {
    with_writes(node, part, |writes| {
        for write in writes {
            write.is_destroyed |= write.synced >= since;
        }
    });
}

/// A record in an `others.log`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SyncedRecord {
    pub(crate) author: NodeId,
    pub(crate) key: Vec<u8>,
    pub(crate) time: Hlc,
    pub(crate) is_deletion: bool,
}

/// The records of others that `node` has synced, and that no disaster has destroyed.
pub(crate) fn records_of_others(node: &Node) -> Vec<SyncedRecord> {
    let mut messages = Vec::new();
    with_writes(node, Part::Others, |writes| {
        // A running node writes one whole entry at a time.
        for write in writes {
            if !write.is_destroyed
                && write.bytes.len() > TAG_BYTES
                && let Ok((_, batch)) = batch::decode(&write.bytes.slice(TAG_BYTES..))
            {
                messages.extend(batch);
            }
        }
    });

    let mut records = Vec::new();
    for message in messages {
        let Ok(frame) = Unverified::read(&message) else { continue };
        for (_, record) in frame.records() {
            let Ok(payload) = Payload::decode(record.head.kind, record.payload) else { continue };
            records.push(SyncedRecord {
                author: frame.header().fields.author,
                key: payload.key.into(),
                time: record.head.hlc,
                is_deletion: record.head.tombstone,
            });
        }
    }
    records
}

/// The complete files below `files/`, by the numbers of their contents.
pub(crate) fn contents(node: &Node) -> BTreeMap<u64, PathBuf> {
    let folder = node.folder.join("files");
    let mut contents = BTreeMap::new();
    for path in on_host(node.machine.files()) {
        let mut number = [0; 8];
        if path.starts_with(&folder)
            && !path.to_string_lossy().contains('.')
            && on_host(File::open(&path)).read_exact(&mut number).is_ok()
        {
            contents.insert(u64::from_le_bytes(number), path);
        }
    }
    contents
}
