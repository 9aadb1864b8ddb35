//! Merges the `unmerged.jsonl` of any node into the claims and tasks of the mesh (ADR 0114).

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use knhk_mesh_base::future::BoxFuture;
use knhk_mesh_core::identity::{Keypair, NodeId, Scope};
use serde_json::{Map, Value};

use super::Mesh;
use super::tasks::{NewTask, Payload, Purpose, TaskError};
use crate::fs::blocking;
use crate::leaders::merge::sending::merge_records;
use crate::leaders::merge::unmerged::{self, Record};
use crate::leaders::recovery::signing::check_may_found;
use crate::leaders::validation::{check_id, check_queue};
use crate::leaders::{FoundError, MergeError, Merged};
use crate::protocol::merge::MergeOutcome;
use crate::protocol::{ClaimError, StoredName, content_of};
use crate::storage::blob_store::FileError;

/// A line of the longest task is shorter.
const MAX_LINE: u64 = 1 << 20;
/// The most lines that are named in the answer.
const MAX_NAMED: usize = 100;
/// The bytes of a long content that are read at once.
const PIECE: u64 = 1 << 20;

enum Line {
    Record(Box<Record>),
    /// Release 0.1.2 wrote it, without signatures.
    Plain(Map<String, Value>),
}

fn parse(number: u64, text: &[u8]) -> Result<(Place, Line), &'static str> {
    let mut fields: Map<String, Value> = serde_json::from_slice(text)
        .map_err(|_| "it is no JSON object, or the file is cut short")?;
    let place = Place::of(number, &fields);
    let Some(record) = fields.remove("record") else {
        let has = |name| fields.get(name).is_some_and(Value::is_string);
        return match fields.get("kind").and_then(Value::as_str) {
            Some("claim") if has("name") => Ok((place, Line::Plain(fields))),
            Some("task" | "result") if has("queue") && has("id") => {
                Ok((place, Line::Plain(fields)))
            }
            _ => Err("it is no task, result or claim of an unmerged.jsonl"),
        };
    };
    let record = record.as_str().and_then(Record::decode).ok_or("its record is damaged")?;
    fields.retain(|name, _| !unmerged::PROGRESS_FIELDS.contains(&&name[..]));
    let original = record.fields().and_then(|start| serde_json::from_str(&(start + "}")).ok());
    match original == Some(fields) {
        true => Ok((place, Line::Record(record.into()))),
        false => Err("it was edited, and no longer matches its signed record"),
    }
}

/// Reads all lines with their numbers, so that a bad file changes nothing.
fn read(path: &Path) -> Result<Vec<(Place, Line)>, MergeError> {
    let failed = |source| MergeError::Read { path: path.into(), source };
    if !path.metadata().map_err(failed)?.is_file() {
        return Err(failed(io::Error::other("it is no regular file")));
    }
    let mut file = BufReader::new(File::open(path).map_err(failed)?);
    let mut lines = Vec::new();
    for number in 1.. {
        let mut text = Vec::new();
        if (&mut file).take(MAX_LINE).read_until(b'\n', &mut text).map_err(failed)? == 0 {
            break;
        }
        let text = text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&text).trim_ascii();
        if !text.is_empty() {
            lines.push(parse(number, text).map_err(|why| MergeError::Line { number, why })?);
        }
    }
    if lines.is_empty() { Err(failed(io::Error::other("it is empty"))) } else { Ok(lines) }
}

/// Where a line is, and what it is about.
struct Place {
    number: u64,
    /// The queue and the id of its task, if they are valid names.
    task: Option<String>,
    is_result: bool,
    is_settings: bool,
    has_progress: bool,
}

impl Place {
    fn of(number: u64, fields: &Map<String, Value>) -> Place {
        let text = |name: &str| fields.get(name).and_then(Value::as_str).unwrap_or_default();
        let queue = text("queue");
        let id = text("id");
        let task = check_queue(queue).and(check_id(id)).ok().map(|()| format!("{queue} {id}"));
        Place {
            number,
            task,
            is_result: text("kind") == "result",
            is_settings: text("kind") == "settings",
            has_progress: unmerged::PROGRESS_FIELDS.iter().any(|name| fields.contains_key(*name)),
        }
    }
}

impl Merged {
    fn count(&mut self, line: &Place, outcome: MergeOutcome) {
        let why = match outcome {
            MergeOutcome::Merged => return self.merged += 1,
            MergeOutcome::Known => return self.known += 1,
            MergeOutcome::Unmerged if line.is_result => {
                self.other_results += 1;
                "the mesh keeps another result, or has retried, cancelled or replaced the task"
            }
            MergeOutcome::Unmerged if line.is_settings => {
                "the mesh needs an upgrade first, the limit does not fit its tasks, or a wrong \
                 clock has dated it; set it with `task throttle` or `task budget`"
            }
            MergeOutcome::Unmerged if line.has_progress => {
                "the mesh has gone on with this task, has no capacity for it, or needs an upgrade; \
                 the line shows its checkpoint, question and replies"
            }
            MergeOutcome::Unmerged => {
                "the mesh has another task with this id, or its quota is full; add it again"
            }
            MergeOutcome::Rejected => {
                "it is forged, or comes from a node that is frozen, denied or lacks the right"
            }
        };
        self.count_as_left(line, why);
    }

    fn count_as_left(&mut self, line: &Place, why: &str) {
        self.left += 1;
        let why = line.task.as_ref().map_or(why.into(), |task| format!("{task}: {why}"));
        self.reasons.extend((self.reasons.len() < MAX_NAMED).then_some((line.number, why)));
    }
}

impl Mesh {
    /// Merges the `unmerged.jsonl` of any node of this mesh, or that file in the folder `path`. Its
    /// results and done claims are taken over, and its unfinished tasks are added. A second call
    /// changes nothing. `operator` is needed unless this node is an admin or holds that key.
    ///
    /// # Errors
    /// Fails before it changes anything if the file is not valid or comes from a node that is
    /// frozen or denied. After an error of the voters, call it again.
    pub fn merge_unmerged<'a>(
        &'a self,
        path: &'a Path,
        operator: Option<&'a Keypair>,
    ) -> BoxFuture<'a, Result<Merged, MergeError>> {
        Box::pin(async move {
            check_may_found(&self.inner.leaders.context, operator).await.map_err(
                |why| match why {
                    FoundError::Stopped(stopped) => stopped.into(),
                    FoundError::Version(version) => ClaimError::from(version).into(),
                    _ => MergeError::NotAllowed,
                },
            )?;
            let path = if path.is_dir() { path.join(unmerged::FILE) } else { path.to_owned() };
            let folder = path.parent().map(Path::to_owned).unwrap_or_default();
            let lines = blocking(move || read(&path)).await?;
            self.check_sources(&lines).await?;
            let mut merged = Merged::default();
            let mut records = Vec::new();
            for (place, line) in lines {
                let region = match &line {
                    Line::Record(record) => &record.queue.region[..],
                    Line::Plain(it) => it.get("region").and_then(Value::as_str).unwrap_or_default(),
                };
                let node = match region {
                    "" => Mesh { scope: Scope::Mesh, ..self.clone() },
                    own if own == self.inner.leaders.context.region_of(Scope::Region) => {
                        self.region()
                    }
                    _ => {
                        merged
                            .count_as_left(&place, "it belongs to another region; merge it there");
                        continue;
                    }
                };
                match line {
                    Line::Plain(fields) => match node.merge_plain(&fields).await? {
                        Ok(outcome) => merged.count(&place, outcome),
                        Err(why) => merged.count_as_left(&place, why),
                    },
                    Line::Record(record) if node.import_contents(&folder, &record).await? => {
                        records.push((place, *record));
                    }
                    Line::Record(_) => merged.count_as_left(
                        &place,
                        "its long body or result is missing or damaged in the folder `unmerged` \
                         beside the file, and the mesh lacks it too",
                    ),
                }
            }
            let (places, records): (Vec<_>, Vec<_>) = records.into_iter().unzip();
            let outcomes = merge_records(&self.inner.leaders.client, &records).await?;
            for (place, outcome) in places.iter().zip(outcomes) {
                merged.count(place, outcome);
            }
            merged.reasons.sort_unstable();
            Ok(merged)
        })
    }

    async fn check_sources(&self, lines: &[(Place, Line)]) -> Result<(), MergeError> {
        let mut sources = std::collections::BTreeSet::new();
        for (Place { number, .. }, line) in lines {
            let Line::Record(record) = line else { continue };
            if record.mesh != self.inner.mesh.0 {
                return Err(MergeError::Line { number: *number, why: "it is from another mesh" });
            }
            if sources.insert(record.source) && self.is_excluded(NodeId(record.source)).await? {
                return Err(MergeError::Excluded(NodeId(record.source)));
            }
        }
        self.inner.leaders.context.may_lead().await?.then_some(()).ok_or(MergeError::NotAllowed)
    }

    /// Stores the long contents of `record` from `folder`. Returns whether the mesh has the
    /// required ones now.
    async fn import_contents(&self, folder: &Path, record: &Record) -> Result<bool, MergeError> {
        for stored in record.stored() {
            let path = folder.join(unmerged::path_of(&stored));
            let is_imported = self.import_content(&record.queue.text, path, &stored).await?;
            let name = content_of(&stored, self.scope).stored_name("tasks/q/body", stored.node);
            if !is_imported && record.required().contains(&stored) && !self.can_read(&name).await {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn can_read(&self, name: &str) -> bool {
        let Ok(mut file) = self.open_file(name).await else { return false };
        file.next().await.is_ok()
    }

    /// Returns false if the file is missing or has other bytes.
    async fn import_content(
        &self,
        queue: &str,
        path: PathBuf,
        stored: &StoredName,
    ) -> Result<bool, MergeError> {
        if !path.metadata().is_ok_and(|file| file.is_file() && file.len() == stored.size) {
            return Ok(false);
        }
        let failed = |source| MergeError::Read { path: path.clone(), source };
        let mut file = File::open(&path).map_err(failed)?;
        let mut writer = self.queue(queue).create_payload(Purpose::Result).await?;
        for _ in 0..stored.size.div_ceil(PIECE) {
            let mut piece = Vec::new();
            let read = move || (&file).take(PIECE).read_to_end(&mut piece).map(|_| (file, piece));
            (file, piece) = blocking(read).await.map_err(failed)?;
            writer.write(&piece).await.map_err(TaskError::from)?;
        }
        Ok(writer.finish().await.map_err(TaskError::from)?.file.hash == stored.hash)
    }

    /// Does what a person could do with a line that has no record. The inner error says why the
    /// line is left.
    async fn merge_plain(
        &self,
        fields: &Map<String, Value>,
    ) -> Result<Result<MergeOutcome, &'static str>, MergeError> {
        let text = |name: &str| fields.get(name).and_then(Value::as_str);
        if text("kind") == Some("claim")
            && let Some(name) = text("name")
        {
            return Ok(match self.claim(name, Duration::from_secs(60)).await {
                Ok(claim) => Ok(claim.done().await.map(|()| MergeOutcome::Merged)?),
                Err(ClaimError::Taken(by)) if by.state == crate::protocol::ClaimState::Done => {
                    Ok(MergeOutcome::Known)
                }
                Err(ClaimError::Taken(_)) => Err("somebody holds the claim; merge it again later"),
                Err(ClaimError::Invalid(why)) => Err(why),
                Err(error) => return Err(error.into()),
            });
        }
        if !matches!(text("state"), Some("waiting" | "held")) {
            return Ok(Err("it has no record, and only its worker can sign how it ended"));
        }
        let decoded = text("body_base64").map(|it| data_encoding::BASE64.decode(it.as_bytes()));
        let body = match (text("body"), decoded, text("body_file")) {
            (Some(body), ..) => Payload::from(body),
            (_, Some(Ok(bytes)), _) => Payload::from(bytes),
            (.., Some(name)) if self.can_read(name).await => Payload::File(name.into()),
            _ => return Ok(Err("it has no body, or its long body is gone")),
        };
        let queue = text("queue").unwrap_or_default();
        let id = text("id").unwrap_or_default();
        Ok(match self.queue(queue).add_all(vec![NewTask::new(body).id(id)]).await {
            Ok(added) if added.iter().any(|it| it.differs) => Ok(MergeOutcome::Unmerged),
            Ok(added) if added.iter().any(|it| it.is_new) => Ok(MergeOutcome::Merged),
            Ok(_) => Ok(MergeOutcome::Known),
            Err(TaskError::Leaders(ClaimError::Invalid(why))) => Err(why),
            Err(TaskError::Leaders(error)) => return Err(error.into()),
            Err(TaskError::File(FileError::Stopped(stopped))) => return Err(stopped.into()),
            Err(_) => Ok(MergeOutcome::Unmerged),
        })
    }
}

impl From<TaskError> for MergeError {
    fn from(error: TaskError) -> Self {
        match error {
            TaskError::Leaders(error) => MergeError::Leaders(error),
            other => MergeError::Contents(other.to_string()),
        }
    }
}
