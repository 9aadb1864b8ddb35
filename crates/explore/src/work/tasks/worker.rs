//! Takes tasks as the workers of the gateway do, and checks what each attempt gets.

use std::time::Duration;

use knhk_mesh::tasks::{Next, Queue, TakeOptions, TaskAction, TaskError, TaskInfo};
use knhk_mesh_machine::now;
use tokio::time::sleep;

use super::history::{JOBS, LONGEST, PARKED, with_task};
use crate::losses::Ack;
use crate::random::{below, chance, content, next_number, number_of, up_to_ms};
use crate::rules::{CHECKPOINTS_STAY, DEPENDENCIES_FIRST, ONE_RESULT, REPLIES_STAY, TASKS_STAY};
use crate::timeline::note;
use crate::work::agent::Agent;

pub(super) const TTL: Duration = Duration::from_secs(4);
pub(super) const RETRY: Duration = Duration::from_millis(500);

pub(super) async fn serve_jobs(agent: &Agent) {
    let queue = agent.mesh.queue(JOBS);
    let worker = next_number();
    loop {
        let (number, task) = take(agent, &queue, worker).await;
        let fence = task.fence;
        // Sometimes the worker sleeps beyond its lease.
        sleep(up_to_ms(if chance(0.02) { 7_000 } else { 200 })).await;
        if chance(0.2) {
            save_checkpoint(&queue, number, fence).await;
        }
        if chance(0.1) {
            act(&queue, number, TaskAction::Renew(fence, TTL)).await;
        }

        let action = match below(20) {
            0 => TaskAction::Release(fence),
            1 if task.attempts == 1 => TaskAction::Fail(fence, "on purpose".into()),
            2 if task.replies.is_empty() => TaskAction::NeedsInput(fence, "go on?".into()),
            _ => {
                finish(agent, &queue, number, fence).await;
                continue;
            }
        };
        act(&queue, number, action).await;
    }
}

/// Only the first node does this, so that the progress is in one copy if they diverge.
pub(super) async fn park(agent: &Agent) {
    let queue = agent.mesh.queue(PARKED);
    let worker = next_number();
    while agent.node.number == 0 && agent.pause(1_200 / agent.plan.layout.nodes).await {
        let (number, task) = take(agent, &queue, worker).await;
        // A second result would hide the loss of the first.
        if chance(0.4) && with_task(number, |known| known.attempts.len()) == 1 {
            finish(agent, &queue, number, task.fence).await;
            continue;
        }
        save_checkpoint(&queue, number, task.fence).await;
        act(&queue, number, TaskAction::NeedsInput(task.fence, "go on?".into())).await;
    }
}

pub(super) async fn take(agent: &Agent, queue: &Queue, worker: u64) -> (u64, TaskInfo) {
    let mut options = TakeOptions::new(next_number(), worker);
    options.ttl = TTL;
    options.wait = Duration::from_secs(5);
    loop {
        let asked = now();
        match queue.take_with(options).await {
            Ok(Next::Task(task)) => {
                let number = note_attempt(agent, queue, &task, asked).await;
                return (number, *task);
            }
            Ok(Next::Nothing(_)) => {}
            other => {
                note!("take: {other:?}");
                sleep(RETRY).await;
            }
        }
    }
}

/// Records and checks an attempt, and returns the number of its task.
pub(super) async fn note_attempt(
    agent: &Agent,
    queue: &Queue,
    task: &TaskInfo,
    asked: Duration,
) -> u64 {
    note!("take task {}: fence {}", task.id, task.fence);
    let number = task.id.parse().unwrap_or(0);
    with_task(number, |known| known.attempts.push(task.fence));
    check_attempt(agent, queue, number, task, asked).await;
    number
}

fn is_done_before(agent: &Agent, result: Option<Ack>, time: Duration) -> bool {
    agent.losses.must_keep(result) && result.is_some_and(|it| it.answered < time)
}

/// The attempt has to show all that was acknowledged before the worker `asked` for it.
async fn check_attempt(
    agent: &Agent,
    queue: &Queue,
    number: u64,
    task: &TaskInfo,
    asked: Duration,
) {
    let known = with_task(number, |known| known.clone());
    let has_one_log = !agent.losses.may_have_diverged_since(asked);
    if has_one_log && known.results.values().any(|result| is_done_before(agent, *result, asked)) {
        ONE_RESULT.broken(format!("task {number} runs again: {known:?}"));
    }
    if known.after.is_some_and(|after| with_task(after, |it| it.results.is_empty())) {
        DEPENDENCIES_FIRST.broken(format!("task {number} runs too early: {known:?}"));
    }

    // A merge only lists the progress of a task of which the other copy has begun an attempt.
    let is_earlier = |ack: &Option<Ack>| {
        ack.is_some_and(|it| it.answered < asked && !agent.losses.may_be_in_one_copy(it))
    };
    if is_earlier(&known.replied) && task.replies.is_empty() {
        REPLIES_STAY.broken(format!("task {number} has no reply: {known:?}"));
    }

    // The holders of a long content may be offline.
    if let Ok(body) = queue.read(&task.body).await
        && body != content(number, LONGEST)
    {
        TASKS_STAY.broken(format!("the body of task {number} has changed"));
    }
    if let Some((last, _)) = known.checkpoints.iter().rfind(|(_, time)| is_earlier(time))
        && let Ok(found) = checkpoint_of(queue, task).await
        && found < Some(*last)
    {
        CHECKPOINTS_STAY.broken(format!("task {number} has checkpoint {found:?}: {known:?}"));
    }
}

pub(super) async fn checkpoint_of(
    queue: &Queue,
    task: &TaskInfo,
) -> Result<Option<u64>, TaskError> {
    let Some(checkpoint) = &task.checkpoint else { return Ok(None) };
    Ok(number_of(&queue.read(checkpoint).await?, LONGEST))
}

async fn save_checkpoint(queue: &Queue, number: u64, fence: u64) {
    let state = next_number();
    let asked = now();
    let result = queue.save_checkpoint(&number.to_string(), fence, content(state, LONGEST)).await;
    note!("checkpoint #{state} of task {number}: {result:?}");
    with_task(number, |task| task.checkpoints.insert(state, result.ok().map(|()| Ack::new(asked))));
}

pub(super) async fn finish(agent: &Agent, queue: &Queue, number: u64, fence: u64) {
    let result = new_result(number);
    let asked = now();
    if act(queue, number, TaskAction::Finish(fence, content(result, LONGEST).into())).await {
        note_accepted(agent, number, result, asked);
    }
}

/// Records a result that is about to be sent, and returns the number of its content.
pub(super) fn new_result(number: u64) -> u64 {
    let result = next_number();
    with_task(number, |task| {
        task.first_result.get_or_insert_with(now);
        task.results.insert(result, None);
    });
    note!("task {number} has the result #{result}");
    result
}

pub(super) fn note_accepted(agent: &Agent, number: u64, result: u64, asked: Duration) {
    with_task(number, |task| {
        let has_other = task.results.values().any(|other| agent.losses.must_keep(*other));
        task.results.insert(result, Some(Ack::new(asked)));
        if has_other && !agent.losses.may_have_diverged_since(asked) {
            ONE_RESULT.broken(format!("two results of task {number} were accepted: {task:?}"));
        }
    });
}

/// Repeats `action` until the voters answer. Returns whether it was accepted.
pub(super) async fn act(queue: &Queue, number: u64, action: TaskAction) -> bool {
    let name = match &action {
        TaskAction::Finish(fence, _) => format!("Finish({fence})"),
        other => format!("{other:?}"),
    };
    loop {
        let result = queue.act(&number.to_string(), action.clone()).await;
        note!("{name} of task {number}: {result:?}");
        match result {
            Err(error) if error.is_transient() => sleep(RETRY).await,
            _ => return result.is_ok(),
        }
    }
}
