//! Gives the seats of a group to the members that `choice.rs` prefers: invites them, lets them
//! catch up as learners, and then makes them the voters.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use knhk_mesh_core::config::Level;
use openraft::{ChangeMembers, LogId};
use tokio::time::Instant;

use super::invitations::invite;
use super::membership::change_members;
use super::pauses::Pauses;
use super::{CHANGE_TIMEOUT, ChangeError};
use crate::group::choice::{Candidate, State, plan};
use crate::group::duties::announce;
use crate::protocol::{NodeKey, VoterId};
use crate::raft::voter::{Voter, has_entry};

/// The node of each voter.
type Seats = BTreeMap<VoterId, NodeKey>;

/// Why the voters are chosen.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Occasion {
    /// Nobody is invited while the voters stay the same.
    Routine,
    /// A voter is about to stop. All chosen members are invited, because they may be stopping too.
    HandOver,
}

/// Chooses up to `size` voters and invites them, until all chosen ones have agreed, and then makes
/// the change. The states of `candidates` are updated with the answers.
pub(super) async fn choose_voters(
    voter: &Arc<Voter>,
    pauses: &mut Pauses,
    candidates: &mut [Candidate],
    size: usize,
    occasion: Occasion,
) -> Result<(), ChangeError> {
    let group = &voter.log.owner.group;
    let level = if group.region.is_empty() { Level::Coordinator } else { Level::Aggregator };
    let limit = 2 * voter.context.settings.failover;
    let current = voter.seats();

    let mut agreed = BTreeMap::new();
    while let Some(chosen) = plan(candidates, size, level) {
        let mut to_invite = Vec::new();
        for candidate in &chosen {
            if candidate.is_awake() && !agreed.contains_key(&candidate.node) {
                to_invite.push((candidate.node, candidate.state));
            }
        }

        if let Some(wanted) = seats_of(&chosen, &agreed) {
            let stays_the_same = occasion == Occasion::Routine && wanted == current;
            if to_invite.is_empty() || stays_the_same {
                replace_voters(voter, pauses, wanted, &agreed, occasion).await?;
                return remove_learners(voter).await;
            }
        }

        agreed.extend(invite(voter, pauses, group, &to_invite, limit).await);
        if !voter.has_quorum() {
            return Err(ChangeError::NotLeader);
        }
        note_answers(candidates, &to_invite, &agreed);
    }
    Ok(())
}

/// Returns `None` if one of `chosen` has no log yet, and therefore no id.
fn seats_of(chosen: &[&Candidate], agreed: &BTreeMap<NodeKey, VoterId>) -> Option<Seats> {
    let mut seats = Seats::new();
    for candidate in chosen {
        let id = agreed.get(&candidate.node).copied().or(candidate.seat).or(candidate.learner)?;
        seats.insert(id, candidate.node);
    }
    Some(seats)
}

/// Updates the states of `candidates`, so that the next choice avoids those that have not agreed.
fn note_answers(
    candidates: &mut [Candidate],
    invited: &[(NodeKey, State)],
    agreed: &BTreeMap<NodeKey, VoterId>,
) {
    let mut failed = BTreeSet::new();
    for (node, _) in invited {
        if !agreed.contains_key(node) {
            failed.insert(*node);
        }
    }

    // Any number of unknown members may be dead, so after one failure the others wait for the next
    // round.
    let skips_unknown = candidates
        .iter()
        .any(|candidate| candidate.state == State::Unknown && failed.contains(&candidate.node));

    for candidate in candidates {
        let is_skipped = skips_unknown && candidate.state == State::Unknown;
        if agreed.contains_key(&candidate.node) {
            candidate.state = State::Here;
        } else if failed.contains(&candidate.node) || is_skipped {
            candidate.state = State::Away;
        }
    }
}

/// Lets the new ones among `wanted` catch up, and then makes them the voters in one change.
async fn replace_voters(
    voter: &Arc<Voter>,
    pauses: &mut Pauses,
    wanted: Seats,
    agreed: &BTreeMap<NodeKey, VoterId>,
    occasion: Occasion,
) -> Result<(), ChangeError> {
    let current = voter.seats();
    if current == wanted {
        return Ok(());
    }

    // A learner that is away was not invited, and catches up when it returns.
    let mut newcomers = wanted.clone();
    newcomers.retain(|id, node| !current.contains_key(id) && agreed.contains_key(node));

    // A new voter that catches up slows the group down, which must not fail claims. So a hand-over
    // extends the timeouts before each of the two steps.
    if occasion == Occasion::HandOver {
        voter.context.begin_hand_over();
    }
    voter.learners.passive.lock().retain(|id| !wanted.contains_key(id));
    let added = change_members(voter, ChangeMembers::AddNodes(wanted.clone())).await?;
    until_caught_up(voter, pauses, &wanted, &newcomers, added).await?;

    if occasion == Occasion::HandOver {
        voter.context.begin_hand_over();
    }
    change_members(voter, wanted.into_keys().into()).await?;
    announce(voter).await;
    Ok(())
}

/// Removes the former voters, and the members that have not caught up.
async fn remove_learners(voter: &Voter) -> Result<(), ChangeError> {
    let members = voter.members();

    // The learners of a single voter are its copies.
    if members.voter_ids().count() <= 1 {
        return Ok(());
    }

    let own = voter.log.owner.id;
    let unwanted = BTreeSet::from_iter(members.membership().learner_ids().filter(|id| *id != own));
    if !unwanted.is_empty() {
        change_members(voter, ChangeMembers::RemoveNodes(unwanted)).await?;
    }
    Ok(())
}

/// Waits until a majority of `wanted`, and all `newcomers`, have the entry `added`.
async fn until_caught_up(
    voter: &Voter,
    pauses: &mut Pauses,
    wanted: &Seats,
    newcomers: &Seats,
    added: LogId<VoterId>,
) -> Result<(), ChangeError> {
    // The wait goes on while a transfer advances, because the next change would make the transfer
    // of a snapshot begin again.
    let began = Instant::now();
    while began.elapsed().min(voter.since_catch_up()) < CHANGE_TIMEOUT / 2 {
        let wait = voter.raft.wait(Some(voter.context.settings.heartbeat));
        let caught_up = wait.metrics(
            |metrics| {
                let holders = wanted.keys().filter(|id| has_entry(metrics, **id, Some(added)));
                newcomers.keys().all(|id| has_entry(metrics, *id, Some(added)))
                    && 2 * holders.count() > wanted.len()
            },
            "",
        );
        if caught_up.await.is_ok() {
            return Ok(());
        }

        if voter.leads().is_none() {
            return Err(ChangeError::NotLeader);
        }
        if let Some(node) = stalled_newcomer(voter, newcomers) {
            pauses.pause(node);
            break;
        }
    }
    Err(ChangeError::NotCaughtUp)
}

/// One of `newcomers` that has stopped answering.
fn stalled_newcomer(voter: &Voter, newcomers: &Seats) -> Option<NodeKey> {
    let limit = 2 * voter.context.settings.failover;

    // A transfer that advances is finished first, whoever gets it.
    if voter.since_catch_up() < 2 * limit {
        return None;
    }

    for (&id, &node) in newcomers {
        if !voter.answers(id) && voter.silence_of(id) >= limit {
            return Some(node);
        }
    }
    None
}
