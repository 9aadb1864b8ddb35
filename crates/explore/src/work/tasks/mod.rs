//! Tasks with dependencies, throttles, checkpoints, questions and long contents.

mod checks;
mod history;
mod lists;
mod worker;

use std::time::Duration;

use knhk_mesh::tasks::{Counts, NewTask, Queue, TaskError, TaskState, Throttle};
use knhk_mesh_machine::now;
use tokio::time::sleep;

use self::history::{CONCURRENCY, JOBS, LONGEST, PARKED, SHORT, THROTTLED, with_task};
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
    let asked = now();
    agent.mesh.queue(JOBS).set_throttle(throttle).await.map_err(text)?;
    THROTTLED.lock().push((JOBS.into(), CONCURRENCY, Ack::new(asked)));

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
        THROTTLED.lock().push((name, 0, Ack::new(asked)));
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
            let checked = check_excess(agent, &queue, counts).await;
            note!("{} tasks run at a time in epoch {}: {checked:?}", counts.held, counts.epoch);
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

/// More tasks may run than the throttle allows only if they began before their group had it. That
/// needs a recovery from nothing, after which the throttle arrives with the first merge.
async fn check_excess(agent: &Agent, queue: &Queue, counts: Counts) -> Result<(), TaskError> {
    if !agent.losses.began_empty(counts.epoch) {
        THROTTLES_HOLD.broken(format!("{} tasks run at a time", counts.held));
    }

    // Each copy with a parked task has the throttle too, and a merge sends that first.
    let has_merged_tasks = agent.mesh.queue(PARKED).counts().await?.total() > 0;
    if queue.obstacles().await?.throttle.concurrency.is_none() {
        if has_merged_tasks {
            THROTTLES_HOLD.broken("tasks were merged before the throttle");
        }
        note!("the throttle of {JOBS} is not merged yet");
        return Ok(());
    }

    // The throttle ends no attempt, but none may begin until enough of them have ended.
    let earlier = running_fences(queue).await?;
    note!("the throttle of {JOBS} is merged, and the attempts {earlier:?} still run");
    loop {
        sleep(Duration::from_millis(50)).await;
        let running = running_fences(queue).await?;
        if running.len() <= CONCURRENCY as usize {
            return Ok(());
        }
        if running.iter().any(|fence| !earlier.contains(fence)) {
            THROTTLES_HOLD.broken(format!("the attempts {running:?} run after {earlier:?}"));
        }
    }
}

async fn running_fences(queue: &Queue) -> Result<Vec<u64>, TaskError> {
    let tasks = queue.list(Some(TaskState::Held), 0, usize::MAX).await?;
    Ok(tasks.iter().map(|task| task.fence).collect())
}
