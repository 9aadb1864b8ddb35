//! Tasks that share keys, some of which fail, wait for a subtask, or are cancelled and retried.
//! Each node has a worker.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knhk_mesh::tasks::{NewTask, Stop, TaskAction, TaskError, TaskInfo, TaskState, Work, Worker};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::agent::Agent;
use crate::random::{chance, next_number, up_to_ms};
use crate::rules::{KEYS_ARE_HELD, KEYS_GO_IN_ORDER, text};
use crate::timeline::note;

const TURNS: &str = "turns";
const STEPS: &str = "steps";

/// The tasks that were cancelled or retried, or may have been. They give up their place.
static DISTURBED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

fn task(body: String) -> NewTask {
    NewTask::new(body).attempts(100).limit(Duration::from_secs(10))
}

pub(super) async fn run(agent: Agent) {
    let queues = [STEPS, TURNS].map(|name| agent.mesh.queue(name));
    let working = async {
        loop {
            let stopped = Box::pin(Worker::new(queues.clone()).concurrency(2).run(take_turn)).await;
            note!("the worker of keys has stopped: {stopped:?}");
            sleep(Duration::from_secs(1)).await;
        }
    };

    let adding = async {
        while agent.pause(2_000).await {
            let result = Box::pin(add_turns(&agent)).await;
            note!("turns: {result:?}");
        }
    };
    tokio::join!(working, adding);
}

/// Adds three tasks of one key at the same moment, the later ones with higher priorities.
async fn add_turns(agent: &Agent) -> Result<(), TaskError> {
    let queue = agent.mesh.queue(TURNS);
    let key = format!("key {}", agent.node.number % 2);
    let ids = [(); 3].map(|()| next_number().to_string());
    let [first, second, third] = [0, 1, 2].map(|at: usize| {
        let turn = task(ids[at].clone()).id(&ids[at]).key(&key).priority(at as i32);
        Box::pin(queue.add(turn))
    });

    let added = tokio::join!(biased; first, second, third);
    let (first, last) = (added.0?, added.2?);
    added.1?;
    if queue.get(&first).await?.number > queue.get(&last).await?.number {
        KEYS_GO_IN_ORDER.broken(format!("the call for {last} has overtaken that for {first}"));
    }

    if chance(0.3) {
        DISTURBED.lock().insert(first.clone());
        sleep(up_to_ms(300)).await;
        queue.act(&first, TaskAction::Cancel).await?;
        sleep(up_to_ms(1_000)).await;
        queue.act(&first, TaskAction::Retry).await?;
    }
    Ok(())
}

async fn take_turn(work: Work) -> Result<&'static str, Stop> {
    sleep(up_to_ms(100)).await;
    if work.queue.name() == TURNS {
        work.subtasks(STEPS, [task(work.task.id.clone())]).await?;
        if chance(0.1) {
            return Err("this attempt fails".into());
        }
    }
    Ok("done")
}

pub(super) async fn check(agent: Agent) -> Result<(), String> {
    let queue = agent.mesh.queue(TURNS);
    let mut by_key: BTreeMap<_, Vec<TaskInfo>> = BTreeMap::new();
    for listed in queue.list(None, 0, usize::MAX).await.map_err(text)? {
        if listed.state == TaskState::Cancelled {
            queue.act(&listed.id, TaskAction::Retry).await.map_err(text)?;
        }
        if listed.state != TaskState::Done {
            return Err(format!("the turn {} is not done: {listed:?}", listed.id));
        }
        let task = queue.get(&listed.id).await.map_err(text)?;
        by_key.entry(task.key.clone()).or_default().push(task);
    }

    let disturbed = DISTURBED.lock().clone();
    for tasks in by_key.values() {
        let mut last_end = 0;
        for task in tasks.iter().filter(|task| !disturbed.contains(&task.id)) {
            let Some(first) = task.history.first() else { continue };
            let (start, end) = (first.fence, task.fence);
            if start < last_end {
                KEYS_GO_IN_ORDER.broken(format!("{} began before an older turn ended", task.id));
            }
            last_end = end;

            for other in tasks.iter().filter(|other| other.id != task.id) {
                if other.history.iter().any(|attempt| (start..end).contains(&attempt.fence)) {
                    KEYS_ARE_HELD.broken(format!("{} ran while {} had its key", other.id, task.id));
                }
            }
        }
    }
    Ok(())
}
