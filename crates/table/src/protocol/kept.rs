//! The done tasks and the results that the denial of a node keeps (ADR 0170). A keep list names
//! each by the leaf of its signature. Since version 8.

use knhk_mesh_core::hash::Hash;
use serde::{Deserialize, Serialize};

use super::signatures::{Signature, hash_of_attempt};
use super::tasks::Task;
use super::{Name, NodeKey};

/// The most leaves in a [`KeepChunk`].
pub const LEAVES_PER_CHUNK: usize = 2_048;

/// Asks for a page of the done tasks that a node has added, and of its results.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct WorkQuery {
    /// The author or the worker.
    pub node: NodeKey,
    /// The queue in which the page begins.
    pub queue: String,
    /// The number of the first task there.
    pub number: u64,
}

impl WorkQuery {
    /// Asks for the first page.
    pub const fn first(node: NodeKey) -> Self {
        WorkQuery { node, queue: String::new(), number: 0 }
    }
}

/// The reply to a [`WorkQuery`].
#[derive(Default, Debug, Serialize, Deserialize)]
pub struct WorkPage {
    /// The leaves. A page before the last one may have none.
    pub hashes: Vec<Hash>,
    /// `None` after the last page.
    pub next: Option<WorkQuery>,
}

/// A part of the leaves that the denial of a node keeps.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeepChunk {
    /// The denied node.
    pub node: NodeKey,
    /// The root of its keep list; `None` if nothing is kept any more.
    pub list: Option<Hash>,
    /// The leaves.
    pub hashes: Vec<Hash>,
    /// Whether the list is complete with these.
    pub is_last: bool,
}

impl Task {
    /// The author of the task and the leaf that names it in a keep list; `None` unless it has a
    /// result. So a denial keeps no task that could still run.
    pub fn kept_as_task(&self, queue: &Name) -> Option<(NodeKey, Hash)> {
        self.result.as_ref()?;
        let author = self.details.author.as_ref()?;

        let unsigned = Signature::default();
        let signature = self.details.signature.as_deref().unwrap_or(&unsigned);
        let leaf = signature.leaf_of_task(queue, &self.spec, &author.agent, self.details.priority);
        Some((author.node, leaf))
    }

    /// The worker of the result and the leaf that names it in a keep list.
    pub fn kept_as_result(&self, queue: &Name) -> Option<(NodeKey, Hash)> {
        let (result, worker) = (self.result.as_ref()?, self.holder.as_ref()?);
        let attempt = hash_of_attempt(queue, &self.spec, self.fence, &worker.agent);

        let unsigned = Signature::default();
        let signature = self.details.result_signature.as_deref().unwrap_or(&unsigned);
        Some((worker.node, signature.leaf_of_result(&attempt, result)))
    }
}
