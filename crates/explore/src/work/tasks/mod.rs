//! Tasks with dependencies, throttles, checkpoints, questions and long contents.

mod checks;
mod history;
mod lists;
mod worker;

use std::time::Duration;

use knhk_mesh::tasks::{NewTask, Throttle};
use knhk_mesh_machine::now;
use tokio::time::sleep;

use self::history::{CONCURRENCY, JOBS, LONGEST, PARKED, PAUSED, SHORT, with_task};
use super::agent::Agent;
use crate::losses::Ack;
use crate::random::{below, chance, content, next_number};
use crate::rules::{THROTTLES_HOLD, text};
use crate::timeline::note;

pub(super) use checks::{
    check_expired, check_finished, check_kept, check_parked, check_results, check_throttles,
};

/// The queues in which nobody clears, retries or cancels a task, or uses an id twice.
pub(crate) const NEVER_CLEARED: [&str; 3] = [JOBS, SHORT, PARKED];
/// Enough for the time of the faults.
const PARKED_TASKS: usize = 30;
/// No run has so many faults that a task could fail.
const ATTEMPTS: u32 = 50;

/// Runs before the faults.
pub(super) async fn prepare(agent: Agent) -> Result<(), String> {
    let throttle = Throttle::default().concurrency(CONCURRENCY);
    agent.mesh.queue(JOBS).set_throttle(throttle).await.map_err(text)?;
    pause_new_queue(&agent).await;
    add(&agent, PARKED, PARKED_TASKS, None).await.map(drop)
}

pub(super) async fn run(agent: Agent) {
    tokio::join!(
        produce(&agent),
        manage(&agent),
        worker::serve_jobs(&agent),
        worker::park(&agent),
        produce_short(&agent),
        lists::serve(&agent)
    );
}

async fn produce(agent: &Agent) {
    let mut last = None;
    while agent.pause(1_500).await {
        let after = if chance(0.3) { last } else { None };
        last = add(agent, JOBS, 1 + below(3), after).await.ok();

        if chance(0.15) {
            pause_new_queue(agent).await;
        }
    }
}

async fn pause_new_queue(agent: &Agent) {
    let name = format!("paused-{}", next_number());
    let asked = now();
    let result = agent.mesh.queue(&name).set_throttle(Throttle::default().concurrency(0)).await;
    note!("throttle {name}: {result:?}");
    if result.is_ok() {
        PAUSED.lock().push((name, Ack::new(asked)));
    }
}

/// Adds more tasks at once than there are workers, each of which takes its first one singly.
async fn produce_short(agent: &Agent) {
    let mut last = None;
    while agent.pause(7_000).await {
        let after = if chance(0.3) { last } else { None };
        last = add(agent, SHORT, agent.plan.layout.nodes + 2 + below(8), after).await.ok();
    }
}

/// Adds `count` tasks, and returns the number of the first.
async fn add(
    agent: &Agent,
    queue: &'static str,
    count: usize,
    after: Option<u64>,
) -> Result<u64, String> {
    let numbers = Vec::from_iter((0..count).map(|_| next_number()));
    let mut tasks = Vec::new();
    for &number in &numbers {
        with_task(number, |task| (task.queue, task.after) = (queue, after));
        let mut task = NewTask::new(content(number, LONGEST)).id(number.to_string());
        task.after.extend(after.map(|after| after.to_string()));
        tasks.push(task.attempts(ATTEMPTS));
    }

    let asked = now();
    let result = agent.mesh.queue(queue).add_all(tasks).await.map(drop);
    note!("add tasks {numbers:?} after {after:?}: {result:?}");
    result.map_err(text)?;
    for &number in &numbers {
        with_task(number, |task| task.added = Some(Ack::new(asked)));
    }
    Ok(numbers[0])
}

/// Replies to questions, and watches the throttle.
async fn manage(agent: &Agent) {
    let queue = agent.mesh.queue(JOBS);
    loop {
        agent.pause(1_500).await;
        sleep(Duration::from_millis(500)).await;
        if let Ok(counts) = queue.counts().await
            && counts.held > u64::from(CONCURRENCY)
        {
            THROTTLES_HOLD.broken(format!("{} tasks run at a time", counts.held));
        }

        for task in queue.questions(0, 10).await.unwrap_or_default() {
            let asked = now();
            let result = queue.reply(&task.id, Some(task.fence), "yes").await;
            note!("reply to task {}: {result:?}", task.id);
            if let (Ok(()), Ok(number)) = (result, task.id.parse()) {
                with_task(number, |task| task.replied = Some(Ack::new(asked)));
            }
        }
    }
}
