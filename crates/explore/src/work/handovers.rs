//! Agents write, and then hand over a lock, a message, a question, an answer, a task or a result.
//! Whoever gets that reads the writes at once.

use std::collections::BTreeMap;
use std::time::Duration;

use knhk_mesh::identity::NodeId;
use knhk_mesh::tasks::{Attempt, NewTask, Queue, TaskInfo};
use knhk_mesh::{DirectMessage, Mesh};
use knhk_mesh_machine::now;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::agent::Agent;
use crate::node::Node;
use crate::random::{chance, content, next_number, number_of, one_of};
use crate::report;
use crate::rules::{WRITES_COME_FIRST, text};
use crate::timeline::note;

/// The name of the lock, of the queue, and of the agent that reads the messages.
const NAME: &str = "handover";
const LONGEST: u32 = 4_000;
const TTL: Duration = Duration::from_secs(3);
/// How long an agent waits for an answer or a result.
const WAIT: Duration = Duration::from_secs(4);

#[derive(Clone, Copy, Debug)]
enum Way {
    Lock,
    Message,
    Question,
    Task,
}

/// The writes that were acknowledged before one handover.
#[derive(Clone)]
struct Writes {
    node: &'static Node,
    /// Each begins with the number of these writes, or with that of later ones.
    keys: Vec<String>,
    file: Option<String>,
}

/// A holder of the lock that has begun to release it.
#[derive(Clone, Copy)]
struct Release {
    number: u64,
    /// Whoever gets the lock before this time has it from this release.
    lease_end: Duration,
    is_confirmed: bool,
}

static WRITES: Mutex<BTreeMap<u64, Writes>> = Mutex::new(BTreeMap::new());
/// By fence.
static RELEASES: Mutex<BTreeMap<u64, Release>> = Mutex::new(BTreeMap::new());

pub(super) async fn run(agent: Agent) {
    let handing_over = async {
        while agent.pause(150).await {
            let way = one_of(&[Way::Lock, Way::Lock, Way::Message, Way::Question, Way::Task]);
            let result = Box::pin(hand_over(&agent, "sender", way)).await;
            note!("handover by {way:?}: {result:?}");
        }
    };
    tokio::join!(handing_over, read_inbox(&agent), work(&agent));
}

/// Without faults, no writes are missing.
pub(super) async fn check(agent: Agent) -> Result<(), String> {
    for way in [Way::Lock, Way::Question, Way::Task] {
        Box::pin(hand_over(&agent, "checker", way)).await?;
    }
    Ok(())
}

/// Each `role` of a node has its own keys, so their numbers only rise.
async fn write(agent: &Agent, role: &str) -> Result<u64, String> {
    let Agent { mesh, node, .. } = agent;
    let number = next_number();

    // Many values take longer than what follows them.
    let count = one_of(&[1, 1, 1, 20]);
    let keys = Vec::from_iter((0..count).map(|index| format!("{NAME}/{node}/{role}/{index}")));
    let entries = Vec::from_iter(keys.iter().map(|key| (key.clone(), content(number, LONGEST))));
    mesh.set_many(entries, None).await.map_err(text)?;

    let mut file = None;
    if chance(0.05) {
        let name = format!("{NAME}-{number}-file");
        mesh.put_file(&name, &b"x"[..], None).await.map_err(text)?;
        file = Some(name);
    }

    WRITES.lock().insert(number, Writes { node, keys, file });
    Ok(number)
}

/// Checks the writes `number`, unless the node has said whose writes are `missing`.
async fn read(agent: &Agent, number: u64, missing: Option<NodeId>) -> Result<(), String> {
    let Agent { mesh, node: reader, .. } = agent;
    let writes = WRITES.lock().get(&number).cloned();
    let Writes { node, keys, file } = writes.ok_or("it names no writes")?;
    if let Some(author) = missing {
        if node.id.get() != Some(&author) {
            WRITES_COME_FIRST.broken(format!("#{number} of {node} names {}", author.short()));
        }
        report::add_count("handovers with missing writes", 1);
        return Err(format!("the writes #{number} of {node} are missing"));
    }

    let mut lacking = None;
    for key in keys {
        let entry = mesh.get(&key).await.map_err(text)?;
        if entry.and_then(|entry| number_of(&entry.value, LONGEST)) < Some(number) {
            lacking = Some(key);
        }
    }
    if let Some(name) = file
        && mesh.files(&name).await.map_err(text)?.is_empty()
    {
        lacking = Some(name);
    }

    // The position of a node ends when it cannot return.
    if let Some(name) = lacking
        && !node.is_gone()
    {
        WRITES_COME_FIRST.broken(format!("{reader} lacks {name} of the writes #{number}"));
    }
    Ok(())
}

fn number_in(bytes: &[u8]) -> Result<u64, String> {
    String::from_utf8_lossy(bytes).parse().map_err(text)
}

async fn read_message(agent: &Agent, message: &DirectMessage) -> Result<(), String> {
    read(agent, number_in(&message.payload)?, message.missing_writes).await
}

/// The address of the reader at a node that has the scope of the run.
fn any_reader(agent: &Agent) -> String {
    let mut nodes = agent.cluster.members();
    nodes.retain(|node| agent.plan.is_in_scope(node.number));
    nodes.push(agent.node);
    format!("{NAME}@{}", one_of(&nodes))
}

async fn hand_over(agent: &Agent, role: &str, way: Way) -> Result<(), String> {
    let mesh: Mesh = agent.mesh.named(NAME);
    match way {
        Way::Lock => write_under_lock(agent, role).await,
        Way::Message => {
            let number = write(agent, role).await?;
            mesh.send(&any_reader(agent), number.to_string()).await.map(drop).map_err(text)
        }
        Way::Question => {
            let number = write(agent, role).await?;
            let answer = mesh.ask(&any_reader(agent), number.to_string(), WAIT).await;
            read_message(agent, &answer.map_err(text)?).await
        }
        Way::Task => {
            let number = write(agent, role).await?;
            let queue = agent.mesh.queue(NAME);
            let task = NewTask::new(number.to_string()).attempts(100).limit(2 * WAIT);
            let id = queue.add(task).await.map_err(text)?;

            let task = timeout(WAIT, queue.wait(&id)).await.map_err(text)?.map_err(text)?;
            let result = task.result.as_ref().ok_or("it has no result")?;
            let result = queue.read(result).await.map_err(text)?;
            read(agent, number_in(&result)?, task.missing_writes).await
        }
    }
}

async fn write_under_lock(agent: &Agent, role: &str) -> Result<(), String> {
    let claim = agent.mesh.claim(NAME, TTL).await.map_err(text)?;
    let fence = claim.fence();

    // A holder whose lease has expired has passed nothing on.
    let mut earlier = Vec::from_iter(RELEASES.lock().range(..fence).map(|(_, it)| *it));
    earlier.retain(|release| release.is_confirmed || now() < release.lease_end);
    for release in earlier {
        read(agent, release.number, None).await?;
    }

    let number = write(agent, role).await?;
    let lease_end = now() + claim.left();
    let release = Release { number, lease_end, is_confirmed: false };
    RELEASES.lock().insert(fence, release);

    claim.release().await.map_err(text)?;
    RELEASES.lock().insert(fence, Release { is_confirmed: now() < lease_end, ..release });
    Ok(())
}

async fn read_inbox(agent: &Agent) {
    let mesh = agent.mesh.named(NAME);
    let mut inbox = mesh.inbox();
    while let Ok(message) = inbox.next().await {
        let result = read_message(agent, &message).await;
        note!("handover of {:?} in the inbox: {result:?}", number_in(&message.payload));

        if mesh.answer_by(message.id).is_some()
            && let Ok(number) = write(agent, "reader").await
        {
            let replied = mesh.reply(message.id, number.to_string()).await;
            note!("handover of #{number} in an answer: {replied:?}");
        }
    }
}

async fn work(agent: &Agent) {
    let queue = agent.mesh.queue(NAME);
    loop {
        let result = match Box::pin(queue.take()).await {
            Ok(attempt) => Box::pin(run_attempt(agent, attempt)).await,
            Err(error) => Err(text(error)),
        };
        if let Err(why) = result {
            note!("the worker of handovers: {why}");
            sleep(Duration::from_secs(1)).await;
        }
    }
}

/// Whether `missing_writes` names the node of an earlier attempt, which has handed `task` on too.
/// The field has only one node, so the writes of the author may be missing as well.
async fn names_earlier_worker(queue: &Queue, task: &TaskInfo) -> Result<bool, String> {
    let Some(missing) = task.missing_writes else { return Ok(false) };
    if task.author.as_ref().is_some_and(|(author, _)| *author == missing) {
        return Ok(false);
    }

    let history = Box::pin(queue.get(&task.id)).await.map_err(text)?.history;
    Ok(history.iter().any(|attempt| attempt.node == missing && attempt.fence < task.fence))
}

async fn run_attempt(agent: &Agent, attempt: Attempt) -> Result<(), String> {
    let task = attempt.task().clone();
    let queue = agent.mesh.queue(NAME);
    let number = number_in(&queue.read(&task.body).await.map_err(text)?)?;

    let result = if names_earlier_worker(&queue, &task).await? {
        Err("the writes of an earlier attempt are missing".into())
    } else {
        read(agent, number, task.missing_writes).await
    };
    note!("handover of #{number} in a task: {result:?}");

    let number = write(agent, "worker").await?;
    attempt.finish(number.to_string()).await.map_err(text)
}
