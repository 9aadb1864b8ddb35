//! Tasks that an attempt adds, and for which its own task waits without a slot (ADR 0159).

use std::collections::HashMap;
use std::time::Duration;

use knhk_mesh_core::config::is_name;

use super::{Added, BACKOFF, NewTask, Queue, Stop, TaskError, TaskInfo, Work};
use crate::leaders::validation::{MAX_IDS, check_id};
use crate::protocol::options::PARENT;
use crate::protocol::subtasks::{MAX_DEPTH, MAX_SUBTASKS, Parent, SubtaskWait, TreeRow};
use crate::protocol::{ClaimError, typed};

const REPEATED: &str = "this call of `subtasks` has the same tasks as one before the last \
    checkpoint, so the next start could not tell them apart: put the round into their ids";

/// The calls of [`Work::subtasks`] in one attempt.
#[derive(Debug, Default)]
pub(super) struct Calls {
    /// Those that have returned.
    read: Vec<u32>,
    /// How often each list was asked for, and how many checkpoints were saved before the first
    /// time.
    asked: HashMap<blake3::Hash, (u64, u64)>,
    pub(super) checkpoints: u64,
}

impl Calls {
    /// Gives a repeated list other ids, so that it runs again. Returns the name of the call.
    fn begin(&mut self, ids: &mut [String]) -> Result<u32, Stop> {
        let list = blake3::hash(ids.concat().as_bytes());
        let (times, checkpoints) = self.asked.entry(list).or_insert((0, self.checkpoints));
        *times += 1;
        if *checkpoints != self.checkpoints && !ids.is_empty() {
            return Err(Stop::GiveUp(REPEATED.into()));
        }
        if *times > 1 {
            for id in ids.iter_mut() {
                *id += &format!(".{times}");
            }
        }

        let call = blake3::hash(ids.concat().as_bytes());
        Ok(u32::from_le_bytes(std::array::from_fn(|at| call.as_bytes()[at])))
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
    /// [`Stop::GiveUp`] beyond 16 levels or 500,000 subtasks of one task, and before protocol
    /// version 6. Other errors are a [`Stop::Fail`].
    pub async fn subtasks(
        &self,
        queue: &str,
        tasks: impl IntoIterator<Item = NewTask>,
    ) -> Result<Vec<TaskInfo>, Stop> {
        let queue = self.queue.mesh.queue(queue);
        let mut tasks = Vec::from_iter(tasks);
        if tasks.len() as u64 > MAX_SUBTASKS {
            return Err(Stop::GiveUp(TaskError::TooManySubtasks.to_string()));
        }

        let mut ids = self.ids_of(&queue, &tasks);
        let call = self.calls.lock().begin(&mut ids)?;
        for (task, id) in tasks.iter_mut().zip(&ids) {
            task.id = Some(id.clone());
        }

        let finished = Box::pin(queue.finished_prefix(&ids)).await?;
        if finished.len() == ids.len() {
            self.calls.lock().read.push(call);
            return Ok(finished);
        }

        match Box::pin(self.add_until_answered(&queue, &tasks[finished.len()..])).await {
            Ok(()) => Err(Stop::AwaitSubtasks(SubtaskWait::new(call, &self.calls.lock().read))),
            Err(
                error @ (TaskError::TooDeep
                | TaskError::TooManySubtasks
                | TaskError::Leaders(ClaimError::Version(_))),
            ) => Err(Stop::GiveUp(error.to_string())),
            Err(error) => Err(error.into()),
        }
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
    /// attempt. It needs protocol version 6.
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
    /// [`TaskError::Unknown`] if the queue lacks the task. It needs protocol version 6.
    pub async fn tree(&self, id: &str) -> Result<Vec<TreeRow>, TaskError> {
        check_id(id)?;
        let mut rows = self.task_query(typed::tree(id.into())).await?;

        // Language models read these names, so a leader must not be able to inject free text.
        rows.retain(|row| is_name(&row.queue) && check_id(&row.id).is_ok());
        if rows.is_empty() { Err(TaskError::Unknown(id.into())) } else { Ok(rows) }
    }
}
