//! `unmerged.jsonl`: what only this node has after a merge, with one JSON object per line. Long
//! bodies and results are in the folder `unmerged` beside it.
//!
//! The field `record` of a line has the whole task or claim with its signatures, for
//! `leaders merge`. The other fields are for people and their scripts.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use data_encoding::{BASE64, HEXLOWER};
use knhk_mesh_core::identity::MeshId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::dropped::Dropped;
use crate::fs::blocking;
use crate::fs::new_file::{self, NewFile};
use crate::health::Problem;
use crate::leaders::context::Context;

use crate::protocol::files::Content;
use crate::protocol::merge::{MergeItem, MergeTerms};
use crate::protocol::tasks::{Payload, PayloadRef, Task, TaskState};
use crate::protocol::{Name, NodeKey, StoredName, content_of, encode, scope_of_region};
use crate::storage::blob_store::BlobStore;

pub(crate) const FILE: &str = "unmerged.jsonl";
const CONTENTS: &str = "unmerged";

/// Items of a copy, each with its queue.
pub(crate) type Items = Vec<(Name, MergeItem)>;

/// A task or a done claim, and the copy that it comes from.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) mesh: [u8; 32],
    /// The node that wrote the line.
    pub(crate) source: NodeKey,
    pub(crate) terms: MergeTerms,
    pub(crate) queue: Name,
    pub(crate) item: MergeItem,
}

/// The problem, while the file exists.
#[derive(Default)]
pub(crate) struct Unmerged {
    folder: Option<PathBuf>,
    problem: Mutex<Option<Problem>>,
    /// Notified when there is a new file to watch, or a superseded copy to merge.
    pub(crate) changed: Notify,
    /// Held while the file is written.
    writing: tokio::sync::Mutex<()>,
}

impl Unmerged {
    pub(crate) fn read(folder: &Path) -> Self {
        let lines = read_lines(folder).or_warn("the list of unmerged tasks cannot be read");
        let problem = problem_of(&lines.unwrap_or_default(), Some(folder)).into();
        Unmerged { folder: Some(folder.to_owned()), problem, ..Unmerged::default() }
    }

    /// The problem, while the list of what only this node had exists.
    pub(crate) fn problem(&self) -> Option<Problem> {
        self.problem.lock().clone()
    }

    /// Adds `items` with their queues to the list, in their order, after their long contents.
    pub(crate) async fn add(
        &self,
        context: &Context,
        items: Items,
        terms: MergeTerms,
    ) -> io::Result<()> {
        if items.is_empty() {
            return Ok(());
        }
        let _alone = self.writing.lock().await;
        let MeshId(mesh) = context.node.mesh;
        let source = context.me;
        let folder = self.folder.clone();
        let store = context.store();
        let write = move || {
            let mut lines = folder.as_deref().map_or(Ok(Vec::new()), read_lines)?;
            let mut known =
                BTreeSet::from_iter(lines.iter().map(|it| *blake3::hash(it.as_bytes()).as_bytes()));
            for (queue, item) in items {
                let record = Record { mesh, source, terms, queue, item };
                if let Some((folder, store)) = folder.as_ref().zip(store.as_ref()) {
                    for stored in record.stored() {
                        let content = content_of(&stored, scope_of_region(&record.queue.region));
                        export(store, &content, &folder.join(path_of(&stored)))?;
                    }
                }
                let Some(fields) = record.fields() else { continue };
                let line = format!(r#"{fields},"record":"{}"}}"#, BASE64.encode(&encode(&record)));
                if known.insert(*blake3::hash(line.as_bytes()).as_bytes()) {
                    lines.push(line);
                }
            }
            if let Some(folder) = &folder {
                let text: String = lines.iter().flat_map(|line| [line.as_str(), "\n"]).collect();
                new_file::replace(&folder.join(FILE), text.as_bytes())?;
            }
            io::Result::Ok(problem_of(&lines, folder.as_deref()))
        };
        *self.problem.lock() = blocking(write).await?;
        self.changed.notify_one();
        Ok(())
    }

    /// Ends the problem if its file is gone. Returns whether the file still has to be watched.
    pub(crate) async fn review(&self) -> bool {
        let _alone = self.writing.lock().await;
        let Some(folder) = self.folder.as_ref().filter(|_| self.problem().is_some()) else {
            return false;
        };
        let path = folder.join(FILE);
        let exists = blocking(move || path.exists()).await;
        self.problem.lock().take_if(|_| !exists);
        exists
    }
}

fn read_lines(folder: &Path) -> io::Result<Vec<String>> {
    let path = folder.join(FILE);
    let len = path.metadata().map_or(0, |file| file.len());
    let bytes = new_file::read(&path, len)?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&bytes).lines().map(String::from).collect())
}

fn problem_of(lines: &[String], folder: Option<&Path>) -> Option<Problem> {
    let [tasks, results, claims] = ["task", "result", "claim"].map(|kind| {
        let start = format!(r#"{{"kind":"{kind}""#);
        lines.iter().filter(|line| line.starts_with(&start)).count()
    });
    let file = folder.map(|folder| folder.join(FILE));
    (tasks + results + claims > 0).then_some(Problem::Unmerged { tasks, results, claims, file })
}

/// Where the bytes of a long body or result are, from the folder of the list.
pub(crate) fn path_of(stored: &StoredName) -> PathBuf {
    Path::new(CONTENTS).join(HEXLOWER.encode(&stored.hash))
}

/// Copies a content out of the store, unless that lacks it.
fn export(store: &BlobStore, content: &Content, path: &Path) -> io::Result<()> {
    if path.exists() || !store.is_whole(content) {
        return Ok(());
    }
    std::fs::create_dir_all(path.parent().unwrap_or(path))?;
    let (new, mut file) = NewFile::create(path)?;
    for index in 0..content.ranges() {
        let Some(range) = store.read(content, index) else { return Ok(()) };
        file.write_all(&range.bytes)?;
    }
    new.finish()
}

impl Record {
    pub(crate) fn decode(text: &str) -> Option<Record> {
        postcard::from_bytes(&BASE64.decode(text.as_bytes()).ok()?).ok()
    }

    /// Its long body, result, checkpoint and output.
    pub(crate) fn stored(&self) -> Vec<StoredName> {
        let MergeItem::Task { task, .. } = &self.item else { return Vec::new() };
        task.stored().collect()
    }

    /// Its long body and result, without which it is not merged.
    pub(crate) fn required(&self) -> Vec<StoredName> {
        let MergeItem::Task { task, .. } = &self.item else { return Vec::new() };
        task.result.iter().chain([&task.spec.body]).filter_map(Payload::stored).collect()
    }

    /// Its line, without the field `record` and the closing brace.
    pub(crate) fn fields(&self) -> Option<String> {
        match &self.item {
            MergeItem::Task { task, .. } => Some(task_fields(&self.queue, task)),
            MergeItem::Done { lease, .. } => {
                let [region, name] = [&lease.name.region, &lease.name.text].map(|it| quoted(it));
                Some(format!(r#"{{"kind":"claim","region":{region},"name":{name}"#))
            }
            _ => None,
        }
    }
}

fn task_fields(queue: &Name, task: &Task) -> String {
    let kind = if task.state() == TaskState::Done { "result" } else { "task" };
    let [region, queue, id] = [&queue.region, &queue.text, &task.spec.id].map(|text| quoted(text));
    let state = task.state().name();
    let mut line = format!(
        r#"{{"kind":"{kind}","region":{region},"queue":{queue},"id":{id},"state":"{state}""#
    );
    for (field, payload) in [("body", Some(&task.spec.body)), ("result", task.result.as_ref())] {
        let Some(payload) = payload else { continue };
        let (suffix, value) = match payload.borrowed() {
            PayloadRef::File(name) => ("_file", quoted(name)),
            PayloadRef::Bytes(bytes) => match str::from_utf8(bytes) {
                Ok(text) => ("", quoted(text)),
                Err(_) => ("_base64", quoted(&BASE64.encode(bytes))),
            },
        };
        let _ = write!(line, r#","{field}{suffix}":{value}"#);
        if let Some(stored) = payload.stored() {
            let _ = write!(line, r#","{field}_path":"{}""#, path_of(&stored).display());
        }
    }
    line
}

/// `text` as a JSON string, without any control character that a terminal would act on.
fn quoted(text: &str) -> String {
    let mut json = String::from('"');
    for character in text.chars() {
        if character.is_control() || matches!(character, '"' | '\\') {
            let _ = write!(json, "\\u{:04x}", u32::from(character));
        } else {
            json.push(character);
        }
    }
    json + "\""
}
