//! A recovery beside voters that still run, with work whose fate in the merge the manual fixes.
//! Random work seldom has these shapes in the few seconds in which two copies diverge.
//!
//! Each case has queues of its own, and is checked only if all its calls were acknowledged.

use std::time::Duration;

use knhk_mesh::Mesh;
use knhk_mesh::identity::Scope;
use knhk_mesh::tasks::TaskAction::{Cancel, Finish, Release, Retry};
use knhk_mesh::tasks::{NewTask, Next, Queue, TakeOptions, TaskError, TaskInfo, TaskState};
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;
use crate::disks;
use crate::network::{LineFault, LineGuard};
use crate::node::Node;
use crate::operator::{self, MERGE_QUEUES};
use crate::random::{next_number, up_to_ms};
use crate::rules::{DEPENDENCIES_FIRST, MERGED_TASKS_RUN, PARENTS_WAIT, TASK_COMMANDS_WORK, text};
use crate::timeline::note;

const SECOND: Duration = Duration::from_secs(1);
const ID: &str = "task";
/// The tasks of [`Case::Job`] in their order, without the subtask.
const JOB: [&str; 5] = [ID, "part-1", "part-2", "sum", "last"];
/// A payload of this size travels in the log.
const ATTACHED_BYTES: usize = 5_000;
/// The protocol version from which a group learns what a copy has cleared.
const VERSION_OF_REMOVED: u8 = 8;

/// What the two groups do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Case {
    /// The old one gets tasks with an attached body, a dependency, a key and a subtask.
    Job,
    /// The old one gets a task that waits for its subtask, and the new one has an idle worker.
    Parent,
    /// Each gives one id to another task, and the old one gets a dependent.
    SameId,
    /// The old one gets a subtask of a task that the new one cancels.
    CancelledParent,
    /// Both cancel a task, and the old one retries it.
    Retried,
    /// The old one clears a task that both have, and gives its id to one with a subtask.
    ReusedId,
    /// Of two tasks that both have, the old one gives one an attached result, and the other an
    /// attached checkpoint.
    Progress,
    /// The old one clears a task that a stale copy has, which is merged last.
    Cleared,
}

/// The cases of one recovery.
pub struct Divergence {
    /// Names its queues, and begins its attached payloads.
    number: u64,
    /// Whether the old group has stored those in its table. A busy leader may decline them.
    is_attached: bool,
    /// Those whose calls were all acknowledged so far.
    pub cases: Vec<Case>,
}

/// What the calls of a case need, at one node.
struct Queues {
    tasks: Queue,
    subtasks: Queue,
    attached_body: Vec<u8>,
}

/// The epoch of the group that decides for the whole mesh.
fn epoch_of(mesh: &Mesh) -> Option<u16> {
    let group = mesh.leaders().into_iter().find(|group| group.region.is_none())?;
    Some(group.epoch)
}

impl Divergence {
    /// Cuts `new` off, recovers the voters there, and lets it meet `old` again. Unless the mesh
    /// `is_calm`, any copy may be stale, and the cases that depend on that are left out.
    pub async fn run(cluster: &Cluster, old: &Node, new: &Node, is_calm: bool) -> Divergence {
        let mut cases = vec![Case::Job, Case::SameId];
        if is_calm && cluster.layout.retention.is_none() {
            cases.extend([Case::Parent, Case::CancelledParent, Case::Retried, Case::ReusedId]);
            cases.push(Case::Progress);
        }
        let mut this = Divergence { number: next_number(), is_attached: false, cases };
        let epoch = old.mesh.lock().as_ref().and_then(epoch_of);
        this.play(old, before_the_cut).await;
        sleep(SECOND).await;

        let offline = cluster.lines.impair(&[new.number], LineFault::Cut);
        cluster.losses.allow_divergence();
        if let Some(epoch) = epoch
            && !new.has_log()
        {
            cluster.losses.note_recovery_from_nothing(epoch);
        }
        let stale = if is_calm { this.make_stale(cluster, old, new).await } else { None };
        this.play(old, in_the_old_group).await;
        this.is_attached = !this.has_payload_as_file(cluster);

        for _ in 0..3 {
            sleep(up_to_ms(2_000)).await;
            if operator::recover(new, Scope::Mesh).await {
                break;
            }
        }
        this.play(new, in_the_new_group).await;
        sleep(2 * SECOND + up_to_ms(7_000)).await;

        drop(offline);
        if stale.is_some() && !this.has_job_arrived(new).await {
            this.cases.retain(|case| *case != Case::Cleared);
        }
        this
    }

    /// Checks the cases, once the copies are merged.
    pub async fn check(&self, cluster: &Cluster) {
        // Voters fetch a content that a merge has dropped, if its copy stays in reach long enough.
        if self.cases.contains(&Case::Job) && self.is_attached && self.has_payload_as_file(cluster)
        {
            MERGED_TASKS_RUN.broken(format!("a payload #{} has left the table", self.number));
        }

        for &case in &self.cases {
            let rule = match case {
                Case::Job | Case::ReusedId | Case::Progress => MERGED_TASKS_RUN,
                Case::Parent => PARENTS_WAIT,
                Case::SameId => DEPENDENCIES_FIRST,
                Case::CancelledParent | Case::Retried | Case::Cleared => TASK_COMMANDS_WORK,
            };
            // After a second recovery, the old group's tasks may be listed instead.
            let needs_tasks =
                matches!(case, Case::Job | Case::ReusedId | Case::Parent | Case::Progress);
            if needs_tasks && operator::has_recovered_twice() && self.is_listed(cluster, case) {
                continue;
            }

            let check = || async move {
                let node = cluster.leader_or_any().await;
                let checked = node.call(|mesh| after_the_merge(case, self.queues(&mesh, case)));
                checked.await.map_err(|why| format!("{case:?} #{}: {why}", self.number))
            };
            rule.eventually(check).await;
        }
    }

    fn has_payload_as_file(&self, cluster: &Cluster) -> bool {
        cluster.permanent().iter().any(|node| disks::contents(node).contains_key(&self.number))
    }

    fn is_listed(&self, cluster: &Cluster, case: Case) -> bool {
        let name = self.queue_name(case);
        cluster.permanent().iter().any(|node| {
            let list = std::fs::read_to_string(node.folder.join("unmerged.jsonl"));
            list.is_ok_and(|list| list.contains(&name))
        })
    }

    fn queue_name(&self, case: Case) -> String {
        format!("{MERGE_QUEUES}{}-{case:?}", self.number)
    }

    fn queues(&self, mesh: &Mesh, case: Case) -> Queues {
        let name = self.queue_name(case);
        Queues {
            tasks: mesh.queue(&name),
            subtasks: mesh.queue(&format!("{name}-subtasks")),
            attached_body: self.number.to_le_bytes().repeat(ATTACHED_BYTES / 8),
        }
    }

    /// Makes the calls of each case at `node`, and drops the cases in which one fails.
    async fn play<F>(&mut self, node: &Node, calls: fn(Case, Queues) -> F)
    where
        F: Future<Output = Result<(), TaskError>> + Send + 'static,
    {
        for case in std::mem::take(&mut self.cases) {
            let result = node.call(|mesh| calls(case, self.queues(&mesh, case))).await;
            note!("{case:?} #{} at {node}: {result:?}", self.number);
            if result.is_ok() {
                self.cases.push(case);
            }
        }
    }

    /// Cuts off a copy that has the task of [`Case::Cleared`], if the old group can spare one.
    async fn make_stale(&mut self, cluster: &Cluster, old: &Node, new: &Node) -> Option<LineGuard> {
        if cluster.layout.protocol < VERSION_OF_REMOVED {
            return None;
        }
        let mut others = cluster.permanent();
        others.retain(|node| node.has_log() && ![old.number, new.number].contains(&node.number));
        let stale = others.first()?;
        if others.len() == 1 && !cluster.layout.has_one_voter {
            // The old group would lose its majority.
            return None;
        }

        let added = old.call(|mesh| {
            let queue = self.queues(&mesh, Case::Cleared).tasks;
            async move { queue.add(task(ID)).await }
        });
        added.await.ok()?;
        sleep(SECOND).await;

        note!("{stale} becomes stale");
        self.cases.push(Case::Cleared);
        Some(cluster.lines.impair(&[stale.number], LineFault::Cut))
    }

    /// A merge brings its tasks after it has told what the copy has cleared.
    async fn has_job_arrived(&self, new: &Node) -> bool {
        for _ in 0..60 {
            let found = new.call(|mesh| {
                let queue = self.queues(&mesh, Case::Job).tasks;
                async move { queue.get(ID).await }
            });
            if found.await.is_ok() {
                return true;
            }
            sleep(SECOND).await;
        }
        false
    }
}

fn task(id: &str) -> NewTask {
    NewTask::new("old").id(id)
}

/// The result and the checkpoint of [`Case::Progress`], which begin like `body`.
fn result_and_checkpoint(body: &[u8]) -> [Vec<u8>; 2] {
    [[body, b"result"].concat(), [body, b"checkpoint"].concat()]
}

async fn take(queue: &Queue) -> Result<TaskInfo, TaskError> {
    let mut options = TakeOptions::new(next_number(), 1);
    options.wait = Duration::ZERO;
    let Next::Task(taken) = queue.take_with(options).await? else { return Err(TaskError::Lost) };
    Ok(*taken)
}

/// Takes the task [`ID`], gives it a subtask in `into`, and ends the attempt.
async fn add_subtask(queue: &Queue, into: &Queue) -> Result<(), TaskError> {
    let taken = take(queue).await?;
    into.add_subtasks(queue, &taken.id, taken.fence, vec![task("subtask")]).await?;
    queue.act(&taken.id, Release(taken.fence)).await
}

async fn before_the_cut(case: Case, Queues { tasks, .. }: Queues) -> Result<(), TaskError> {
    if matches!(case, Case::CancelledParent | Case::Retried | Case::ReusedId) {
        tasks.add(task(ID)).await?;
    }
    if case == Case::Progress {
        tasks.add_all(vec![task(ID), task("paused")]).await?;
    }
    Ok(())
}

async fn in_the_old_group(case: Case, queues: Queues) -> Result<(), TaskError> {
    let Queues { tasks, subtasks, attached_body } = queues;
    match case {
        Case::Job => {
            let job = vec![
                task(ID),
                NewTask::new(attached_body).id("part-1"),
                task("part-2"),
                task("sum").after("part").key("key"),
                task("last").key("key"),
            ];
            tasks.add_all(job).await?;
            add_subtask(&tasks, &tasks).await
        }
        Case::Parent => {
            tasks.add(task(ID)).await?;
            add_subtask(&tasks, &subtasks).await
        }
        Case::SameId => tasks.add_all(vec![task(ID), task("next").after(ID)]).await.map(drop),
        Case::CancelledParent => add_subtask(&tasks, &subtasks).await,
        Case::Retried => {
            tasks.act(ID, Cancel).await?;
            tasks.act(ID, Retry).await
        }
        Case::ReusedId => {
            tasks.act(ID, Cancel).await?;
            tasks.clear().await?;
            tasks.add(NewTask::new("second").id(ID)).await?;
            add_subtask(&tasks, &subtasks).await
        }
        Case::Progress => {
            let [result, checkpoint] = result_and_checkpoint(&attached_body);
            let done = take(&tasks).await?;
            tasks.act(&done.id, Finish(done.fence, result.into())).await?;
            let paused = take(&tasks).await?;
            tasks.save_checkpoint(&paused.id, paused.fence, checkpoint).await?;
            tasks.act(&paused.id, Release(paused.fence)).await
        }
        Case::Cleared => {
            tasks.act(ID, Cancel).await?;
            tasks.clear().await.map(drop)
        }
    }
}

async fn in_the_new_group(case: Case, Queues { tasks, .. }: Queues) -> Result<(), TaskError> {
    match case {
        Case::Job | Case::ReusedId | Case::Progress | Case::Cleared => {}
        Case::Parent => {
            tokio::spawn(timeout(120 * SECOND, cancel_what_is_ready(tasks)));
        }
        Case::SameId => {
            tasks.add(NewTask::new("new").id(ID)).await?;
        }
        Case::CancelledParent | Case::Retried => tasks.act(ID, Cancel).await?,
    }
    Ok(())
}

/// The cancellation shows the check that the task was handed out.
async fn cancel_what_is_ready(queue: Queue) {
    loop {
        if let Ok(attempt) = queue.take().await {
            let cancelled = queue.act(&attempt.task().id, Cancel).await;
            note!("a parent in {} was handed out, and is cancelled: {cancelled:?}", queue.name());
        }
        sleep(SECOND).await;
    }
}

async fn after_the_merge(case: Case, queues: Queues) -> Result<(), String> {
    let tasks = queues.tasks.list(None, 0, usize::MAX).await.map_err(text)?;
    let subtasks = queues.subtasks.list(None, 0, usize::MAX).await.map_err(text)?;
    let states = |all: &[TaskInfo]| Vec::from_iter(all.iter().map(|task| task.state));

    let is_right = match case {
        Case::Job => return check_job(&queues, tasks).await,
        Case::Progress => return check_progress(&queues).await,
        Case::Parent => [states(&tasks), states(&subtasks)] == [[TaskState::Waiting]; 2],
        // After a further recovery, the old group may be the one that has won.
        Case::SameId => tasks.len() == 1 || tasks.iter().all(|task| task.body == "old".into()),
        Case::CancelledParent => subtasks.iter().all(|task| task.state.is_finished()),
        Case::Retried => states(&tasks) == [TaskState::Cancelled],
        Case::ReusedId => {
            matches!(&tasks[..], [task] if task.body == "second".into())
                && states(&subtasks) == [TaskState::Waiting]
        }
        Case::Cleared => tasks.is_empty(),
    };
    if !is_right {
        return Err(format!("its tasks are {tasks:?}, and its subtasks {subtasks:?}"));
    }
    Ok(())
}

async fn check_job(queues: &Queues, mut tasks: Vec<TaskInfo>) -> Result<(), String> {
    let subtasks = tasks.extract_if(.., |task| task.parent.is_some()).count();
    let ids = Vec::from_iter(tasks.iter().map(|task| &task.id[..]));
    if ids != JOB || subtasks != 1 || tasks.iter().any(|task| task.state != TaskState::Waiting) {
        return Err(format!("it has {subtasks} subtasks, and the tasks {tasks:?}"));
    }

    let [sum, last] = [&tasks[3], &tasks[4]];
    if sum.after != ["part"] || last.key_holder.as_deref() != Some("sum") {
        return Err(format!("these do not wait for each other: {sum:?}, {last:?}"));
    }

    let body = queues.tasks.read(&tasks[1].body).await.map_err(text)?;
    if body != queues.attached_body {
        return Err("its attached body has changed".into());
    }
    Ok(())
}

async fn check_progress(queues: &Queues) -> Result<(), String> {
    let done = queues.tasks.get(ID).await.map_err(text)?;
    let paused = queues.tasks.get("paused").await.map_err(text)?;
    let (Some(result), Some(checkpoint)) = (&done.result, &paused.checkpoint) else {
        return Err(format!("the result or the checkpoint is missing: {done:?}, {paused:?}"));
    };

    let result = queues.tasks.read(result).await.map_err(text)?;
    let checkpoint = queues.tasks.read(checkpoint).await.map_err(text)?;
    if [result, checkpoint] != result_and_checkpoint(&queues.attached_body) {
        return Err("its attached result or checkpoint has changed".into());
    }
    Ok(())
}
