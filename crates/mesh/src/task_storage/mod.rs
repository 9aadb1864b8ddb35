//! What a node stores for tasks outside the Raft log (ADR 0085): the output of running attempts in
//! memory, and long bodies, results and logs on disk. This module is the garbage collector for the
//! latter: it deletes a blob when no task refers to it any more.

pub(crate) mod live;

use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_base::future::BoxFuture;
use knhk_mesh_core::identity::Scope;
use tokio::time::sleep;

use crate::blobs::Blobs;
use crate::leaders::Context;
use crate::protocol::files::Content;
use crate::protocol::tasks::fingerprint;
use crate::protocol::{Name, typed};

const COLLECT_EVERY: Duration = Duration::from_secs(5);
/// The most blobs in one query to the leader.
const PAGE: usize = 2_048;

/// Runs until the node stops. A node without such blobs sends no queries.
pub(crate) async fn run(blobs: Arc<Blobs>, leaders: Arc<Context>) -> Option<()> {
    let store = blobs.store.clone()?;
    loop {
        while !Scope::ALL.into_iter().any(|scope| store.has_task_contents(scope)) {
            blobs.task_content_added.notified().await;
        }
        collect_all(&blobs, &leaders).await;
        blobs.replicate_task_contents().await.ok()?;
        blobs.task_rounds.send_replace(());
        sleep(COLLECT_EVERY).await;
    }
}

/// Deletes the unused blobs now. If the leaders do not answer, all are kept.
pub(crate) fn collect_all<'a>(blobs: &'a Blobs, leaders: &'a Context) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        for scope in Scope::ALL {
            collect(blobs, leaders, scope).await;
        }
    })
}

async fn collect(blobs: &Blobs, leaders: &Context, scope: Scope) -> Option<()> {
    if !blobs.store.as_ref()?.has_task_contents(scope) {
        return None;
    }
    let region = Name { region: leaders.region_of(scope).into(), text: String::new() };
    let ask = async |contents: &[Content]| {
        let question =
            typed::in_use(contents.iter().map(|content| fingerprint(&content.hash)).collect());
        let reply = leaders.task_query(&region, question).await.ok();
        reply.filter(|(answers, _)| answers.len() == contents.len())
    };
    let (_, digest) = ask(&[]).await?;
    let (candidates, mut answers) = (blobs.task_candidates(scope, digest), Vec::new());
    for page in candidates.contents.chunks(PAGE) {
        let (are_in_use, digest) = ask(page).await?;
        answers.extend(are_in_use.into_iter().map(|is_in_use| (is_in_use, digest)));
    }
    blobs.remove_unused(candidates, answers).await;
    Some(())
}
