//! Whether the group may have ended a task that it lacks, or one of its ancestors (ADR 0114). A
//! merge that added such a task would revive work, so it leaves the task to a person.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::sending::{find_in_group, group_knows};
use crate::client::Client;
use crate::protocol::changes::{CHANGES_PER_PAGE, ChangesQuery, WorkKind};
use crate::protocol::copies::Origin;
use crate::protocol::merge::MergeTerms;
use crate::protocol::subtasks::MAX_DEPTH;
use crate::protocol::tasks::{Task, TaskState};
use crate::protocol::{ClaimError, Name, NodeKey, typed};
use crate::raft::log_copy::LogCopy;

/// The most pages of the changes of one node that are searched for a clear.
const MAX_PAGES: usize = 8;

/// What the group has made of a parent that the copy has.
#[derive(Clone, Copy)]
enum ParentInGroup {
    NeverHad,
    Has(TaskState),
    /// It has cleared the task, or has another one with that id.
    Gone,
}

/// Asks the group about the ancestors of the tasks of one queue, and keeps the answers.
pub(super) struct Ancestors<'a> {
    client: &'a Client,
    copy: &'a LogCopy,
    terms: MergeTerms,
    origin: Option<Origin>,
    /// By queue and number in the copy.
    parents: BTreeMap<(Name, u64), ParentInGroup>,
    /// When a node has last cleared a queue of the group, or 0.
    clears: BTreeMap<(Name, NodeKey), u64>,
}

impl<'a> Ancestors<'a> {
    pub(super) const fn new(
        client: &'a Client,
        copy: &'a LogCopy,
        terms: MergeTerms,
        origin: Option<Origin>,
    ) -> Self {
        Ancestors { client, copy, terms, origin, parents: BTreeMap::new(), clears: BTreeMap::new() }
    }

    /// Whether `task` of the queue `name` may be added to the group.
    pub(super) async fn allow(&mut self, name: &Name, task: &Task) -> Result<bool, ClaimError> {
        let mut name = name.clone();
        let mut ancestor = None;
        for _ in 0..=MAX_DEPTH {
            let child = ancestor.as_deref().unwrap_or(task);
            let Some((queue, own)) = self.parent_in_copy(&name, child) else { break };

            // A task that is done lets its subtasks run. Any other end cancels them.
            let is_done = own.state() == TaskState::Done;
            let parent_allows = match self.parent_in_group(&queue, &own).await? {
                ParentInGroup::Gone => false,
                ParentInGroup::Has(TaskState::Done) => is_done,
                ParentInGroup::Has(state) => !state.is_finished(),
                ParentInGroup::NeverHad if own.state().is_finished() => {
                    is_done || child.state().is_finished()
                }
                ParentInGroup::NeverHad => {
                    (name, ancestor) = (queue, Some(own));
                    continue;
                }
            };
            if !parent_allows {
                return Ok(false);
            }
            break;
        }

        // A subtask can be cleared without its parent, so this applies to it too.
        let topmost = ancestor.as_deref().unwrap_or(task);
        Ok(!self.may_have_cleared(&name, topmost).await?)
    }

    /// Whether the task of `step` may run again in the group, or may do so once it has arrived.
    pub(super) async fn need_step(&mut self, name: &Name, step: &Task) -> Result<bool, ClaimError> {
        let Some((queue, own)) = self.parent_in_copy(name, step) else { return Ok(false) };
        if own.state() == TaskState::Done {
            return Ok(false);
        }

        match self.parent_in_group(&queue, &own).await? {
            ParentInGroup::NeverHad => self.allow(name, step).await,
            ParentInGroup::Has(state) => Ok(state != TaskState::Done),
            ParentInGroup::Gone => Ok(false),
        }
    }

    /// The queue and the parent of `child`, which is in the queue `name`.
    fn parent_in_copy(&self, name: &Name, child: &Task) -> Option<(Name, Arc<Task>)> {
        let parent = child.spec.parent()?;
        let queue = Name { region: name.region.clone(), text: parent.queue };
        let own = self.copy.table.tasks.queue(&queue)?.find(&parent.id)?;
        if own.details.added_ms == parent.added_ms { Some((queue, own)) } else { None }
    }

    async fn parent_in_group(
        &mut self,
        name: &Name,
        own: &Task,
    ) -> Result<ParentInGroup, ClaimError> {
        let key = (name.clone(), own.number);
        if let Some(known) = self.parents.get(&key) {
            return Ok(*known);
        }

        // In this order, a task that another copy adds meanwhile does not look cleared.
        let creation = self.copy.table.tasks.creation_event(name, own);
        let has_had = group_knows(self.client, &name.region, creation, self.terms).await?;
        let found = match find_in_group(self.client, name, &own.spec.id).await? {
            Some(theirs) if theirs.details.added_ms == own.details.added_ms => {
                ParentInGroup::Has(theirs.state())
            }
            None if !has_had => ParentInGroup::NeverHad,
            _ => ParentInGroup::Gone,
        };
        self.parents.insert(key, found);
        Ok(found)
    }

    /// Whether the group may have cleared `task` without knowing its events.
    async fn may_have_cleared(&mut self, name: &Name, task: &Task) -> Result<bool, ClaimError> {
        let Some(origin) = self.origin else { return Ok(false) };
        let added_ms = task.details.added_ms;

        // The group began with something that is newer than the task, and yet lacks it. A backup
        // without a table has no events, and the log of another group may stem from such a backup.
        let has_events = origin.source.is_some_and(|it| it.group == self.copy.position.group);
        if !has_events && origin.as_of_ms > 0 && added_ms <= origin.as_of_ms {
            return Ok(true);
        }

        // While both groups ran, a request without an answer may have added the task to each.
        let Some(author) = task.author() else { return Ok(false) };
        if added_ms < origin.founded_ms {
            return Ok(false);
        }
        Ok(self.last_clear_ms(name, author, origin.founded_ms).await? >= added_ms)
    }

    /// When `node` has last cleared the queue `name` of the group, if it has since `since_ms`.
    async fn last_clear_ms(
        &mut self,
        name: &Name,
        node: NodeKey,
        since_ms: u64,
    ) -> Result<u64, ClaimError> {
        let key = (name.clone(), node);
        if let Some(known) = self.clears.get(&key) {
            return Ok(*known);
        }

        let group = Name { region: name.region.clone(), text: String::new() };
        let mut query = ChangesQuery { node, since_ms, before: None };
        let mut last_ms = 0;
        for _ in 0..MAX_PAGES {
            let page = self.client.task_query(&group, typed::changes_by(query.clone())).await?;
            let mut clears = page.changes.iter().filter(|it| it.kind == WorkKind::Cleared);
            if let Some(clear) = clears.find(|it| it.name == name.text) {
                last_ms = clear.at_ms;
                break;
            }
            if page.changes.len() < CHANGES_PER_PAGE {
                break;
            }
            query.before = page.changes.last().cloned();
        }

        self.clears.insert(key, last_ms);
        Ok(last_ms)
    }
}
