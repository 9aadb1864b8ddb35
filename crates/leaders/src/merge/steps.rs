//! Merges tasks together with their steps and signals (ADR 0114).
//!
//! The steps go first, because a task that came before them would run them again. But the group
//! keeps a step beyond its retention only while it has its task, and knows its events for good. So
//! a step that it may forget too early is sent or listed with new events.

use std::collections::BTreeSet;

use super::ancestors::Ancestors;
use super::queue::{Sender, compare, merge_tasks};
use super::unmerged::Items;
use crate::client::Client;
use crate::protocol::copies::Origin;
use crate::protocol::merge::{EventId, Events, MergeItem, MergeTerms};
use crate::protocol::{ClaimError, Name};
use crate::raft::log_copy::LogCopy;

/// Merges the tasks of the queue `name` that have `depth` ancestors, with their steps, and returns
/// what is left. `origin` is that of the group, if it has replaced the copy's.
pub(super) async fn merge_level(
    client: &Client,
    copy: &LogCopy,
    name: &Name,
    depth: u8,
    terms: MergeTerms,
    origin: Option<Origin>,
) -> Result<Items, ClaimError> {
    let of_steps = name.for_steps();
    if copy.table.tasks.queue(&of_steps).is_none() {
        return merge_tasks(client, copy, name, depth, terms, origin).await;
    }

    let below = depth.saturating_add(1);
    let mut steps = Steps {
        client,
        copy,
        name: &of_steps,
        depth: below,
        left: merge_tasks(client, copy, &of_steps, below, terms, origin).await?,
        // The highest bit marks the ids of batches, which no merge may add.
        last_event: client.context.unique_random() >> 2,
    };

    // An earlier merge may have ended between the steps and their tasks.
    steps.resend_forgotten(terms, origin).await?;
    let tasks = merge_tasks(client, copy, name, depth, terms, origin).await?;

    // This node may have slept since. From now on, the tasks keep their steps.
    steps.resend_forgotten(terms, origin).await?;
    steps.list_those_of(&tasks);

    let mut left = steps.left;
    left.extend(tasks);
    Ok(left)
}

/// The steps of the copy that are in one queue, at one depth.
struct Steps<'a> {
    client: &'a Client,
    copy: &'a LogCopy,
    name: &'a Name,
    depth: u8,
    left: Items,
    /// New events count up from a random id, so that the group needs one range for them.
    last_event: EventId,
}

impl Steps<'_> {
    /// Adds the finished steps again that the group lacks although their tasks may still run.
    async fn resend_forgotten(
        &mut self,
        terms: MergeTerms,
        origin: Option<Origin>,
    ) -> Result<(), ClaimError> {
        let Steps { client, copy, name, .. } = *self;
        let listed = self.listed_ids();
        let difference = compare(client, name, &copy.table).await?;
        let mut ancestors = Ancestors::new(client, copy, terms, origin);
        let mut sender = Sender::new(client, name, terms);

        for item in difference.numbered_task_items() {
            let MergeItem::NumberedTask { mut task, .. } = item else { continue };
            if task.spec.depth() == self.depth
                && task.state().is_finished()
                && !listed.contains(&task.spec.id)
                && ancestors.need_step(name, &task).await?
            {
                copy.table.tasks.contents().attach_to(&name.region, &mut task);
                let events = self.new_events();
                sender.push(MergeItem::NumberedTask { task, events, seen: 0 }, true).await?;
            }
        }

        self.left.extend(sender.finish().await?);
        Ok(())
    }

    /// Lists the finished steps of those of the `left` tasks that the group lacks. A person may
    /// merge such a task after the retention of its steps. An open wait has no retention.
    fn list_those_of(&mut self, left: &Items) {
        let mut parents = BTreeSet::new();
        for (_, item) in left {
            if let MergeItem::NumberedTask { task, .. } = item {
                parents.insert((task.spec.id.clone(), task.details.added_ms));
            }
        }
        if parents.is_empty() {
            return;
        }

        let listed = self.listed_ids();
        let all = self.copy.table.difference(self.name);
        for item in all.task_items() {
            let MergeItem::Task { task, .. } = item else { continue };
            let Some(parent) = task.spec.parent() else { continue };
            if task.state().is_finished()
                && parents.contains(&(parent.id, parent.added_ms))
                && !listed.contains(&task.spec.id)
            {
                let events = self.new_events();
                self.left.push((self.name.clone(), MergeItem::Task { task, events, seen: 0 }));
            }
        }
    }

    fn listed_ids(&self) -> BTreeSet<String> {
        let steps = self.left.iter().filter_map(|(_, item)| item.task());
        steps.map(|step| step.spec.id.clone()).collect()
    }

    const fn new_events(&mut self) -> Events {
        self.last_event += 1;
        Events { created: self.last_event, reset: 0, last: self.last_event }
    }
}
