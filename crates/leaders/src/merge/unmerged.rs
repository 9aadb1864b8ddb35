//! `unmerged.jsonl`: what only this node has after a merge, with one JSON object per line. Long
//! bodies and results are in the folder `unmerged` beside it.
//!
//! The field `record` of a line has the whole task or claim with its signatures, for
//! `leaders merge`. The other fields are for people and their scripts.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use data_encoding::{BASE64, HEXLOWER};
use knhk_mesh_core::identity::MeshId;
use knhk_mesh_node::protocol::scope_of_region;
use knhk_mesh_store::blob_store::BlobStore;
use knhk_mesh_table::{Contents, Table};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::context::Context;
use crate::dropped::Dropped;
use crate::fs::blocking;
use crate::fs::new_file::{self, NewFile};
use crate::protocol::settings::Settings;
use crate::raft::log_copy::LogCopy;

use crate::protocol::files::Content;
use crate::protocol::forgotten::{ForgottenFailures, batch_of_end_key};
use crate::protocol::merge::{MergeItem, MergeTerms};
use crate::protocol::tasks::{Payload, PayloadRef, Task, TaskState};
use crate::protocol::{Name, NodeKey, StoredName, content_of, encode};

/// The name of the list in the data folder.
pub const FILE: &str = "unmerged.jsonl";
const CONTENTS: &str = "unmerged";
const KINDS: [&str; 4] = ["task", "result", "claim", "settings"];
/// The fields that show the progress of a task. Lines of earlier releases lack them.
pub const PROGRESS_FIELDS: [&str; 6] = [
    "question",
    "replies",
    "checkpoint",
    "checkpoint_base64",
    "checkpoint_file",
    "checkpoint_path",
];

type AddItem<'a> = &'a mut dyn FnMut(Name, MergeItem) -> io::Result<()>;
/// Passes items with their queues to a function, on a blocking thread.
type ItemSource = Box<dyn FnOnce(AddItem<'_>) -> io::Result<()> + Send>;

/// Items of a copy, each with its queue.
pub(crate) type Items = Vec<(Name, MergeItem)>;

/// A task or a done claim, and the copy that it comes from.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Record {
    /// The id of the mesh.
    pub mesh: [u8; 32],
    /// The node that wrote the line.
    pub source: NodeKey,
    pub(crate) terms: MergeTerms,
    /// The queue of the item.
    pub queue: Name,
    pub(crate) item: MergeItem,
}

/// What the list of unmerged work holds.
#[derive(Clone)]
pub struct Summary {
    /// The number of tasks without a result.
    pub tasks: usize,
    /// The number of tasks that were done.
    pub results: usize,
    /// The number of claims that were done.
    pub claims: usize,
    /// The number of throttles, budgets and counts of forgotten tasks.
    pub settings: usize,
    /// The list, if the node has a data folder.
    pub file: Option<PathBuf>,
}

/// The list of what only this node had.
#[derive(Default)]
pub struct Unmerged {
    folder: Option<PathBuf>,
    summary: Mutex<Option<Summary>>,
    /// Notified when there is a new file to watch, or a superseded copy to merge.
    pub(crate) changed: Notify,
    /// Held while the file is written.
    writing: tokio::sync::Mutex<()>,
}

impl Unmerged {
    pub(crate) fn read(folder: &Path) -> Self {
        let mut list = List::default();
        list.copy_from(folder, &mut io::sink())
            .or_warn("the list of unmerged tasks cannot be read");
        let summary = list.summary(Some(folder)).into();
        Unmerged { folder: Some(folder.to_owned()), summary, ..Unmerged::default() }
    }

    /// What the list holds, while it exists.
    pub fn summary(&self) -> Option<Summary> {
        self.summary.lock().clone()
    }

    /// The number of lines in the list.
    pub fn lines(&self) -> u64 {
        match self.summary() {
            Some(Summary { tasks, results, claims, settings, .. }) => {
                (tasks + results + claims + settings) as u64
            }
            None => 0,
        }
    }

    /// Adds `items` with their queues to the list, in their order, after their long contents.
    /// `in_table` has those that are no files.
    pub(crate) async fn add(
        &self,
        context: &Context,
        items: Items,
        in_table: Contents,
        terms: MergeTerms,
    ) -> io::Result<()> {
        if items.is_empty() {
            return Ok(());
        }
        let all = move |add: AddItem<'_>| items.into_iter().try_for_each(|it| add(it.0, it.1));
        self.write(context, Box::new(all), in_table, terms).await
    }

    /// Adds all that `copy` has of `regions`, one item at a time.
    pub(crate) async fn add_copy(
        &self,
        context: &Context,
        copy: &Arc<LogCopy>,
        regions: BTreeSet<String>,
        terms: MergeTerms,
    ) -> io::Result<()> {
        let has_any = |region: &String| {
            copy.table.tasks.has_region(region)
                || !copy.table.done_items(region).is_empty()
                || !settings_items(copy.table.settings_of(region)).is_empty()
        };
        if !regions.iter().any(has_any) {
            return Ok(());
        }
        let in_table = copy.table.tasks.contents().clone();
        let copy = Arc::clone(copy);
        let all = move |add: AddItem<'_>| {
            regions.iter().try_for_each(|region| add_items(&copy.table, region, add))
        };
        self.write(context, Box::new(all), in_table, terms).await
    }

    /// Replaces the file by one with its lines and the new ones.
    async fn write(
        &self,
        context: &Context,
        items: ItemSource,
        in_table: Contents,
        terms: MergeTerms,
    ) -> io::Result<()> {
        let _alone = self.writing.lock().await;
        let MeshId(mesh) = context.node.mesh;
        let source = context.me;
        let folder = self.folder.clone();
        let store = context.store();
        let restored = context.restored_contents();
        let write = move || {
            let mut list = List::default();
            let Some(folder) = folder else {
                items(&mut |queue, item| {
                    list.add(&Record { mesh, source, terms, queue, item }, &mut io::sink())
                })?;
                return Ok(list.summary(None));
            };

            new_file::replace_with(&folder.join(FILE), |file| {
                let mut file = BufWriter::new(file);
                list.copy_from(&folder, &mut file)?;
                items(&mut |queue, item| {
                    let record = Record { mesh, source, terms, queue, item };
                    let region = &record.queue.region;
                    for stored in record.stored() {
                        let path = folder.join(path_of(&stored));
                        let content = content_of(&stored, scope_of_region(region));
                        if let Some(bytes) = in_table.get(region, &stored) {
                            export_bytes(&bytes, &path)?;
                        } else if let Some(restored) = &restored
                            && let Some(bytes) = restored.get(&content)?
                        {
                            export_bytes(&bytes, &path)?;
                        } else if let Some(store) = &store {
                            export(store, &content, &path)?;
                        }
                    }
                    list.add(&record, &mut file)
                })?;
                file.flush()
            })?;
            io::Result::Ok(list.summary(Some(&folder)))
        };
        *self.summary.lock() = blocking(write).await?;
        self.changed.notify_one();
        Ok(())
    }

    /// Forgets the list if its file is gone. Returns whether the file still has to be watched.
    pub(crate) async fn review(&self) -> bool {
        let _alone = self.writing.lock().await;
        let Some(folder) = self.folder.as_ref() else { return false };
        if self.summary().is_none() {
            return false;
        }

        let path = folder.join(FILE);
        let exists = blocking(move || path.exists()).await;
        if !exists {
            *self.summary.lock() = None;
        }
        exists
    }
}

/// Stands for the queue in a request that has only claims or settings.
pub(crate) fn of_claims(region: &str) -> Name {
    Name { region: region.into(), text: "claims".into() }
}

/// The items for those of `all` of which a merge could take something.
pub(crate) fn settings_items(all: Vec<Settings>) -> Vec<MergeItem> {
    let mut items = Vec::new();
    for settings in all {
        let settings = Settings { refill: Duration::ZERO, hold: None, ..settings };
        if !settings.is_default() {
            items.push(MergeItem::Settings(settings.into()));
        }
    }
    items
}

/// These have to follow the tasks of their queues.
pub(crate) fn failure_items(all: Vec<ForgottenFailures>) -> Vec<MergeItem> {
    all.into_iter().map(|failures| MergeItem::ForgottenFailures(failures.into())).collect()
}

fn add_items(table: &Table, region: &str, add: AddItem<'_>) -> io::Result<()> {
    for item in
        table.done_items(region).into_iter().chain(settings_items(table.settings_of(region)))
    {
        add(of_claims(region), item)?;
    }
    for name in table.tasks.names_in(region) {
        for item in table.difference(name).task_items() {
            add(name.clone(), item)?;
        }
    }
    for item in failure_items(table.tasks.forgotten_failures_in(region)) {
        add(of_claims(region), item)?;
    }
    table.tasks.check_store()
}

/// What is known of the lines of the list.
#[derive(Default)]
struct List {
    hashes: BTreeSet<[u8; 32]>,
    /// By [`KINDS`].
    counts: [usize; KINDS.len()],
}

impl List {
    /// Writes `line` unless the list has it.
    fn add_line(&mut self, line: &[u8], to: &mut dyn Write) -> io::Result<()> {
        if !self.hashes.insert(*blake3::hash(line).as_bytes()) {
            return Ok(());
        }
        let kind = line.strip_prefix(br#"{"kind":""#).unwrap_or_default();
        if let Some(index) = KINDS.iter().position(|it| kind.starts_with(it.as_bytes())) {
            self.counts[index] += 1;
        }
        to.write_all(line)?;
        to.write_all(b"\n")
    }

    fn add(&mut self, record: &Record, to: &mut dyn Write) -> io::Result<()> {
        let Some(fields) = record.fields() else { return Ok(()) };
        let progress = record.item.task().map(progress_fields).unwrap_or_default();
        let line = format!(r#"{fields}{progress},"record":"{}"}}"#, BASE64.encode(&encode(record)));
        self.add_line(line.as_bytes(), to)
    }

    /// Writes the lines of the file in `folder`, if there is one.
    fn copy_from(&mut self, folder: &Path, to: &mut dyn Write) -> io::Result<()> {
        let file = match File::open(folder.join(FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            file => file?,
        };
        let len = file.metadata()?.len();
        BufReader::new(file.take(len)).split(b'\n').try_for_each(|line| self.add_line(&line?, to))
    }

    fn summary(&self, folder: Option<&Path>) -> Option<Summary> {
        let [tasks, results, claims, settings] = self.counts;
        let file = folder.map(|folder| folder.join(FILE));
        let has_any = tasks + results + claims + settings > 0;
        has_any.then_some(Summary { tasks, results, claims, file, settings })
    }
}

/// Where the bytes of a long body or result are, from the folder of the list.
pub fn path_of(stored: &StoredName) -> PathBuf {
    Path::new(CONTENTS).join(HEXLOWER.encode(&stored.hash))
}

fn export_bytes(bytes: &[u8], path: &Path) -> io::Result<()> {
    if path.exists() {
        return Ok(());
    }
    std::fs::create_dir_all(path.parent().unwrap_or(path))?;
    let (new, mut file) = NewFile::create(path)?;
    file.write_all(bytes)?;
    new.finish()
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
    /// Reads the Base64 text of a record.
    pub fn decode(text: &str) -> Option<Record> {
        postcard::from_bytes(&BASE64.decode(text.as_bytes()).ok()?).ok()
    }

    /// Its long body, result, checkpoint and output.
    pub fn stored(&self) -> Vec<StoredName> {
        let Some(task) = self.item.task() else { return Vec::new() };
        task.stored().collect()
    }

    /// Its long body and result, without which it is not merged.
    pub fn required(&self) -> Vec<StoredName> {
        let Some(task) = self.item.task() else { return Vec::new() };
        task.result.iter().chain([&task.spec.body]).filter_map(Payload::stored).collect()
    }

    /// Its line, without the [`PROGRESS_FIELDS`], the field `record` and the closing brace.
    pub fn fields(&self) -> Option<String> {
        match &self.item {
            MergeItem::Settings(settings) => Some(settings_fields(settings)),
            MergeItem::ForgottenFailures(failures) => Some(failure_fields(failures)),
            MergeItem::Done { lease, .. } => {
                let [region, name] = [&lease.name.region, &lease.name.text].map(|it| quoted(it));
                Some(format!(r#"{{"kind":"claim","region":{region},"name":{name}"#))
            }
            item => Some(task_fields(&self.queue, item.task()?)),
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
    push_payload(&mut line, "body", &task.spec.body);
    if let Some(result) = &task.result {
        push_payload(&mut line, "result", result);
    }
    line
}

fn progress_fields(task: &Task) -> String {
    let mut fields = String::new();
    let Some(progress) = &task.details.progress else { return fields };
    if let Some(checkpoint) = &progress.checkpoint {
        push_payload(&mut fields, "checkpoint", &checkpoint.state);
    }
    if let Some(question) = &progress.question {
        let _ = write!(fields, r#","question":{}"#, quoted(question));
    }
    if !progress.replies.is_empty() {
        let texts = Vec::from_iter(progress.replies.iter().map(|reply| quoted(&reply.text)));
        let _ = write!(fields, r#","replies":[{}]"#, texts.join(","));
    }
    fields
}

fn settings_fields(settings: &Settings) -> String {
    let [region, queue] = [&settings.name.region, &settings.name.text].map(|text| quoted(text));
    let mut line = format!(r#"{{"kind":"settings","region":{region},"queue":{queue}"#);
    if let Some(budget) = settings.budget.value {
        let _ = write!(line, r#","bytes":{},"tasks":{}"#, budget.bytes, budget.tasks);
    }
    if let Some(rate) = settings.rate.value {
        let _ = write!(line, r#","rate":"{rate}","burst":{}"#, rate.burst);
    }
    if let Some(concurrency) = settings.concurrency.value {
        let _ = write!(line, r#","concurrency":{concurrency}"#);
    }
    if settings.forgotten > 0 {
        let _ = write!(line, r#","forgotten":{}"#, settings.forgotten);
    }
    line
}

fn failure_fields(forgotten: &ForgottenFailures) -> String {
    let mut line = settings_fields(&Settings::new(forgotten.queue.clone()));
    let end_of = forgotten.batch.as_deref().and_then(batch_of_end_key);
    if let Some(batch) = end_of.or(forgotten.batch.as_deref()) {
        let _ = write!(line, r#","batch":{}"#, quoted(batch));
    }
    let field = if end_of.is_some() { "forgotten_up_to" } else { "forgotten_failed" };
    let _ = write!(line, r#","{field}":{}"#, forgotten.failures.count);
    line
}

fn push_payload(line: &mut String, field: &str, payload: &Payload) {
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
