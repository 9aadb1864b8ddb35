//! What the agents of one node do under load, through the ordinary calls of the library.

use std::ops::Range;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use knhk_mesh::Mesh;
use knhk_mesh::tasks::{NewTask, Payload, Queue, TaskError};
use knhk_mesh_core::rng::Rng;
use knhk_mesh_sim::load::{MESH_WRITER_EVERY, VALUE_BYTES};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep_until, timeout};

use super::payload::{id_in, with_id};
use super::recorder::Recorder;
use super::writes::{PREFIX, Writes};

const MESSAGE_BYTES: usize = 256;
const TASK_BYTES: usize = 100;

const QUEUE: &str = "load";
/// For how long an agent holds a task.
const HOLD: Duration = Duration::from_secs(60);

/// The measurements of one run, which all nodes share.
#[derive(Default)]
pub(super) struct Recorders {
    pub(super) writes: Writes,
    pub(super) messages: Recorder,
    pub(super) tasks: Recorder,
}

impl Recorders {
    pub(super) fn kinds(&self) -> [(&'static str, &Recorder); 3] {
        [("writes", &self.writes.recorder), ("messages", &self.messages), ("tasks", &self.tasks)]
    }
}

/// A node with its agents.
pub(super) struct Host {
    pub(super) node: Mesh,
    pub(super) runtime: Handle,
    pub(super) agents: Range<usize>,
    pub(super) nodes_in_mesh: usize,
    pub(super) nodes_in_region: usize,
}

/// When the agents of a node do one kind of operation: in turn, and evenly spread.
pub(super) struct Schedule {
    /// The time between two operations of one agent.
    pub(super) period: Duration,
    pub(super) time: Range<Instant>,
}

impl Host {
    fn agent(&self, number: usize) -> Mesh {
        self.node.named(&format!("agent-{number}"))
    }

    /// Starts each operation when it is due, whether or not the earlier ones have ended. Returns
    /// those that still run after the last has started.
    pub(super) async fn repeat<F: Future<Output = ()>>(
        &self,
        Schedule { period, time }: &Schedule,
        rng: &mut Rng,
        mut operation: impl FnMut(usize, Instant) -> F,
    ) -> FuturesUnordered<F> {
        let mut running = FuturesUnordered::new();
        if self.agents.is_empty() {
            return running;
        }
        let step = period.div_f64(self.agents.len() as f64);
        let first = time.start + rng.part_of(step);
        let skipped = rng.below(self.agents.len() as u32) as usize;
        for (count, agent) in self.agents.clone().cycle().skip(skipped).enumerate() {
            let due = first + step.mul_f64(count as f64);
            if due >= time.end {
                break;
            }
            loop {
                tokio::select! {
                    biased;
                    Some(()) = running.next() => {}
                    () = sleep_until(due) => break,
                }
            }
            running.push(operation(agent, due));
        }
        running
    }

    pub(super) fn write(
        &self,
        writes: &Writes,
        agent: usize,
        due: Instant,
    ) -> impl Future<Output = ()> {
        let (author, receivers) = match agent.is_multiple_of(MESH_WRITER_EVERY) {
            true => (self.agent(agent), self.nodes_in_mesh),
            false => (self.agent(agent).region(), self.nodes_in_region),
        };
        let id = writes.offer(agent, receivers, due);
        async move {
            let written = author.set(format!("{PREFIX}{agent}"), with_id(id, VALUE_BYTES)).await;
            match written {
                Ok(_) => writes.acknowledge(agent, id),
                Err(error) => writes.refuse(agent, id, &error),
            }
        }
    }

    pub(super) fn send(
        &self,
        messages: &Recorder,
        agent: usize,
        address: String,
        due: Instant,
    ) -> impl Future<Output = ()> {
        let id = messages.offer(due);
        async move {
            if let Err(error) = self.agent(agent).send(&address, with_id(id, MESSAGE_BYTES)).await {
                messages.refuse(id, &error);
                return;
            }
            messages.acknowledge(id);
        }
    }

    /// Each agent reads its inbox, until the node stops.
    pub(super) async fn read_messages(&self, messages: &Recorder) {
        let read = async |agent: usize| {
            let mut inbox = self.agent(agent).inbox();
            while let Ok(message) = inbox.next().await {
                id_in(&message.payload).into_iter().for_each(|id| messages.finish(id));
            }
        };
        FuturesUnordered::from_iter(self.agents.clone().map(read)).count().await;
    }

    /// Adds a task, and then takes one, which may be that of another agent.
    pub(super) fn work(
        &self,
        tasks: &Recorder,
        agent: usize,
        due: Instant,
    ) -> impl Future<Output = ()> {
        let own = tasks.offer(due);
        async move {
            let queue = self.agent(agent).region().queue(QUEUE);
            if let Err(error) = queue.add(NewTask::new(with_id(own, TASK_BYTES))).await
                && tasks.refuse(own, &error)
            {
                return;
            }
            tasks.acknowledge(own);

            // A task whose lease has ended is in the queue again, and needs a worker.
            while let Err(error) = do_one_task(&queue, tasks).await {
                tasks.note_error(&error);
                if !matches!(error, TaskError::Lost) {
                    return;
                }
            }
        }
    }
}

/// Takes, holds and finishes a task. These calls retry by themselves after a transient error.
async fn do_one_task(queue: &Queue, tasks: &Recorder) -> Result<(), TaskError> {
    loop {
        let mut attempt = queue.take().await?;
        let id = match &attempt.task().body {
            Payload::Bytes(body) => id_in(body),
            _ => None,
        };
        if let Some(id) = id
            && tasks.arrive(id)
        {
            if timeout(HOLD, attempt.keep()).await.is_ok() {
                return Err(TaskError::Lost);
            }
            attempt.finish("done").await?;
            tasks.finish(id);
            return Ok(());
        }

        // An add that failed may have taken effect. If its task used up this agent, one that was
        // acknowledged would be left without a worker.
        attempt.finish("not counted").await?;
    }
}
