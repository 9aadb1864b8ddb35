//! Follows the announcements of the groups, and deletes a voter that they have made unnecessary.

use std::io;
use std::time::Duration;

use knhk_mesh_core::identity::Scope;
use knhk_mesh_core::summary::Roles;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::contest::ask_rivals;
use super::exclusion::exclusion_changes;
use super::voters::{ScopeGuard, Voters};
use crate::dropped::Dropped;
use crate::fs::blocking;
use crate::protocol::copies::Learners;
use crate::raft::learners::COPIES;
use crate::raft::log::{self, Log};

/// The shortest time between two scans of the records for announcements.
const READ_EVERY: Duration = Duration::from_millis(20);
/// A node deletes its log if it is not a voter, and no leader has spoken to it for this long.
const RETIRE_AFTER: Duration = Duration::from_secs(60);

pub(crate) async fn follow_announcements(voters: &Voters, announced: &Notify) {
    tokio::select! {
        biased;
        () = follow(voters, announced) => {}
        () = ask_rivals(voters.context(), announced) => {}
    }
}

async fn follow(voters: &Voters, announced: &Notify) {
    let context = voters.context();
    let mut told = Roles::default();
    let mut reported = Vec::new();
    let Some(mut exclusions) = exclusion_changes(context).await else { return };
    loop {
        let has_unvouched = context.announcements.read().await;
        let groups = context.announcements.groups();
        if groups != reported {
            let before = std::mem::replace(&mut reported, groups.clone());
            context.handle.report_groups(before, groups).await;
        }
        for scope in Scope::ALL {
            retire(voters, scope).await;
        }
        let roles = context.announcements.roles();
        if roles != told {
            told.clone_from(&roles);
            context.handle.set_roles(roles).await;
        }
        sleep(READ_EVERY).await;
        // Retiring a voter also depends on time, so this wakes up without an announcement too.
        let limit = if has_unvouched { context.settings.failover } else { RETIRE_AFTER };
        tokio::select! {
            biased;
            _ = timeout(limit, announced.notified()) => {}
            Ok(()) = exclusions.changed() => {}
        }
    }
}

/// Deletes the voter of `scope` if another group has replaced or overruled its group, or if its
/// group has replaced this voter.
async fn retire(voters: &Voters, scope: Scope) {
    let mut guard = voters.lock(scope).await;
    let Some(voter) = voters.voter(scope) else { return remove_unused_file(voters, &guard).await };
    let owner = &voter.log.owner;
    let Some(known) = voters.context().announced(&owner.group.region) else { return };
    // A learner may become a voter with an entry that it has not received.
    let members = voter.members();
    let may_be_needed = members.membership().get_node(&owner.id).is_some()
        && members.log_id().is_some_and(|own| own.index >= known.index);
    // The log of a learner that was asleep may be the only one that a recovery finds.
    let Learners { in_sync, behind, .. } = &known.trailer.learners;
    let is_needed_copy = !voter.is_voter()
        && (known.voters.len() + in_sync.len() < COPIES
            || in_sync.iter().chain(behind).any(|node| *node == voters.context().me));
    let is_unused = voter.silence_of_leader() >= RETIRE_AFTER;
    // Former voters that have elected a leader of their own would never fall silent.
    let is_second_leader = voter.is_voter()
        && voter.has_quorum()
        && known.leader != voters.context().me
        && known.term.number > voter.log.state().term();
    let is_replaced = known.group == owner.group
        && known.voters.iter().all(|voter| voter.id != owner.id)
        && !may_be_needed
        && !is_needed_copy
        && (is_unused || is_second_leader);
    let is_overruled = voters.context().announcements.is_overruled(&owner.group);
    if !is_replaced && !is_overruled && known.group <= owner.group {
        return;
    }

    let has_to_be_kept = if !is_replaced {
        true
    } else if voter.is_voter() {
        let compared = voter.has_other_history(known.leader).await;
        let Some(has_diverged) = compared.or_debug("a former voter keeps its log") else { return };
        if !has_diverged && !is_unused {
            return;
        }
        has_diverged
    } else {
        // A single voter may have lost entries that only this learner has.
        members.voter_ids().count() == 1 && voter.log.state().end().head != 0
    };

    guard.stop_voter().await;
    if is_overruled {
        voters.context().announcements.withdraw(&owner.group).await;
    }
    if has_to_be_kept && let Err(error) = guard.set_aside(&voter.log).await {
        tracing::warn!(target: "knhk_mesh", %error, "a superseded log cannot be saved");
    } else if let Some(folder) = &voters.context().folder {
        log::remove(folder, scope).or_warn("the log of a former voter cannot be deleted");
    }
}

/// Deletes a file without a voter, which would look like a current copy of the claims and tasks.
/// Either its creation was interrupted, or it has a superseded log that could not be saved.
async fn remove_unused_file(voters: &Voters, guard: &ScopeGuard<'_>) {
    let scope = guard.scope();
    let Some(folder) = &voters.context().folder else { return };
    if voters.log_fault(scope).is_some() || !folder.path.join(log::FILES[scope as usize]).exists() {
        return;
    }

    let of_reader = folder.clone();
    let read_group = move || {
        let log = Log::read_only(&of_reader, scope).ok()?;
        Some(log.as_ref().map(|log| log.owner.group.clone()))
    };
    let Some(found) = blocking(read_group).await else { return };
    if let Some(group) = found {
        let known = voters.context().announced(&group.region);
        if known.is_none_or(|known| known.group <= group) {
            return;
        }
        if save_unused_log(guard).await.or_debug("a superseded log stays").is_none() {
            return;
        }
    }

    if log::remove(folder, scope).or_warn("an unused log file cannot be deleted").is_some() {
        // With the feature `log` of tracing, the name `log` means that crate inside its macros.
        let file = log::FILES[scope as usize];
        tracing::debug!(file, "an unused log file was deleted");
    }
}

async fn save_unused_log(guard: &ScopeGuard<'_>) -> io::Result<()> {
    let log = guard.own_log().await?.ok_or(io::ErrorKind::NotFound)?;
    log.close().await;
    guard.set_aside(&log).await
}
