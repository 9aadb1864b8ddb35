//! A copy of a log is whole only with the long bodies and results of its tasks (ADR 0085). Each
//! voter and learner lists those that it lacks, and the leader asks whether it has got them.
//!
//! ```text
//!   own table ─► find_missing ─► task_storage fetches them
//!                     └─► HasContents ─► confirm_copies ─► announcement ─► `status`
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_store::blob_store::BlobStore;
use knhk_mesh_table::Contents;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::voter::Voter;
use crate::context::Context;
use crate::fs::blocking;
use crate::protocol::files::Content;
use crate::protocol::tasks::{Payload, Task};
use crate::protocol::{NodeKey, VoterId, content_of, typed};
use crate::refusal::RefusalCause;

/// The shortest pause between two scans of the tasks.
const SCAN_EVERY: Duration = Duration::from_millis(200);
/// The pause after a scan is this many times as long as the scan.
const PAUSE_PER_SCAN: u32 = 20;
/// The limit of that pause, because a scan also seems long if the process or its disk has stalled.
/// Scans that really take over half a second get more than a twentieth of one thread.
const MAX_SCAN_PAUSE: Duration = Duration::from_secs(10);
/// The shortest time between two questions to a copy.
const CONFIRM_EVERY: Duration = Duration::from_secs(1);
/// For how long a copy may fetch before it answers.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

fn missing_in(
    tasks: impl Iterator<Item = (Arc<str>, Arc<Task>)>,
    in_table: &Contents,
    own_region: &str,
    store: Option<&BlobStore>,
) -> BTreeMap<Content, NodeId> {
    let mut missing = BTreeMap::new();
    for (region, task) in tasks {
        let scope = match &region[..] {
            "" => Scope::Mesh,
            region if region == own_region => Scope::Region,
            _ => continue,
        };
        let worker = task.holder.as_ref().map(|holder| holder.node);
        let checkpoint = task.details.checkpoint();
        for (payload, by) in [
            (Some(&task.spec.body), task.author()),
            (task.result.as_ref(), worker),
            (checkpoint.map(|it| &it.state), checkpoint.map(|it| it.by.node)),
        ] {
            let Some(stored) = payload.and_then(Payload::stored) else { continue };
            if in_table.contains(&region, &stored.hash) {
                continue;
            }

            let content = content_of(&stored, scope);
            if store.is_none_or(|store| !store.is_whole(&content)) {
                missing.insert(content, by.map_or(stored.node, NodeId));
            }
        }
    }
    missing
}

/// Keeps the list of the missing contents up to date, until the voter stops.
pub(crate) async fn find_missing(voter: Arc<Voter>) {
    let context = &voter.context;
    let list = &context.missing[voter.log.owner.group.scope() as usize];
    let mut metrics = voter.raft.metrics();
    let mut scanned = None;
    loop {
        let began = Instant::now();
        metrics.mark_unchanged();
        let (applied, tasks) = {
            let state = voter.log.state();
            // An import brings its contents after its tasks. Fetching them would make them files.
            let digest = if state.table.is_open { state.table.tasks.files_digest() } else { None };
            let has_changed = std::mem::replace(&mut scanned, digest) != digest;
            let tasks = &state.table.tasks;
            let scan = || (tasks.with_contents(), tasks.contents().clone());
            (state.last_applied(), has_changed.then(scan))
        };
        let mut found = None;
        if let Some((tasks, in_table)) = tasks {
            let region = context.node.region.clone();
            let store = context.store();
            let scan = move || missing_in(tasks, &in_table, &region, store.as_deref());
            found = Some(blocking(scan).await);
        }
        list.send_modify(|missing| {
            missing.applied = applied.map_or(0, |last| last.index);
            missing.contents = found.unwrap_or_else(|| std::mem::take(&mut missing.contents));
        });
        sleep((PAUSE_PER_SCAN * began.elapsed()).clamp(SCAN_EVERY, MAX_SCAN_PAUSE)).await;
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// While this voter leads, finds out which other voters and learners have all contents.
pub(crate) async fn confirm_copies(voter: Arc<Voter>) {
    let mut metrics = voter.raft.metrics();
    let mut in_sync = voter.learners.in_sync.subscribe();
    let mut confirmed = None;
    loop {
        let leads = metrics.borrow_and_update().state.is_leader();
        let members = voter.members();
        let mut others = voter.seats();
        let learners = in_sync.borrow_and_update().clone().into_iter();
        others.extend(learners.filter_map(|id| Some((id, *members.membership().get_node(&id)?))));
        others.retain(|id, _| leads && *id != voter.log.owner.id);
        let digest = voter.log.state().table.tasks.files_digest();
        let wanted = Some((digest, others.clone()));
        if confirmed != wanted {
            let asked = others.into_iter().map(|(id, node)| {
                let voter = Arc::clone(&voter);
                let applied = voter.log.state().last_applied().map_or(0, |last| last.index);
                async move {
                    (id, digest.is_none() || has_contents(&voter.context, id, node, applied).await)
                }
            });
            let answers = JoinSet::from_iter(asked).join_all().await;
            let are_whole = answers.iter().all(|(_, is_whole)| *is_whole);
            confirmed = if are_whole { wanted } else { None };
            *voter.learners.has_contents.lock() = answers.into_iter().collect();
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

/// Whether the copy `id` confirms that it has all contents that it knows of, and those up to the
/// entry `applied`.
pub async fn has_contents(context: &Context, id: VoterId, node: NodeKey, applied: u64) -> bool {
    let limit = ANSWER_WITHIN + 3 * context.settings.failover;
    context.handle.ask(node, typed::has_contents(id, applied), limit).await.is_ok()
}

/// Waits a moment for the contents that the log of `voter` needs: those of the entries that it has
/// applied, and of all up to the entry `applied`.
pub(crate) async fn until_fetched(voter: &Voter, applied: u64) -> Result<(), RefusalCause> {
    let applied = applied.max(voter.log.state().last_applied().map_or(0, |last| last.index));
    let mut list = voter.context.missing[voter.log.owner.group.scope() as usize].subscribe();
    let fetched = async {
        let scanned = list.wait_for(|missing| missing.applied >= applied).await;
        let mut wanted = scanned.map(|missing| Vec::from_iter(missing.contents.keys().copied()))?;
        let has_all = list.wait_for(|missing| {
            wanted.retain(|content| missing.contents.contains_key(content));
            wanted.is_empty()
        });
        has_all.await.map(drop)
    };
    match timeout(ANSWER_WITHIN, fetched).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) => Err(RefusalCause::Stopped),
        Err(_) => Err(RefusalCause::ContentsMissing),
    }
}
