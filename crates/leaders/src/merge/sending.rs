//! Sends a diverged copy to the leader, which merges it (ADR 0114). The copy is a superseded log, a
//! backup, or the lines of `unmerged.jsonl`.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use knhk_mesh_table::{Queue, Table};

use super::queue::merge_cleared;
use super::steps::merge_level;
use super::unmerged::{Items, Record, failure_items, of_claims, settings_items};
use crate::client::Client;
use crate::dropped::Dropped;
use crate::protocol::copies::Origin;
use crate::protocol::merge::{EventId, Merge, MergeItem, MergeOutcome, MergeTerms};
use crate::protocol::steps::parent_queue;
use crate::protocol::tasks::{PART_BYTES, Part, Task, TaskOp, TaskOutcome, TaskQuery, TaskRequest};
use crate::protocol::{ClaimError, Holder, Name, Outcome, PAGE, typed};
use crate::raft::log_copy::LogCopy;

/// How often one request is sent while the voters do not answer, and the pause between.
const TRIES: u32 = 5;
const RETRY: Duration = Duration::from_millis(500);
/// So many items of a copy are in memory at a time.
pub(super) const ITEMS_AT_ONCE: usize = 1_024;
/// The protocol version that has [`MergeItem::Removed`].
const VERSION_OF_REMOVED: u8 = 8;

/// Has the leader merge `items`, and returns the outcome of each.
pub async fn merge_items(
    client: &Client,
    name: &Name,
    items: &[MergeItem],
    terms: MergeTerms,
) -> Result<Vec<MergeOutcome>, ClaimError> {
    let mut outcomes = merge_in_parts(client, name, items, terms).await?;

    // A task that the group has may still lack the checkpoint or the replies of the copy.
    let mut positions = Vec::new();
    let mut progress = Vec::new();
    for (position, item) in items.iter().enumerate() {
        if let Some(task) = item.task()
            && task.has_progress()
            && !outcomes[position].is_left()
        {
            positions.push(position);
            progress.push(MergeItem::Progress(task.clone().into()));
        }
    }
    let of_progress = merge_in_parts(client, name, &progress, terms).await?;
    for (position, outcome) in positions.into_iter().zip(of_progress) {
        if outcome != MergeOutcome::Known {
            outcomes[position] = outcome;
        }
    }
    Ok(outcomes)
}

async fn merge_in_parts(
    client: &Client,
    name: &Name,
    items: &[MergeItem],
    terms: MergeTerms,
) -> Result<Vec<MergeOutcome>, ClaimError> {
    let mut outcomes = Vec::new();
    while outcomes.len() < items.len() {
        let rest = &items[outcomes.len()..];
        let mut bytes = 0;
        let fits = |item: &&MergeItem| {
            let before = bytes;
            bytes += item.weight();
            before < PART_BYTES
        };
        let items = Vec::from_iter(rest.iter().take_while(fits).cloned());
        outcomes.extend(merge_part(client, name, Merge { items, terms }).await?);
    }
    Ok(outcomes)
}

async fn merge_part(
    client: &Client,
    name: &Name,
    merge: Merge,
) -> Result<Vec<MergeOutcome>, ClaimError> {
    let holder = Holder { node: client.context.me, agent: String::new(), nonce: 0 };
    check_may_lead(client).await?;
    let count = merge.items.len();
    let op = TaskOp::MergeCopy(merge.into());
    let request = TaskRequest { name: name.clone(), holder, op };
    for _ in 0..TRIES {
        match client.request(request.clone()).await {
            Ok(Outcome::Task(TaskOutcome::Merged(all))) if all.len() == count => {
                return Ok(all);
            }
            Err(error) if !error.is_transient() => return Err(error),
            _ => client.pause_before_retry(RETRY).await,
        }
    }
    Err(ClaimError::Unavailable)
}

/// Like [`merge_items`], and returns the items that only the copy has now.
pub(crate) async fn merge_leaving(
    client: &Client,
    name: &Name,
    items: impl IntoIterator<Item = MergeItem>,
    terms: MergeTerms,
) -> Result<Items, ClaimError> {
    let mut all = items.into_iter();
    let mut left = Items::new();
    loop {
        let items = Vec::from_iter(all.by_ref().take(ITEMS_AT_ONCE));
        if items.is_empty() {
            return Ok(left);
        }
        let outcomes = merge_items(client, name, &items, terms).await?;
        left.extend(left_items(name, items, outcomes));
    }
}

/// Those of `items` that only the copy has after these `outcomes`.
pub(super) fn left_items(name: &Name, items: Vec<MergeItem>, outcomes: Vec<MergeOutcome>) -> Items {
    let mut left = Items::new();
    for (mut item, outcome) in items.into_iter().zip(outcomes) {
        if outcome.is_left() {
            // The copy still has the contents, which would fill the memory here.
            for payload in item.task_mut().into_iter().flat_map(Task::payloads_mut) {
                payload.detach();
            }
            left.push((name.clone(), item));
        }
    }
    left
}

/// Whether the group of `region` has seen `event`.
pub(super) async fn group_knows(
    client: &Client,
    region: &str,
    event: EventId,
    terms: MergeTerms,
) -> Result<bool, ClaimError> {
    let outcomes =
        merge_items(client, &of_claims(region), &[MergeItem::Head(event)], terms).await?;
    Ok(outcomes == [MergeOutcome::Known])
}

/// The task that the group has under this id.
pub(super) async fn find_in_group(
    client: &Client,
    name: &Name,
    id: &str,
) -> Result<Option<Task>, ClaimError> {
    let query = typed::tasks(TaskQuery::TaskInFull { id: id.into() });
    Ok(client.task_query(name, query).await?.pop())
}

/// Merges what `log` has of `region`, and returns what is left; `None` if the copy has not
/// diverged. Fences and claims come first, because the group goes on granting them. The done claims
/// count as older by `age`.
pub(crate) async fn merge_table(
    client: &Client,
    region: &str,
    log: &LogCopy,
    terms: MergeTerms,
    origin: Option<Origin>,
    age: Duration,
) -> Result<Option<Items>, ClaimError> {
    let copy = &log.table;
    if group_knows(client, region, copy.head(), terms).await? {
        return Ok(None);
    }

    let claims = of_claims(region);
    let mut items = copy.done_items(region);
    items.retain_mut(|item| {
        let MergeItem::Done { lease, .. } = item else { return true };
        lease.left = lease.left.saturating_sub(age);
        !lease.left.is_zero()
    });
    for names in copy.reopened_claims(region).chunks(PAGE) {
        let query = typed::events(TaskQuery::DoneEvents { names: names.into() });
        items.extend(copy.reopened_items(region, client.task_query(&claims, query).await?));
    }
    let mut left = merge_leaving(client, &claims, items, terms).await?;

    // From here on, no older copy adds what this one has cleared. What one has added before, the
    // comparison of the queues finds.
    if client.context.common_version().await? >= VERSION_OF_REMOVED {
        merge_items(client, &claims, &copy.removed_items(), terms).await?;
    }

    // A pause has to hold before a task arrives.
    let settings = settings_items(copy.settings_of(region));
    merge_items(client, &claims, &settings, terms).await?;

    // An id that the copy has cleared is free for the task that has it now. That has to hold before
    // the subtasks and steps of this task arrive, which may be in any queue.
    let mut queues = client.queue_names(region).await?;
    queues.extend(copy.tasks.names_in(region).cloned());
    for name in &queues {
        merge_cleared(client, copy, name, terms).await?;
    }

    // A parent that came before its subtasks and steps would be ready, and run them again.
    let levels = levels_of(copy, region);
    for (depth, name) in levels.iter().rev() {
        left.extend(merge_level(client, log, name, *depth, terms, origin).await?);
    }

    // A queue has a count of forgotten tasks only once it has tasks.
    left.extend(merge_leaving(client, &claims, settings, terms).await?);
    let failures = failure_items(copy.tasks.forgotten_failures_in(region));
    left.extend(merge_leaving(client, &claims, failures, terms).await?);
    Ok(Some(left))
}

/// The queues that `copy` has in `region`, once with each depth of their tasks. A step counts as
/// its task, because they are merged together.
fn levels_of(copy: &Table, region: &str) -> BTreeSet<(u8, Name)> {
    let mut levels = BTreeSet::new();
    for name in copy.tasks.names_in(region) {
        let depths = copy.tasks.queue(name).map(Queue::depths).unwrap_or_default();
        let of_tasks = Name { region: region.into(), text: parent_queue(&name.text).into() };
        for depth in depths {
            let depth = if name.is_for_steps() { depth.saturating_sub(1) } else { depth };
            levels.insert((depth, of_tasks.clone()));
        }
    }
    levels
}

/// Merges the lines of a file. A person has chosen them, so they win where the order is unknown.
pub async fn merge_records(
    client: &Client,
    records: &[Record],
) -> Result<Vec<MergeOutcome>, ClaimError> {
    // As for a whole copy, the settings come first, and then the deepest tasks.
    let mut ordered: Vec<(usize, &Record)> = records.iter().enumerate().collect();
    ordered.sort_by_key(|(_, record)| {
        let is_setting = matches!(record.item, MergeItem::Settings(_));
        Reverse((is_setting, record.item.task().map_or(0, |task| task.spec.depth())))
    });

    let mut all = vec![MergeOutcome::Unmerged; records.len()];
    for some in ordered.chunk_by(|a, b| a.1.queue == b.1.queue && a.1.terms == b.1.terms) {
        let Record { queue, terms, .. } = some[0].1;
        let items = Vec::from_iter(some.iter().map(|(_, record)| record.item.clone()));
        let terms = MergeTerms { adds_unfinished: true, ..*terms };
        let outcomes = merge_items(client, queue, &items, terms).await?;
        for ((position, _), outcome) in some.iter().zip(outcomes) {
            all[*position] = outcome;
        }
    }

    // A queue has a count of forgotten tasks only once it has tasks, which follow its settings.
    for (Record { queue, terms, item, .. }, outcome) in records.iter().zip(&mut all) {
        if matches!(item, MergeItem::Settings(settings) if settings.forgotten > 0)
            && merge_items(client, queue, std::slice::from_ref(item), *terms).await?
                == [MergeOutcome::Merged]
        {
            *outcome = MergeOutcome::Merged;
        }
    }
    Ok(all)
}

async fn check_may_lead(client: &Client) -> Result<(), ClaimError> {
    let why = "the pass of this node does not allow it to lead";
    client.context.may_lead().await?.then_some(()).ok_or(ClaimError::Invalid(why))
}

/// Reads the tasks of a region from its leader, page by page.
pub(crate) struct TaskPages<'a> {
    client: &'a Client,
    /// Those that are not read to their end.
    queues: BTreeSet<Name>,
    /// The last task that was read of the first one.
    after: u64,
    /// Whether the leader also sends what freezes have hidden.
    is_export: bool,
}

impl<'a> TaskPages<'a> {
    pub(crate) async fn of(client: &'a Client, region: &str) -> Result<Self, ClaimError> {
        let queues = client.queue_names(region).await?;
        Ok(TaskPages { client, queues, after: 0, is_export: false })
    }

    /// Reads these queues as the leader stores them. That needs a pass that allows this node to
    /// lead.
    pub(crate) const fn export(client: &'a Client, queues: BTreeSet<Name>) -> Self {
        TaskPages { client, queues, after: 0, is_export: true }
    }

    pub(crate) async fn next(&mut self) -> Result<Option<Part>, ClaimError> {
        while let Some(name) = self.queues.first() {
            let mut page = if self.is_export {
                self.client
                    .task_query(name, typed::tasks(TaskQuery::Export { after: self.after }))
                    .await?
            } else {
                self.client.page(name, None, self.after, true).await?
            };
            for task in &mut page {
                task.remove_marks_of_waits();
                task.details.positions = Box::default();
            }
            if let Some(last) = page.last().filter(|last| last.number > self.after) {
                self.after = last.number;
                return Ok(Some(Part { queue: name.clone(), tasks: page }));
            }
            self.queues.pop_first();
            self.after = 0;
        }
        Ok(None)
    }
}

/// A copy whose disk has failed is merged later.
pub(crate) fn readable<T>(read: io::Result<T>) -> Result<T, ClaimError> {
    read.or_warn("the tasks of a copy cannot be read").ok_or(ClaimError::Unavailable)
}
