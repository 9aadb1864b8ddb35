//! Short sequences of calls about steps, signals and the keys of conversations, whose answers the
//! manual fixes.

use std::time::Duration;

use knhk_mesh::tasks::TaskAction::{AwaitSignals, Cancel, Finish, GiveUp, Release, Retry};
use knhk_mesh::tasks::{NewTask, Payload, Queue, TaskError, TaskInfo, Wait};
use knhk_mesh_base::future::boxed;
use knhk_mesh_machine::now;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::agent::Agent;
use super::sequences::{
    End, ID, LONG_LEASE, SECOND, add, expect, expect_no_task, expect_refusal, take,
};
use crate::losses::Ack;
use crate::random::{FOR_STEPS, next_number};
use crate::rules::{
    KEYS_AWAIT_STOPS, LAST_RESULT_IS_NEWEST, LATE_SIGNALS_FAIL, Rule, SIGNALS_COUNT, STEPS_STAY,
    WAITS_END, text,
};
use crate::timeline::note;

/// The name of the step or the wait of a sequence, and the value that has to stay.
const NAME: &str = "name";
const VALUE: &str = "value";

/// The queues whose sequences have left [`VALUE`] in a step, a signal or the last result of a key.
static STORED: Mutex<Vec<(String, Rule, Ack)>> = Mutex::new(Vec::new());

pub(super) async fn run(agent: Agent) {
    while agent.pause_for(FOR_STEPS.up_to_ms(2_000 * agent.plan.layout.nodes)).await {
        tokio::spawn(run_sequence(agent.clone()));
    }
}

async fn run_sequence(agent: Agent) {
    let queue = &agent.mesh.queue(&format!("steps-{}", next_number()));
    let (rule, calls): (Rule, _) = match FOR_STEPS.below(8) {
        0 => (STEPS_STAY, boxed(stored_step(queue))),
        1 => (SIGNALS_COUNT, boxed(accepted_signal(queue))),
        2 => (LATE_SIGNALS_FAIL, boxed(late_signal(queue))),
        3 => (WAITS_END, boxed(several_waits(queue))),
        4 => (LAST_RESULT_IS_NEWEST, boxed(last_result(queue))),
        _ => (KEYS_AWAIT_STOPS, boxed(stopping_attempt(&agent, queue))),
    };

    let began = now();
    note!("{} begins, for {}", queue.name(), rule.name);
    match calls.await {
        Ok(()) if [STEPS_STAY, SIGNALS_COUNT, LAST_RESULT_IS_NEWEST].contains(&rule) => {
            note!("{} ends, and its value has to stay", queue.name());
            STORED.lock().push((queue.name().into(), rule, Ack::new(began)));
        }
        Ok(()) | Err(End::NoAnswer) => {}
        Err(End::Wrong(why)) => {
            note!("{}: {why}", queue.name());
            if !agent.losses.may_have_diverged_since(began) {
                rule.broken(format!("in {}, {why}", queue.name()));
            }
        }
    }
}

/// Leaves time for an election, a snapshot, or the end of a short retention.
async fn pause() {
    sleep(FOR_STEPS.up_to_ms(3_000)).await;
}

async fn take_task(queue: &Queue) -> Result<TaskInfo, End> {
    Box::pin(take(queue, LONG_LEASE)).await
}

fn expect_value(what: &str, found: Option<&Payload>) -> Result<(), End> {
    expect(what, found, Some(&VALUE.into()))
}

/// The value of the step or the wait [`NAME`].
async fn stored_value(queue: &Queue) -> Result<Option<Payload>, TaskError> {
    let steps = Box::pin(queue.steps(ID)).await?;
    Ok(steps.into_iter().find(|step| step.name == NAME).and_then(|step| step.result))
}

async fn stored_step(queue: &Queue) -> Result<(), End> {
    add(queue, &[ID]).await?;
    let old = take_task(queue).await?.fence;
    queue.save_step(ID, old, NAME, VALUE).await?;
    queue.act(ID, Release(old)).await?;
    pause().await;

    let task = take_task(queue).await?;
    expect("whether the task may have steps", task.may_have_steps, true)?;
    let late = queue.save_step(ID, old, "late", VALUE).await;
    expect_refusal("an old attempt's step", late.map(drop))?;
    let earlier = queue.save_step(ID, task.fence, NAME, "other").await?;
    expect_value("the earlier result", earlier.and_then(|step| step.result).as_ref())?;

    queue.clear().await?;
    expect_value("the step", stored_value(queue).await?.as_ref())
}

async fn accepted_signal(queue: &Queue) -> Result<(), End> {
    add(queue, &[ID]).await?;
    let fence = take_task(queue).await?.fence;
    let wait = Wait::new(NAME);
    let is_early = FOR_STEPS.chance(0.5);
    if !is_early {
        queue.open_wait(ID, fence, &wait).await?;
    }

    queue.signal(ID, NAME, VALUE).await?;
    pause().await;
    match queue.signal(ID, NAME, "other").await {
        Ok(()) => return Err(End::Wrong("a second signal is accepted".into())),
        Err(TaskError::OtherSignal) => {}
        Err(error) => return Err(error.into()),
    }
    queue.signal(ID, NAME, VALUE).await?;
    expect_value("the signal", queue.open_wait(ID, fence, &wait).await?.result.as_ref())
}

async fn late_signal(queue: &Queue) -> Result<(), End> {
    add(queue, &[ID]).await?;
    let fence = take_task(queue).await?.fence;
    let wait = Wait::new(NAME).timeout(FOR_STEPS.up_to_ms(1_000));
    if FOR_STEPS.chance(0.3) {
        queue.act(ID, Finish(fence, "".into())).await?;
    } else {
        until_timed_out(queue, fence, &wait).await?;
    }

    match queue.signal(ID, NAME, VALUE).await {
        Ok(()) => Err(End::Wrong("a late signal is accepted".into())),
        // A short retention may have ended.
        Err(TaskError::TooLate | TaskError::Unknown(_)) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// A deadline does not pass while no leader works, so this may give up.
async fn until_timed_out(queue: &Queue, fence: u64, wait: &Wait) -> Result<(), End> {
    for _ in 0..10 {
        if queue.open_wait(ID, fence, wait).await?.has_timed_out {
            return Ok(());
        }
        sleep(SECOND / 2).await;
    }
    Err(End::NoAnswer)
}

async fn several_waits(queue: &Queue) -> Result<(), End> {
    add(queue, &[ID]).await?;
    let fence = take_task(queue).await?.fence;
    for name in ["during the attempt", "afterwards", "never"] {
        queue.open_wait(ID, fence, &Wait::new(name)).await?;
    }
    queue.signal(ID, "during the attempt", VALUE).await?;
    queue.act(ID, AwaitSignals(fence)).await?;

    let fence = take_task(queue).await?.fence;
    queue.act(ID, AwaitSignals(fence)).await?;
    pause().await;
    expect_no_task(queue).await?;

    queue.signal(ID, "afterwards", VALUE).await?;
    expect("the number of attempts", take_task(queue).await?.attempts, 1)
}

async fn add_turns(queue: &Queue, ids: &[&str]) -> Result<(), End> {
    let turns = ids.iter().map(|id| NewTask::new("").id(*id).key("key"));
    queue.add_all(turns.collect()).await?;
    Ok(())
}

/// Takes the turn `id`, checks whose result it gets, and returns its fence.
async fn take_turn(queue: &Queue, id: &str, previous: Option<&str>) -> Result<u64, End> {
    let turn = take_task(queue).await?;
    expect("the next turn", &turn.id[..], id)?;
    let found = Box::pin(queue.previous(id, turn.fence)).await?;
    expect("the previous turn", found.as_ref().map(|task| &task.id[..]), previous)?;
    Ok(turn.fence)
}

/// The oldest turn finishes last, because it is retried. It then has the last result.
async fn last_result(queue: &Queue) -> Result<(), End> {
    add_turns(queue, &[ID, "second"]).await?;
    let fence = take_turn(queue, ID, None).await?;
    queue.act(ID, GiveUp(fence, "on purpose".into())).await?;
    let fence = take_turn(queue, "second", None).await?;
    match queue.act(ID, Retry).await {
        // A short retention may have ended.
        Err(TaskError::Unknown(_)) => return Err(End::NoAnswer),
        retried => retried?,
    }
    queue.act("second", Finish(fence, "replaced".into())).await?;

    let fence = take_turn(queue, ID, Some("second")).await?;
    queue.act(ID, Finish(fence, VALUE.into())).await?;
    if FOR_STEPS.chance(0.5) {
        queue.clear().await?;
    }
    pause().await;

    add_turns(queue, &["last"]).await?;
    take_turn(queue, "last", Some(ID)).await.map(drop)
}

/// A turn is cancelled or forgotten while its own attempt runs, or that of a descendant.
async fn stopping_attempt(agent: &Agent, queue: &Queue) -> Result<(), End> {
    add_turns(queue, &[ID, "next"]).await?;
    let mut fence = take_turn(queue, ID, None).await?;
    let mut running = queue.clone();
    for level in 0..FOR_STEPS.below(3) {
        let below = agent.mesh.queue(&format!("{}-{level}", queue.name()));
        Box::pin(below.add_subtasks(&running, ID, fence, vec![NewTask::new("").id(ID)])).await?;
        running.act(ID, Release(fence)).await?;
        fence = take_task(&below).await?.fence;
        running = below;
    }

    if FOR_STEPS.chance(0.5) {
        queue.act(ID, Cancel).await?;
    } else {
        queue.forget(vec![ID.into()]).await?;
    }
    pause().await;
    expect_no_task(queue).await?;

    match running.act(ID, Release(fence)).await {
        Ok(()) | Err(TaskError::Lost | TaskError::State(_) | TaskError::Unknown(_)) => {}
        Err(error) => return Err(error.into()),
    }
    expect("the next turn", &take_task(queue).await?.id[..], "next")
}

/// What the sequences have stored stays, also beyond the retention and through a merge.
pub(super) async fn check(agent: Agent) -> Result<(), String> {
    if let Some(retention) = agent.plan.layout.retention {
        sleep(retention + Duration::from_secs(2)).await;
    }

    let stored = STORED.lock().clone();
    let mut destroyed = 0;
    for (name, rule, ack) in stored {
        let queue = agent.mesh.queue(&name);
        let found = if rule == LAST_RESULT_IS_NEWEST {
            queue.get(ID).await.map(|task| task.result)
        } else {
            stored_value(&queue).await
        };
        let found = match found {
            Err(TaskError::Unknown(_)) => None,
            found => found.map_err(text)?,
        };
        if found == Some(VALUE.into()) || !agent.losses.must_keep(Some(ack)) {
            continue;
        }

        destroyed += 1;
        if found.is_some() || destroyed > agent.losses.destroyed_tasks() {
            rule.broken(format!("the value of {name} is {found:?}"));
        }
    }
    Ok(())
}
