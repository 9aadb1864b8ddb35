//! Conversations whose turns read the last result of their key, run steps, and wait for a signal
//! that may come early, late or never. Each node has a worker.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knhk_mesh::tasks::{NewTask, Queue, Stop, TaskError, TaskState, Wait, Work, Worker};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::agent::Agent;
use crate::random::{FOR_STEPS, content, next_number, number_of};
use crate::rules::{LAST_RESULT_IS_NEWEST, LATE_SIGNALS_FAIL, SIGNALS_COUNT, STEPS_STAY, text};
use crate::timeline::note;

const CHATS: &str = "chats";
const APPROVAL: &str = "approval";
/// The longest result of a step, in bytes.
const LONGEST: u32 = 20_000;

/// By the id of each turn, which is also its result and the value of its signal.
static TURNS: Mutex<BTreeMap<String, Turn>> = Mutex::new(BTreeMap::new());
/// The turns whose adding was acknowledged.
static ADDED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// What the starts of one turn, and its sender, have been told.
#[derive(Clone, Default)]
struct Turn {
    previous: Option<Option<Vec<u8>>>,
    /// By name: the number of the content that a step has returned, and the lowest such fence.
    steps: BTreeMap<&'static str, (u64, u64)>,
    has_got_signal: Option<bool>,
    is_signal_accepted: Option<bool>,
}

fn with_turn<T>(id: &str, change: impl FnOnce(&mut Turn) -> T) -> T {
    change(TURNS.lock().entry(id.into()).or_default())
}

/// Half of the waits have one. Only the others get a signal at the end of the run.
fn has_timeout(id: &str) -> bool {
    id.parse().is_ok_and(|number: u64| number.is_multiple_of(2))
}

pub(super) async fn run(agent: Agent) {
    let queue = agent.mesh.queue(CHATS);
    let working = async {
        loop {
            let worker = Worker::new([queue.clone()]).concurrency(2);
            let stopped = Box::pin(worker.run(take_turn)).await;
            note!("the worker of steps has stopped: {stopped:?}");
            sleep(Duration::from_secs(1)).await;
        }
    };

    let adding = async {
        while agent.pause_for(FOR_STEPS.up_to_ms(1_500 * agent.plan.layout.nodes)).await {
            let id = next_number().to_string();
            let result = Box::pin(add_turn(&queue, &id)).await;
            note!("turn #{id}: {result:?}");
        }
    };
    tokio::join!(working, adding);
}

async fn add_turn(queue: &Queue, id: &str) -> Result<(), TaskError> {
    let key = format!("key {}", FOR_STEPS.below(4));
    let turn = NewTask::new("").id(id).key(&key).attempts(100).limit(Duration::from_secs(10));
    queue.add(turn).await?;
    ADDED.lock().insert(id.into());

    if has_timeout(id) && FOR_STEPS.chance(0.3) {
        return Ok(());
    }
    if FOR_STEPS.chance(0.7) {
        sleep(FOR_STEPS.up_to_ms(1_500)).await;
    }
    send_signal(queue, id).await
}

async fn send_signal(queue: &Queue, id: &str) -> Result<(), TaskError> {
    let is_accepted = match Box::pin(queue.signal(id, APPROVAL, id)).await {
        Ok(()) => true,
        Err(TaskError::TooLate) => false,
        Err(error) => return Err(error),
    };
    with_turn(id, |turn| turn.is_signal_accepted = Some(is_accepted));
    check_signal(id);
    Ok(())
}

/// Compares what the sender of a signal and its turn have been told, once both know.
fn check_signal(id: &str) {
    match with_turn(id, |turn| (turn.is_signal_accepted, turn.has_got_signal)) {
        (Some(true), Some(false)) => {
            LATE_SIGNALS_FAIL.broken(format!("#{id} has timed out, and its signal is accepted"));
        }
        (Some(false), Some(true)) => {
            SIGNALS_COUNT.broken(format!("#{id} has got a signal that was refused"));
        }
        _ => {}
    }
}

async fn take_turn(work: Work) -> Result<String, Stop> {
    let id = &work.task.id;
    let previous = Box::pin(work.previous()).await?;
    if with_turn(id, |turn| *turn.previous.get_or_insert_with(|| previous.clone()) != previous) {
        LAST_RESULT_IS_NEWEST.broken(format!("two starts of #{id} have got other last results"));
    }

    Box::pin(pay_once(&work, "plan")).await?;
    let (approval, tool) = (Box::pin(await_approval(&work)), Box::pin(pay_once(&work, "tool")));
    tokio::try_join!(biased; approval, tool)?;
    Box::pin(pay_once(&work, "answer")).await?;

    if FOR_STEPS.chance(0.15) {
        return Err("this attempt fails".into());
    }
    Ok(id.clone())
}

/// Runs a step whose function has another result at each call.
async fn pay_once(work: &Work, name: &'static str) -> Result<(), Stop> {
    let (id, fence) = (&work.task.id, work.task.fence);
    let function = || async move {
        // An attempt that is over may still run beside its successor.
        let stored = with_turn(id, |turn| turn.steps.get(name).copied());
        if stored.is_some_and(|(_, stored_at)| stored_at < fence) {
            STEPS_STAY.broken(format!("the step {name} of #{id} runs again"));
        }
        sleep(FOR_STEPS.up_to_ms(200)).await;
        Ok(content(next_number(), LONGEST))
    };

    let number = number_of(&work.step(name, function).await?, LONGEST);
    let Some(number) = number else {
        STEPS_STAY.broken(format!("the result of the step {name} of #{id} is damaged"));
    };
    let first = with_turn(id, |turn| {
        let (first, stored_at) = turn.steps.entry(name).or_insert((number, fence));
        *stored_at = fence.min(*stored_at);
        *first
    });
    if first != number {
        STEPS_STAY.broken(format!("the step {name} of #{id} has given #{first}, and #{number}"));
    }
    Ok(())
}

async fn await_approval(work: &Work) -> Result<(), Stop> {
    let id = &work.task.id;
    let mut wait = Wait::new(APPROVAL).question("May I?");
    if has_timeout(id) {
        wait = wait.timeout(FOR_STEPS.up_to_ms(1_000));
    }

    let signal = work.wait_for(wait).await?;
    let is_possible = signal.as_ref().map_or(has_timeout(id), |value| value == id.as_bytes());
    let earlier = with_turn(id, |turn| turn.has_got_signal.replace(signal.is_some()));
    if !is_possible || earlier.is_some_and(|has_got| has_got != signal.is_some()) {
        SIGNALS_COUNT.broken(format!("the wait of #{id} gives {signal:?}, after {earlier:?}"));
    }
    check_signal(id);
    Ok(())
}

/// Sends the signals that are missing. All turns then finish, each with the result before it.
pub(super) async fn check(agent: Agent) -> Result<(), String> {
    let queue = agent.mesh.queue(CHATS);
    let mut turns = queue.list(None, 0, usize::MAX).await.map_err(text)?;

    let mut result = Ok(());
    for turn in turns.iter().filter(|turn| turn.state != TaskState::Done) {
        let is_sent = with_turn(&turn.id, |it| it.is_signal_accepted.is_some());
        if !is_sent && !has_timeout(&turn.id) {
            send_signal(&queue, &turn.id).await.map_err(text)?;
        }
        result = result.and(Err(format!("the turn #{} is not done: {turn:?}", turn.id)));
    }
    result?;

    let added = ADDED.lock().clone();
    if let Some(id) = added.iter().find(|id| turns.iter().all(|turn| turn.id != **id)) {
        return Err(format!("the turn #{id} is missing"));
    }

    turns.sort_by_key(|turn| turn.fence);
    let mut last_results = BTreeMap::new();
    for turn in turns {
        let expected = last_results.insert(turn.key, turn.id.clone().into_bytes());
        let found = with_turn(&turn.id, |it| it.previous.clone().flatten());
        if found != expected {
            let id = turn.id;
            LAST_RESULT_IS_NEWEST.broken(format!("#{id} has got {found:?}, and not {expected:?}"));
        }
    }
    Ok(())
}
