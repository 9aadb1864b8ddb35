//! Decides which subtasks the calls of one start mean, and whether they may add the missing ones
//! (ADR 0176). Workers of all languages use this, the others through the HTTP interface.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Range;
use std::time::Duration;

use knhk_mesh_leaders::protocol::attempts::{AttemptRecord, Novelty};
use knhk_mesh_leaders::protocol::subtasks::{
    LEFT_OUT_CALLS, MAX_SUBTASKS, STOPPED_BEFORE_REPLACING,
};
use knhk_mesh_leaders::protocol::{ClaimError, typed};
use knhk_mesh_leaders::validation::MAX_IDS;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout_at};

use super::numbering::{Item, Numbering, SubtaskCall};
use super::subtask_ids::{Family, call_of};
use super::{EarlierStarts, NewTask, Queue, RetryLater, Skipped, SubtaskWait, TaskError, TaskInfo};

const STALE: &str = "the task pauses again in the same way, and its subtasks have not run since \
    the last time. If they should, pass the round as `batch` (in Rust, as the id of each task). If \
    it waits for something else, such as the end of a rate limit, give the call any `batch`";
const OUT_OF_ORDER: ClaimError =
    ClaimError::Invalid("all pages of a call must be matched in their order, before any is added");
/// Other branches get twice the time of the longest earlier start to ask for their subtasks again,
/// and this much more. They also get this much after each call.
const BRANCH_MARGIN: Duration = Duration::from_secs(2);

/// Why a call of `subtasks` has no answer.
#[derive(Debug)]
pub enum CallError {
    /// The task has to fail with this error. A further attempt would meet the same.
    GiveUp(String),
    /// A request has failed. The call can be repeated.
    Task(TaskError),
}

impl From<TaskError> for CallError {
    fn from(error: TaskError) -> Self {
        match error {
            TaskError::TooDeep => Self::GiveUp(format!("{error}: end the recursion sooner")),
            TaskError::TooManySubtasks => {
                Self::GiveUp(format!("{error}: let subtasks add the items in groups"))
            }
            error => Self::Task(error),
        }
    }
}

impl From<&'static str> for CallError {
    fn from(error: &'static str) -> Self {
        Self::GiveUp(error.into())
    }
}

/// The calls of `subtasks` in one start of a function.
///
/// A call is first [matched](Replay::match_page) page by page. If not all its subtasks have
/// finished, the pages from the first such item on are [added](Replay::add_page). Otherwise it is
/// [confirmed](Replay::confirm). All three can be repeated, and are cancel safe. Their `parent` is
/// the queue of the function's task.
#[derive(Debug)]
pub struct Replay {
    id: String,
    fence: u64,
    added_ms: Option<u64>,
    limit: Duration,
    began: Instant,
    last_question: Option<String>,
    /// Whether the task has steps or waits.
    has_steps: bool,
    /// That of the task as it was taken, also if the function has not read its checkpoint.
    checkpoint_fence: u64,
    /// It is locked while a page is matched, so calls are numbered in the order of their arrival.
    state: Mutex<State>,
    /// Changes when a page was matched.
    progress: watch::Sender<()>,
}

/// What the history of the task tells of the calls that a start is expected to make again.
#[derive(Debug, Default)]
struct History {
    /// The fences of the earlier attempts since the last one that has replaced subtasks. Older
    /// subtasks may be left out, or come in any order.
    fences: Vec<u64>,
    /// The last of those that has waited for subtasks since the checkpoint, or 0. It is 0 too if a
    /// wait was open then, because a signal or a deadline may let the function give up on them.
    awaiting_fence: u64,
}

impl History {
    fn of(attempts: &[AttemptRecord], own: &Replay) -> Self {
        let mut history = History::default();
        for attempt in attempts.iter().filter(|attempt| attempt.fence < own.fence) {
            // The person who has retried the task after that error vouches for its calls.
            if attempt.has_left_out_calls() {
                return History::default();
            }

            if attempt.replaced_subtasks() > 0 {
                history.fences.clear();
            }
            history.fences.push(attempt.fence);
            if attempt.has_awaited_subtasks() && attempt.fence >= own.checkpoint_fence {
                history.awaiting_fence = if attempt.has_open_waits() { 0 } else { attempt.fence };
            }
        }
        history
    }
}

#[derive(Debug, Default)]
struct State {
    numbering: Numbering,
    calls: HashMap<u64, Call>,
    /// The calls whose last request has got no answer, as during an election. They will repeat it.
    interrupted: HashSet<u64>,
    last_match: Option<Instant>,
    items: u64,
    has_unnamed_item: bool,
    /// How many items have got a subtask with this former id, or a repetition of it.
    former_uses: HashMap<String, u32>,
    /// By queue and by the fence of the start that has added them: how many subtasks were found.
    found: HashMap<String, BTreeMap<u64, u64>>,
    /// The names of the calls that have added those.
    found_calls: HashSet<u32>,
    /// The highest [`SubtaskCall::checkpoint_fence`].
    since: u64,
    /// By the fence from which on it counts.
    earlier: HashMap<u64, EarlierStarts>,
    /// It is read once a call leaves subtasks of earlier starts to later calls.
    history: Option<History>,
    /// Each start with a lower fence had a subtask that was asked for, had none, or is left out.
    checked_below: u64,
    /// The fences of the starts whose subtasks no branch has asked for in time.
    left_out: Vec<Range<u64>>,
    /// In place of how many finished subtasks others were added.
    replaced: u64,
    /// The name of the call for which the task has to wait.
    awaited: Option<u32>,
    /// Once a call has failed the task, all others do.
    failure: Option<String>,
}

#[derive(Debug, Default)]
struct Call {
    items: Vec<Item>,
    /// How many items at its beginning have finished subtasks.
    finished: usize,
    /// The fence of the start that has added the newest of those.
    newest: u64,
    /// The fences of older starts, of which one had no subtask that was asked for before this call.
    overtaken: Option<Range<u64>>,
}

impl State {
    fn items_of(&mut self, call: &SubtaskCall) -> &mut Vec<Item> {
        &mut self.calls.entry(call.number).or_default().items
    }

    fn check(&self) -> Result<(), CallError> {
        self.failure.clone().map_or(Ok(()), |error| Err(CallError::GiveUp(error)))
    }

    /// How many subtasks that starts from `since` on have added to `queue` no call has asked for.
    fn unasked_in(&self, queue: &str, since: u64) -> u64 {
        let mut queues = self.earlier.get(&since).into_iter().flat_map(|it| &it.subtasks);
        let added = queues.find(|(name, _)| name == queue).map_or(0, |(_, count)| *count);
        let found = self.found.get(queue).into_iter().flat_map(|found| found.range(since..));
        added.saturating_sub(found.map(|(_, count)| count).sum())
    }

    /// How many subtasks that starts from `since` on have added to any queue no call has asked for.
    fn unasked_since(&self, since: u64) -> u64 {
        let queues = self.earlier.get(&since).into_iter().flat_map(|it| &it.subtasks);
        queues.map(|(queue, _)| self.unasked_in(queue, since)).sum()
    }

    /// The fence of the first unchecked start before `newest` of which no subtask was found.
    fn first_start_without_call(&self, newest: u64) -> Option<u64> {
        let is_found = |fence: &u64| self.found.values().any(|found| found.contains_key(fence));
        let unchecked = self.checked_below.max(self.since)..newest;
        let mut fences = self.history.as_ref()?.fences.iter().copied();
        fences.find(|fence| unchecked.contains(fence) && !is_found(fence))
    }

    /// The fences of the starts that `call` has overtaken, while some of their subtasks are left.
    fn overtaken_by(&self, call: &SubtaskCall) -> Option<Range<u64>> {
        let fences = self.calls.get(&call.number)?.overtaken.clone()?;
        (self.unasked_since(fences.start) > self.unasked_since(fences.end)).then_some(fences)
    }

    /// In place of how many finished subtasks, in any queue, `call` would add others.
    fn replaced_by(&self, call: &SubtaskCall) -> u64 {
        let Some(earlier) = self.earlier.get(&self.since) else { return 0 };
        let Some(Call { items, finished, .. }) = self.calls.get(&call.number) else { return 0 };
        if !items[*finished..].iter().any(|item| item.is_missing) {
            return 0;
        }
        self.unasked_since(self.since).saturating_sub(earlier.skipped)
    }

    /// The queues that have subtasks which no call has asked for, for an error.
    fn queues_with_unasked(&self) -> String {
        let queues = self.earlier.get(&self.since).into_iter().flat_map(|it| &it.subtasks);
        let names = queues.map(|(name, _)| name.as_str());
        Vec::from_iter(names.filter(|name| self.unasked_in(name, self.since) > 0)).join(", ")
    }

    /// Notes the subtask of the item at `index`, or that the start `own` will add one. Returns
    /// whether that subtask is news.
    fn note_subtask(
        &mut self,
        call: &SubtaskCall,
        index: usize,
        subtask: Option<&TaskInfo>,
        own: &Replay,
    ) -> Result<bool, CallError> {
        let item = self.calls.get_mut(&call.number).and_then(|call| call.items.get_mut(index));
        let Some(item) = item.filter(|item| item.is_missing) else { return Ok(false) };
        let fence = subtask.map_or(own.fence, |subtask| subtask.parent_fence);

        if let Some(earlier) = self.earlier.get(&call.checkpoint_fence) {
            let recent: u64 = earlier.subtasks.iter().map(|(_, count)| count).sum();
            self.numbering.check_round(call, item, fence, recent > earlier.skipped)?;
            // After a deploy, the subtasks that replace others are newer than those after them.
            if earlier.skipped == 0 {
                self.numbering.check_order(call, item, fence, own.has_steps)?;
                // An unfinished subtask may stand for another one.
                if subtask.is_none_or(|subtask| subtask.state.is_finished()) {
                    let steps_hash = subtask.map_or(call.steps_hash, |subtask| subtask.steps_hash);
                    self.numbering.check_steps(call, item, steps_hash)?;
                }
            }
        }
        if !item.has_name_of_round && self.left_out.iter().any(|fences| fences.contains(&fence)) {
            return Err(CallError::GiveUp(left_out_error()));
        }

        let Some(subtask) = subtask else { return Ok(false) };
        item.is_missing = false;
        self.found_calls.extend(subtask.call);
        if fence < own.fence {
            *self.found.entry(call.queue.clone()).or_default().entry(fence).or_default() += 1;
        }
        if subtask.state.is_finished() {
            self.numbering.note_result(call, fence);
        }
        Ok(true)
    }
}

impl Replay {
    /// For the running attempt of `task`.
    #[must_use]
    pub fn new(task: &TaskInfo) -> Self {
        let now = Instant::now();
        let age = task.history.last().filter(|it| it.end.is_none()).map(|it| it.duration);
        Replay {
            id: task.id.clone(),
            fence: task.fence,
            added_ms: task.added.map(|time| time.0),
            limit: task.limit,
            began: age.and_then(|age| now.checked_sub(age)).unwrap_or(now),
            last_question: task.replies.last().map(|reply| reply.question.clone()),
            has_steps: task.may_have_steps,
            checkpoint_fence: task.checkpoint_fence,
            state: Mutex::default(),
            progress: watch::Sender::new(()),
        }
    }

    /// Finds the subtasks of `tasks`, which are the items of `call` from `offset` on. Their ids are
    /// only the names of their rounds. Returns them up to the call's first one without a result.
    ///
    /// # Errors
    /// [`CallError::GiveUp`] if an item could get the result of another call.
    pub async fn match_page(
        &self,
        parent: &Queue,
        call: &SubtaskCall,
        offset: usize,
        tasks: &[NewTask],
    ) -> Result<Vec<TaskInfo>, CallError> {
        let state = &mut *self.state.lock().await;
        state.check()?;
        if offset > state.items_of(call).len() {
            return Err(CallError::Task(OUT_OF_ORDER.into()));
        }

        let family = Family {
            parent_queue: parent.name().into(),
            parent_id: self.id.clone(),
            added_ms: self.added_ms,
            queue: call.queue.clone(),
        };
        let queue = parent.mesh.queue(&call.queue);

        let mut finished = Vec::new();
        for (number, tasks) in tasks.chunks(MAX_IDS).enumerate() {
            let offset = offset + number * MAX_IDS;
            let page = Page { parent, queue: &queue, family: &family, call, offset, tasks };
            state.interrupted.insert(call.number);
            let matched = Box::pin(self.match_tasks(state, &page)).await;
            if let Err(CallError::GiveUp(error)) = &matched {
                state.failure = Some(error.clone());
            }
            if !matches!(&matched, Err(CallError::Task(error)) if error.is_transient()) {
                state.interrupted.remove(&call.number);
            }

            state.last_match = Some(Instant::now());
            self.progress.send_replace(());
            finished.extend(matched?);
        }
        Ok(finished)
    }

    async fn match_tasks(
        &self,
        state: &mut State,
        page: &Page<'_>,
    ) -> Result<Vec<TaskInfo>, CallError> {
        let Page { parent, queue, call, offset, tasks, .. } = *page;
        self.learn_of_earlier_starts(state, parent, call.checkpoint_fence).await?;
        state.since = state.since.max(call.checkpoint_fence);

        let mut ids = page.number(state).await?;
        let mut indexes = Vec::from_iter(offset..offset + tasks.len());
        let mut subtasks = queue.read_until_unfinished(&ids).await?;
        if subtasks.len() < ids.len() || !subtasks.iter().all(has_ended) {
            self.learn_of_earlier_starts(state, parent, 0).await?;
            if state.unasked_in(&call.queue, 0) > 0 {
                (indexes, ids) = page.existing(state, &ids).await?.into_iter().unzip();
                subtasks = queue.read_until_unfinished(&ids).await?;
            }
        }

        // Each unfinished subtask would take a query, so the first stands for those after it. The
        // start that gets their results looks at each.
        let unfinished = subtasks.last().filter(|subtask| !subtask.state.is_finished());
        for index in offset..offset + tasks.len() {
            let position = indexes.binary_search(&index).ok();
            let subtask = position.and_then(|at| subtasks.get(at).or(unfinished));
            // The placeholder of a lost task is replaced by adding it again.
            if state.note_subtask(call, index, subtask.filter(|it| !it.is_lost), self)? {
                // No task will get this upload, which would otherwise be kept for an hour.
                for upload in queue.uploads([&tasks[index - offset].body]) {
                    queue.mesh.inner.blobs.end_upload(&upload);
                }
            }
        }

        let own = state.calls.entry(call.number).or_default();
        if own.finished < offset {
            return Ok(Vec::new());
        }
        let is_next =
            |(at, subtask): &(usize, &TaskInfo)| indexes[*at] == offset + at && has_ended(subtask);
        let count = subtasks.iter().enumerate().take_while(is_next).count();
        own.finished = offset + count;
        subtasks.truncate(count);

        own.newest = subtasks.iter().map(|subtask| subtask.parent_fence).fold(own.newest, u64::max);
        let newest = own.newest;
        Box::pin(self.note_overtaken(state, page, newest)).await?;
        Ok(subtasks)
    }

    /// Notes if the call has a result of the start `newest`, while no call has asked for any
    /// subtask of an older start. Only then are the subtasks of those starts counted.
    async fn note_overtaken(
        &self,
        state: &mut State,
        page: &Page<'_>,
        newest: u64,
    ) -> Result<(), TaskError> {
        if state.unasked_since(state.since) == 0 {
            return Ok(());
        }
        // A task that was taken comes without its history.
        if state.history.is_none() {
            let task = Box::pin(page.parent.unverified(&self.id)).await?;
            state.history = Some(History::of(&task.details.history, self));
        }

        let Some(oldest) = state.first_start_without_call(newest) else { return Ok(()) };
        self.learn_of_earlier_starts(state, page.parent, oldest).await?;
        self.learn_of_earlier_starts(state, page.parent, newest).await?;
        if state.unasked_since(oldest) > state.unasked_since(newest) {
            state.calls.entry(page.call.number).or_default().overtaken = Some(oldest..newest);
        } else {
            state.checked_below = newest;
        }
        Ok(())
    }

    /// Whether [`Replay::confirm`] has anything to wait for.
    pub async fn needs_confirmation(&self, call: &SubtaskCall) -> bool {
        self.state.lock().await.overtaken_by(call).is_some()
    }

    /// Precedes the return of the results of `call`. If it has overtaken older subtasks, this gives
    /// other branches the time to ask for those. Otherwise the function has left them out, and a
    /// call that gets one later fails the task, because it may follow from these results.
    pub async fn confirm(&self, call: &SubtaskCall) {
        self.wait_while(|state| state.overtaken_by(call).is_some()).await;

        let state = &mut *self.state.lock().await;
        if let Some(fences) = state.overtaken_by(call) {
            state.checked_below = state.checked_below.max(fences.end);
            state.left_out.push(fences);
            state.calls.entry(call.number).or_default().overtaken = None;
        }
    }

    async fn learn_of_earlier_starts(
        &self,
        state: &mut State,
        parent: &Queue,
        since: u64,
    ) -> Result<(), TaskError> {
        if let Entry::Vacant(entry) = state.earlier.entry(since) {
            entry.insert(Box::pin(parent.earlier_starts(&self.id, since)).await?);
        }
        Ok(())
    }

    /// If `call` would add subtasks in place of finished ones, this gives other branches the time
    /// to ask for those. It precedes [`Replay::add_page`].
    pub async fn wait_for_branches(&self, call: &SubtaskCall) {
        self.wait_while(|state| state.replaced_by(call) > 0).await;
    }

    /// Waits while `expects_call` holds, and a branch may still make that call.
    async fn wait_while(&self, expects_call: impl Fn(&State) -> bool + Send + Sync) {
        let mut progress = self.progress.subscribe();
        loop {
            let deadline = {
                let state = self.state.lock().await;
                if expects_call(&state) { self.deadline_of_branches(&state) } else { None }
            };
            let Some(deadline) = deadline.filter(|it| *it > Instant::now()) else { return };
            _ = timeout_at(deadline, progress.changed()).await;
        }
    }

    fn deadline_of_branches(&self, state: &State) -> Option<Instant> {
        if state.failure.is_some() {
            return None;
        }
        if !state.interrupted.is_empty() {
            return Some(self.began + self.limit);
        }

        let longest = Duration::from_millis(state.earlier.get(&state.since)?.longest_ms);
        let patience = longest.saturating_mul(2).saturating_add(BRANCH_MARGIN).min(self.limit / 2);
        let after_last_call = state.last_match? + BRANCH_MARGIN.min(self.limit / 4);
        Some(after_last_call.max(self.began + patience))
    }

    /// Adds those of `tasks` that have no subtask. They are the items of `call` from `offset` on.
    ///
    /// # Errors
    /// [`CallError::GiveUp`] if they would replace finished subtasks, or exceed a bound.
    pub async fn add_page(
        &self,
        parent: &Queue,
        call: &SubtaskCall,
        offset: usize,
        tasks: &[NewTask],
    ) -> Result<(), CallError> {
        let mut missing = Vec::new();
        let last_call = {
            let state = &mut *self.state.lock().await;
            self.check_for_changes(state, parent, call)?;

            let items = state.items_of(call).get(offset..offset.saturating_add(tasks.len()));
            let items = items.ok_or(CallError::Task(OUT_OF_ORDER.into()))?;
            for (item, task) in items.iter().zip(tasks).filter(|(item, _)| item.is_missing) {
                missing.push(task.clone().id(&item.id));
            }
            state.earlier.get(&state.since).and_then(|earlier| earlier.last_call)
        };

        let Some(name) = missing.first().and_then(|task| task.id.as_deref()).map(call_of) else {
            self.state.lock().await.awaited.get_or_insert(last_call.unwrap_or(0));
            return Ok(());
        };
        let missing = missing.into_iter().map(|it| it.call(name).after_steps(call.steps_hash));
        let queue = parent.mesh.queue(&call.queue);
        Box::pin(queue.add_subtasks(parent, &self.id, self.fence, missing.collect())).await?;
        self.state.lock().await.awaited = Some(name);
        Ok(())
    }

    fn check_for_changes(
        &self,
        state: &mut State,
        parent: &Queue,
        call: &SubtaskCall,
    ) -> Result<(), CallError> {
        let replaced = state.replaced_by(call);
        let may_replace = state.earlier.get(&state.since).is_some_and(|it| it.may_replace);
        if replaced > 0 && call.stops_if_changed && !may_replace && state.failure.is_none() {
            state.failure = Some(format!(
                "{STOPPED_BEFORE_REPLACING} ({replaced} in {}) that it has not asked for again, as \
                 after a deploy that changes their items or their queue, or if those have a time \
                 or a random part. `knhk-mesh task retry {} {}` lets it continue, and later \
                 subtasks can then run again",
                state.queues_with_unasked(),
                parent.name(),
                self.id
            ));
        }

        state.check()?;
        state.replaced = state.replaced.max(replaced);
        Ok(())
    }

    /// The wait with which the attempt has to end, if a page was added.
    pub async fn wait(&self) -> Option<SubtaskWait> {
        let state = self.state.lock().await;
        let (awaited, earlier) = (state.awaited?, state.earlier.get(&state.since)?);
        let unasked = state.unasked_since(state.since);

        // The table fails a task whose starts never ask for what the one before has waited for. A
        // branch that has not got so far, and a wait that has added nothing, do not count as that.
        let has_slow_branch = state.replaced == 0 && unasked > earlier.skipped;
        let is_read =
            |call: &u32| has_slow_branch || *call == 0 || state.found_calls.contains(call);
        let mut wait = SubtaskWait::new(awaited, earlier.last_call.filter(is_read).as_slice());

        // Only subtasks that were replaced are no longer expected. Otherwise a deploy that puts a
        // new call before a changed one would pay for that again.
        let total = if state.replaced > 0 { unasked } else { unasked.min(earlier.skipped) };
        wait.skipped = (total > 0).then_some(Skipped { total, replaced: state.replaced });
        Some(wait)
    }

    /// The error that fails the task in place of its result, if this start has not got as far as an
    /// earlier one. It may have skipped the first rounds, and got their results in later ones.
    pub async fn refuse_result(&self) -> Option<String> {
        let state = self.state.lock().await;
        let fences = state.found.values().filter_map(|found| found.keys().next_back());
        let has_ended_early = *fences.max()? < state.history.as_ref()?.awaiting_fence;
        let skipped = state.earlier.get(&state.since)?.skipped;
        let has_left_out = state.unasked_since(state.since) > skipped;
        (state.has_unnamed_item && has_ended_early && has_left_out).then(left_out_error)
    }

    /// The error that fails the task in place of a postponement, if it may poll an old result.
    pub async fn refuse_retry(&self, parent: &Queue, retry: &RetryLater) -> Option<String> {
        // What stops all tasks of a queue is a rate limit or an outage, and not one task's result.
        if retry.holds_queue {
            return None;
        }

        let paused = self.last_pause_with_same_results(parent).await?;
        paused.has_postponed().then(|| STALE.into())
    }

    /// The same for a question.
    pub async fn refuse_question(&self, parent: &Queue, question: &str) -> Option<String> {
        if self.last_question.as_deref() != Some(question) {
            return None;
        }
        self.last_pause_with_same_results(parent).await.map(|_| STALE.into())
    }

    /// The last attempt that has paused, if it had all results that this one has read, and no name
    /// says that they are meant to stay.
    async fn last_pause_with_same_results(&self, parent: &Queue) -> Option<AttemptRecord> {
        let fence = {
            let state = self.state.lock().await;
            let newest = state.numbering.newest_result();
            let paused = state.earlier.get(&state.since)?.paused_fence;
            if newest == 0 || !state.has_unnamed_item || paused <= newest {
                return None;
            }
            paused
        };
        let history = Box::pin(parent.unverified(&self.id)).await.ok()?.details.history;
        let paused = history.into_iter().find(|attempt| attempt.fence == fence)?;

        // With steps and waits, a function gets on without new subtasks.
        let steps = match Box::pin(parent.steps(&self.id)).await {
            Err(TaskError::Leaders(ClaimError::Version(_))) => Vec::new(),
            steps => steps.ok()?,
        };
        let has_got_on = steps.iter().any(|step| {
            !step.state.is_finished() || step.added.is_some_and(|at| at.0 >= paused.started_ms)
        });
        if has_got_on { None } else { Some(paused) }
    }
}

fn left_out_error() -> String {
    format!(
        "{LEFT_OUT_CALLS}, so it could have got the result of an earlier round: pass the round as \
         `batch` (in Rust, as the id of each task). If its results are the right ones, as after a \
         deploy that removes or reorders calls, `knhk-mesh task retry` lets it continue"
    )
}

fn has_ended(subtask: &TaskInfo) -> bool {
    subtask.state.is_finished() && !subtask.is_lost
}

/// Up to [`MAX_IDS`] items of a call, from `offset` on.
struct Page<'a> {
    parent: &'a Queue,
    queue: &'a Queue,
    family: &'a Family,
    call: &'a SubtaskCall,
    offset: usize,
    tasks: &'a [NewTask],
}

impl Page<'_> {
    /// The ids of its items. Those that an earlier request has numbered keep theirs.
    async fn number(&self, state: &mut State) -> Result<Vec<String>, CallError> {
        let numbered = state.items_of(self.call).len() - self.offset;
        for task in self.tasks.iter().skip(numbered) {
            let key = self.family.key_of(self.queue, task).await?;
            if state.items == MAX_SUBTASKS {
                return Err(TaskError::TooManySubtasks.into());
            }

            let item = state.numbering.number(self.call, task.id.as_deref(), key)?;
            state.items_of(self.call).push(item);
            state.items += 1;
            state.has_unnamed_item |= task.id.is_none();
        }

        let items = &state.items_of(self.call)[self.offset..][..self.tasks.len()];
        Ok(items.iter().map(|item| item.id.clone()).collect())
    }

    /// The index in the call and the id of each item that has a subtask. An item whose subtask an
    /// earlier release has added gets the id of that.
    async fn existing(
        &self,
        state: &mut State,
        ids: &[String],
    ) -> Result<Vec<(usize, String)>, TaskError> {
        let mut existing = BTreeMap::new();
        let (mut candidates, mut former_ids) = (Vec::new(), Vec::new());
        for (at, exists) in self.queue.has_ids(ids).await?.into_iter().enumerate() {
            let index = self.offset + at;
            if exists {
                existing.insert(index, ids[at].clone());
                continue;
            }

            let place = state.items_of(self.call)[index].place;
            for id in self.family.former_ids(self.queue, &self.tasks[at], place).await? {
                // The ids of a list that was repeated have ended with its number.
                former_ids.push(match state.former_uses.get(&id) {
                    Some(uses) => format!("{id}.{}", uses + 1),
                    None => id.clone(),
                });
                candidates.push((index, id));
            }
        }

        let are_known = self.queue.has_ids(&former_ids).await?;
        for (((index, first_id), id), exists) in
            candidates.into_iter().zip(former_ids).zip(are_known)
        {
            if exists && !existing.contains_key(&index) {
                *state.former_uses.entry(first_id).or_default() += 1;
                state.items_of(self.call)[index].id.clone_from(&id);
                existing.insert(index, id);
            }
        }
        Ok(existing.into_iter().collect())
    }
}

impl Queue {
    /// For each of `ids`, whether the queue has such a task.
    async fn has_ids(&self, ids: &[String]) -> Result<Vec<bool>, TaskError> {
        let mut are_known = Vec::with_capacity(ids.len());
        for ids in ids.chunks(MAX_IDS) {
            let tasks = ids.iter().map(|id| (id.clone(), [0; 16])).collect();
            let novelties = self.task_query(typed::compare(tasks)).await?;
            if novelties.len() != ids.len() {
                return Err(ClaimError::Unavailable.into());
            }
            are_known.extend(novelties.into_iter().map(|novelty| novelty != Novelty::New));
        }
        Ok(are_known)
    }

    /// The tasks with up to [`MAX_IDS`] ids, until one is missing, or including an unfinished one.
    async fn read_until_unfinished(&self, ids: &[String]) -> Result<Vec<TaskInfo>, TaskError> {
        let mut tasks: Vec<TaskInfo> = Vec::new();
        while tasks.len() < ids.len() && tasks.last().is_none_or(|task| task.state.is_finished()) {
            let rest = &ids[tasks.len()..];
            match Box::pin(self.wait_in_order(rest, None, Duration::ZERO)).await {
                Err(TaskError::Unknown(_)) => break,
                page => tasks.extend(page?),
            }
        }
        Ok(tasks)
    }
}
