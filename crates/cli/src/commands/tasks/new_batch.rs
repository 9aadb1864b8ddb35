//! Turns a list of bodies into the tasks of a batch, chunk by chunk, so that workers can begin
//! while later bodies are still being uploaded.

use std::collections::BTreeMap;

use knhk_mesh_gateway::queues::NewTask;

use super::records::Records;
use crate::control::link::Link;
use crate::control::payloads;
use crate::control::{batch, worker};
use crate::failure::{Code, Failure};
use crate::output::formatting::counted;

/// A chunk takes no further body beyond so many tasks, or bytes.
const CHUNK_TASKS: usize = 1_024;
const CHUNK_BYTES: usize = 8 << 20;

type Bodies = Box<dyn Iterator<Item = Result<Vec<u8>, Failure>> + Send>;

/// A list that has been checked.
pub(super) struct NewBatch {
    template: Template,
    unread: Bodies,
    /// The bodies of the next chunk, which stay here if their upload fails.
    chunk: Vec<Vec<u8>>,
    /// The index of the first of those.
    next_index: usize,
}

/// Makes a task of each body.
struct Template {
    name: String,
    common: NewTask,
    /// The names of the long bodies that are stored, by their indexes.
    files: BTreeMap<usize, String>,
}

impl Template {
    fn task(&self, index: usize, body: &[u8]) -> NewTask {
        let mut task = self.common.clone();
        task.id = Some(batch::id(&self.name, index));
        match self.files.get(&index) {
            Some(file) => task.body_file = Some(file.clone()),
            None => task.body = Some(body.into()),
        }
        task
    }

    /// Fails if the queue has one of the ids with another body.
    async fn check(&self, link: &Link, queue: &str, bodies: &mut Records) -> Result<(), Failure> {
        let name = &self.name;
        let mut bodies = bodies.read()?.enumerate();
        let mut first: Option<String> = None;
        let mut count = 0;
        loop {
            let mut part = Vec::new();
            for (index, body) in bodies.by_ref().take(CHUNK_TASKS) {
                part.push(self.task(index, &body?));
            }
            if part.is_empty() {
                break;
            }

            let differing = worker::check(link, queue, &part).await?;
            count += differing.len();
            first = first.or(differing.into_iter().next());
        }

        let Some(first) = first else { return Ok(()) };
        let message = format!(
            "the queue has the batch {name} with another body in {}, first in {first}, so nothing \
             was added",
            counted(count, "task"),
        );
        let help = "give the changed list another --id, or none; under the same --id, a list can \
                    only grow at its end";
        Err(Failure::new(Code::Conflict, &message, help))
    }
}

impl NewBatch {
    /// Does all that can refuse a list because of one line, and adds nothing. `common` is a task
    /// without an id and a body.
    pub(super) async fn prepare(
        link: &Link,
        queue: &str,
        chosen_name: Option<&str>,
        common: NewTask,
        mut bodies: Records,
    ) -> Result<Self, Failure> {
        payloads::check_size(bodies.longest())?;

        let name = chosen_name.map_or_else(batch::random_name, String::from);
        let mut template = Template { name, common, files: BTreeMap::new() };
        if chosen_name.is_some() {
            // The node compares a long body by the name that it gets when it is stored.
            let all = bodies.read()?.enumerate();
            template.files = payloads::store_long_bodies(link, queue, all).await?;
            template.check(link, queue, &mut bodies).await?;
        }

        let unread = Box::new(bodies.into_records()?);
        Ok(NewBatch { template, unread, chunk: Vec::new(), next_index: 0 })
    }

    pub(super) fn name(&self) -> &str {
        &self.template.name
    }

    /// The next tasks, whose long bodies are stored; none at the end. It may be called again after
    /// an upload has failed.
    pub(super) async fn next_chunk(
        &mut self,
        link: &Link,
        queue: &str,
    ) -> Result<Vec<NewTask>, Failure> {
        let mut bytes: usize = self.chunk.iter().map(Vec::len).sum();
        while self.chunk.len() < CHUNK_TASKS && bytes < CHUNK_BYTES {
            let Some(body) = self.unread.next().transpose()? else { break };
            bytes += body.len();
            self.chunk.push(body);
        }

        let mut unstored = Vec::new();
        for (index, body) in (self.next_index..).zip(&self.chunk) {
            if body.len() > payloads::MAX_INLINE && !self.template.files.contains_key(&index) {
                unstored.push((index, Ok(body.clone())));
            }
        }
        let stored = payloads::store_long_bodies(link, queue, unstored.into_iter()).await?;
        self.template.files.extend(stored);

        let mut tasks = Vec::with_capacity(self.chunk.len());
        for body in self.chunk.drain(..) {
            tasks.push(self.template.task(self.next_index, &body));
            self.next_index += 1;
        }
        Ok(tasks)
    }
}
