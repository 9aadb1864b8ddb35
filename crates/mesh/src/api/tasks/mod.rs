//! Queues of tasks. A task runs at least once, and exactly one result is accepted.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # async fn review(_: Vec<u8>) -> String { "fine".into() }
//! use knhk_mesh::tasks::NewTask;
//!
//! let mesh = knhk_mesh::Mesh::builder().found().join().await?;
//! let queue = mesh.queue("review");
//! let id = queue.add(NewTask::new("parser.rs")).await?;
//! while let Some(mut attempt) = queue.take_until_empty().await? {
//!     let body = queue.read(&attempt.task().body).await?;
//!     tokio::select! {
//!         result = review(body) => attempt.finish(result).await?,
//!         () = attempt.keep() => println!("the attempt is over, so the work was stopped"),
//!     }
//! }
//! assert_eq!(queue.wait(&id).await?.result, Some("fine".into()));
//! # Ok(())
//! # }
//! ```

mod attempt;
mod observed;
mod payloads;
mod types;

use std::time::Duration;

use knhk_mesh_core::config::is_name;

pub use attempt::{Attempt, Next};
pub use payloads::Purpose;
pub use types::{Added, NewTask, TaskError, TaskInfo};

use super::Mesh;
use crate::leaders::FORGOTTEN_AT_ONCE;
use crate::leaders::orders::{MAX_ERROR, check_draft, check_id, check_queue};
use crate::node_task::observer::{Deed, Step};
pub use crate::protocol::tasks::{Counts, MAX_INLINE, Payload, TaskAction, TaskState};
use crate::protocol::tasks::{Draft, Look, Order, PART_BYTES, Seen, TaskOutcome, Verb};
use crate::protocol::{ClaimError, Name, Outcome, PAGE};

/// How often [`Queue::wait`] asks.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// The most tasks that one entry of the log adds, so that applying it holds up nothing else.
const ADDED_AT_ONCE: usize = 256;

/// # Tasks
///
/// The [leaders](Mesh::leaders) keep [queues](crate::tasks) as they keep claims.
impl Mesh {
    /// The queue with this name in the handle's scope. It exists while it has tasks.
    #[must_use]
    pub fn queue(&self, name: &str) -> Queue {
        Queue { mesh: self.clone(), name: self.name_of_claim(name) }
    }

    /// The queues of the handle's scope, sorted by name.
    ///
    /// # Errors
    /// Fails if no leader with a majority answers in time.
    pub async fn queues(&self) -> Result<Vec<(String, Counts)>, TaskError> {
        let mut all: Vec<(String, Counts)> = Vec::new();
        loop {
            let after = self.name_of_claim(all.last().map_or("", |last| &last.0));
            let seen = self.inner.leaders.context.look(&after, Look::Queues).await?;
            let Seen::Queues(mut page) = seen else { return Err(ClaimError::Unavailable.into()) };
            page.retain(|(name, _)| is_name(name) && *name > after.text);
            let is_last = page.len() < PAGE;
            all.extend(page);
            if is_last {
                return Ok(all);
            }
        }
    }
}

/// A queue of tasks: see [`Mesh::queue`]. Workers get the oldest task that is ready.
#[derive(Clone, Debug)]
pub struct Queue {
    mesh: Mesh,
    name: Name,
}

impl Queue {
    /// Adds a task, and returns its id. A body or a result above [`MAX_INLINE`] bytes becomes a
    /// file, which [`Queue::read`] fetches.
    ///
    /// # Errors
    /// [`TaskError::Unknown`] names a dependency that the queue lacks.
    pub async fn add(&self, task: NewTask) -> Result<String, TaskError> {
        let added = self.add_all(vec![task]).await?.pop();
        Ok(added.ok_or(ClaimError::Unavailable)?.id)
    }

    /// Adds tasks in their order, much faster than one by one.
    ///
    /// # Errors
    /// Fails like [`Queue::add`]. Up to 256 tasks with 48 KiB in all are added together or not at
    /// all. Of a longer list, the first ones may have been added.
    pub async fn add_all(&self, tasks: Vec<NewTask>) -> Result<Vec<Added>, TaskError> {
        check_queue(&self.name.text)?;
        let context = &self.mesh.inner.leaders.context;
        let step = || Step::TasksAdded(self.name.text.clone(), tasks.len());
        let span = self.mesh.inner.spans.begin(self.mesh.trace, step);
        let mut drafts = Vec::with_capacity(tasks.len());
        for NewTask { mut body, id, after, attempts, limit } in tasks {
            self.shorten(&mut body, Purpose::Body).await?;
            let id = id.unwrap_or_else(|| format!("{:016x}", context.random()));
            let trace = span.context.map(Box::new);
            let draft = Draft { id, body, after, max_attempts: attempts, limit, trace };
            check_draft(&draft)?;
            drafts.push(draft);
        }
        let (mut added, mut drafts) = (Vec::new(), drafts.into_iter().peekable());
        while drafts.peek().is_some() {
            let (mut part, mut bytes) = (Vec::new(), 0);
            while part.len() < ADDED_AT_ONCE
                && bytes <= PART_BYTES
                && let Some(draft) = drafts.next()
            {
                bytes += draft.weight();
                part.push(draft);
            }
            let ids = Vec::from_iter(part.iter().map(|draft| draft.id.clone()));
            let outcome = self.order(0, Verb::Add(part)).await?;
            let Outcome::Task(TaskOutcome::Added(are_new)) = outcome else {
                return Err(ClaimError::Unavailable.into());
            };
            self.count(Deed::TaskAdded, are_new.iter().filter(|is_new| **is_new).count());
            added.extend(ids.into_iter().zip(are_new).map(|(id, is_new)| Added { id, is_new }));
        }
        span.end(true);
        Ok(added)
    }

    /// Acts on a task. Each action can be repeated.
    ///
    /// # Errors
    /// [`TaskError::Lost`] if the fence is not that of a current attempt of this node.
    pub async fn act(&self, id: &str, mut action: TaskAction) -> Result<(), TaskError> {
        if let TaskAction::Fail(_, error) = &mut action {
            let least = error.len().saturating_sub(MAX_ERROR);
            let start = (least..=error.len()).find(|at| error.is_char_boundary(*at));
            error.drain(..start.unwrap_or(0));
        }
        if let TaskAction::Finish(_, result) = &mut action {
            self.shorten(result, Purpose::Result).await?;
        }
        let effect = observed::Effect::of(&action);
        let result = self.order(0, Verb::Act(id.into(), action)).await.map(drop);
        effect.into_iter().for_each(|effect| self.note_action(effect, &result));
        result
    }

    /// Forgets the tasks that are done, failed or cancelled, and returns how many they were.
    ///
    /// # Errors
    /// Fails if no leader with a majority answers in time.
    pub async fn clear(&self) -> Result<u64, TaskError> {
        let mut all = 0;
        while let Outcome::Task(TaskOutcome::Removed(count)) = self.order(0, Verb::Clear).await? {
            all += count;
            if count < FORGOTTEN_AT_ONCE as u64 {
                return Ok(all);
            }
        }
        Err(ClaimError::Unavailable.into())
    }

    /// How many tasks are in each state.
    ///
    /// # Errors
    /// Fails if no leader with a majority answers in time.
    pub async fn counts(&self) -> Result<Counts, TaskError> {
        match self.look(Look::Counts).await? {
            Seen::Counts(counts) => Ok(counts),
            _ => Err(ClaimError::Unavailable.into()),
        }
    }

    /// The task with this id.
    ///
    /// # Errors
    /// [`TaskError::Unknown`] if it was never added, or has been forgotten.
    pub async fn get(&self, id: &str) -> Result<TaskInfo, TaskError> {
        check_id(id)?;
        let found = self.tasks(Look::Task(id.into())).await?.pop();
        found.ok_or_else(|| TaskError::Unknown(id.into()))
    }

    /// Waits until a task is done, failed or cancelled, also while there is no leader.
    ///
    /// # Errors
    /// Fails like [`Queue::get`].
    pub async fn wait(&self, id: &str) -> Result<TaskInfo, TaskError> {
        loop {
            match self.get(id).await {
                Ok(task) if task.state.is_finished() => return Ok(task),
                Ok(_) | Err(TaskError::Leaders(ClaimError::Unavailable)) => {}
                Err(error) => return Err(error),
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Up to `limit` tasks, or tasks in `state`, whose [numbers](TaskInfo::number) follow `after`.
    ///
    /// # Errors
    /// Fails if no leader with a majority answers in time.
    pub async fn list(
        &self,
        state: Option<TaskState>,
        mut after: u64,
        limit: usize,
    ) -> Result<Vec<TaskInfo>, TaskError> {
        let mut all = Vec::new();
        while all.len() < limit {
            let page = self.tasks(Look::Tasks(state, after)).await?;
            let Some(last) = page.last().filter(|last| last.number > after) else { break };
            after = last.number;
            all.extend(page);
        }
        all.truncate(limit);
        Ok(all)
    }

    /// Up to 20 held tasks, and the last five failed and done ones, with the first 200 bytes of
    /// their texts.
    ///
    /// # Errors
    /// Fails if no leader with a majority answers in time.
    pub async fn sample(&self) -> Result<Vec<TaskInfo>, TaskError> {
        self.tasks(Look::Sample).await
    }

    async fn tasks(&self, look: Look) -> Result<Vec<TaskInfo>, TaskError> {
        match self.look(look).await? {
            Seen::Tasks(tasks) => Ok(tasks.into_iter().map(TaskInfo::from).collect()),
            _ => Err(ClaimError::Unavailable.into()),
        }
    }

    async fn look(&self, look: Look) -> Result<Seen, ClaimError> {
        check_queue(&self.name.text)?;
        self.mesh.inner.leaders.context.look(&self.name, look).await
    }

    fn order_for(&self, nonce: u64, verb: Verb) -> Order {
        Order { name: self.name.clone(), holder: self.mesh.holder(nonce), verb }
    }

    async fn order(&self, nonce: u64, verb: Verb) -> Result<Outcome, TaskError> {
        match self.mesh.inner.leaders.context.order(self.order_for(nonce, verb)).await? {
            Outcome::Lost => Err(TaskError::Lost),
            Outcome::Full => Err(TaskError::Full),
            Outcome::Task(TaskOutcome::Unknown(id)) => Err(TaskError::Unknown(id)),
            Outcome::Task(TaskOutcome::State(state)) => Err(TaskError::State(state)),
            Outcome::Task(TaskOutcome::Blocked(id)) => Err(TaskError::Blocked(id)),
            outcome => Ok(outcome),
        }
    }
}
