//! Where the payloads in `restored.contents` go (ADR 0163).
//!
//! ```text
//!   a recovery from the backup, or its merge ──> the table, as far as its quota has room
//!   at the end, what tasks still use and the table lacks ──> files
//! ```
//!
//! Until then, the node serves them from that file.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_core::identity::Scope;
use knhk_mesh_node::protocol::scope_of_region;
use knhk_mesh_store::blob_store::{BlobBatch, BlobStore};
use knhk_mesh_store::restored_contents::{MAX_BYTES, RestoredContents};
use knhk_mesh_table::Table;

use crate::client::Client;
use crate::dropped::Dropped;
use crate::fs::blocking;
use crate::group::voters::Voters;
use crate::protocol::attachments::MAX_ATTACHED;
use crate::protocol::files::Content;
use crate::protocol::quotas::Size;
use crate::protocol::settings::Settings;
use crate::protocol::tasks::{Part, Task, fingerprint};
use crate::protocol::{ClaimError, Name, PAGE, StoredName, content_of, typed};

const _: () = assert!(MAX_BYTES == MAX_ATTACHED as u64);

/// The pause after the voters have not answered.
const RETRY: Duration = Duration::from_secs(1);

/// Stores the payloads of `parts` in a table that was just opened with them. Blocks on the disk.
pub(super) fn store_in_table(
    contents: &RestoredContents,
    parts: impl Iterator<Item = io::Result<Part>>,
    table: &mut Table,
) -> io::Result<()> {
    for part in parts {
        let part = part?;
        let scope = scope_of_region(&part.queue.region);
        table.tasks.add_contents_of(&part, |name| contents.get(&content_of(name, scope)))?;
    }
    Ok(())
}

/// Attaches payloads to the tasks of a merge. The leader declines none, so this keeps to the quota
/// of the backup's own table.
pub(super) struct Attacher {
    contents: Option<Arc<RestoredContents>>,
    attached: BTreeSet<Content>,
    free_bytes: u64,
}

impl Attacher {
    /// `settings` are those of one region in the backup.
    pub(super) fn new(contents: Option<Arc<RestoredContents>>, settings: &[Settings]) -> Self {
        let budget = settings.iter().find_map(|settings| settings.budget.value);
        let free_bytes = budget.unwrap_or(Size::DEFAULT_BUDGET).content_bytes();
        Attacher { contents, attached: BTreeSet::new(), free_bytes }
    }

    /// Blocks on the disk.
    pub(super) fn attach_to(&mut self, part: &mut Part) -> io::Result<()> {
        let Some(contents) = &self.contents else { return Ok(()) };
        let scope = scope_of_region(&part.queue.region);
        for payload in part.tasks.iter_mut().flat_map(Task::payloads_mut) {
            let Some(name) = payload.stored().filter(StoredName::fits_log) else { continue };
            let content = content_of(&name, scope);
            let added_bytes = if self.attached.contains(&content) { 0 } else { content.size };
            if added_bytes <= self.free_bytes
                && let Some(bytes) = contents.get(&content)?
            {
                self.free_bytes -= added_bytes;
                self.attached.insert(content);
                payload.attach(bytes);
            }
        }
        Ok(())
    }
}

/// Stores the payloads as files that tasks use and no table has, and deletes `restored.contents`.
/// After a failure that file stays, and the next start tries again.
pub(super) async fn store_rest_as_files(voters: &Voters, client: &Client) {
    let context = voters.context();
    let Some(contents) = context.restored_contents() else { return };
    let mut wanted = Vec::new();
    for scope in Scope::ALL {
        let names = Vec::from_iter(contents.names().filter(|content| content.scope == scope));
        for page in names.chunks(PAGE) {
            let Some(lacking) = until_answered(voters, client, scope, page).await else { return };
            wanted.extend(lacking);
            // The own table answers without a wait.
            tokio::task::yield_now().await;
        }
    }

    let Some(store) = context.store() else { return };
    let stored = blocking(move || {
        store_as_files(&contents, &wanted, store)?;
        contents.delete()
    });
    if stored.await.or_warn("the payloads of the backup stay in `restored.contents`").is_some() {
        context.restored_contents.send_replace(None);
    }
}

fn store_as_files(
    contents: &RestoredContents,
    wanted: &[Content],
    store: Arc<BlobStore>,
) -> io::Result<()> {
    let mut batch = BlobBatch::new(store);
    for content in wanted {
        if let Some(bytes) = contents.get(content)? {
            batch.push(*content, &bytes).map_err(io::Error::other)?;
        }
    }
    batch.finish().map_err(io::Error::other)
}

/// Repeats [`needed_as_files`] while the voters do not answer; `None` if the node has stopped.
async fn until_answered(
    voters: &Voters,
    client: &Client,
    scope: Scope,
    page: &[Content],
) -> Option<Vec<Content>> {
    loop {
        match needed_as_files(voters, client, scope, page).await {
            Ok(needed) => return Some(needed),
            Err(ClaimError::Stopped(_)) => return None,
            Err(error) if error.is_transient() => client.pause_before_retry(RETRY).await,
            // This node may not ask, so it keeps them all.
            Err(_) => return Some(page.into()),
        }
    }
}

/// Those of `page` that a task uses, and that the table of the group lacks.
async fn needed_as_files(
    voters: &Voters,
    client: &Client,
    scope: Scope,
    page: &[Content],
) -> Result<Vec<Content>, ClaimError> {
    let region = voters.context().region_of(scope);
    let mut page = page.to_vec();
    remove_those_in_own_table(voters, region, &mut page);
    if page.is_empty() {
        return Ok(page);
    }

    // The copies come first: one that is merged meanwhile is then in the leader's answer.
    let in_copies = Vec::from_iter(page.iter().map(|content| voters.needs_content(content)));
    let name = Name { region: region.into(), text: String::new() };
    let query = typed::in_use(page.iter().map(|content| fingerprint(&content.hash)).collect());
    let in_group = client.task_query(&name, query).await?.are_used;
    let mut used = Vec::new();
    for (position, content) in page.into_iter().enumerate() {
        if in_copies[position] || in_group.get(position) != Some(&false) {
            used.push(content);
        }
    }

    let mut needed = Vec::new();
    let mut rest = &used[..];
    while !rest.is_empty() {
        let query = typed::contents(rest.iter().map(|it| fingerprint(&it.hash)).collect());
        let answer = client.task_query(&name, query).await?;

        // An answer ends where it would become too long.
        let answered;
        (answered, rest) = rest.split_at(answer.len().clamp(1, rest.len()));
        for (position, content) in answered.iter().enumerate() {
            let bytes = answer.get(position).and_then(Option::as_ref);
            if bytes.is_none_or(|bytes| blake3::hash(&bytes.0) != content.hash) {
                needed.push(*content);
            }
        }
    }
    Ok(needed)
}

/// A voter or learner of the group need not download its contents to see that the group has them.
fn remove_those_in_own_table(voters: &Voters, region: &str, page: &mut Vec<Content>) {
    let Some(deciding) = voters.context().announcements.deciding(region) else { return };
    let Some(voter) = voters.voter(deciding.group.scope()) else { return };
    if voter.log.owner.group == deciding.group {
        let state = voter.log.state();
        page.retain(|content| !state.table.tasks.contents().contains(region, &content.hash));
    }
}
