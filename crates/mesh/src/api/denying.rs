//! Denying a member, and collecting what its denial keeps (ADR 0170).

use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_base::future::BoxFuture;
use knhk_mesh_core::crdt::keep_list::KeepList;
use knhk_mesh_core::identity::{Keypair, NodeId, Scope, Signer as _};
use knhk_mesh_core::membership::Presence;
use knhk_mesh_core::node::Node;
use knhk_mesh_core::position;
use knhk_mesh_node::node_task::NodeView;
use tokio::time::timeout;

use super::Mesh;
use crate::admission::{AdmissionError, Denial};

/// The members of that region that are tried.
const MAX_ASKED: usize = 3;
/// The most members that are asked for records of the node which this one lacks.
const MAX_SOURCES: usize = 16;
/// How long such a member may take for its first answer, and how long all of that may take.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(5);
const FETCH_TIMEOUT: Duration = Duration::from_secs(25);

/// What [`Mesh::deny_with_key`] has done.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct DenialOutcome {
    /// False if the denial was in force already.
    pub is_new: bool,
    /// Whether what is kept shows again only when all members run release 0.1.7 or a later one.
    /// This node holds it until then.
    pub is_postponed: bool,
    /// Whether results are not kept, because no leader has answered and this node has no copy of
    /// the tasks.
    pub lacks_results: bool,
    /// Whether records that only other members hold are not kept, because none has sent them.
    pub may_lack_records: bool,
    /// The region of the denied node, if that is another one and none of its members has answered.
    /// What the node did in the scope of that region is not kept.
    pub unreached_region: Option<String>,
}

/// Whom a denial asks about the region of its node.
struct OtherRegion {
    name: String,
    /// Those that run, the best first.
    members: Vec<NodeId>,
}

/// # Denying
///
/// A denial for ever keeps the records, done tasks and results of the node that the denying node
/// holds, after it has compared them with other members. Nothing else of it counts, and its
/// unfinished tasks, unread messages and claims go.
/// If the node is [frozen](Mesh::freeze), the denial deletes everything.
///
/// Without the feature `queues`, a denial keeps no results, and nothing in the scope of another
/// region. So in a mesh with voters, [`Mesh::deny`] refuses: deny at a node that has the feature.
/// If there is none, [`Mesh::deny_with_key`] denies, and its [`DenialOutcome`] names the loss.
impl Mesh {
    /// Denies a node for ever, or deletes its records up to an incarnation. Returns when the denial
    /// is on this node's disk, with false if it was known. Also call [`Mesh::end_invitations`] if
    /// that node has seen one.
    ///
    /// What is kept has to be signed too. So if the operator's key has signed the denial and this
    /// node lacks that key, use [`Mesh::deny_with_key`]: here, such a denial keeps nothing.
    ///
    /// # Errors
    /// [`AdmissionError`]; nobody was denied.
    pub async fn deny(&self, denial: Denial) -> Result<bool, AdmissionError> {
        // This call could not report the loss, and no later denial would undo it.
        if self.inner.queues.cannot_read_work().await {
            let signed = denial.clone();
            let keeps_work = self.handle().read(move |view| {
                view.check_denial(&signed)?;
                let has_key = key_for_list(view, &signed, None).is_some();
                // The denial of a frozen node keeps nothing anyway.
                let keeps =
                    needs_list(view.node, &signed.node) && !view.node.is_frozen(&signed.node);
                Ok::<_, AdmissionError>(has_key && keeps)
            });
            if keeps_work.await.ok_or(AdmissionError::Stopped)?? {
                return Err(AdmissionError::NeedsQueues);
            }
        }

        Ok(self.deny_with_key(denial, None).await?.is_new)
    }

    /// Like [`Mesh::deny`], with the `operator`'s key for a denial that it has signed.
    ///
    /// # Errors
    /// [`AdmissionError`]; nobody was denied.
    pub fn deny_with_key(
        &self,
        denial: Denial,
        operator: Option<Keypair>,
    ) -> BoxFuture<'_, Result<DenialOutcome, AdmissionError>> {
        Box::pin(async move {
            let node = denial.node;
            let signed = denial.clone();
            let planned = self.handle().read(move |view| {
                view.check_denial(&signed)?;
                let key = key_for_list(view, &signed, operator);
                Ok::<_, AdmissionError>((key, needs_list(view.node, &node)))
            });
            let (key, needs_list) = planned.await.ok_or(AdmissionError::Stopped)??;

            let mut outcome = DenialOutcome::default();
            let Some(key) = key else {
                outcome.is_new = self.handle().deny(denial, None).await?;
                return Ok(outcome);
            };

            // The node task adds the own frames as it denies, so that none is replaced in between.
            let mut list = KeepList::default();
            if needs_list {
                let (has_records, has_results) =
                    tokio::join!(self.fetch_held_by_others(node), self.add_work(node, &mut list));
                outcome.may_lack_records = !has_records;
                outcome.lacks_results = !has_results;
                outcome.unreached_region = self.add_other_region(node, &mut list).await;
            }
            outcome.is_new = self.handle().deny(denial, Some((key, list))).await?;

            let is_postponed = self.handle().read(move |view| {
                view.node.is_keeping_postponed(&node) && !view.node.is_frozen(&node)
            });
            outcome.is_postponed = is_postponed.await == Some(true);
            Ok(outcome)
        })
    }

    /// Gets the records of `node` that other members hold, because this node may have slept.
    /// Returns false if none has sent them, although one should have answered.
    async fn fetch_held_by_others(&self, node: NodeId) -> bool {
        let planned = self.handle().read(move |view| sources(view.node, &node));
        let Some(Sources { all, near, is_needed }) = planned.await else { return false };

        let handle = self.handle();
        let both = async {
            tokio::join!(
                handle.fetch_from_any(node, Scope::Mesh, &all, SOURCE_TIMEOUT),
                handle.fetch_from_any(node, Scope::Region, &near, SOURCE_TIMEOUT)
            )
        };
        match timeout(FETCH_TIMEOUT, both).await {
            Ok((of_mesh, _)) => of_mesh == Some(true) || !is_needed,
            Err(_) => false,
        }
    }

    /// Adds the done tasks and the results of `node`. Returns whether all could be read.
    async fn add_work(&self, node: NodeId, list: &mut KeepList) -> bool {
        let ((mesh, has_mesh), (region, has_region)) = tokio::join!(
            self.inner.queues.read_work_of(node, Scope::Mesh),
            self.inner.queues.read_work_of(node, Scope::Region)
        );
        list.work.extend(mesh.into_iter().chain(region));

        // A node of another region has no results in this one.
        let is_near = self.handle().read(move |view| {
            view.node.member(&node).is_none_or(|it| it.region == view.node.settings().region)
        });
        has_mesh && (has_region || is_near.await == Some(false))
    }

    /// If `node` is in another region, adds what a member there holds of it. Returns the name of
    /// the region if none answers.
    async fn add_other_region(&self, node: NodeId, list: &mut KeepList) -> Option<String> {
        let region = self.handle().read(move |view| other_region(view.node, &node)).await??;
        for &member in region.members.iter().take(MAX_ASKED) {
            // Two members may hold the two sides of a fork, so the frames of only one are kept.
            let (held, is_complete) = self.inner.queues.ask_for_held(member, node).await;
            if is_complete || !held.is_empty() {
                list.frames.extend(held.frames);
                list.work.extend(held.work);
                return if is_complete { None } else { Some(region.name) };
            }
        }
        Some(region.name)
    }
}

/// The key that has signed `denial`, if that may get a keep list and this node has the key.
fn key_for_list(
    view: &NodeView<'_>,
    denial: &Denial,
    operator: Option<Keypair>,
) -> Option<Arc<Keypair>> {
    if !denial.is_exclusion() || denial.list_root().is_some() {
        return None;
    }

    let trust = view.trust();
    let signer = denial.signer().or(view.node.settings().genesis.admission_key)?;
    let keys = [operator.map(Arc::new), trust.operator.clone(), Some(Arc::clone(&trust.keypair))];
    keys.into_iter().flatten().find(|key| key.node_id() == signer)
}

/// Whether a denial of `node` may keep something that no earlier one has decided about.
fn needs_list(own: &Node, node: &NodeId) -> bool {
    own.awaits_keep_list(node) || (own.member(node).is_some() && !own.is_excluded(node))
}

/// The members that may hold records of a node which this one lacks.
struct Sources {
    all: Vec<NodeId>,
    /// Those in this region, if the node is in it too.
    near: Vec<NodeId>,
    /// Whether one of them has to answer. Laptops may sleep while an always-on machine denies.
    is_needed: bool,
}

fn sources(own: &Node, node: &NodeId) -> Sources {
    let mut all = Vec::new();
    for (id, announced) in own.announced_by_members() {
        let pass = own.verified_pass(&id);
        let is_invited = pass.is_some_and(|pass| pass.inviters().any(|inviter| inviter == *node));
        let should_run = own.presence(&id) == Some(Presence::Running) || own.is_always_on(&id);

        // A member of the last release would refuse the comparison.
        if id != *node
            && announced.protocol >= position::VERSION
            && should_run
            && !is_invited
            && !own.is_excluded(&id)
            && !own.is_ephemeral(&id)
        {
            all.push(id);
        }
    }
    all.sort_by_key(|id| (!own.is_always_on(id), own.peer(id).is_none(), *id));
    all.truncate(MAX_SOURCES);

    let is_always_on = own.is_always_on(&own.id());
    let is_needed = all.iter().any(|id| !is_always_on || own.is_always_on(id));

    let is_near = |id: &NodeId| own.member(id).is_some_and(|it| it.region == own.settings().region);
    let mut near = all.clone();
    near.retain(|id| is_near(id) && is_near(node));
    Sources { all, near, is_needed }
}

/// The region of `node`, if this node is outside it and it has further members.
fn other_region(own: &Node, node: &NodeId) -> Option<OtherRegion> {
    let name = own.member(node)?.region;
    if name == own.settings().region {
        return None;
    }

    let mut members = Vec::new();
    for id in own.store(Scope::Mesh).authors() {
        if id != node
            && own.member(id).is_some_and(|member| member.region == name)
            && own.presence(id).is_some_and(|presence| presence != Presence::Gone)
        {
            members.push(*id);
        }
    }
    if members.is_empty() {
        return None;
    }

    // The answer decides what counts, so it has to come from a member that could write the same,
    // and that the thief has not invited.
    members.retain(|id| {
        let pass = own.verified_pass(id);
        own.peer(id).is_some()
            && own.presence(id) == Some(Presence::Running)
            && !own.is_limited(id)
            && !pass.is_some_and(|pass| pass.inviters().any(|inviter| inviter == *node))
    });
    // A member without queues cannot answer.
    members.retain(|id| !own.lacks_queues(id));
    members.sort_by_key(|id| (!own.is_admin(id), !own.is_always_on(id), own.is_ephemeral(id), *id));
    Some(OtherRegion { name, members })
}
