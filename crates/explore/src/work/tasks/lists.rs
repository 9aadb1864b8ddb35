//! A worker that takes short tasks in lists. It gives some back, and abandons others.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use knhk_mesh::tasks::{ListRequest, ListResult, Queue, TaskAction, TaskInfo};
use knhk_mesh_machine::now;
use tokio::time::sleep;

use super::history::{LONGEST, SHORT, with_task};
use super::worker::{RETRY, TTL, act, new_result, note_accepted, note_attempt, take};
use crate::random::{below, chance, content, next_number, up_to_ms};
use crate::report::LISTS;
use crate::rules::LOST_LISTS_GO_SINGLY;
use crate::timeline::note;
use crate::work::agent::Agent;

/// A result that has not been sent, with the numbers of its task and of its content.
#[derive(Debug)]
struct Unsent {
    number: u64,
    fence: u64,
    result: u64,
    made: Duration,
}

impl Unsent {
    fn new(number: u64, fence: u64) -> Self {
        Unsent { number, fence, result: new_result(number), made: now() }
    }
}

pub(super) async fn serve(agent: &Agent) {
    let queue = agent.mesh.queue(SHORT);
    let worker = next_number();
    let mut results = Vec::new();
    let mut unused = Vec::new();
    loop {
        if results.is_empty() && unused.is_empty() {
            let (number, task) = take(agent, &queue, worker).await;
            results.push(Unsent::new(number, task.fence));
        }

        let mut request = ListRequest::new(worker);
        request.ttl = TTL;
        request.give_back = std::mem::take(&mut unused);
        request.take = Vec::from_iter((0..below(7)).map(|_| next_number()));
        let nonces = request.take.clone();
        let asked = now();
        let tasks = exchange(agent, &queue, request, &mut results).await;
        if tasks.iter().flatten().count() > 1 {
            LISTS.fetch_add(1, Relaxed);
        }

        for (nonce, task) in nonces.into_iter().zip(tasks) {
            let Some(task) = task else { continue };
            if chance(0.15) {
                unused.push(nonce);
            } else {
                results.extend(run_task(agent, &queue, &task, asked).await);
            }
        }
    }
}

/// Returns `None` if it abandons the task, as a worker does that dies.
async fn run_task(
    agent: &Agent,
    queue: &Queue,
    task: &TaskInfo,
    asked: Duration,
) -> Option<Unsent> {
    let number = note_attempt(agent, queue, task, asked).await;
    if let Some((fence, taken)) = with_task(number, |known| known.abandoned)
        && fence < task.fence
        && !agent.losses.may_have_diverged_since(taken)
    {
        LOST_LISTS_GO_SINGLY.broken(format!("task {number} was abandoned with fence {fence}"));
    }

    if chance(0.08) {
        note!("abandon task {number}");
        with_task(number, |known| known.abandoned = Some((task.fence, asked)));
        return None;
    }

    // Sometimes the worker sleeps beyond the leases of its list.
    sleep(up_to_ms(if chance(0.02) { 7_000 } else { 3 })).await;
    if chance(0.1) {
        act(queue, number, TaskAction::Renew(task.fence, TTL)).await;
    }
    Some(Unsent::new(number, task.fence))
}

/// Repeats `request` with `results` until the voters answer, and returns the tasks that it took.
/// A result that has to be sent again stays in `results`.
async fn exchange(
    agent: &Agent,
    queue: &Queue,
    mut request: ListRequest,
    results: &mut Vec<Unsent>,
) -> Vec<Option<TaskInfo>> {
    let sent = std::mem::take(results);
    for unsent in &sent {
        let id = unsent.number.to_string();
        let result = content(unsent.result, LONGEST).into();
        request.finish.push(ListResult { id, fence: unsent.fence, result });
    }

    note!("list: finish {sent:?}, give back {:?}, take {:?}", request.give_back, request.take);
    let answer = loop {
        let error = match queue.exchange(request.clone()).await {
            Ok(answer) => break answer,
            Err(error) => error,
        };
        note!("list: {error:?}");
        if !error.is_transient() {
            return Vec::new();
        }
        sleep(RETRY).await;
    };

    for (unsent, outcome) in sent.into_iter().zip(answer.finished) {
        note!("Finish({}) of task {} in a list: {outcome:?}", unsent.fence, unsent.number);
        match outcome {
            Ok(()) => note_accepted(agent, unsent.number, unsent.result, unsent.made),
            Err(error) if error.is_transient() => results.push(unsent),
            Err(_) => {}
        }
    }
    if !results.is_empty() {
        sleep(RETRY).await;
    }
    answer.tasks
}
