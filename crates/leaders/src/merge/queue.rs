//! Merges one queue of a diverged copy, in the order of its tasks (ADR 0114).
//!
//! The group decides about each task alone. So the sender holds back an unfinished task whose
//! dependency has not got there, or an earlier task of its key, because it would run at once.
//! `ancestors.rs` does the same for parents. A task that is held back is sent without
//! [`MergeTerms::adds_unfinished`], and is left unless the group knows it.

use std::collections::{BTreeMap, BTreeSet};

use knhk_mesh_table::{Difference, Table};

use super::ancestors::Ancestors;
use super::sending::{
    ITEMS_AT_ONCE, find_in_group, left_items, merge_items, merge_leaving, readable,
};
use super::unmerged::Items;
use crate::client::Client;
use crate::protocol::attempts::Fingerprint;
use crate::protocol::copies::Origin;
use crate::protocol::merge::{MergeItem, MergeOutcome, MergeTerms};
use crate::protocol::tasks::{Task, TaskQuery, TaskState};
use crate::protocol::{ClaimError, Name, typed};
use crate::raft::log_copy::LogCopy;

/// Removes the tasks from the group's queue `name` that `copy` has cleared.
pub(super) async fn merge_cleared(
    client: &Client,
    copy: &Table,
    name: &Name,
    terms: MergeTerms,
) -> Result<(), ClaimError> {
    let cleared = Vec::from_iter(compare(client, name, copy).await?.cleared_items());
    merge_leaving(client, name, cleared, terms).await?;
    Ok(())
}

/// Merges the tasks of the queue `name` that have `depth` ancestors, and returns those that are
/// left. `origin` is that of the group, if it has replaced the copy's.
pub(super) async fn merge_tasks(
    client: &Client,
    copy: &LogCopy,
    name: &Name,
    depth: u8,
    terms: MergeTerms,
    origin: Option<Origin>,
) -> Result<Items, ClaimError> {
    let difference = compare(client, name, &copy.table).await?;
    let mut ancestors = Ancestors::new(client, copy, terms, origin);
    let mut sender = Sender::new(client, name, terms);
    for mut item in difference.numbered_task_items() {
        let is_new = matches!(item, MergeItem::NumberedTask { .. });
        let Some(task) = item.task_mut() else { continue };
        if task.spec.depth() != depth {
            // It has been listed, or is sent after this level.
            sender.note_uncertain(task, key_needed_by(task));
            continue;
        }

        let may_add = if !is_new {
            false
        } else if task.state().is_finished() && !name.is_for_steps() {
            true
        } else {
            ancestors.allow(name, task).await?
                && sender.has_dependencies(task).await?
                && sender.has_earlier_of_key(task).await?
        };

        copy.table.tasks.contents().attach_to(&name.region, task);
        sender.push(item, may_add).await?;
    }

    sender.finish().await
}

/// Compares the queue `name` of `copy` with that of the group.
pub(super) async fn compare<'a>(
    client: &Client,
    name: &Name,
    copy: &'a Table,
) -> Result<Difference<'a>, ClaimError> {
    let mut difference = copy.difference(name);
    let mut after = 0;
    loop {
        let page = client.task_query(name, typed::events(TaskQuery::TaskEvents { after })).await?;
        let Some(last) = page.last().filter(|last| last.number > after) else {
            return Ok(difference);
        };
        after = last.number;
        difference.compare(&page);
        // A task that cannot be read would look as if it was cleared.
        readable(copy.tasks.check_store())?;
    }
}

/// A name by which a task waits for earlier ones.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Awaited {
    /// An id or a batch.
    Dependency(String),
    Key(String),
}

/// The names by which other tasks can depend on `task`.
fn names_of(task: &Task) -> impl Iterator<Item = Awaited> {
    let names = task.batch().into_iter().chain([task.spec.id.as_str()]);
    names.map(|name| Awaited::Dependency(name.into()))
}

/// The key of `task`, unless it is finished.
fn key_needed_by(task: &Task) -> Option<Awaited> {
    if task.state().is_finished() {
        return None;
    }
    task.spec.key().map(Awaited::Key)
}

/// Sends the tasks of one queue, many at a time, and knows which of them have arrived.
pub(super) struct Sender<'a> {
    client: &'a Client,
    name: &'a Name,
    /// Those of the pending items.
    terms: MergeTerms,
    pending: Vec<MergeItem>,
    /// The ids and batches of the pending items, and the keys of those that are held back.
    pending_names: BTreeSet<Awaited>,
    /// The ids and bodies of the tasks that the group has not taken over.
    uncertain: BTreeMap<Awaited, Vec<(String, Fingerprint)>>,
    /// The names of which the group lacks a task.
    missing: BTreeSet<Awaited>,
    left: Items,
}

impl<'a> Sender<'a> {
    pub(super) const fn new(client: &'a Client, name: &'a Name, terms: MergeTerms) -> Self {
        Sender {
            client,
            name,
            terms,
            pending: Vec::new(),
            pending_names: BTreeSet::new(),
            uncertain: BTreeMap::new(),
            missing: BTreeSet::new(),
            left: Items::new(),
        }
    }

    pub(super) async fn push(&mut self, item: MergeItem, may_add: bool) -> Result<(), ClaimError> {
        if may_add != self.terms.adds_unfinished || self.pending.len() == ITEMS_AT_ONCE {
            self.flush().await?;
        }

        self.terms.adds_unfinished = may_add;
        self.pending_names.extend(item.task().into_iter().flat_map(names_of));
        // The other tasks of a key travel together, because a conversation can be long.
        if !may_add {
            self.pending_names.extend(item.task().and_then(key_needed_by));
        }
        self.pending.push(item);
        Ok(())
    }

    /// Sends the pending items, and returns all that are left.
    pub(super) async fn finish(mut self) -> Result<Items, ClaimError> {
        self.flush().await?;
        Ok(self.left)
    }

    async fn flush(&mut self) -> Result<(), ClaimError> {
        let items = std::mem::take(&mut self.pending);
        self.pending_names.clear();
        let outcomes = merge_items(self.client, self.name, &items, self.terms).await?;

        for (item, outcome) in items.iter().zip(&outcomes) {
            let Some(task) = item.task() else { continue };
            // The group may have cleared a task that it knows. That is harmless if it was done.
            let is_certain = *outcome == MergeOutcome::Merged
                || (*outcome == MergeOutcome::Known && task.state() == TaskState::Done);
            if !is_certain {
                self.note_uncertain(task, names_of(task));
            }

            // Any end of a task frees its key, so one that the group has cleared is harmless.
            if outcome.is_left() {
                self.note_uncertain(task, key_needed_by(task));
            }
        }

        self.left.extend(left_items(self.name, items, outcomes));
        Ok(())
    }

    fn note_uncertain(&mut self, task: &Task, names: impl IntoIterator<Item = Awaited>) {
        for name in names {
            let of_name = self.uncertain.entry(name).or_default();
            of_name.push((task.spec.id.clone(), task.spec.body.fingerprint()));
        }
    }

    /// Whether the group has all tasks on which `task` depends in the copy.
    async fn has_dependencies(&mut self, task: &Task) -> Result<bool, ClaimError> {
        for name in task.spec.after.iter().chain(&task.details.after_batches) {
            if !self.has_all(Awaited::Dependency(name.clone())).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether the group has all unfinished tasks that precede `task` in its key.
    async fn has_earlier_of_key(&mut self, task: &Task) -> Result<bool, ClaimError> {
        let Some(key) = key_needed_by(task) else { return Ok(true) };
        self.has_all(key).await
    }

    /// Whether the group has all tasks with this name that have been pushed or noted.
    async fn has_all(&mut self, name: Awaited) -> Result<bool, ClaimError> {
        if self.missing.contains(&name) {
            return Ok(false);
        }
        if self.pending_names.contains(&name) {
            self.flush().await?;
        }

        for (id, body) in self.uncertain.remove(&name).unwrap_or_default() {
            let found = find_in_group(self.client, self.name, &id).await?;
            if found.is_none_or(|theirs| theirs.spec.body.fingerprint() != body) {
                self.missing.insert(name);
                return Ok(false);
            }
        }
        Ok(true)
    }
}
