//! The leader's requests to members about their logs: it invites them to keep one, and compares
//! the ones that they have with its own. A member that fails to answer is paused.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;

use super::pauses::Pauses;
use crate::group::choice::{Candidate, State};
use crate::members::{reaches, until_unlinked};
use crate::protocol::{GroupId, NodeKey, RequestError, VoterId, typed};
use crate::raft::rollback::{MAX_ASKED, compare_with};
use crate::raft::voter::Voter;

/// Asks `nodes` to keep a log for `group`, and returns the ids of those that do. A voter answers
/// with its id, and a node that is about to stop refuses.
pub(super) async fn invite(
    voter: &Arc<Voter>,
    pauses: &mut Pauses,
    group: &GroupId,
    nodes: &[(NodeKey, State)],
    limit: Duration,
) -> BTreeMap<NodeKey, VoterId> {
    let mut asked = JoinSet::new();
    for &(node, state) in nodes {
        // A node may return while its invitation times out, and must not be paused for that.
        if state != State::Here {
            pauses.note_unreached(node);
        }

        let voter = Arc::clone(voter);
        let group = group.clone();
        asked.spawn(async move { (node, invite_one(&voter, group, node, state, limit).await) });
    }

    let mut joined = BTreeMap::new();
    for (node, answer) in asked.join_all().await {
        match answer {
            Ok(id) => {
                joined.insert(node, id);
            }
            Err(error) => pauses.note_failure(node, error),
        }
    }
    joined
}

async fn invite_one(
    voter: &Arc<Voter>,
    group: GroupId,
    node: NodeKey,
    state: State,
    limit: Duration,
) -> Result<VoterId, RequestError> {
    let handle = &voter.context.handle;
    let join = async {
        // The node's log may have entries that this voter has lost (ADR 0114).
        if group == voter.log.owner.group {
            compare_with(voter, node).await?;
        }
        handle.ask(node, typed::join(group), limit).await
    };

    tokio::select! {
        biased;
        answer = join => answer,
        // Nodes that stop together must not wait for each other.
        () = until_unlinked(handle, node), if state == State::Here => Err(RequestError::Refused),
    }
}

/// A reachable node whose voter is silent may have lost its log, or have only a copy of it. It
/// gets a new log at once, without waiting for [`super::REPLACE_AFTER`].
pub(super) async fn renew_lost_logs(
    voter: &Arc<Voter>,
    pauses: &mut Pauses,
    candidates: &mut [Candidate],
) {
    let mut silent = Vec::new();
    for candidate in candidates.iter() {
        let is_silent = matches!(candidate.state, State::Quiet | State::Away);
        if candidate.seat.is_some() && is_silent && !pauses.is_paused(candidate.node) {
            silent.push(candidate.node);
        }
    }
    if silent.is_empty() {
        return;
    }

    let reachable = voter.context.handle.read(move |view| {
        silent.retain(|node| reaches(view, *node) == Some(true));
        silent.into_iter().map(|node| (node, State::Here)).collect::<Vec<_>>()
    });
    let reachable = reachable.await.unwrap_or_default();

    let limit = voter.context.settings.failover;
    let joined = invite(voter, pauses, &voter.log.owner.group, &reachable, limit).await;
    for candidate in candidates {
        if let Some(id) = joined.get(&candidate.node) {
            candidate.seat = Some(*id);
            candidate.state = State::Here;
        }
    }
}

/// A member that is not invited may still have a log from a part that this voter has lost.
pub(super) async fn compare_logs(
    voter: &Arc<Voter>,
    pauses: &mut Pauses,
    candidates: &[Candidate],
) {
    let mut asked = JoinSet::new();
    for candidate in candidates {
        if asked.len() == MAX_ASKED {
            break;
        }

        let node = candidate.node;
        if node == voter.context.me || pauses.is_paused(node) {
            continue;
        }
        if candidate.may_learn && candidate.state == State::Here && !voter.comparison.allows(node) {
            let voter = Arc::clone(voter);
            asked.spawn(async move { (node, compare_with(&voter, node).await) });
        }
    }

    for (node, compared) in asked.join_all().await {
        if let Err(error) = compared {
            pauses.note_failure(node, error);
        }
    }
}
