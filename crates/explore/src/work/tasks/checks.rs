//! The final checks of tasks.

use std::collections::BTreeMap;

use knhk_mesh::tasks::{Payload, TaskInfo, TaskState};
use knhk_mesh_machine::now;

use super::history::{JOBS, LONGEST, PARKED, SHORT, TASKS, THROTTLED, Task};
use super::worker::checkpoint_of;
use crate::losses::Ack;
use crate::plan::Disaster;
use crate::random::number_of;
use crate::rules::{CHECKPOINTS_STAY, TASKS_STAY, text};
use crate::work::agent::Agent;

async fn list(agent: &Agent, queue: &str) -> Result<Vec<TaskInfo>, String> {
    agent.mesh.queue(queue).list(None, 0, usize::MAX).await.map_err(text)
}

/// The tasks that have to be done in the end.
async fn list_served(agent: &Agent) -> Result<Vec<TaskInfo>, String> {
    Ok([list(agent, JOBS).await?, list(agent, SHORT).await?].concat())
}

/// Whether a task has to stay. A merge cannot add one whose dependency is lost.
fn must_stay(agent: &Agent, history: &BTreeMap<u64, Task>, task: &Task) -> bool {
    agent.losses.must_keep(task.added)
        && task.after.is_none_or(|after| must_stay(agent, history, &history[&after]))
}

fn must_be_readable(agent: &Agent, payload: &Payload, number: u64, ack: Option<Ack>) -> bool {
    payload.stored().is_none() || agent.losses.must_keep_content(number, ack)
}

fn may_have_expired(agent: &Agent, task: &Task) -> bool {
    let Some(retention) = agent.plan.layout.retention else { return false };
    task.first_result.is_some_and(|sent| now() >= sent + retention)
}

async fn read(agent: &Agent, queue: &str, task: &str, payload: &Payload) -> Result<u64, String> {
    let bytes = agent.mesh.queue(queue).read(payload).await;
    let bytes = bytes.map_err(|error| format!("task {task}: {error}"))?;
    number_of(&bytes, LONGEST).ok_or(format!("a content of task {task} has changed"))
}

/// Each acknowledged task is there with its body and its end, or is reported as destroyed.
pub(in crate::work) async fn check_kept(agent: Agent) -> Result<(), String> {
    let history = TASKS.lock().clone();
    let all = [list_served(&agent).await?, list(&agent, PARKED).await?].concat();
    let mut placeholders = all.iter().filter(|task| task.is_lost).count() as u64;
    let was_salvaged =
        agent.losses.may_lack_entries() && agent.plan.disasters.contains(&Disaster::FlippedBit);
    if placeholders > agent.losses.destroyed_tasks() && !was_salvaged {
        return Err(format!("{placeholders} tasks are reported as lost"));
    }

    placeholders = placeholders.min(agent.losses.destroyed_tasks());
    for (number, known) in &history {
        if !must_stay(&agent, &history, known) || may_have_expired(&agent, known) {
            continue;
        }
        let id = number.to_string();
        let Some(task) = all.iter().find(|task| task.id == id && !task.is_lost) else {
            placeholders =
                placeholders.checked_sub(1).ok_or(format!("task {id} is gone: {known:?}"))?;
            continue;
        };
        if let Some(rejection) = &task.rejected {
            return Err(format!("task {id} is rejected: {rejection}"));
        }
        let is_done = known.results.values().any(|time| agent.losses.must_keep(*time));
        if is_done && task.state != TaskState::Done {
            // A worker would do it again before the next check.
            TASKS_STAY.broken(format!("task {id} is {:?}: {known:?}", task.state));
        }
        if must_be_readable(&agent, &task.body, *number, known.added)
            && read(&agent, known.queue, &id, &task.body).await? != *number
        {
            return Err(format!("task {id} has another body"));
        }
    }
    Ok(())
}

pub(in crate::work) async fn check_finished(agent: Agent) -> Result<(), String> {
    let all = list_served(&agent).await?;
    let has_placeholder = all.iter().any(|task| task.is_lost);
    for task in &all {
        let may_fail = task.is_lost || (has_placeholder && !task.after.is_empty());
        if task.state != TaskState::Done && !(task.state == TaskState::Failed && may_fail) {
            let TaskInfo { id, state, waits_for, error, after, .. } = task;
            return Err(format!(
                "task {id} is {state:?} ({waits_for:?}, {error:?}, after {after:?})"
            ));
        }
    }
    Ok(())
}

/// Each result is the acknowledged one. Diverged copies may each have accepted one.
pub(in crate::work) async fn check_results(agent: Agent) -> Result<(), String> {
    for task in list_served(&agent).await? {
        let Some(payload) = &task.result else { continue };
        let known = TASKS.lock().get(&task.id.parse().unwrap_or(0)).cloned().unwrap_or_default();
        if !known
            .results
            .iter()
            .all(|(number, ack)| must_be_readable(&agent, payload, *number, *ack))
        {
            continue;
        }

        let result = read(&agent, known.queue, &task.id, payload).await?;
        let is_right = match known.results.get(&result) {
            Some(Some(_)) => true,
            Some(None) => known
                .results
                .values()
                .flatten()
                .all(|it| agent.losses.may_have_diverged_since(it.asked)),
            None => false,
        };
        if !is_right {
            return Err(format!("task {} has the result #{result}: {known:?}", task.id));
        }
    }
    Ok(())
}

/// A parked task has its checkpoint, unless a diverged copy has begun another attempt.
pub(in crate::work) async fn check_parked(agent: Agent) -> Result<(), String> {
    let history = TASKS.lock().clone();
    let queue = agent.mesh.queue(PARKED);
    for task in list(&agent, PARKED).await? {
        let Some(known) = history.get(&task.id.parse().unwrap_or(0)) else { continue };
        let Some((last, saved)) = known.checkpoints.last_key_value() else { continue };
        let has_other_attempt =
            known.attempts.len() > 1 || ![0, known.attempts[0]].contains(&task.fence);
        if task.state.is_finished()
            || (has_other_attempt
                && saved.is_some_and(|it| agent.losses.may_have_diverged_since(it.asked)))
            || !agent.losses.must_keep(*saved)
            || !agent.losses.must_keep_content(*last, *saved)
        {
            continue;
        }

        let task = queue.get(&task.id).await.map_err(text)?;
        let found = checkpoint_of(&queue, &task).await.map_err(text)?;
        if found < Some(*last) {
            CHECKPOINTS_STAY
                .broken(format!("task {} has checkpoint {found:?}: {known:?}", task.id));
        }
    }
    Ok(())
}

pub(in crate::work) async fn check_throttles(agent: Agent) -> Result<(), String> {
    let throttled = THROTTLED.lock().clone();
    for (name, concurrency, time) in throttled {
        let throttle = agent.mesh.queue(&name).obstacles().await.map_err(text)?.throttle;
        if throttle.concurrency != Some(concurrency) && agent.losses.must_keep(Some(time)) {
            return Err(format!("the queue {name} has {throttle:?}"));
        }
    }
    Ok(())
}

/// With a short retention, the finished tasks go.
pub(in crate::work) async fn check_expired(agent: Agent) -> Result<(), String> {
    if agent.plan.layout.retention.is_some()
        && let Some(task) = list(&agent, JOBS).await?.first()
    {
        return Err(format!("task {} is still there", task.id));
    }
    Ok(())
}
