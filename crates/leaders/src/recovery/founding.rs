//! Starts a group at this node, from the newest copy, from a backup, or from nothing.

use std::io;

use knhk_mesh_base::future::BoxFuture;
use knhk_mesh_core::identity::{Keypair, Scope};
use knhk_mesh_table::Table;

use super::backup::epoch_after_backup;
use super::error::FoundError;
use super::from_saved::add_backup_to;
use super::report::{Recovery, RecoverySource};
use super::signing::{check_epoch_of_copy, sign_group};
use crate::fs::blocking;
use crate::group::duties::announcement;
use crate::group::voters::{LogFault, Voters};
use crate::protocol::copies::Origin;
use crate::protocol::{GroupId, NodeKey};
use crate::raft::log::Source;
use crate::raft::log_copy::LogCopy;

/// Starts the first group of the mesh: see `Mesh::init_leaders`.
pub fn init<'a>(
    voters: &'a Voters,
    operator: Option<&'a Keypair>,
) -> BoxFuture<'a, Result<(), FoundError>> {
    Box::pin(async move {
        voters.context().announcements.read().await;
        // A process that ends during this call may leave a log that has decided nothing.
        let is_founding = voters.try_lock_founding(Scope::Mesh).is_none();
        let has_voter = voters.voter(Scope::Mesh).is_some_and(|voter| {
            is_founding || voter.log.owner.group.epoch > 0 || !voter.log.is_unfinished_recovery()
        });
        if has_voter || voters.context().announced("").is_some() {
            return Err(FoundError::Exists);
        }

        found(voters, Scope::Mesh, 0, operator, None).await.map(drop)
    })
}

pub(crate) async fn found(
    voters: &Voters,
    scope: Scope,
    epoch: u16,
    operator: Option<&Keypair>,
    newest: Option<(LogCopy, NodeKey)>,
) -> Result<Recovery, FoundError> {
    let context = voters.context();
    if !context.may_lead().await? {
        return Err(FoundError::MayNotLead);
    }
    let position = newest.as_ref().map(|(copy, _)| copy.position);
    let (mut table, holder, source) = match newest {
        Some((copy, holder)) => (copy.table, holder, scope),
        // The claims of a region may never have left the group of the mesh.
        None => (voters.last_table(Scope::Mesh).await?, context.me, Scope::Mesh),
    };
    // A restored log may be of a later epoch than all announcements that this node has.
    let last = table.epoch().max(position.map_or(0, |position| position.group.epoch));
    check_epoch_of_copy(context, last, holder).await?;
    // The restored backup of another member arrives with its epochs skipped, which counts once.
    let of_log = position.map_or(last, |position| position.group.epoch);
    let has_skipped = holder != context.me && of_log < last;
    let unskipped = if has_skipped { of_log } else { last };
    let epoch = if table.is_open { epoch.max(unskipped.saturating_add(1)) } else { epoch };
    let epoch = epoch_after_backup(voters, epoch);
    let epoch = if has_skipped { epoch.max(last.saturating_add(1)) } else { epoch };
    let may_have_forgotten = has_skipped || voters.is_restored() || voters.is_of_fleet();
    if may_have_forgotten || matches!(voters.log_fault(source), Some(LogFault::Copy)) {
        table.skip_fences(epoch, context.clock.now().0);
    }
    let region = context.region_of(scope).to_owned();
    let mut group = GroupId::new(epoch, region, context.me, context.random());
    sign_group(context, &mut group, operator).await?;
    // The operator says that no node with a disk will return.
    context.handle.end_recovery_if(|view| view.node.recovers_silently()).await;
    if epoch > 0 {
        table.start_fences(group.epoch, group.random);
    }
    let (source, as_of_ms) = fall_back_on_backup(voters, &mut table, &group, holder).await?;
    let is_backup = holder == context.me && position.is_some();
    let is_backup = is_backup && position == voters.superseded().backup_position(scope);
    let source = if is_backup { RecoverySource::Backup } else { source };
    let as_of_ms = position.and(table.changed_ms()).unwrap_or(as_of_ms);
    let founded_ms = context.clock.now().0;
    let (last_added_ms, table) =
        blocking(move || (table.tasks.last_added_ms(as_of_ms), table)).await;
    let origin = Origin { founded_ms, as_of_ms, last_added_ms, source: position };
    let region = (scope == Scope::Region).then_some(&group.region[..]);
    let parts = table.successor_commands(region, epoch, context.unique_random());

    let _importing = voters.lock_founding(scope).await;
    let voter = if position.is_some() {
        voters.join(group, table, Source::Recovery(origin)).await?
    } else {
        // Its indexes would take as much memory again as those of the new table.
        drop(table);
        voters.join(group, Table::default(), Source::Recovery(origin)).await?
    };
    for part in parts {
        voter.found(part).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?;
    }
    if !voter.log.state().table.is_open {
        return Err(io::Error::other("a task of the copy cannot be read").into());
    }
    announcement(&voter).into_iter().for_each(|own| context.announcements.learn(own));
    Ok(Recovery::of(&voter.log.state().table, source))
}

/// Falls back on the backup if `table` is no copy from `holder`. Returns where the claims of
/// `group` come from, and the time of the backup or 0.
async fn fall_back_on_backup(
    voters: &Voters,
    table: &mut Table,
    group: &GroupId,
    holder: NodeKey,
) -> Result<(RecoverySource, u64), FoundError> {
    let was_open = table.is_open;
    let is_copy = table.decides(&group.region);
    Ok(match add_backup_to(voters, group.scope(), table).await? {
        _ if is_copy => (RecoverySource::Copy(voters.context().name_of(holder).await?), 0),
        Some(taken) if !was_open => (RecoverySource::Backup, taken),
        _ => (RecoverySource::Nothing, 0),
    })
}
