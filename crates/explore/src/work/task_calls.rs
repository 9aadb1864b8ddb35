//! Short sequences of calls about tasks, whose answers the manual fixes. Many have to be refused.

use std::time::Duration;

use knhk_mesh::tasks::TaskAction::{Cancel, Fail, Finish, NeedsInput, Release, Renew, Retry};
use knhk_mesh::tasks::{NewTask, Queue, Rate, TaskError, TaskState, Throttle};
use knhk_mesh_base::future::boxed;
use knhk_mesh_core::PROTOCOL_VERSION;
use knhk_mesh_machine::now;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::agent::Agent;
use super::sequences::{
    End, ID, LONG_LEASE, SECOND, add, expect, expect_no_task, expect_refusal, take, try_take,
};
use crate::losses::Ack;
use crate::plan::Disaster;
use crate::random::{below, chance, next_number, up_to_ms};
use crate::rules::{
    CHECKPOINTS_STAY, DEPENDENCIES_FIRST, ONE_RESULT, REPLIES_STAY, RESULTS_EXPIRE, Rule,
    TASK_COMMANDS_WORK, TASKS_STAY, THROTTLES_HOLD, text,
};
use crate::timeline::note;

/// The queues whose task was cancelled, retried or cleared last, each with the state that it left.
static MANAGED: Mutex<Vec<(String, Option<TaskState>, Ack)>> = Mutex::new(Vec::new());

pub(super) async fn run(agent: Agent) {
    while agent.pause(700).await {
        tokio::spawn(run_sequence(agent.clone()));
    }
}

async fn run_sequence(agent: Agent) {
    let queue = &agent.mesh.queue(&format!("calls-{}", next_number()));
    let retention = agent.plan.layout.retention;
    let (rule, calls): (Rule, _) = match below(11) {
        0 => (ONE_RESULT, boxed(foreign_results(&agent, queue))),
        1 => (ONE_RESULT, boxed(late_result(queue))),
        2 => (DEPENDENCIES_FIRST, boxed(dependency(queue))),
        3 => (CHECKPOINTS_STAY, boxed(checkpoints(queue))),
        4 => (REPLIES_STAY, boxed(replies(queue))),
        5 => (THROTTLES_HOLD, boxed(rate(queue))),
        6 => (THROTTLES_HOLD, boxed(concurrency(queue))),
        7 => (TASKS_STAY, boxed(same_id(queue))),
        8 => (RESULTS_EXPIRE, boxed(kept_result(queue, retention.unwrap_or(SECOND) / 2))),
        _ => (TASK_COMMANDS_WORK, boxed(manage(queue))),
    };

    let began = now();
    note!("{} begins, for {}", queue.name(), rule.name);
    let Err(End::Wrong(why)) = calls.await else { return };
    note!("{}: {why}", queue.name());

    let finishes_task =
        [ONE_RESULT, DEPENDENCIES_FIRST, RESULTS_EXPIRE, TASK_COMMANDS_WORK].contains(&rule);
    let may_have_expired = finishes_task && retention.is_some_and(|time| now() >= began + time);
    if !may_have_expired && !agent.losses.may_have_diverged_since(began) {
        rule.broken(format!("in {}, {why}", queue.name()));
    }
}

async fn expect_result(queue: &Queue, result: &'static str) -> Result<(), End> {
    expect("the result", &queue.get(ID).await?.result, &Some(result.into()))
}

async fn state(queue: &Queue) -> Result<Option<TaskState>, TaskError> {
    match queue.get(ID).await {
        Err(TaskError::Unknown(_)) => Ok(None),
        task => Ok(Some(task?.state)),
    }
}

async fn same_id(queue: &Queue) -> Result<(), End> {
    add(queue, &[ID]).await?;
    sleep(up_to_ms(3_000)).await;
    add(queue, &[ID]).await?;
    expect("the number of tasks", queue.counts().await?.waiting, 1)
}

async fn foreign_results(agent: &Agent, queue: &Queue) -> Result<(), End> {
    add(queue, &[ID]).await?;
    let old = take(queue, LONG_LEASE).await?.fence;
    queue.act(ID, Release(old)).await?;
    let fence = take(queue, LONG_LEASE).await?.fence;

    expect_refusal("an old attempt's renewal", queue.act(ID, Renew(old, SECOND)).await)?;
    expect_refusal("an old attempt's checkpoint", queue.save_checkpoint(ID, old, "old").await)?;
    expect_refusal("an old attempt's result", queue.act(ID, Finish(old, "old".into())).await)?;
    let other = agent.mesh.named("other");
    let finished = other.queue(queue.name()).act(ID, Finish(fence, "other".into())).await;
    expect_refusal("another agent's result", finished)?;

    queue.act(ID, Finish(fence, "first".into())).await?;
    expect_refusal("a second result", queue.act(ID, Finish(fence, "second".into())).await)?;
    expect_refusal("the cancellation of a done task", queue.act(ID, Cancel).await)?;
    expect_result(queue, "first").await
}

async fn late_result(queue: &Queue) -> Result<(), End> {
    add(queue, &[ID]).await?;
    let fence = take(queue, SECOND).await?.fence;
    sleep(up_to_ms(3_000)).await;
    queue.act(ID, Finish(fence, "late".into())).await?;
    expect_result(queue, "late").await
}

async fn kept_result(queue: &Queue, time: Duration) -> Result<(), End> {
    add(queue, &[ID]).await?;
    let fence = take(queue, LONG_LEASE).await?.fence;
    queue.act(ID, Finish(fence, "kept".into())).await?;
    sleep(time).await;
    expect_result(queue, "kept").await
}

async fn dependency(queue: &Queue) -> Result<(), End> {
    add(queue, &["part-1", "part-2"]).await?;
    let first = take(queue, LONG_LEASE).await?;
    let second = take(queue, LONG_LEASE).await?;
    queue.add(NewTask::new("").id(ID).after(if chance(0.5) { "part" } else { "part-2" })).await?;
    queue.act(&first.id, Finish(first.fence, "".into())).await?;
    expect_no_task(queue).await?;

    if chance(0.5) {
        queue.act(&second.id, Cancel).await?;
        return expect("the dependent task", state(queue).await?, Some(TaskState::Failed));
    }
    queue.act(&second.id, Finish(second.fence, "".into())).await?;
    expect("the next task", &take(queue, LONG_LEASE).await?.id[..], ID)
}

async fn checkpoints(queue: &Queue) -> Result<(), End> {
    add(queue, &[ID]).await?;
    let mut task = take(queue, LONG_LEASE).await?;
    for checkpoint in ["first", "second"] {
        queue.save_checkpoint(ID, task.fence, checkpoint).await?;
        queue.act(ID, Release(task.fence)).await?;
        sleep(up_to_ms(1_000)).await;
        task = take(queue, LONG_LEASE).await?;
        expect("the checkpoint", &task.checkpoint, &Some(checkpoint.into()))?;
    }
    Ok(())
}

async fn replies(queue: &Queue) -> Result<(), End> {
    add(queue, &[ID]).await?;
    let mut task = take(queue, LONG_LEASE).await?;
    expect_refusal("a reply without a question", queue.reply(ID, None, "early").await)?;

    let replies = ["yes", "no"];
    for reply in replies {
        queue.act(ID, NeedsInput(task.fence, "go on?".into())).await?;
        expect_no_task(queue).await?;
        queue.reply(ID, Some(task.fence), reply).await?;
        sleep(up_to_ms(1_000)).await;
        task = take(queue, LONG_LEASE).await?;
    }
    let found = Vec::from_iter(task.replies.iter().map(|reply| &reply.text[..]));
    expect("the list of replies", &found[..], &replies)
}

async fn rate(queue: &Queue) -> Result<(), End> {
    // Two clocks that are hours ahead confirm each other, and a rate counts that time.
    let day = 24 * 3_600 * SECOND;
    queue.set_throttle(Throttle::default().rate(Rate::new(1, day))).await?;
    add(queue, &[ID, "next"]).await?;
    take(queue, LONG_LEASE).await?;
    // There may be an election meanwhile.
    sleep(up_to_ms(5_000)).await;
    expect_no_task(queue).await
}

async fn concurrency(queue: &Queue) -> Result<(), End> {
    queue.set_throttle(Throttle::default().concurrency(1)).await?;
    add(queue, &[ID]).await?;
    let expired = take(queue, SECOND).await?.fence;
    sleep(2 * SECOND).await;
    queue.add(NewTask::new("").priority(1)).await?;
    // The lease does not expire while no leader works.
    try_take(queue, LONG_LEASE).await?.ok_or(End::NoAnswer)?;

    expect_refusal("a renewal beyond the limit", queue.act(ID, Renew(expired, SECOND)).await)?;
    sleep(up_to_ms(3_000)).await;
    expect_no_task(queue).await
}

async fn manage(queue: &Queue) -> Result<(), End> {
    let began = now();
    queue.add(NewTask::new("").id(ID).attempts(1)).await?;
    let fence = take(queue, LONG_LEASE).await?.fence;
    sleep(up_to_ms(2_000)).await;

    let mut last = if chance(0.5) {
        queue.act(ID, Cancel).await?;
        expect_refusal("a cancelled task's result", queue.act(ID, Finish(fence, "".into())).await)?;
        Some(TaskState::Cancelled)
    } else {
        queue.act(ID, Fail(fence, "on purpose".into())).await?;
        Some(TaskState::Failed)
    };
    sleep(up_to_ms(3_000)).await;
    expect("the state", state(queue).await?, last)?;

    if chance(0.4) {
        queue.act(ID, Retry).await?;
        expect("the number of attempts", queue.get(ID).await?.attempts, 0)?;
        last = Some(TaskState::Waiting);
    }
    if chance(0.5) {
        queue.clear().await?;
        last = last.filter(|state| !state.is_finished());
    }
    expect("the last state", state(queue).await?, last)?;

    note!("{} ends, and the state of its task is {last:?}", queue.name());
    MANAGED.lock().push((queue.name().into(), last, Ack::new(began)));
    Ok(())
}

/// What was cancelled, retried or cleared stays so, also through a merge.
pub(super) async fn check(agent: Agent) -> Result<(), String> {
    let managed = MANAGED.lock().clone();
    let mut destroyed = 0;
    for (name, last, ack) in managed {
        // Under version 7, the backup of a node without a log does not record what was cleared.
        if last.is_none()
            && agent.plan.layout.protocol < PROTOCOL_VERSION
            && agent.plan.disasters.contains(&Disaster::LostMesh)
            && agent.losses.may_have_diverged_since(ack.asked)
        {
            continue;
        }

        let found = state(&agent.mesh.queue(&name)).await.map_err(text)?;
        // A copy that has missed a retry forgets the task, and a merge does not bring it back.
        let was_finished = last.is_some_and(TaskState::is_finished)
            || agent.losses.may_have_diverged_since(ack.asked);
        let may_expire = agent.plan.layout.retention.is_some() && was_finished;
        // A merge ends no attempt, so a task that the other copy has retried goes on running.
        let still_runs = (last, found) == (Some(TaskState::Waiting), Some(TaskState::Held))
            && agent.losses.may_have_diverged_since(ack.asked);
        let is_right = found == last || still_runs || (may_expire && found.is_none());
        if is_right || !agent.losses.must_keep(Some(ack)) {
            continue;
        }

        let may_be_destroyed = matches!(found, None | Some(TaskState::Failed));
        destroyed += 1;
        if !may_be_destroyed || destroyed > agent.losses.destroyed_tasks() {
            TASK_COMMANDS_WORK.broken(format!("the task of {name} is {found:?}, and not {last:?}"));
        }
    }
    Ok(())
}
