//! A copy of a log is whole only with the long bodies and results of its tasks (ADR 0085). Each
//! voter and learner lists those that it lacks, and the leader asks whether it has got them.
//!
//! ```text
//!   own table ─► find_missing ─► task_storage fetches them
//!                     └─► HasContents ─► confirm_copies ─► announcement ─► `status`
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_table::Shared;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use super::members::is_outdated;
use super::voter::Voter;
use super::{Context, Leaders, lock};
use crate::fs::blocking;
use crate::protocol::attempts::Fingerprint;
use crate::protocol::files::Content;
use crate::protocol::tasks::{Payload, fingerprint};
use crate::protocol::{Answer, NodeKey, VoterId, content_of, typed};
use crate::storage::blob_store::BlobStore;

/// The shortest time between two scans of the tasks. A scan gets at most a twentieth of the time.
const SCAN_EVERY: Duration = Duration::from_millis(200);
const PAUSE_PER_SCAN: u32 = 20;
/// The shortest time between two questions to a copy.
const CONFIRM_EVERY: Duration = Duration::from_secs(1);
/// For how long a copy may fetch before it answers.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// The contents that a node lacks of the table of one scope.
#[derive(Default)]
pub(crate) struct Missing {
    /// The index of the entry up to which the tasks were scanned.
    applied: u64,
    /// Each with the node that has stored it.
    pub(crate) contents: BTreeMap<Content, NodeId>,
    /// Those that nobody has sent when they were last asked for.
    pub(crate) failed: BTreeSet<Content>,
}

impl Missing {
    pub(super) fn is_stuck(&self) -> bool {
        self.failed.iter().any(|content| self.contents.contains_key(content))
    }
}

fn missing_in(
    tasks: &Shared,
    (own_region, store): (&str, Option<&BlobStore>),
) -> BTreeMap<Content, NodeId> {
    let mut missing = BTreeMap::new();
    for (name, tasks) in tasks {
        let scope = match &name.region[..] {
            "" => Scope::Mesh,
            region if region == own_region => Scope::Region,
            _ => continue,
        };
        for task in tasks {
            let worker = task.holder.as_ref().map(|holder| holder.node);
            for (payload, by) in
                [(Some(&task.spec.body), task.author()), (task.result.as_ref(), worker)]
            {
                let Some(stored) = payload.and_then(Payload::stored) else { continue };
                let content = content_of(&stored, scope);
                if store.is_none_or(|store| !store.is_whole(&content)) {
                    missing.insert(content, by.map_or(stored.node, NodeId));
                }
            }
        }
    }
    missing
}

/// Keeps the list of the missing contents up to date, until the voter stops.
pub(super) async fn find_missing(voter: Arc<Voter>) -> Option<()> {
    let context = &voter.context;
    let list = &context.missing[voter.log.owner.group.scope() as usize];
    let (mut metrics, mut scanned) = (voter.raft.metrics(), None);
    loop {
        let began = Instant::now();
        metrics.mark_unchanged();
        let (applied, tasks) = {
            let state = voter.log.state();
            let digest = state.table.tasks.contents_digest();
            let has_changed = std::mem::replace(&mut scanned, digest) != digest;
            (state.last_applied(), has_changed.then(|| state.table.tasks.share()))
        };
        let mut found = None;
        if let Some(tasks) = tasks {
            let (region, store) = (context.node.region.clone(), context.store());
            found = Some(blocking(move || missing_in(&tasks, (&region, store.as_deref()))).await);
        }
        list.send_modify(|missing| {
            missing.applied = applied.map_or(0, |last| last.index);
            missing.contents = found.unwrap_or_else(|| std::mem::take(&mut missing.contents));
        });
        sleep(SCAN_EVERY.max(PAUSE_PER_SCAN * began.elapsed())).await;
        metrics.changed().await.ok()?;
    }
}

/// While this voter leads, finds out which other voters and learners have all contents.
pub(super) async fn confirm_copies(voter: Arc<Voter>) -> Option<()> {
    let (mut metrics, mut in_sync) = (voter.raft.metrics(), voter.learners.in_sync.subscribe());
    let mut confirmed = None;
    loop {
        let (leads, members) = (metrics.borrow_and_update().state.is_leader(), voter.members());
        let mut others = voter.seats();
        let learners = in_sync.borrow_and_update().clone().into_iter();
        others.extend(learners.filter_map(|id| Some((id, *members.membership().get_node(&id)?))));
        others.retain(|id, _| leads && *id != voter.log.owner.id);
        let digest = voter.log.state().table.tasks.contents_digest();
        let wanted = Some((digest, others.clone()));
        if confirmed != wanted {
            let asked = others.into_iter().map(|(id, node)| {
                let voter = Arc::clone(&voter);
                async move { (id, digest.is_none() || voter.has_contents(id, node).await) }
            });
            let answers = JoinSet::from_iter(asked).join_all().await;
            confirmed = wanted.filter(|_| answers.iter().all(|(_, is_whole)| *is_whole));
            *lock(&voter.learners.has_contents) = answers.into_iter().collect();
        }
        // A learner that leaves the set is asked again when it returns.
        tokio::select! {
            biased;
            Ok(()) = in_sync.changed() => confirmed = None,
            () = async {
                sleep(CONFIRM_EVERY).await;
                if confirmed.is_some() && metrics.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            } => {}
        }
    }
}

impl Voter {
    /// Whether the copy `id` confirms that it has all contents.
    async fn has_contents(&self, id: VoterId, node: NodeKey) -> bool {
        let context = &self.context;
        // An older release cannot be asked. It gets the contents when they are stored.
        if context.handle.read(move |view| is_outdated(view.node, node, 4)).await == Some(true) {
            return true;
        }
        let applied = self.log.state().last_applied().map_or(0, |last| last.index);
        let limit = ANSWER_WITHIN + 3 * context.settings.failover;
        context.handle.ask(node, typed::has_contents(id, applied), limit).await.is_ok()
    }
}

impl Context {
    pub(super) fn store(&self) -> Option<Arc<BlobStore>> {
        self.store.get()?.upgrade()
    }

    /// The other nodes that have each acknowledged change of `scope`, if its group has one voter.
    pub(crate) fn copies_in_sync(&self, scope: Scope) -> Vec<NodeId> {
        let Some(known) = self.deciding(self.region_of(scope)) else { return Vec::new() };
        let [(_, voter)] = known.voters[..] else { return Vec::new() };
        let all = known.trailer.learners.in_sync.into_iter().chain([voter]);
        all.filter(|node| *node != self.me).map(NodeId).collect()
    }
}

impl Leaders {
    /// Waits a moment for the contents that the log `id` needs up to the entry `applied`.
    pub(crate) async fn on_has_contents(&self, id: VoterId, applied: u64) -> Option<Answer> {
        let scope = self.find_voter(|owner| owner.id == id)?.log.owner.group.scope();
        let mut list = self.context.missing[scope as usize].subscribe();
        let deadline = Instant::now() + ANSWER_WITHIN;
        let scanned = list.wait_for(|missing| missing.applied >= applied);
        let keys =
            |missing: watch::Ref<'_, Missing>| Vec::from_iter(missing.contents.keys().copied());
        let mut wanted = timeout_at(deadline, scanned).await.ok()?.map(keys).ok()?;
        let fetched = list.wait_for(|missing| {
            wanted.retain(|content| missing.contents.contains_key(content));
            wanted.is_empty()
        });
        timeout_at(deadline, fetched).await.ok()?.ok().map(|_| Answer::Yes)
    }

    /// Whether a copy of the tasks on this node may need `content`. The leader does not know it if
    /// that copy is not merged yet.
    pub(crate) fn needs_content(&self, content: &Content) -> bool {
        let (region, hash): (_, Fingerprint) =
            (self.context.region_of(content.scope), fingerprint(&content.hash));
        Scope::ALL.into_iter().any(|scope| {
            // A log that is being replaced or does not run cannot be asked.
            let Ok(_tasks) = self.tasks[scope as usize].try_lock() else { return true };
            let in_log = |voter: Arc<Voter>| voter.log.state().table.tasks.uses(region, hash);
            self.log_fault(scope).is_some()
                || self.voter(scope).is_some_and(in_log)
                || self.superseded.copies(scope).iter().any(|it| it.table.tasks.uses(region, hash))
        })
    }
}
