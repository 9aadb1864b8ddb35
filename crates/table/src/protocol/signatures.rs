//! The signatures of tasks and results, since protocol version 3 (ADR 0097). Each task or result
//! is a leaf of a Merkle tree, and a node signs the root of those that it sends together.

use knhk_mesh_core::frame::merkle;
use knhk_mesh_core::hash::{Hash, domain};
use knhk_mesh_core::identity::{MeshId, NodeId, Signer};
use serde::{Deserialize, Serialize};

use super::progress::Reply;
use super::tasks::{Payload, TaskSpec};
use super::{Name, encode};

/// The depth of a tree. A deeper one saves little time, and costs each task 32 bytes a level.
const MAX_PATH: usize = 4;
/// The most tasks and results under one signature.
const MAX_LEAVES: usize = 1 << MAX_PATH;
const ROOT: &[u8] = b"knhk-mesh work v1\0";
const TASK: Hash = domain("knhk-mesh task v1");
const TASK_WITH_OPTIONS: Hash = domain("knhk-mesh task v2");
const ATTEMPT: Hash = domain("knhk-mesh attempt v1");
const RESULT: Hash = domain("knhk-mesh result v1");
const CHECKPOINT: Hash = domain("knhk-mesh checkpoint v1");
const REPLY: Hash = domain("knhk-mesh reply v1");
const DEPENDENCIES: Hash = domain("knhk-mesh after v1");

/// Proves who added a task, or who reported a result.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Signature {
    /// The ed25519 signature of the root, in halves because serde has no longer arrays.
    halves: [[u8; 32]; 2],
    index: u8,
    /// The number of leaves. It is 0 until [`sign_all`] has run.
    count: u8,
    path: Vec<Hash>,
    /// The hash of a task's dependencies, which a worker does not get.
    pub dependencies: Option<Hash>,
    /// The hash of the bytes, if the body or result is a file that could be replaced.
    pub file: Option<Hash>,
    /// The leaf that [`sign_all`] has yet to sign.
    #[serde(skip)]
    unsigned_leaf: Option<Box<Hash>>,
}

impl Signature {
    /// The signature that a new task is to get.
    pub fn for_task(
        queue: &Name,
        spec: &TaskSpec,
        agent: &str,
        priority: i32,
        file: Option<Hash>,
    ) -> Box<Self> {
        let dependencies = hash_of_dependencies(&spec.after);
        let mut pending = Box::new(Signature { dependencies, file, ..Signature::default() });
        pending.unsigned_leaf = Some(pending.leaf_of_task(queue, spec, agent, priority).into());
        pending
    }

    /// The signature that the result of an attempt is to get.
    pub fn for_result(attempt: &Hash, result: &Payload, file: Option<Hash>) -> Box<Self> {
        let mut pending = Box::new(Signature { file, ..Signature::default() });
        pending.unsigned_leaf = Some(pending.leaf_of_result(attempt, result).into());
        pending
    }

    /// The signature that a checkpoint or a reply with this leaf is to get.
    pub fn for_leaf(leaf: Hash) -> Box<Self> {
        Box::new(Signature { unsigned_leaf: Some(leaf.into()), ..Signature::default() })
    }

    /// The hash of all that decides what runs.
    pub fn leaf_of_task(&self, queue: &Name, spec: &TaskSpec, agent: &str, priority: i32) -> Hash {
        let TaskSpec { id, body, after: _, max_attempts, limit, trace, options } = spec;
        let Signature { dependencies, file, .. } = self;
        let body = body.without_attachment();
        let fields =
            (queue, id, body, max_attempts, limit, trace, agent, priority, dependencies, file);

        // A task without options keeps the leaf that it has in version 3.
        if options.is_empty() {
            hash(&TASK, &fields)
        } else {
            hash(&TASK_WITH_OPTIONS, &(fields, options))
        }
    }

    /// The hash of `result` as the answer to `attempt`, which [`hash_of_attempt`] computes.
    pub fn leaf_of_result(&self, attempt: &Hash, result: &Payload) -> Hash {
        hash(&RESULT, &(attempt, result.without_attachment(), self.file))
    }

    /// The root that has to be signed if `leaf` is genuine; `None` if the path is malformed.
    pub fn root(&self, leaf: Hash) -> Option<Hash> {
        merkle::root_over(leaf, self.index.into(), self.count.into(), &self.path)
    }

    /// Whether `signer` has signed `root` for this mesh.
    pub fn is_by(&self, signer: &NodeId, mesh: &MeshId, root: &Hash) -> bool {
        let signature = std::array::from_fn(|at| self.halves[at / 32][at % 32]);
        signer.has_signed(&statement(mesh, root), &signature)
    }

    /// Whether its path is no longer than one that [`sign_all`] makes.
    pub const fn is_bounded(&self) -> bool {
        self.path.len() <= MAX_PATH
    }

    /// An upper bound of its encoded length in bytes, once it is signed.
    pub(crate) fn weight(&self) -> usize {
        let path = if self.count == 0 { self.path.len().max(MAX_PATH) } else { self.path.len() };
        70 + 32 * (path + self.dependencies.iter().chain(&self.file).count())
    }
}

/// Completes signatures of [`Signature::for_task`] and [`Signature::for_result`]. Returns the roots
/// that it has signed.
pub fn sign_all(pending: &mut [&mut Signature], mesh: &MeshId, key: &dyn Signer) -> Vec<Hash> {
    pending.chunks_mut(MAX_LEAVES).map(|chunk| sign_tree(chunk, mesh, key)).collect()
}

/// Signs the root of one Merkle tree over `pending`, and returns that root.
fn sign_tree(pending: &mut [&mut Signature], mesh: &MeshId, key: &dyn Signer) -> Hash {
    let mut leaves: Vec<Hash> = Vec::with_capacity(pending.len());
    for signature in pending.iter_mut() {
        leaves.push(*signature.unsigned_leaf.take().unwrap_or_default());
    }

    let nodes = merkle::tree(&leaves);
    let root = nodes[nodes.len() - 1];
    let bytes = key.sign(&statement(mesh, &root));

    for (index, signature) in (0..).zip(pending) {
        signature.halves = [0, 32].map(|half| std::array::from_fn(|at| bytes[half + at]));
        signature.index = index;
        signature.count = leaves.len() as u8;
        signature.path = merkle::path_in(&nodes, leaves.len(), index.into());
    }
    root
}

/// What a result answers: the attempt of `agent` with `fence` at this body. It has only what a
/// worker gets in every protocol version.
pub fn hash_of_attempt(queue: &Name, spec: &TaskSpec, fence: u64, agent: &str) -> Hash {
    // A signal may come before its wait, so it names only the id. That covers parent and name.
    if queue.is_for_steps() {
        return hash(&ATTEMPT, &(queue, &spec.id, agent));
    }
    hash(&ATTEMPT, &(queue, &spec.id, spec.body.without_attachment(), fence, agent))
}

/// The hash of `state` as the checkpoint of `attempt`, which [`hash_of_attempt`] computes.
pub fn leaf_of_checkpoint(attempt: &Hash, state: &Payload) -> Hash {
    hash(&CHECKPOINT, &(attempt, state.without_attachment()))
}

/// The hash of a reply to a question of the task `spec`.
pub fn leaf_of_reply(queue: &Name, spec: &TaskSpec, reply: &Reply) -> Hash {
    let Reply { number, fence, question, text, by, signature: _ } = reply;
    hash(&REPLY, &(hash_of_attempt(queue, spec, *fence, &by.agent), number, question, text))
}

/// Ignores the order, because the table keeps ids and batches apart.
pub fn hash_of_dependencies<'a>(ids: impl IntoIterator<Item = &'a String>) -> Option<Hash> {
    let mut sorted: Vec<&String> = ids.into_iter().collect();
    if sorted.is_empty() {
        return None;
    }

    sorted.sort_unstable();
    Some(hash(&DEPENDENCIES, &sorted))
}

fn hash(domain: &Hash, fields: &impl Serialize) -> Hash {
    blake3::keyed_hash(domain, &encode(fields)).into()
}

fn statement(mesh: &MeshId, root: &Hash) -> Vec<u8> {
    [ROOT, &mesh.0, root].concat()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use knhk_mesh_core::identity::Keypair;

    use super::*;
    use crate::protocol::TraceContext;

    const MESH: MeshId = MeshId([1; 32]);

    fn queue(region: &str, text: &str) -> Name {
        Name { region: region.into(), text: text.into() }
    }

    fn spec(id: usize) -> TaskSpec {
        TaskSpec {
            options: Default::default(),
            id: id.to_string(),
            body: "b".into(),
            after: vec!["x".into()],
            max_attempts: 1,
            limit: Duration::from_secs(1),
            trace: None,
        }
    }

    #[test]
    fn each_of_many_tasks_is_proved_for_one_signer_and_mesh_and_not_by_its_neighbour() {
        let [key, other] = [1, 2].map(|secret| Keypair::from_secret(&[secret; 32]));
        let name = queue("", "q");
        let count = MAX_LEAVES + 3;
        let pending = (0..count).map(|id| *Signature::for_task(&name, &spec(id), "", 0, None));
        let mut all: Vec<_> = pending.collect();
        let weight = all[0].weight();
        assert_eq!(sign_all(&mut Vec::from_iter(&mut all), &MESH, &key).len(), 2);
        for (id, signature) in all.iter().enumerate() {
            let proves = |id, signer: &Keypair, mesh| {
                let root = signature.root(signature.leaf_of_task(&name, &spec(id), "", 0));
                signature.is_by(&signer.node_id(), &mesh, &root.unwrap())
            };
            assert!(proves(id, &key, MESH));
            assert!(!proves(id ^ 1, &key, MESH) && !proves(id, &other, MESH));
            assert!(!proves(id, &key, MeshId([2; 32])));
            assert!(signature.is_bounded() && encode(signature).len() <= signature.weight());
            assert!(signature.weight() <= weight);
        }
    }

    #[test]
    fn all_that_decides_what_runs_changes_the_leaf() {
        let leaf = |name: &Name, spec: &TaskSpec, agent, priority, file| {
            Signature::for_task(name, spec, agent, priority, file).unsigned_leaf.unwrap()
        };
        let name = queue("", "q");
        let specs = [
            spec(0),
            spec(1),
            TaskSpec { body: "c".into(), ..spec(0) },
            TaskSpec { body: Payload::File("b".into()), ..spec(0) },
            TaskSpec { after: Vec::new(), ..spec(0) },
            TaskSpec { max_attempts: 2, ..spec(0) },
            TaskSpec { limit: Duration::from_secs(2), ..spec(0) },
            TaskSpec { trace: Some(TraceContext::sampled([7; 24]).into()), ..spec(0) },
        ];
        let mut leaves: Vec<_> = specs.iter().map(|it| leaf(&name, it, "", 0, None)).collect();
        leaves.extend([
            leaf(&queue("eu", "q"), &spec(0), "", 0, None),
            leaf(&queue("", "r"), &spec(0), "", 0, None),
            leaf(&name, &spec(0), "agent", 0, None),
            leaf(&name, &spec(0), "", 1, None),
            leaf(&name, &spec(0), "", 0, Some([1; 32])),
        ]);
        assert_eq!(std::collections::BTreeSet::from_iter(&leaves).len(), leaves.len());
    }
}
