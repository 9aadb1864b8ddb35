//! The queues of a group: a part of its table, on the same clock and with the same fences
//! (ADR 0076). Only the tasks are stored, and all indexes follow from them.

mod attempts;
mod authors;
mod batch;
mod consistency;
pub(crate) mod difference;
pub(crate) mod events;
mod eviction;
mod exclusion;
mod ids;
mod inspection;
pub(crate) mod journal;
pub(crate) mod lost;
pub(crate) mod merge;
mod merge_progress;
mod merge_version_3;
pub(crate) mod paging;
pub(crate) mod prefetch;
mod progress;
mod queue;
mod queue_mut;
mod results;
mod select;
pub(crate) mod settings;
mod shares;
pub(crate) mod task_map;
#[cfg(test)]
mod tests;
pub(crate) mod throttle;
mod timers;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use events::EventSet;
use exclusion::Exclusions;
use journal::{Journal, Note};
use paging::Paging;
use queue::Detail;
pub use queue::Queue;
use queue_mut::QueueMut;
use results::Removals;
use serde::{Deserialize, Serialize};
use settings::ChangeTimes;
use shares::Share;
use task_map::{Place, TaskMap};
use throttle::Bucket;
use timers::Timer;

use crate::protocol::attempts::{Fingerprint, Novelty, Schedule, Submission, TakeRequest};
use crate::protocol::inspection::Search;
use crate::protocol::merge::Events;
use crate::protocol::quotas::Size;
use crate::protocol::tasks::{
    ContentUse, Counts, PART_BYTES, Part, Task, TaskAction, TaskOp, TaskOutcome, TaskQuery,
    TaskReply, TaskRequest, TaskState,
};
use crate::protocol::{Name, NodeKey, Outcome, PAGE, hash_prefix};
use crate::sorted::SortedMap;

/// How long a finished task is kept.
const RETENTION: Duration = Duration::from_secs(7 * 24 * 3_600);
/// The most queues: of the group in version 2, and of each node since.
const MAX_QUEUES: usize = 16_384;
/// The most tasks that are forgotten in one step, which has to be shorter than an election.
pub const FORGOTTEN_AT_ONCE: usize = 4_096;

/// Parts of a table, which are read when they are needed. After the last one,
/// [`Tasks::check_store`] tells whether they were all.
pub type Parts = Box<dyn Iterator<Item = Part> + Send + Sync>;

/// What a snapshot of version 3 has besides the tasks.
#[derive(Serialize, Deserialize)]
pub(crate) struct Version3 {
    /// The time at which the table's clock began, in milliseconds since 1970.
    origin_ms: u64,
    /// How many tasks each queue has forgotten.
    forgotten: Vec<(Name, u64)>,
    exclusions: Exclusions,
    journal: Journal,
}

/// The queues of a table.
#[derive(Clone, Default, Debug)]
pub struct Tasks {
    queues: BTreeMap<Name, Queue>,
    totals: Totals,
    pub(crate) exclusions: Exclusions,
    pub(crate) journal: Journal,
}

/// The timers, byte counts and reference counts of all queues together.
#[derive(Clone, Default, Debug)]
struct Totals {
    /// The first end of a lease, a backoff or a delay in each queue.
    timers: BTreeSet<Timer>,
    /// The oldest finished task of each author in each queue: of those that are done, and of those
    /// that failed or were cancelled.
    finished: [BTreeSet<Timer>; 2],
    open: Size,
    finished_size: [Size; 2],
    /// Set if the operator has chosen one.
    budget: Option<Size>,
    /// By author.
    shares: BTreeMap<Option<NodeKey>, Share>,
    /// The time at which the table's clock began, in milliseconds since 1970. A table follows the
    /// rules of version 3 once it has one.
    origin_ms: Option<u64>,
    /// How many references there are to each stored content, by region.
    in_use: BTreeMap<String, SortedMap<Fingerprint, u32>>,
    /// The sum of the first eight bytes of these contents.
    in_use_digest: u64,
    events: EventSet,
    paging: Paging,
    /// Those of the queues that are gone.
    removals: Removals,
    /// The throttles, also of queues without tasks.
    buckets: BTreeMap<Name, Bucket>,
    change_times: ChangeTimes,
    /// Whether a command of version 5 was applied. Only then does the table follow its rules.
    is_version_5: bool,
    /// The time of the last batch.
    clock: Duration,
}

impl Totals {
    fn unix_ms(&self, clock: Duration) -> Option<u64> {
        Some(self.origin_ms?.saturating_add(millis(clock)))
    }

    fn count_reference(&mut self, region: &str, content: Fingerprint, is_added: bool) {
        let counts = self.in_use.entry(region.into()).or_default();
        let before = counts.remove(&content).unwrap_or(0);
        let after = if is_added { before + 1 } else { before - 1 };
        if after > 0 {
            counts.insert(content, after);
        } else if counts.is_empty() {
            self.in_use.remove(region);
        }
        let start = hash_prefix(&content);
        self.in_use_digest = match (before, after) {
            (0, _) => self.in_use_digest.wrapping_add(start),
            (_, 0) => self.in_use_digest.wrapping_sub(start),
            _ => self.in_use_digest,
        };
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl Tasks {
    /// Runs `work` on a queue, which exists only while it has tasks.
    fn at<R>(
        &mut self,
        name: &Name,
        clock: Duration,
        work: impl FnOnce(&mut QueueMut<'_>) -> R,
    ) -> R {
        let queue = match self.queues.get_mut(name) {
            Some(queue) => queue,
            None => self.queues.entry(name.clone()).or_insert_with(|| Queue::new(&self.totals)),
        };
        let result = work(&mut QueueMut { name, queue, totals: &mut self.totals, clock });
        if queue.tasks.slots.is_empty() {
            self.totals.removals.add(queue.removals);
            self.queues.remove(name);
        }
        result
    }

    /// Applies a request to its queue. `fence` is the last one that the table has issued.
    pub(crate) fn execute(
        &mut self,
        request: TaskRequest,
        clock: Duration,
        fence: &mut u64,
    ) -> Outcome {
        let TaskRequest { name, holder, op } = request;
        if op.version() >= 3 {
            self.totals.origin_ms.get_or_insert(0);
        }
        if op.adds_tasks() && !self.admits_to_queue(&name, holder.node) {
            return Outcome::Full;
        }
        self.exclusions.is_stale |= matches!(op, TaskOp::Merge(_));
        let if_applied = self.journal_note_for(&name, &op);
        let outcome = self.at(&name, clock, |edit| match op {
            TaskOp::Add(specs) => {
                let tasks =
                    specs.into_iter().map(|spec| Submission::new(spec, Schedule::default()));
                edit.add(&holder, tasks.collect(), 2)
            }
            TaskOp::Submit(tasks) => edit.add(&holder, tasks, 3),
            TaskOp::Take { ttl } => edit.take(
                holder.clone(),
                &TakeRequest { ttl, ..TakeRequest::default() },
                Detail::Version2,
                fence,
            ),
            TaskOp::TakeAs(take) => edit.take(holder.clone(), &take, Detail::NoHistory, fence),
            TaskOp::Log { id, fence, logs } => edit.keep_logs(id, &holder, fence, logs),
            TaskOp::Merge(tasks) => edit.merge_backup(tasks),
            TaskOp::GiveBack => edit.give_back(&holder),
            TaskOp::Act { id, action } => edit.act(id, &holder, action),
            TaskOp::Finish { id, fence, result, signature } => {
                edit.finish_signed(id, &holder, fence, result, signature)
            }
            TaskOp::FinishAndTake(both) => edit.finish_and_take(holder.clone(), *both, fence),
            TaskOp::Prefetch(take) => edit.prefetch(holder.clone(), &take, fence),
            TaskOp::Confirm { id, fence, ttl } => edit.confirm(id, &holder, fence, ttl),
            TaskOp::Checkpoint { id, checkpoint } => edit.save(id, &holder, *checkpoint),
            TaskOp::Reply { id, reply } => edit.reply(id, *reply),
            TaskOp::Throttle(throttle) => edit.change_throttle(throttle.into()),
            TaskOp::ChangeThrottle(change) => edit.change_throttle(change),
            TaskOp::LiftHold => edit.lift_hold(),
            TaskOp::Withdraw { ids, forgets } => edit.withdraw(&ids, &holder, forgets),
            TaskOp::WorkerEnded { worker } => edit.lose_attempts(&holder, worker),
            TaskOp::Clear => edit.clear(None),
            TaskOp::ClearOwn => edit.clear(Some(holder.node)),
            // The table executes these.
            TaskOp::Paths { .. } | TaskOp::DoneFor(_) | TaskOp::Reopen => Outcome::Applied,
            TaskOp::Revoke { .. } | TaskOp::MergeCopy(_) => Outcome::Applied,
        });
        let note = match outcome {
            Outcome::Applied => if_applied,
            Outcome::Task(TaskOutcome::Removed { count: count @ 1.. }) => {
                Some(Note::Cleared { count })
            }
            _ => None,
        };
        if let Some((note, at_ms)) = note.zip(self.unix_ms(clock)) {
            self.journal.note(at_ms, &name, &holder, note, None);
        }
        self.evict(clock);
        outcome
    }

    /// The entry for the journal, if `op` merges tasks, or really cancels or retries one.
    fn journal_note_for(&self, name: &Name, op: &TaskOp) -> Option<Note> {
        if let TaskOp::Merge(tasks) = op {
            return Some(Note::Merged { count: tasks.len() as u64 });
        }
        let TaskOp::Act { id, action: action @ (TaskAction::Cancel | TaskAction::Retry) } = op
        else {
            return None;
        };
        match (action, self.queues.get(name)?.find(id)?.state()) {
            (TaskAction::Cancel, TaskState::Waiting | TaskState::Held) => {
                Some(Note::Cancelled { id: id.clone() })
            }
            (TaskAction::Retry, TaskState::Failed | TaskState::Cancelled) => {
                Some(Note::Retried { id: id.clone() })
            }
            _ => None,
        }
    }

    pub(crate) const fn is_version_3(&self) -> bool {
        self.totals.origin_ms.is_some()
    }

    pub(crate) fn set_wall_clock(&mut self, unix_ms: u64, clock: Duration) {
        self.totals.origin_ms = Some(unix_ms.saturating_sub(millis(clock)));
    }

    pub(crate) fn unix_ms(&self, clock: Duration) -> Option<u64> {
        self.totals.unix_ms(clock)
    }

    /// When the newest task was added, in milliseconds since 1970. This reads all tasks.
    pub fn last_added_ms(&self) -> u64 {
        let all = self.queues.values().flat_map(|queue| queue.tasks.values());
        all.map(|task| task.details.added_ms).max().unwrap_or(0)
    }

    pub(crate) fn version_3(&self) -> Option<Version3> {
        let forgetful = self.queues.iter().filter(|(_, queue)| queue.forgotten > 0);
        let forgotten = forgetful.map(|(name, queue)| (name.clone(), queue.forgotten));
        Some(Version3 {
            origin_ms: self.totals.origin_ms?,
            forgotten: forgotten.collect(),
            exclusions: self.exclusions.clone(),
            journal: self.journal.clone(),
        })
    }

    pub(crate) fn restore(&mut self, saved: Version3) {
        self.totals.origin_ms = Some(saved.origin_ms);
        self.exclusions = saved.exclusions;
        self.journal = saved.journal;
        for (name, count) in saved.forgotten {
            self.queues.entry(name).and_modify(|queue| queue.forgotten = count);
        }
    }

    /// `None` if the queue has no tasks.
    pub fn queue(&self, name: &Name) -> Option<&Queue> {
        self.queues.get(name)
    }

    /// Fires the timers that are due at `clock`.
    pub(crate) fn advance(&mut self, clock: Duration) {
        self.totals.clock = clock;
        self.sweep(clock);
        let is_due =
            |timers: &BTreeSet<Timer>| timers.first().is_some_and(|timer| timer.due <= clock);
        while is_due(&self.totals.timers)
            && let Some(Timer { queue, number, .. }) = self.totals.timers.pop_first()
        {
            self.at(&queue, clock, |edit| edit.on_timer(number));
        }
        for _ in 0..FORGOTTEN_AT_ONCE {
            let due = self.totals.finished.iter_mut().find(|timers| is_due(timers));
            let Some(oldest) = due.and_then(BTreeSet::pop_first) else { break };
            self.forget(&oldest.queue, oldest.number, clock);
        }
    }

    pub(crate) fn next_due(&self) -> Option<Duration> {
        let Totals { timers, finished, .. } = &self.totals;
        finished.iter().chain([timers]).filter_map(BTreeSet::first).map(|timer| timer.due).min()
    }

    /// The counts of the queue, if the request for a task would get none, `elapsed` after the
    /// last batch.
    pub fn counts_if_no_task_for(
        &self,
        request: &TaskRequest,
        elapsed: Duration,
    ) -> Option<Counts> {
        let take = match &request.op {
            TaskOp::Take { .. } => &TakeRequest::default(),
            TaskOp::TakeAs(take) | TaskOp::Prefetch(take) => take,
            _ => return None,
        };
        let Some(queue) = self.queues.get(&request.name) else { return Some(Counts::default()) };
        let (TaskRequest { name, holder, .. }, totals) = (request, &self.totals);
        let clock = totals.clock.saturating_add(elapsed);
        (!queue.is_holder(holder) && totals.select(name, queue, holder, take, clock).is_none())
            .then(|| totals.throttled(name, queue, queue.counts_for(take), clock))
    }

    /// How many tasks of the queue `name` are in each state.
    pub fn counts(&self, name: &Name) -> Counts {
        self.counts_at(name, self.totals.clock)
    }

    fn counts_at(&self, name: &Name, clock: Duration) -> Counts {
        let counts = |queue: &Queue| self.totals.throttled(name, queue, queue.counts(), clock);
        self.queues.get(name).map(counts).unwrap_or_default()
    }

    /// The name and the counts of each queue.
    pub(crate) fn all_counts(&self) -> impl Iterator<Item = (&str, Counts)> {
        let all = self.queues.keys().map(|name| (&name.text[..], self.counts(name)));
        all.filter(|(_, counts)| counts.total() > 0)
    }

    pub(crate) fn task_query(
        &self,
        name: &Name,
        task_query: &TaskQuery,
        clock: Duration,
    ) -> TaskReply {
        let queue = self.queues.get(name);
        let page =
            |state, after, detail| queue.map(|queue| queue.page(state, after, detail, clock));
        let one = |id, detail: Detail| Some(vec![detail.of(&*queue?.find_shown(id)?, clock)]);
        let tasks = match task_query {
            TaskQuery::Wait { until_empty: true } if self.counts(name).needs_input => {
                return TaskReply::NeedsInput(self.counts(name));
            }
            TaskQuery::Counts | TaskQuery::Wait { .. } => {
                return TaskReply::Counts(self.counts_at(name, clock));
            }
            TaskQuery::Obstacles { after } => {
                return TaskReply::Obstacles(self.obstacles(name, after, clock));
            }
            TaskQuery::Questions { after } => queue.map(|queue| queue.questions(*after, clock)),
            TaskQuery::InOrder(ids) => queue.map(|queue| queue.in_order(ids, clock)),
            TaskQuery::Settings { after } => {
                return TaskReply::Settings(self.settings_page(
                    &name.region,
                    after.as_deref(),
                    clock,
                ));
            }
            TaskQuery::Export { after } => {
                return TaskReply::Tasks(
                    queue.map(|it| it.export(*after, clock)).unwrap_or_default(),
                );
            }
            TaskQuery::Queues => return TaskReply::Queues(self.queues_after(name)),
            TaskQuery::AllCounts => {
                // The voter fills in the epoch.
                let forgotten = queue.map_or(0, |queue| queue.forgotten);
                let counts = self.counts_at(name, clock);
                return TaskReply::AllCounts { counts, forgotten, epoch: 0 };
            }
            TaskQuery::Compare(tasks) => return TaskReply::Compared(self.novelties(name, tasks)),
            TaskQuery::InUse(contents) => return self.content_use(&name.region, contents),
            // The leader knows the workers, and the table does not.
            TaskQuery::Workers => return TaskReply::Workers(Vec::new()),
            // The table answers, because it also has the claims.
            TaskQuery::ChangesBy(_) | TaskQuery::DoneEvents { .. } => None,
            // The table answers, because a position is a time of its last batch.
            TaskQuery::Finished { .. } => None,
            TaskQuery::Results(query) => {
                let page = queue.unwrap_or(&Queue::default()).results(query, clock);
                return TaskReply::Results(Box::new(page));
            }
            TaskQuery::TaskEvents { after } => {
                return TaskReply::Events(self.event_rows(name, *after));
            }
            TaskQuery::Search { search, limit } => return self.search(name, search, *limit, clock),
            TaskQuery::Failures => {
                return TaskReply::Failures(queue.map(Queue::failures).unwrap_or_default());
            }
            TaskQuery::LastHour => {
                let now_ms = self.unix_ms(clock).unwrap_or(0);
                let hour = queue.unwrap_or(&Queue::default()).last_hour(now_ms);
                return TaskReply::LastHour(Box::new(hour));
            }
            TaskQuery::Tasks { state, after } => page(*state, *after, Detail::Version2),
            TaskQuery::TasksInFull { state, after, with_history } => {
                page(*state, *after, if *with_history { Detail::All } else { Detail::NoHistory })
            }
            TaskQuery::Task { id } | TaskQuery::Attempt { id, .. } => one(id, Detail::Version2),
            TaskQuery::TaskInFull { id } => one(id, Detail::All),
            TaskQuery::Sample => queue.map(|queue| queue.sample(Detail::Version2, clock)),
            TaskQuery::SampleInFull => queue.map(|queue| queue.sample(Detail::NoHistory, clock)),
        };
        let mut tasks = tasks.unwrap_or_default();
        if task_query.version() >= 3 {
            self.mark_throttled(name, &mut tasks, clock);
        }
        TaskReply::Tasks(tasks)
    }

    fn search(&self, name: &Name, search: &Search, limit: u16, clock: Duration) -> TaskReply {
        let step = self.queues.get(name).map(|queue| queue.search(search, limit.into(), clock));
        let mut step = step.unwrap_or_default();
        self.mark_throttled(name, &mut step.found, clock);
        TaskReply::Found(step)
    }

    fn content_use(&self, region: &str, contents: &[Fingerprint]) -> TaskReply {
        let are_used = contents.iter().map(|it| self.uses(region, *it)).collect();
        TaskReply::InUse(ContentUse { are_used, digest: self.totals.in_use_digest })
    }

    fn novelties(&self, name: &Name, tasks: &[(String, Fingerprint)]) -> Vec<Novelty> {
        let queue = self.queues.get(name);
        let novelty = |(id, body): &(String, Fingerprint)| {
            queue.map_or(Novelty::New, |queue| queue.novelty(id, *body, self.is_version_5()))
        };
        tasks.iter().map(novelty).collect()
    }

    /// A page of the queues that follow `name` in its region, with their counts.
    fn queues_after(&self, name: &Name) -> Vec<(String, Counts)> {
        let later = self.queues.range((Bound::Excluded(name), Bound::Unbounded));
        let later = later.take_while(|(other, _)| other.region == name.region);
        let page = later.filter(|(_, queue)| queue.counts().total() > 0).take(PAGE);
        page.map(|(name, _)| (name.text.clone(), self.counts(name))).collect()
    }

    /// Whether a task of `region` refers to this stored content.
    pub fn uses(&self, region: &str, content: Fingerprint) -> bool {
        self.totals.in_use.get(region).is_some_and(|counts| counts.get(&content).is_some())
    }

    /// Changes with the set of stored contents that tasks refer to; `None` if it is empty.
    pub fn contents_digest(&self) -> Option<u64> {
        (!self.totals.in_use.is_empty()).then_some(self.totals.in_use_digest)
    }

    /// Adds tasks whose times count from `clock`, except those that are here already.
    pub(crate) fn import(&mut self, Part { queue, tasks }: Part, clock: Duration) {
        if tasks.iter().any(|task| task.details.needs_version_3()) {
            self.totals.origin_ms.get_or_insert(0);
        }
        self.exclusions.is_stale |= tasks.iter().any(|task| task.details.marks.is_some());
        self.at(&queue, clock, |edit| tasks.into_iter().for_each(|task| edit.import(task)));
    }

    /// Adds a task of a snapshot of this table, which is at `place`.
    pub(crate) fn restore_task(&mut self, queue: &Name, task: &Task, place: Place, events: Events) {
        self.at(queue, Duration::ZERO, |edit| {
            edit.insert_at(task, place);
            edit.queue.tasks.events_mut(task.number).into_iter().for_each(|it| *it = events);
        });
    }

    /// The tasks of each queue. They share their memory with the table, so this is quick.
    pub(crate) fn task_maps(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<(Name, TaskMap)> {
        let wanted = self.queues.iter().filter(|(name, _)| is_wanted(&name.region));
        wanted.map(|(name, queue)| (name.clone(), queue.tasks.clone())).collect()
    }

    /// The tasks that refer to stored contents, with the regions of their queues. The iterator
    /// reads them, and does not borrow the table.
    pub fn with_contents(&self) -> impl Iterator<Item = (Arc<str>, Arc<Task>)> + Send + use<> {
        let wanted = self.queues.iter().filter(|(_, queue)| !queue.with_contents.is_empty());
        let shared = wanted.map(|(name, queue)| {
            (Arc::from(&name.region[..]), queue.tasks.clone(), queue.with_contents.clone())
        });
        Vec::from_iter(shared).into_iter().flat_map(|(region, tasks, numbers)| {
            let numbers = numbers.into_entries();
            numbers.filter_map(move |(number, ())| Some((Arc::clone(&region), tasks.get(number)?)))
        })
    }

    /// The tasks of the regions that are wanted, in parts that fit into a message.
    pub(crate) fn export(&self, is_wanted: impl Fn(&str) -> bool, clock: Duration) -> Parts {
        Box::new(self.task_maps(is_wanted).into_iter().flat_map(move |(queue, tasks)| {
            let mut tasks = tasks.into_values();
            std::iter::from_fn(move || {
                let mut part = Part { queue: queue.clone(), tasks: Vec::new() };
                let mut bytes = 0;
                while bytes < PART_BYTES
                    && let Some(task) = tasks.next()
                {
                    bytes += task.weight();
                    part.tasks.push(task.seen_at(clock));
                }
                (bytes > 0).then_some(part)
            })
        }))
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &Name> {
        let Totals { buckets, change_times, .. } = &self.totals;
        self.queues.keys().chain(buckets.keys()).chain(change_times.throttles.keys())
    }

    /// The queues of `region`, sorted.
    pub fn names_in(&self, region: &str) -> impl Iterator<Item = &Name> {
        let first = Name { region: region.into(), text: String::new() };
        self.queues
            .range(first..)
            .map(|(name, _)| name)
            .take_while(move |name| name.region == region)
    }

    /// Whether `region` has a queue here.
    pub fn has_region(&self, region: &str) -> bool {
        self.names_in(region).next().is_some()
    }

    /// Whether any queue belongs to a region. Their names sort last.
    pub fn has_regional(&self) -> bool {
        self.queues.keys().next_back().is_some_and(|name| !name.region.is_empty())
    }

    pub(crate) fn forget_region(&mut self, region: &str) {
        self.journal.forget_region(region);
        self.totals.change_times.throttles.retain(|name, _| name.region != region);
        self.totals.buckets.retain(|name, _| name.region != region);
        for name in self.names_in(region).cloned().collect::<Vec<_>>() {
            self.at(&name, Duration::ZERO, |edit| {
                while let Some(number) = edit.queue.tasks.last_number() {
                    edit.remove(number);
                }
            });
        }
    }
}
