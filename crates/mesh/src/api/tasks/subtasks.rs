//! Tasks that an attempt adds, and for which its own task waits without a slot (ADR 0159).

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use knhk_mesh_core::config::is_name;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, watch};
use tokio::time::{Instant, timeout_at};

use super::replay::{Replay, Reuse};
use super::{Added, BACKOFF, EarlierStarts, NewTask, Queue, Stop, TaskError, TaskInfo, Work};
use crate::leaders::validation::{MAX_IDS, check_id};
use crate::protocol::options::{CALL, PARENT};
use crate::protocol::subtasks::STOPPED_BEFORE_REPLACING;
use crate::protocol::subtasks::{MAX_DEPTH, MAX_SUBTASKS, Parent, SubtaskWait, TreeRow};
use crate::protocol::{ClaimError, typed};

const REPEATED: &str = "this call of `subtasks` has the same tasks as one before the last \
    checkpoint, so the next start could not tell them apart: put the round into their ids";
/// Other branches get twice the time of the longest earlier start to ask for their subtasks again,
/// and this much more.
const BRANCH_MARGIN: Duration = Duration::from_secs(2);

/// Whether this process has warned of shared results, which a program may intend.
static HAS_WARNED_OF_SHARING: AtomicBool = AtomicBool::new(false);

/// The calls of [`Work::subtasks`] in one attempt.
#[derive(Debug)]
pub(super) struct Calls {
    began: Instant,
    state: Mutex<CallState>,
    /// How many calls are running. It also changes when one has read its subtasks.
    running: watch::Sender<usize>,
    earlier: OnceCell<EarlierStarts>,
}

#[derive(Debug, Default)]
struct CallState {
    /// Those that have returned.
    read: Vec<u32>,
    /// How often each list was asked for, and how many checkpoints were saved before the first
    /// time.
    asked: HashMap<blake3::Hash, (u64, u64)>,
    checkpoints: u64,
    replay: Replay,
    stops_if_changed: bool,
}

/// Counts a call as running, also if it is cancelled.
pub(super) struct RunningCall<'a>(&'a watch::Sender<usize>);

impl Drop for RunningCall<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|running| *running -= 1);
    }
}

/// The name of a call with these ids, in this order.
fn call_of(ids: &[String]) -> u32 {
    let hash = blake3::hash(ids.concat().as_bytes());
    u32::from_le_bytes(std::array::from_fn(|at| hash.as_bytes()[at]))
}

impl Calls {
    pub(super) fn new(task: &TaskInfo) -> Self {
        Calls {
            began: Instant::now(),
            state: Mutex::new(CallState { replay: Replay::new(task), ..CallState::default() }),
            running: watch::Sender::new(0),
            earlier: OnceCell::new(),
        }
    }

    pub(super) fn note_checkpoint(&self) {
        let mut state = self.state.lock();
        state.checkpoints += 1;
        // A checkpoint beside a running call is that of one branch.
        if *self.running.borrow() == 0 {
            state.replay.note_end_of_round();
        }
    }

    /// Gives a repeated list other ids, so that it runs again.
    fn begin(&self, ids: &mut [String]) -> Result<RunningCall<'_>, Stop> {
        let CallState { asked, checkpoints, .. } = &mut *self.state.lock();
        let list = blake3::hash(ids.concat().as_bytes());
        let (times, first_checkpoints) = asked.entry(list).or_insert((0, *checkpoints));
        *times += 1;
        if first_checkpoints != checkpoints && !ids.is_empty() {
            return Err(Stop::GiveUp(REPEATED.into()));
        }
        if *times > 1 {
            for id in ids.iter_mut() {
                *id += &format!(".{times}");
            }
        }

        self.running.send_modify(|running| *running += 1);
        Ok(RunningCall(&self.running))
    }

    /// Counts a step, or the opening of a wait, as a running call.
    pub(super) fn enter(&self) -> RunningCall<'_> {
        self.running.send_modify(|running| *running += 1);
        RunningCall(&self.running)
    }

    /// Returns when no call is running.
    pub(super) async fn until_idle(&self) {
        // This cannot fail, because `self` has the sender.
        drop(self.running.subscribe().wait_for(|running| *running == 0).await);
    }

    /// The wait for `call`, when the other calls have returned or have added their subtasks.
    async fn wait_for(&self, call: u32) -> SubtaskWait {
        // This cannot fail, because `self` has the sender.
        drop(self.running.subscribe().wait_for(|running| *running == 0).await);

        let state = &mut *self.state.lock();
        // A wait names only the last calls, and the table looks for this one.
        let last_call = self.earlier.get().and_then(|earlier| earlier.last_call);
        state.read.extend(last_call.filter(|call| state.read.contains(call)));

        let mut wait = SubtaskWait::new(call, &state.read);
        wait.skipped = self.earlier.get().and_then(|earlier| state.replay.skipped(earlier));
        wait
    }

    /// Warns if a start of the task `id` pauses again, and has only read results of the last time.
    pub(super) async fn warn_if_stale(&self, queue: &Queue, id: &str, since: u64) {
        if !self.state.lock().replay.has_read() {
            return;
        }
        let Ok(earlier) = Box::pin(queue.earlier_starts(id, since)).await else { return };
        if self.state.lock().replay.has_nothing_new(&earlier) {
            tracing::warn!(
                target: "knhk_mesh", queue = queue.name(), id,
                "a task pauses again, and its subtasks have not run since the last time. If they \
                 should, put the round into their ids"
            );
        }
    }
}

impl Work {
    /// Runs `tasks` in the queue `queue`, and returns them in their order when all are done, have
    /// failed or were cancelled.
    ///
    /// Until then it returns [`Stop::AwaitSubtasks`], which the function passes on with `?`. Its
    /// task then holds no slot and uses no attempt. After the last subtask, **the function starts
    /// again**, and this call returns the results. So it has to ask for the same bodies, for
    /// example by keeping its plan in its [checkpoint](Work::save_checkpoint).
    ///
    /// Cancelling the task cancels its subtasks, and retrying it retries those that have failed.
    /// A call that repeats an earlier one runs again. Otherwise a body that an earlier call had
    /// gives the same result, unless it has another [`NewTask::id`], which is only part of its id.
    /// So give the tasks of a loop their round as their id. Calls that run side by side, as with
    /// `try_join_all`, share one wait. A branch that has not reached its call by then makes it in
    /// the next start.
    ///
    /// ```
    /// use knhk_mesh::tasks::{NewTask, Stop, Work};
    ///
    /// async fn summarise_book(work: Work) -> Result<Vec<u8>, Stop> {
    ///     let chapters = work.body.split(|byte| *byte == b'\n');
    ///     let chapters = chapters.map(|chapter| NewTask::new(chapter.to_vec()));
    ///
    ///     let mut summary = Vec::new();
    ///     for chapter in work.subtasks("chapters", chapters).await? {
    ///         let result = chapter.result.ok_or("a chapter has failed")?;
    ///         summary.extend(work.queue.read(&result).await?);
    ///     }
    ///     Ok(summary)
    /// }
    /// ```
    ///
    /// # Errors
    /// [`Stop::GiveUp`] beyond 16 levels or 500,000 subtasks of one task. Other errors are a
    /// [`Stop::Fail`].
    pub async fn subtasks(
        &self,
        queue: &str,
        tasks: impl IntoIterator<Item = NewTask>,
    ) -> Result<Vec<TaskInfo>, Stop> {
        super::step_calls::refuse_inside_step()?;
        let queue = self.queue.mesh.queue(queue);
        let mut tasks = Vec::from_iter(tasks);
        if tasks.len() as u64 > MAX_SUBTASKS {
            return Err(Stop::GiveUp(TaskError::TooManySubtasks.to_string()));
        }

        let has_name = tasks.iter().all(|task| task.id.is_some());
        let mut ids = self.ids_of(&queue, &tasks);
        let running = self.calls.begin(&mut ids)?;
        // The tasks of a set come in another order in each process.
        let mut sorted = ids.clone();
        sorted.sort_unstable();
        let call = call_of(&sorted);
        for (task, id) in tasks.iter_mut().zip(&ids) {
            task.id = Some(id.clone());
            task.options.set(CALL, &call);
        }

        let finished = Box::pin(queue.finished_prefix(&ids)).await?;
        self.note_read(&queue, call, has_name, &finished)?;
        if finished.len() == ids.len() {
            // Release 0.1.5 has named its waits by the ids in their order.
            let mut names = vec![call, call_of(&ids)];
            names.dedup();
            self.calls.state.lock().read.extend(names);
            return Ok(finished);
        }

        let missing = &tasks[finished.len()..];
        Box::pin(self.check_for_changes(&queue, missing)).await?;
        match Box::pin(self.add_until_answered(&queue, missing)).await {
            Ok(()) => {}
            Err(error @ (TaskError::TooDeep | TaskError::TooManySubtasks)) => {
                return Err(Stop::GiveUp(error.to_string()));
            }
            Err(error) => return Err(error.into()),
        }

        drop(running);
        Err(Stop::AwaitSubtasks(self.calls.wait_for(call).await))
    }

    /// Lets the later calls of [`Work::subtasks`] fail the task if they would add subtasks in place
    /// of finished ones, as after a deploy that has changed their bodies. Retrying the task lets it
    /// go on. Without this, they log a warning. Both cover only the subtasks that were added
    /// since the start that has saved the last checkpoint.
    pub fn stop_if_changed(&self) {
        self.calls.state.lock().stops_if_changed = true;
    }

    fn note_read(
        &self,
        queue: &Queue,
        call: u32,
        has_name: bool,
        finished: &[TaskInfo],
    ) -> Result<(), Stop> {
        let reuse =
            self.calls.state.lock().replay.note_read(queue.name(), call, has_name, finished);
        self.calls.running.send_modify(|_| ());

        if reuse == Reuse::EarlierRound {
            return Err(Stop::GiveUp(REPEATED.into()));
        }
        if reuse == Reuse::Shared && !HAS_WARNED_OF_SHARING.swap(true, Relaxed) {
            tracing::warn!(
                target: "knhk_mesh", queue = self.queue.name(), id = self.task.id,
                "a call of `subtasks` gets a result that an earlier call has had. If that subtask \
                 should run again, put the round into its id"
            );
        }
        Ok(())
    }

    /// Warns or stops if adding the `missing` tasks would replace finished ones.
    async fn check_for_changes(&self, queue: &Queue, missing: &[NewTask]) -> Result<(), Stop> {
        let TaskInfo { id, checkpoint_fence, limit, .. } = &self.task;
        let calls = &*self.calls;
        let ask = || self.queue.until_answered(|| self.queue.earlier_starts(id, *checkpoint_fence));
        let earlier = calls.earlier.get_or_try_init(ask).await?;
        let has_read_all = || calls.state.lock().replay.unread(earlier) == 0;
        if has_read_all() {
            return Ok(());
        }

        let mut adds = false;
        for task in queue.until_answered(|| queue.compare(missing.into())).await? {
            adds |= task.is_new;
            if !task.is_new {
                calls.state.lock().replay.note_asked(queue.name(), &task.id);
            }
        }
        calls.running.send_modify(|_| ());

        // Other branches may not have reached their calls yet.
        let patience = Duration::from_millis(earlier.longest_ms).saturating_mul(2) + BRANCH_MARGIN;
        let mut changes = calls.running.subscribe();
        let deadline = calls.began + patience.min(*limit / 2);
        while !has_read_all() && timeout_at(deadline, changes.changed()).await.is_ok() {}

        let state = &mut *calls.state.lock();
        let is_first = state.replay.replaced == 0;
        let replaced = if adds { state.replay.note_adding(queue.name(), earlier) } else { 0 };
        if replaced > 0 && state.stops_if_changed && !earlier.may_replace {
            return Err(Stop::GiveUp(format!(
                "{STOPPED_BEFORE_REPLACING} ({replaced} in {}) that it has not asked for again, as \
                 after a deploy that changes their bodies. `knhk-mesh task retry` lets it \
                 continue, and later subtasks can then run again",
                queue.name()
            )));
        }
        if replaced > 0 && is_first {
            tracing::warn!(
                target: "knhk_mesh", queue = self.queue.name(), id, replaced,
                "a task adds subtasks in place of finished ones that it has not asked for again, \
                 as after a deploy that changes their bodies"
            );
        }
        Ok(())
    }

    /// An election or a busy leader must not cost an attempt. Its time limit ends the retries.
    async fn add_until_answered(&self, queue: &Queue, tasks: &[NewTask]) -> Result<(), TaskError> {
        let TaskInfo { id, fence, .. } = &self.task;
        for part in tasks.chunks(MAX_IDS) {
            let mut backoff = BACKOFF;
            loop {
                match queue.add_subtasks(&self.queue, id, *fence, part.into()).await {
                    Ok(_) => break,
                    Err(error) if error.is_transient() => {
                        queue.pause_before_retry(&mut backoff).await;
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }

    /// The id that each task has at every start of this function.
    fn ids_of(&self, queue: &Queue, tasks: &[NewTask]) -> Vec<String> {
        let added = self.task.added.map_or(0, |time| time.0);
        let family = format!("{} {} {added} {}", self.queue.name(), self.task.id, queue.name());

        let mut occurrences = HashMap::new();
        let mut ids = Vec::with_capacity(tasks.len());
        for task in tasks {
            let item = (&task.id, task.body.fingerprint(), task.body.media_type());
            let item = format!("{family} {item:?}");
            let occurrence: &mut u64 =
                occurrences.entry(blake3::hash(item.as_bytes())).or_default();
            *occurrence += 1;

            let hash = blake3::hash(format!("{item} {occurrence}").as_bytes());
            ids.push(format!("sub.{}", &hash.to_hex()[..24]));
        }
        ids
    }
}

impl Queue {
    /// What the earlier starts of the task `id` have left for the running one, which has begun with
    /// the checkpoint of the fence `since`.
    #[doc(hidden)]
    pub async fn earlier_starts(&self, id: &str, since: u64) -> Result<EarlierStarts, TaskError> {
        check_id(id)?;
        match self.task_query(typed::earlier_starts(id.into(), since)).await {
            // The table of an outdated leader records none, and the task can run without them.
            Err(ClaimError::Version(_)) => Ok(EarlierStarts::default()),
            starts => Ok(*starts?),
        }
    }

    /// The tasks with these ids, up to the first one that is unfinished or missing.
    async fn finished_prefix(&self, ids: &[String]) -> Result<Vec<TaskInfo>, TaskError> {
        let mut finished: Vec<TaskInfo> = Vec::new();
        while finished.len() < ids.len() {
            let rest = &ids[finished.len()..ids.len().min(finished.len() + MAX_IDS)];
            let read = || self.wait_in_order(rest, None, Duration::ZERO);
            let page = match self.until_answered(read).await {
                Err(TaskError::Unknown(_)) => break,
                page => page?,
            };

            for task in page {
                // The placeholder of a lost task is replaced by adding it again.
                if !task.state.is_finished() || task.is_lost {
                    return Ok(finished);
                }
                finished.push(task);
            }
        }
        Ok(finished)
    }

    /// Adds `tasks` to this queue as subtasks of the task `id` in `parent_queue`, whose last
    /// attempt has `fence`. That attempt then ends with
    /// [`TaskAction::AwaitSubtasks`](super::TaskAction::AwaitSubtasks). [`Work::subtasks`] does
    /// both.
    ///
    /// # Errors
    /// Fails like [`Queue::add_all`], and with [`TaskError::Lost`] if the caller does not have that
    /// attempt.
    pub async fn add_subtasks(
        &self,
        parent_queue: &Queue,
        id: &str,
        fence: u64,
        mut tasks: Vec<NewTask>,
    ) -> Result<Vec<Added>, TaskError> {
        let task = match Box::pin(parent_queue.unverified(id)).await {
            Err(TaskError::Unknown(_)) => return Err(TaskError::Lost),
            task => task?,
        };
        if task.spec.depth() >= MAX_DEPTH {
            return Err(TaskError::TooDeep);
        }

        let parent = Parent {
            queue: parent_queue.name().into(),
            id: id.into(),
            added_ms: task.details.added_ms,
            fence,
            depth: task.spec.depth() + 1,
        };
        for task in &mut tasks {
            task.options.set(PARENT, &parent);
        }
        Box::pin(self.add_all(tasks)).await
    }

    /// The task `id` and its descendants, each after its parent. It has up to ten subtasks of each
    /// task, first those that have failed, and up to 200 rows.
    ///
    /// # Errors
    /// [`TaskError::Unknown`] if the queue lacks the task.
    pub async fn tree(&self, id: &str) -> Result<Vec<TreeRow>, TaskError> {
        check_id(id)?;
        let mut rows = self.task_query(typed::tree(id.into())).await?;

        // Language models read these names, so a leader must not be able to inject free text.
        rows.retain(|row| is_name(&row.queue) && check_id(&row.id).is_ok());
        if rows.is_empty() { Err(TaskError::Unknown(id.into())) } else { Ok(rows) }
    }
}
