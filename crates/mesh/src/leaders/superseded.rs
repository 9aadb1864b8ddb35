//! The log of a group that a recovery has replaced. It may hold what the recovery did not reach, so
//! it is set aside, compared with the new group, and deleted only once that has two copies.
//!
//! ```text
//!   leaders.redb ─► leaders.superseded ─► what the new leader lacks ─► unmerged.jsonl, a problem
//! ```
//!
//! Nothing is merged: users may have added the missing tasks again, which would then run twice.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use knhk_mesh_core::identity::Scope;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::log::Log;
use super::recovery::{LogCopy, MAX_TABLE};
use super::table::Table;
use super::{Leaders, lock};
use crate::dropped::Dropped;
use crate::fs::{blocking, new_file};
use crate::health::Problem;
use crate::protocol::copies::Origin;
use crate::protocol::tasks::{Payload, Task, TaskState};
use crate::protocol::{ClaimState, Name, encode};

/// The most copies of one scope. Each recovery adds one while the earlier ones are not compared.
const SLOTS: usize = 8;
/// The list of what only this node had, with one JSON object per line.
const REPORT: &str = "unmerged.jsonl";
/// How often a copy is compared again while no leader answers, and the list is looked for.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// A file in the data folder: a BLAKE3 hash of the rest, the position, and the table.
fn file_name(scope: Scope, slot: usize) -> String {
    let stem = ["leaders", "leaders-region"][scope as usize];
    if slot == 0 { format!("{stem}.superseded") } else { format!("{stem}-{slot}.superseded") }
}

#[derive(Clone)]
struct Saved {
    copy: Arc<LogCopy>,
    is_compared: bool,
}

impl Saved {
    /// Whether `new` can overwrite this copy without a loss.
    fn is_replaceable_by(&self, new: &LogCopy) -> bool {
        self.is_compared || self.copy.position.group == new.position.group
    }
}

/// The slot for `new`. It replaces a copy of another group that is not compared yet only if all
/// slots have one, and then the oldest.
fn slot_for(slots: &[Option<Saved>; SLOTS], new: &LogCopy) -> usize {
    let rank = |slot: &usize| match &slots[*slot] {
        Some(old) if old.is_replaceable_by(new) => (0, None),
        None => (1, None),
        Some(old) => (2, Some(old.copy.position.group)),
    };
    (0..SLOTS).min_by_key(rank).unwrap_or(0)
}

#[derive(Default)]
pub(super) struct Superseded {
    /// By scope.
    copies: Mutex<[[Option<Saved>; SLOTS]; 2]>,
    added: Notify,
    problem: Mutex<Option<Problem>>,
}

impl Superseded {
    /// Reads the files in `folder`. A damaged one is ignored, because a newer group exists.
    pub(super) fn read(folder: &Path) -> Self {
        let read = |file: &str| {
            let what = "a superseded log of claims cannot be read";
            let bytes = new_file::read(&folder.join(file), MAX_TABLE).or_warn(what)??;
            let copy = Arc::new(decode(&bytes).ok_or("it is damaged").or_warn(what)?);
            Some(Saved { copy, is_compared: false })
        };
        let copies = Scope::ALL.map(|scope| std::array::from_fn(|at| read(&file_name(scope, at))));
        let problem = problem_of(&read_report(folder), Some(folder));
        Superseded { copies: Mutex::new(copies), added: Notify::new(), problem: problem.into() }
    }
}

fn decode(bytes: &[u8]) -> Option<LogCopy> {
    let (hash, rest) = bytes.split_first_chunk::<32>()?;
    let (position, table) = postcard::take_from_bytes(rest).ok()?;
    let table = (blake3::hash(rest) == *hash).then(|| Table::decode(table).ok())??;
    Some(LogCopy { position, table })
}

impl Leaders {
    /// The copy of the latest group.
    pub(super) fn superseded_copy(&self, scope: Scope) -> Option<Arc<LogCopy>> {
        let slots = lock(&self.superseded.copies)[scope as usize].clone();
        slots.into_iter().flatten().map(|saved| saved.copy).max_by_key(|copy| copy.position.group)
    }

    /// The problem, while the list of what only this node had exists.
    pub(crate) fn unmerged(&self) -> Option<Problem> {
        lock(&self.superseded.problem).clone()
    }

    /// Saves the table of `log`, whose voter has stopped, so that its file can be replaced.
    pub(super) async fn set_aside(&self, log: &Log) -> io::Result<()> {
        let scope = log.owner.group.scope();
        lock(&self.recoveries.outgoing)[scope as usize] = None;
        let Some(copy) = LogCopy::of(log).map(Arc::new) else { return Ok(()) };
        let slot = slot_for(&lock(&self.superseded.copies)[scope as usize], &copy);
        if let Some(folder) = &self.folder {
            let (path, copy) = (folder.join(file_name(scope, slot)), Arc::clone(&copy));
            let write = move || {
                let rest = [encode(&copy.position), copy.table.freeze().encode()].concat();
                new_file::replace(&path, &[&blake3::hash(&rest).as_bytes()[..], &rest].concat())
            };
            blocking(write).await?;
        }
        let saved = Saved { copy: Arc::clone(&copy), is_compared: false };
        let old = lock(&self.superseded.copies)[scope as usize][slot].replace(saved);
        if let Some(old) = old.filter(|old| !old.is_replaceable_by(&copy)) {
            let (file, epoch) = (file_name(scope, slot), old.copy.position.group.0);
            tracing::warn!(
                target: "knhk_mesh", %file, epoch,
                "the oldest superseded log was overwritten before it was checked for unmerged tasks"
            );
        }
        self.superseded.added.notify_one();
        Ok(())
    }

    /// Reports and deletes the superseded copies, and ends the problem when its file is gone.
    pub(super) async fn review_superseded(&self) {
        loop {
            for scope in Scope::ALL {
                for slot in 0..SLOTS {
                    self.review_slot(scope, slot).await;
                }
            }
            let report = self.folder.as_ref().filter(|_| self.unmerged().is_some());
            if let Some(path) = report.map(|folder| folder.join(REPORT))
                && !blocking(move || path.exists()).await
            {
                *lock(&self.superseded.problem) = None;
            }
            let is_idle = lock(&self.superseded.copies).iter().flatten().all(Option::is_none);
            if is_idle && report.is_none() {
                self.superseded.added.notified().await;
            } else {
                // Both outcomes lead to the next check.
                let _ = timeout(CHECK_EVERY, self.superseded.added.notified()).await;
            }
        }
    }

    /// Reports what the new group lacks of `copy`. Returns `None` if that has to be tried again.
    async fn compare(&self, scope: Scope, copy: &LogCopy) -> Option<()> {
        let context = &self.context;
        let known = context.announced(context.region_of(scope))?;
        if (known.group.epoch, known.group.random) <= copy.position.group {
            return None;
        }
        let origin = known.trailer.origin.unwrap_or_default();
        if origin.source.is_some_and(|source| source.covers(&copy.position)) {
            return Some(());
        }
        let mut lines = BTreeSet::new();
        for region in Scope::ALL.map(|scope| context.region_of(scope)) {
            if copy.table.decides(region) {
                lines.extend(self.missing_lines(region, &copy.table, &origin).await?);
            }
        }
        if lines.is_empty() {
            return Some(());
        }
        let folder = self.folder.clone();
        let write = move || {
            if let Some(folder) = &folder {
                lines.extend(read_report(folder));
                let text: String = lines.iter().flat_map(|line| [line.as_str(), "\n"]).collect();
                new_file::replace(&folder.join(REPORT), text.as_bytes())?;
            }
            io::Result::Ok(problem_of(&lines, folder.as_deref()))
        };
        *lock(&self.superseded.problem) =
            Some(blocking(write).await.or_warn("unmerged tasks cannot be listed")??);
        Some(())
    }

    async fn missing_lines(&self, region: &str, own: &Table, of: &Origin) -> Option<Vec<String>> {
        let tasks = self.context.missing_tasks(region, own.tasks_of(region), of).await.ok()?;
        let mut lines = Vec::new();
        for (queue, tasks) in tasks {
            lines.extend(tasks.iter().map(|task| task_line(&queue, task)));
        }
        let mut claims = own.leases_of(region);
        claims.retain(|lease| lease.state == ClaimState::Done);
        if !claims.is_empty() {
            let done = self.context.done_claims(region).await.ok()?;
            claims.retain(|lease| !done.contains(&lease.name));
        }
        let claims = claims.iter().map(|lease| {
            let Name { region, text } = &lease.name;
            format!(r#"{{"kind":"claim","region":{},"name":{}}}"#, quoted(region), quoted(text))
        });
        lines.extend(claims);
        Some(lines)
    }

    async fn review_slot(&self, scope: Scope, slot: usize) -> Option<()> {
        let copies = &self.superseded.copies;
        let Saved { copy, is_compared } = lock(copies)[scope as usize][slot].clone()?;
        if !is_compared {
            self.compare(scope, &copy).await?;
        }
        let _tasks = self.tasks[scope as usize].lock().await;
        let is_same = |saved: &&mut Saved| Arc::ptr_eq(&saved.copy, &copy);
        lock(copies)[scope as usize][slot].as_mut().filter(is_same)?.is_compared = true;
        // Until the new group is on a second machine, a further recovery may need the copy.
        let known = self.context.announced(self.context.region_of(scope))?;
        let is_redundant = known.voters.len() + known.trailer.learners.in_sync.len() > 1
            || self.voter(scope).is_some_and(|voter| voter.log.state().table.is_open);
        if is_redundant {
            lock(copies)[scope as usize][slot] = None;
            let path = self.folder.as_ref()?.join(file_name(scope, slot));
            let removed = blocking(move || std::fs::remove_file(path)).await;
            removed.or_warn("a superseded log of claims cannot be deleted")?;
        }
        Some(())
    }
}

fn read_report(folder: &Path) -> BTreeSet<String> {
    let bytes = new_file::read(&folder.join(REPORT), MAX_TABLE);
    let bytes = bytes.or_warn("the list of unmerged tasks cannot be read").flatten();
    String::from_utf8_lossy(&bytes.unwrap_or_default()).lines().map(String::from).collect()
}

fn problem_of(lines: &BTreeSet<String>, folder: Option<&Path>) -> Option<Problem> {
    let [tasks, results, claims] = ["task", "result", "claim"].map(|kind| {
        let start = format!(r#"{{"kind":"{kind}""#);
        lines.iter().filter(|line| line.starts_with(&start)).count()
    });
    let file = folder.map(|folder| folder.join(REPORT));
    (tasks + results + claims > 0).then_some(Problem::Unmerged { tasks, results, claims, file })
}

fn task_line(queue: &Name, task: &Task) -> String {
    let kind = if task.state == TaskState::Done { "result" } else { "task" };
    let [region, queue, id] = [&queue.region, &queue.text, &task.spec.id].map(|text| quoted(text));
    let state = task.state.name();
    let mut line = format!(
        r#"{{"kind":"{kind}","region":{region},"queue":{queue},"id":{id},"state":"{state}""#
    );
    for (field, payload) in [("body", Some(&task.spec.body)), ("result", task.result.as_ref())] {
        let (suffix, value) = match payload {
            None => continue,
            Some(Payload::File(name)) => ("_file", quoted(name)),
            Some(Payload::Bytes(bytes)) => match str::from_utf8(bytes) {
                Ok(text) => ("", quoted(text)),
                Err(_) => ("_base64", quoted(&data_encoding::BASE64.encode(bytes))),
            },
        };
        let _ = write!(line, r#","{field}{suffix}":{value}"#);
    }
    line + "}"
}

/// `text` as a JSON string.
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::copies::LogPosition;

    /// Saves a copy of the group with this epoch. Returns the epochs in all slots.
    fn save(slots: &mut [Option<Saved>; SLOTS], epoch: u16) -> Vec<u16> {
        let position = LogPosition { group: (epoch, 0), last: None };
        let copy = Arc::new(LogCopy { position, table: Table::default() });
        let slot = slot_for(slots, &copy);
        slots[slot] = Some(Saved { copy, is_compared: false });
        slots.iter().flatten().map(|saved| saved.copy.position.group.0).collect()
    }

    #[test]
    fn a_second_recovery_keeps_the_first_copy_until_it_is_compared() {
        let mut slots: [Option<Saved>; SLOTS] = Default::default();
        save(&mut slots, 1);
        assert_eq!(save(&mut slots, 2), [1, 2]);
        assert_eq!(save(&mut slots, 2), [1, 2], "a group has one copy");
        slots[0].as_mut().unwrap().is_compared = true;
        assert_eq!(save(&mut slots, 3), [3, 2]);
    }

    #[test]
    fn the_oldest_copy_is_overwritten_when_all_slots_are_in_use() {
        let mut slots: [Option<Saved>; SLOTS] = Default::default();
        for epoch in 1..=9 {
            save(&mut slots, epoch);
        }
        assert_eq!(save(&mut slots, 10), [9, 10, 3, 4, 5, 6, 7, 8]);
    }
}
