//! Contents that travel in the Raft log (ADR 0163). Since protocol version 7.
//!
//! A task names a long body, result or checkpoint by its hash, wherever the bytes are stored. A
//! request may attach the bytes to that name. The table then stores them, in place of a file.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::StoredName;
use super::attempts::Fingerprint;
use super::merge::MergeItem;
use super::tasks::{Payload, Task, TaskAction, TaskOp};

/// The longest content that a request can attach, in bytes.
pub const MAX_ATTACHED: usize = 32 << 10;
/// The most bytes of contents in one answer, or in one chunk of an import.
pub const CONTENT_PAGE_BYTES: usize = 192 << 10;

/// Bytes that the copies of a command share.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SharedBytes(pub Arc<[u8]>);

impl Serialize for SharedBytes {
    fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for SharedBytes {
    fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        <&[u8]>::deserialize(from).map(|bytes| SharedBytes(bytes.into()))
    }
}

/// A chunk of the contents of one region, for the table of a new group.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ContentChunk {
    /// The region of their tasks.
    pub region: String,
    /// Each under the fingerprint in its name.
    pub contents: Vec<(Fingerprint, SharedBytes)>,
}

impl ContentChunk {
    pub(crate) fn weight(&self) -> usize {
        self.contents.iter().map(|(_, bytes)| 20 + bytes.0.len()).sum()
    }
}

impl Task {
    /// Its body, its result and its checkpoint.
    pub(crate) fn payloads(&self) -> impl Iterator<Item = &Payload> {
        let checkpoint = self.details.checkpoint().map(|checkpoint| &checkpoint.state);
        [&self.spec.body].into_iter().chain(&self.result).chain(checkpoint)
    }

    /// The same, to change them.
    pub fn payloads_mut(&mut self) -> impl Iterator<Item = &mut Payload> {
        let progress = self.details.progress.as_deref_mut();
        let checkpoint = progress.and_then(|progress| progress.checkpoint.as_mut());
        let checkpoint = checkpoint.map(|checkpoint| &mut checkpoint.state);
        [&mut self.spec.body].into_iter().chain(&mut self.result).chain(checkpoint)
    }
}

impl TaskOp {
    /// The bodies, results and checkpoints that it carries.
    pub(crate) fn payloads(&self) -> Vec<&Payload> {
        match self {
            TaskOp::Add(specs) => specs.iter().map(|spec| &spec.body).collect(),
            TaskOp::Submit(tasks) => tasks.iter().map(|task| &task.spec.body).collect(),
            TaskOp::Finish { result, .. }
            | TaskOp::Act { action: TaskAction::Finish(_, result), .. } => vec![result],
            TaskOp::FinishAndTake(both) => vec![&both.result],
            TaskOp::Checkpoint { checkpoint, .. } => vec![&checkpoint.state],
            TaskOp::Step(new) | TaskOp::Signal(new) => {
                new.result.iter().map(|(result, _)| result).collect()
            }
            TaskOp::Merge(tasks) => tasks.iter().flat_map(Task::payloads).collect(),
            TaskOp::MergeCopy(merge) => {
                merge.items.iter().filter_map(MergeItem::task).flat_map(Task::payloads).collect()
            }
            _ => Vec::new(),
        }
    }

    /// The same, to change them.
    pub(crate) fn payloads_mut(&mut self) -> Vec<&mut Payload> {
        match self {
            TaskOp::Add(specs) => specs.iter_mut().map(|spec| &mut spec.body).collect(),
            TaskOp::Submit(tasks) => tasks.iter_mut().map(|task| &mut task.spec.body).collect(),
            TaskOp::Finish { result, .. }
            | TaskOp::Act { action: TaskAction::Finish(_, result), .. } => vec![result],
            TaskOp::FinishAndTake(both) => vec![&mut both.result],
            TaskOp::Checkpoint { checkpoint, .. } => vec![&mut checkpoint.state],
            TaskOp::Step(new) | TaskOp::Signal(new) => {
                new.result.iter_mut().map(|(result, _)| result).collect()
            }
            TaskOp::Merge(tasks) => tasks.iter_mut().flat_map(Task::payloads_mut).collect(),
            TaskOp::MergeCopy(merge) => {
                let tasks = merge.items.iter_mut().filter_map(MergeItem::task_mut);
                tasks.flat_map(Task::payloads_mut).collect()
            }
            _ => Vec::new(),
        }
    }

    /// How many bytes of contents are attached to it.
    pub fn attached_bytes(&self) -> usize {
        self.payloads().into_iter().filter_map(Payload::attachment).map(|bytes| bytes.len()).sum()
    }

    /// Whether any content is attached to it, also an empty one.
    pub fn has_attachments(&self) -> bool {
        self.payloads().into_iter().any(|payload| payload.attachment().is_some())
    }

    /// Whether it has attachments that its sender can store as files instead. The copy that a merge
    /// comes from is deleted afterwards, so its contents have to be taken.
    pub fn may_be_declined(&self) -> bool {
        !matches!(self, TaskOp::MergeCopy(_)) && self.has_attachments()
    }
}

impl StoredName {
    /// Whether a table may have the bytes of this content.
    pub const fn fits_log(&self) -> bool {
        super::tasks::MAX_INLINE < self.size as usize && self.size <= MAX_ATTACHED as u64
    }

    /// Whether these are the bytes of this content.
    pub fn is_name_of(&self, bytes: &[u8]) -> bool {
        bytes.len() as u64 == self.size && blake3::hash(bytes) == self.hash
    }
}
