//! Trees of subtasks, some of which are cancelled and retried. Each node has a worker.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knhk_mesh::tasks::{NewTask, Stop, TaskAction, TaskError, TaskState, Work, Worker};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::agent::Agent;
use crate::random::{chance, next_number, up_to_ms};
use crate::rules::{SUBTASKS_RUN_ONCE, text};
use crate::timeline::note;

/// The queue of the roots, and that of their descendants.
const ROOTS: &str = "roots";
const PARTS: &str = "parts";
/// The levels below a root. Each task above the last one has two subtasks.
const LEVELS: usize = 2;

/// The acknowledged roots whose results have not been checked.
static UNCHECKED: Mutex<BTreeSet<u64>> = Mutex::new(BTreeSet::new());
/// The fence of each result that a parent has read, by the path of its task in the tree.
static COMMITTED: Mutex<BTreeMap<String, u64>> = Mutex::new(BTreeMap::new());

fn task(path: String) -> NewTask {
    NewTask::new(path).attempts(100).limit(Duration::from_secs(10))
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
        }
    };
    tokio::join!(working, adding);
}

async fn add_root(agent: &Agent, number: u64) -> Result<(), TaskError> {
    let roots = agent.mesh.queue(ROOTS);
    let id = roots.add(task(number.to_string()).id(number.to_string())).await?;
    UNCHECKED.lock().insert(number);

    if chance(0.3) {
        sleep(up_to_ms(500)).await;
        roots.act(&id, TaskAction::Cancel).await?;
        sleep(up_to_ms(500)).await;
        roots.act(&id, TaskAction::Retry).await?;
    }
    Ok(())
}

/// The result of a task has the paths of the leaves below it.
async fn list_leaves(work: Work) -> Result<String, Stop> {
    let path = String::from_utf8(work.body.clone())?;
    if COMMITTED.lock().get(&path).is_some_and(|fence| *fence < work.task.fence) {
        SUBTASKS_RUN_ONCE.broken(format!("the subtask {path} runs after its result was read"));
    }
    if path.matches('/').count() == LEVELS {
        sleep(up_to_ms(300)).await;
        return Ok(format!("{path} "));
    }

    let paths = [1, 2].map(|part| format!("{path}/{part}"));
    let subtasks = work.subtasks(PARTS, paths.clone().map(task)).await?;
    let mut leaves = String::new();
    for (path, subtask) in paths.into_iter().zip(subtasks) {
        // The root may have been cancelled since this attempt began.
        let result = subtask.result.ok_or("a subtask has no result")?;
        leaves += str::from_utf8(&work.queue.read(&result).await?)?;
        COMMITTED.lock().insert(path, subtask.fence);
    }
    Ok(leaves)
}

pub(super) async fn check(agent: Agent) -> Result<(), String> {
    let roots = agent.mesh.queue(ROOTS);
    let unchecked = UNCHECKED.lock().clone();

    let mut result = Ok(());
    for number in unchecked {
        let root = roots.get(&number.to_string()).await.map_err(text)?;
        if root.state == TaskState::Cancelled {
            roots.act(&root.id, TaskAction::Retry).await.map_err(text)?;
        }
        let Some(leaves) = root.result else {
            result =
                Err(format!("the tree #{number} is not done: {:?}", roots.tree(&root.id).await));
            continue;
        };

        let expected = format!("{number}/1/1 {number}/1/2 {number}/2/1 {number}/2/2 ");
        if leaves != expected.into() {
            SUBTASKS_RUN_ONCE.broken(format!("the tree #{number} has the result {leaves:?}"));
        }
        UNCHECKED.lock().remove(&number);
    }
    result
}
