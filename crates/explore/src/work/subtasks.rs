//! Trees of subtasks, some of which are cancelled and retried, or ask a question. Their queue is
//! cleared meanwhile. Each node has a worker.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knhk_mesh::tasks::{NewTask, Stop, TaskAction, TaskError, TaskInfo, TaskState, Work, Worker};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::agent::Agent;
use crate::random::{chance, next_number, up_to_ms};
use crate::rules::{
    CANCELS_REACH_ALL, PARENTS_WAIT, QUESTIONS_SHOW_AT_ROOTS, RETRIES_REACH_ALL, ROUNDS_RUN_AGAIN,
    SUBTASKS_ARE_KEPT, SUBTASKS_RUN_ONCE, WAITS_ARE_FREE, text,
};
use crate::timeline::note;

/// The queue of the roots, and that of their descendants.
const ROOTS: &str = "roots";
const PARTS: &str = "parts";
/// The levels below a root. Each task above the last one has two subtasks.
const LEVELS: usize = 2;
/// The body of a subtask that each root asks for twice.
const VOTE: &str = "vote";
const QUESTION: &str = "May I?";

/// The acknowledged roots whose results have not been checked.
static UNCHECKED: Mutex<BTreeSet<u64>> = Mutex::new(BTreeSet::new());
/// The roots that were cancelled, or may have been.
static CANCELLED: Mutex<BTreeSet<u64>> = Mutex::new(BTreeSet::new());
/// The result that a parent has read, by the path of its task in the tree.
static COMMITTED: Mutex<BTreeMap<String, Committed>> = Mutex::new(BTreeMap::new());

#[derive(Clone, Copy)]
struct Committed {
    fence: u64,
    /// That of the attempt that has added the task.
    parent_fence: u64,
}

fn task(path: String) -> NewTask {
    NewTask::new(path).attempts(100).limit(Duration::from_secs(10))
}

fn root_of(path: &str) -> Option<u64> {
    path.split('/').next()?.parse().ok()
}

pub(super) async fn run(agent: Agent) {
    let queues = [ROOTS, PARTS].map(|name| agent.mesh.queue(name));
    let working = async {
        loop {
            let worker = Worker::new(queues.clone()).concurrency(2);
            let stopped = Box::pin(worker.run(list_leaves)).await;
            note!("the worker of subtasks has stopped: {stopped:?}");
            sleep(Duration::from_secs(1)).await;
        }
    };

    let adding = async {
        while agent.pause(2_000).await {
            let number = next_number();
            let result = Box::pin(add_root(&agent, number)).await;
            note!("tree #{number}: {result:?}");
            let result = Box::pin(answer_questions(&agent)).await;
            note!("questions of subtasks: {result:?}");
        }
    };
    tokio::join!(working, adding);
}

async fn add_root(agent: &Agent, number: u64) -> Result<(), TaskError> {
    let roots = agent.mesh.queue(ROOTS);
    let id = roots.add(task(number.to_string()).id(number.to_string())).await?;
    UNCHECKED.lock().insert(number);

    sleep(up_to_ms(500)).await;
    if chance(0.3) {
        CANCELLED.lock().insert(number);
        roots.act(&id, TaskAction::Cancel).await?;
        sleep(up_to_ms(500)).await;
        // A small tree is cancelled in one commit. The end of a run retries the root.
        let tree = roots.tree(&id).await?;
        if tree[0].state == TaskState::Cancelled && tree.iter().any(|it| !it.state.is_finished()) {
            CANCELS_REACH_ALL.broken(format!("the tree #{number} goes on: {tree:?}"));
        }
        roots.act(&id, TaskAction::Retry).await?;
    } else if chance(0.3) {
        agent.mesh.queue(PARTS).clear().await?;
    }
    Ok(())
}

/// Answers the questions, and checks that each one shows at its root until then.
async fn answer_questions(agent: &Agent) -> Result<(), TaskError> {
    let [roots, parts] = [ROOTS, PARTS].map(|name| agent.mesh.queue(name));
    for asking in parts.questions(0, 100).await? {
        let path = String::from_utf8_lossy(&parts.read(&asking.body).await?).into_owned();
        let root = root_of(&path).unwrap_or(0).to_string();

        let shown = roots.subtask_questions(Some(&root)).await?;
        let now = parts.get(&asking.id).await?;
        let is_open = now.question.is_some() && now.fence == asking.fence;
        if is_open && shown.iter().all(|it| it.id != asking.id) {
            QUESTIONS_SHOW_AT_ROOTS.broken(format!("the root {root} lacks that of {path}"));
        }

        match parts.reply(&asking.id, Some(asking.fence), "yes").await {
            Ok(()) | Err(TaskError::NoQuestion) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// The result of a task has the paths of the leaves below it.
async fn list_leaves(work: Work) -> Result<String, Stop> {
    let path = String::from_utf8(work.body.clone())?;
    if path == VOTE {
        return Ok(String::new());
    }
    check_start(&path, &work.task);

    let level = path.matches('/').count();
    if level == LEVELS {
        sleep(up_to_ms(300)).await;
        let asks = root_of(&path).is_some_and(|root| root % 4 == 0) && path.ends_with("/2/2");
        if asks && work.task.replies.is_empty() {
            return Err(Stop::NeedsInput(QUESTION.into()));
        }
        return Ok(format!("{path} "));
    }

    // Two branches, of which the second has an await of its own.
    let delayed = async {
        sleep(up_to_ms(20)).await;
        leaves_below(&work, format!("{path}/2")).await
    };
    let first = Box::pin(leaves_below(&work, format!("{path}/1")));
    let (first, second) = tokio::try_join!(biased; first, Box::pin(delayed))?;

    if level == 0 {
        let once = work.subtasks(PARTS, [task(VOTE.into())]).await?;
        let again = work.subtasks(PARTS, [task(VOTE.into())]).await?;
        if once[0].id == again[0].id {
            ROUNDS_RUN_AGAIN.broken(format!("the tree #{path} has got one vote twice"));
        }
    }
    Ok(first + &second)
}

fn check_start(path: &str, task: &TaskInfo) {
    let Some(committed) = COMMITTED.lock().get(path).copied() else { return };
    if committed.fence >= task.fence {
        return;
    }

    // A root that was cancelled is finished, so its subtasks may be cleared.
    if committed.parent_fence == task.parent_fence {
        SUBTASKS_RUN_ONCE.broken(format!("the subtask {path} runs after its result was read"));
    } else if root_of(path).is_some_and(|root| !CANCELLED.lock().contains(&root)) {
        SUBTASKS_ARE_KEPT.broken(format!("the subtask {path} was added again"));
    }
}

async fn leaves_below(work: &Work, path: String) -> Result<String, Stop> {
    let subtask = work.subtasks(PARTS, [task(path.clone())]).await?.remove(0);
    let Some(result) = &subtask.result else {
        // The root may have been cancelled since this attempt began.
        let TaskInfo { id, fence, .. } = &work.task;
        let own = work.queue.get(id).await?;
        if own.state == TaskState::Held && own.fence == *fence {
            RETRIES_REACH_ALL.broken(format!("{path} is {:?} under a running task", subtask.state));
        }
        return Err("a subtask has no result".into());
    };

    let leaves = String::from_utf8(work.queue.read(result).await?)?;
    let TaskInfo { fence, parent_fence, .. } = subtask;
    COMMITTED.lock().insert(path, Committed { fence, parent_fence });
    Ok(leaves)
}

pub(super) async fn check(agent: Agent) -> Result<(), String> {
    let roots = agent.mesh.queue(ROOTS);
    Box::pin(answer_questions(&agent)).await.map_err(text)?;
    let unchecked = UNCHECKED.lock().clone();

    let mut result = Ok(());
    for number in unchecked {
        let root = roots.get(&number.to_string()).await.map_err(text)?;
        if root.state == TaskState::Cancelled {
            roots.act(&root.id, TaskAction::Retry).await.map_err(text)?;
        }
        let Some(leaves) = &root.result else {
            let tree = roots.tree(&root.id).await;
            result = Err(format!("the tree #{number} is not done: {:?} {tree:?}", root.error));
            continue;
        };

        let expected = format!("{number}/1/1 {number}/1/2 {number}/2/1 {number}/2/2 ");
        if *leaves != expected.into() {
            SUBTASKS_RUN_ONCE.broken(format!("the tree #{number} has the result {leaves:?}"));
        }
        Box::pin(check_history(&agent, &root)).await.map_err(text)?;
        UNCHECKED.lock().remove(&number);
    }
    result
}

async fn check_history(agent: &Agent, root: &TaskInfo) -> Result<(), TaskError> {
    for pair in root.history.windows(2) {
        if pair[0].has_awaited_subtasks && pair[1].number > pair[0].number {
            WAITS_ARE_FREE.broken(format!("a wait of the tree #{} has counted", root.id));
        }
    }

    // Fences rise, so no attempt of a subtask lies beyond the next start of its parent.
    if CANCELLED.lock().contains(&root.id.parse().unwrap_or(0)) {
        return Ok(());
    }
    let [roots, parts] = [ROOTS, PARTS].map(|name| agent.mesh.queue(name));
    for row in roots.tree(&root.id).await?.iter().filter(|row| row.level == 1) {
        let Ok(subtask) = parts.get(&row.id).await else { continue };
        let waited = subtask.parent_fence + 1..subtask.fence;
        if root.history.iter().any(|attempt| waited.contains(&attempt.fence)) {
            PARENTS_WAIT.broken(format!("the tree #{} has started before {}", root.id, row.id));
        }
    }
    Ok(())
}
