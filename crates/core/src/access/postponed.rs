//! What denials keep while a member reads only protocol version 7 (ADR 0170). Such a member knows
//! no keep lists, so the denial deletes at first. The denying node sets the list and the records
//! aside, on disk and without a limit, and brings them back when the mesh has version 8.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::identity::NodeId;
use crate::messages::sink::Stored;

/// The first byte of a row. No message has this tag, so a node of 0.1.6 skips the row.
const TAG: u8 = 0xe8;

/// The messages that were set aside, by the denied node and in their order.
#[derive(Default)]
pub(crate) struct Postponed {
    by_node: BTreeMap<NodeId, Vec<Bytes>>,
}

fn row_key(node: &NodeId, number: usize) -> Bytes {
    // Big-endian, so that the disk returns the rows in their order.
    [&b"postponed"[..], &node.0, &(number as u64).to_be_bytes()].concat().into()
}

fn deleting_rows_of(node: &NodeId, count: usize) -> impl Iterator<Item = Stored> {
    (0..count).map(move |number| Stored { key: row_key(node, number), bytes: Bytes::new() })
}

impl Postponed {
    /// Sets `message` aside, and returns the row that stores it.
    pub(crate) fn add(&mut self, node: NodeId, message: Bytes) -> Stored {
        let messages = self.by_node.entry(node).or_default();
        let key = row_key(&node, messages.len());
        let bytes = [&[TAG][..], &node.0, &message].concat().into();
        messages.push(message);
        Stored { key, bytes }
    }

    /// The node and the message in `row`, if [`Postponed::add`] has made it.
    pub(crate) fn read_row(row: &Bytes) -> Option<(NodeId, Bytes)> {
        let [TAG, rest @ ..] = &row[..] else { return None };
        let (node, message) = rest.split_first_chunk::<32>()?;
        Some((NodeId(*node), row.slice_ref(message)))
    }

    pub(crate) fn of(&self, node: &NodeId) -> &[Bytes] {
        self.by_node.get(node).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn messages(&self) -> impl Iterator<Item = &Bytes> {
        self.by_node.values().flatten()
    }

    /// Drops what was set aside of `node`, and returns the rows that delete it from the disk.
    pub(crate) fn remove(&mut self, node: &NodeId) -> Vec<Stored> {
        let count = self.by_node.remove(node).map_or(0, |messages| messages.len());
        deleting_rows_of(node, count).collect()
    }

    /// The rows that delete all of it from the disk.
    pub(crate) fn deleting_rows(&self) -> Vec<Stored> {
        let mut rows = Vec::new();
        for (node, messages) in &self.by_node {
            rows.extend(deleting_rows_of(node, messages.len()));
        }
        rows
    }
}
