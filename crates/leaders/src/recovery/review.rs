//! Merges the superseded copies of this node into their group, and deletes them once that has a
//! second copy.

use std::collections::BTreeSet;
use std::time::Duration;

use knhk_mesh_base::simulation::{self, Rare};
use knhk_mesh_core::identity::Scope;
use tokio::time::timeout;

use super::table_transfer::free_blocks;
use crate::client::Client;
use crate::dropped::Dropped;
use crate::group::voters::Voters;
use crate::merge::sending::merge_table;
use crate::merge::superseded::{BACKUP_SLOT, SLOTS, Saved, regions_in, terms_of};
use crate::merge::unmerged::Items;
use crate::protocol::ClaimError;
use crate::protocol::copies::ShortGroupId;
use crate::protocol::merge::MergeTerms;
use crate::raft::log_copy::LogCopy;

/// How often a merge is tried again while no leader answers, and the list is looked for.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Merges and deletes the superseded copies, and ends the problem when its file is gone.
pub(crate) async fn review_superseded(voters: &Voters, client: &Client) {
    let unmerged = &voters.superseded().unmerged;
    loop {
        for scope in Scope::ALL {
            for slot in 0..SLOTS {
                review_slot(voters, client, scope, slot).await;
            }
        }
        let has_list = unmerged.review().await;
        if voters.superseded().is_empty() && !has_list {
            unmerged.changed.notified().await;
        } else {
            // Both outcomes lead to the next check.
            let _ = timeout(CHECK_EVERY, unmerged.changed.notified()).await;
        }
    }
}

/// Why a copy is not merged yet.
#[derive(Debug, thiserror::Error)]
enum NotMerged {
    #[error("this node has not heard of the copy's group, or of a later one")]
    UnknownGroup,
    #[error(transparent)]
    Leaders(#[from] ClaimError),
}

/// What only the copy has after its merge.
struct Left {
    items: Items,
    /// The regions of which nothing could be merged.
    regions: BTreeSet<String>,
    terms: MergeTerms,
}

/// Merges `copy`. After an error, it has to be tried again.
async fn merge_copy(
    client: &Client,
    scope: Scope,
    copy: &LogCopy,
    is_backup: bool,
) -> Result<Left, NotMerged> {
    let context = &client.context;
    let mut age = Duration::ZERO;
    if is_backup && !context.is_retired().await {
        require_announced_leader(client, scope).await?;
        if let Some(saved_ms) = copy.table.last_batch_ms().or(copy.table.changed_ms()) {
            age = Duration::from_millis(context.clock.now().0.saturating_sub(saved_ms));
        }
    }

    let known = context.announced(context.region_of(scope));
    let group = known.as_ref().map(|known| ShortGroupId::of(&known.group));
    let origin = match known {
        Some(known) if group > Some(copy.position.group) => known.trailer.origin,
        _ => None,
    };
    let source = origin.and_then(|origin| origin.source);
    // A table before version 4 has no events that would show what its own group has cleared since.
    let is_old_backup = is_backup && copy.table.head() == 0 && group == Some(copy.position.group);
    let is_covered = is_old_backup || source.is_some_and(|source| source.covers(&copy.position));
    let terms = terms_of(copy, origin);
    let mut left = Items::new();
    let mut regions = BTreeSet::new();
    if context.is_retired().await {
        // No leader answers it any more.
        if !is_covered {
            regions = regions_in(context, scope, copy);
        }
    } else if !(is_covered && copy.table.head() == 0) {
        if group < Some(copy.position.group) && !may_have_overruled(client, scope, group).await {
            return Err(NotMerged::UnknownGroup);
        }
        for region in &regions_in(context, scope, copy) {
            // A leader takes the claims of a region only from its members.
            if !region.is_empty() && region != context.region_of(Scope::Region) {
                regions.insert(region.clone());
                continue;
            }
            match merge_table(client, region, copy, terms, origin, age).await {
                Ok(Some(some)) => {
                    let unmerged = some.len();
                    tracing::warn!(target: "knhk_mesh", unmerged, "a diverged log was merged");
                    simulation::reached(Rare::Merge);
                    left.extend(some);
                }
                // That also holds for a region whose tasks have moved to its own group since.
                Ok(None) => break,
                // The merge succeeds after the next start, or once the leader is upgraded.
                Err(error @ (ClaimError::Stopped(_) | ClaimError::Version(_))) => {
                    return Err(error.into());
                }
                Err(error) if error.is_transient() => return Err(error.into()),
                Err(error) => {
                    tracing::warn!(target: "knhk_mesh", %error, "a log cannot be merged");
                    regions.insert(region.clone());
                }
            }
        }
    }
    Ok(Left { items: left, regions, terms })
}

/// A restored node first knows only the group of its backup. If a recovery ended while a request
/// waits, the merge would go to the new group without knowing what that began with.
async fn require_announced_leader(client: &Client, scope: Scope) -> Result<(), NotMerged> {
    let region = client.context.region_of(scope);
    let answering = client.answering_group(region).await.ok_or(ClaimError::Unavailable)?;
    match client.context.announced(region) {
        Some(known) if known.group == answering => Ok(()),
        _ => Err(NotMerged::UnknownGroup),
    }
}

/// Whether `group` is announced, has delegates, and works. The copy of a later group is then that
/// of a delegate to which it has not yielded (ADR 0180), so no later group will come.
async fn may_have_overruled(client: &Client, scope: Scope, group: Option<ShortGroupId>) -> bool {
    let region = client.context.region_of(scope);
    let Some(known) = client.context.announced(region) else { return false };
    group == Some(ShortGroupId::of(&known.group))
        && known.trailer.delegations.chain.is_some()
        && client.answering_group(region).await == Some(known.group)
}

async fn review_slot(voters: &Voters, client: &Client, scope: Scope, slot: usize) {
    let context = voters.context();
    let superseded = voters.superseded();
    let Some(Saved { copy, is_merged }) = superseded.get(scope, slot) else { return };
    if !is_merged {
        let merged = merge_copy(client, scope, &copy, slot == BACKUP_SLOT).await;
        if copy.table.tasks.check_store().or_warn("a superseded log cannot be read").is_none() {
            // Its file has a checksum of its own, and gives it new blocks.
            if let Some(folder) = &context.folder {
                let _guard = voters.lock(scope).await;
                superseded
                    .read_again(folder, scope)
                    .await
                    .or_warn("a superseded log is not read again");
            }
            return;
        }
        let Some(Left { items, regions, terms }) =
            merged.or_debug("a superseded log is not merged yet")
        else {
            return;
        };
        let in_table = copy.table.tasks.contents().clone();
        let listed = superseded.unmerged.add(context, items, in_table, terms).await;
        let listed = listed.and(superseded.unmerged.add_copy(context, &copy, regions, terms).await);
        // A content that could not be read is missing from the list.
        let listed = listed.and(copy.table.tasks.check_store());
        if listed.or_warn("unmerged tasks cannot be listed").is_none() {
            return;
        }
        superseded.count_merge();
    }
    let is_retired = context.is_retired().await;
    let guard = voters.lock(scope).await;
    if !superseded.mark_merged(scope, slot, &copy) {
        return;
    }
    // Until the group is on a second machine, a further recovery may need the copy.
    let known = context.announced(context.region_of(scope));
    let is_redundant = is_retired
        || known.is_some_and(|it| it.voters.len() + it.trailer.learners.in_sync.len() > 1)
        || voters.voter(scope).is_some_and(|voter| voter.log.state().table.is_open);
    if is_redundant {
        superseded
            .remove(scope, slot)
            .await
            .or_warn("a superseded log of claims cannot be deleted");
        drop(copy);
        free_blocks(voters, &guard).await;
    }
}
