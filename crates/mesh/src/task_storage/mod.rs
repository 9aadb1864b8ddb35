//! What a node stores for tasks outside the Raft log (ADR 0085): the output of running attempts in
//! memory, and long bodies, results and logs on disk. Voters and learners fetch the bodies and
//! results that they lack, and every node deletes a blob when no task refers to it any more.

pub(crate) mod live;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use knhk_mesh_base::future::BoxFuture;
use knhk_mesh_core::identity::Scope;
use knhk_mesh_leaders::Leaders;
use knhk_mesh_leaders::context::{Context, MissingContents};
use knhk_mesh_leaders::protocol::tasks::fingerprint;
use knhk_mesh_leaders::protocol::{ClaimError, Name, typed};
use knhk_mesh_node::protocol::files::Content;
use tokio::time::{Instant, sleep, sleep_until};

use crate::blobs::Blobs;
use crate::dropped::Dropped;

const COLLECT_EVERY: Duration = Duration::from_secs(5);
/// The most blobs in one query to the leader.
const PAGE: usize = 2_048;
/// How many missing contents are fetched at once.
const FETCHED_AT_ONCE: usize = 4;
/// The pause after a content could not be fetched. It doubles while that lasts.
const FIRST_RETRY: Duration = Duration::from_secs(1);
const LAST_RETRY: Duration = Duration::from_secs(30);

/// Runs until the node stops. A node without such blobs sends no queries.
pub(crate) async fn run(blobs: Arc<Blobs>, leaders: Arc<Leaders>) {
    let Some(store) = blobs.store.clone() else { return };
    let mut restored = leaders.context.restored_contents.subscribe();
    loop {
        while !Scope::ALL.into_iter().any(|scope| store.has_task_contents(scope)) {
            tokio::select! {
                biased;
                () = blobs.task_content_added.notified() => {}
                // The end of a restore may have stored some.
                Ok(()) = restored.changed() => {}
            }
        }
        collect_all(&blobs, &leaders).await;
        if blobs.replicate_task_contents().await.is_err() {
            return;
        }
        sleep(COLLECT_EVERY).await;
    }
}

/// Fetches the contents that this node lacks as a voter or learner of `scope`, until it stops.
pub(crate) async fn fetch_missing(blobs: Arc<Blobs>, context: Arc<Context>, scope: Scope) {
    if blobs.store.is_none() {
        return;
    }
    let list = &context.missing[scope as usize];
    let mut changes = list.subscribe();
    let mut pause = FIRST_RETRY;
    // Those that nobody has sent are tried after a pause, and do not hold up new ones.
    let mut failed = BTreeSet::new();
    let mut retry_at = Instant::now();
    loop {
        let has_new =
            |it: &MissingContents| it.contents.keys().any(|content| !failed.contains(content));
        tokio::select! {
            found = changes.wait_for(has_new) => if found.is_err() {
                return;
            },
            () = sleep_until(retry_at), if !failed.is_empty() => {}
        }
        if Instant::now() >= retry_at {
            pause = if failed.is_empty() { FIRST_RETRY } else { LAST_RETRY.min(2 * pause) };
            failed.clear();
        }
        let mut wanted = list.borrow().contents.clone();
        wanted.retain(|content, _| !failed.contains(content));
        let fetch = async |(content, owner)| {
            let is_wanted = list.borrow().contents.contains_key(&content);
            let is_here =
                !is_wanted || blobs.fetch_task_content(content, owner).await == Some(true);
            list.send_if_modified(|it| is_here && it.contents.remove(&content).is_some());
            (!is_here).then_some(content)
        };
        let results = stream::iter(wanted).map(&fetch).buffer_unordered(FETCHED_AT_ONCE);
        let results: Vec<_> = results.collect().await;
        let had_failures = !failed.is_empty();
        failed.extend(results.into_iter().flatten());
        list.send_modify(|it| it.failed.clone_from(&failed));
        if !had_failures {
            retry_at = Instant::now() + pause;
        }
    }
}

/// Deletes the unused blobs now. If the voters do not answer, all are kept.
pub(crate) fn collect_all<'a>(blobs: &'a Blobs, leaders: &'a Leaders) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        for scope in Scope::ALL {
            collect(blobs, leaders, scope).await.or_debug("unused contents of tasks are kept");
        }
    })
}

async fn collect(blobs: &Blobs, leaders: &Leaders, scope: Scope) -> Result<(), ClaimError> {
    if !blobs.store.as_ref().is_some_and(|store| store.has_task_contents(scope)) {
        return Ok(());
    }
    let region = Name { region: leaders.context.region_of(scope).into(), text: String::new() };
    let ask = async |contents: &[Content]| {
        let question =
            typed::in_use(contents.iter().map(|content| fingerprint(&content.hash)).collect());
        let reply = leaders.client.task_query(&region, question).await?;
        if reply.are_used.len() == contents.len() {
            Ok(reply)
        } else {
            Err(ClaimError::Unavailable)
        }
    };
    let merges = leaders.voters.superseded().merged_copies();
    let digest = ask(&[]).await?.digest;
    let mut candidates = blobs.task_candidates(scope, digest);
    let mut answers = Vec::new();
    for page in candidates.contents.chunks(PAGE) {
        let reply = ask(page).await?;
        answers.extend(reply.are_used.into_iter().map(|is_in_use| (is_in_use, reply.digest)));
    }
    candidates.protect_unused(&answers, |content| leaders.voters.needs_content(content));
    // The answers may be from before the merge of a copy that is gone now.
    if merges == leaders.voters.superseded().merged_copies() {
        blobs.remove_unused(candidates, answers).await;
    }
    Ok(())
}
