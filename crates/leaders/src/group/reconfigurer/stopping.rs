//! The leader's answer to a node that is about to stop. `hand_over.rs` has the side of that node.

use super::membership::finish_interrupted_change;
use super::resignation::resign;
use super::seats::{Occasion, choose_voters};
use super::{ChangeError, Reconfigurer};
use crate::group::choice::{Candidate, State};
use crate::group::regions::defer_other_regions;
use crate::protocol::{NodeKey, StopOutcome, VoterId};
use crate::raft::rollback::skip_lost_terms;
use crate::raft::voter::{Voter, has_entry};

impl Reconfigurer {
    /// Reconfigures the group so that it works without `node`.
    pub(super) async fn release_seat(
        &mut self,
        node: NodeKey,
        for_good: bool,
    ) -> Result<StopOutcome, ChangeError> {
        finish_interrupted_change(&self.voter).await?;

        // A spare that did not answer may have restarted since.
        self.pauses.end_all();
        let (mut candidates, size) = self.read_candidates().await?;
        let voter = &self.voter;
        defer_other_regions(voter, &mut candidates).await?;

        if voter.is_seated(node) {
            mark_as_stopping(&mut candidates, node, for_good);
            if candidates.iter().any(|it| it.seat.is_none() && it.state == State::Here) {
                skip_lost_terms(voter).await;
            }
            choose_voters(voter, &mut self.pauses, &mut candidates, size, Occasion::HandOver)
                .await?;
        }

        let seats = voter.seats();
        let mut absent = Vec::new();
        for &seated in seats.values() {
            if !candidates.iter().any(|other| other.node == seated && other.is_awake()) {
                absent.push(seated);
            }
        }
        let keeps_majority = 2 * absent.len() < seats.len();

        if !voter.is_voter() || (keeps_majority && node == voter.context.me) {
            resign(voter, &absent, always_on_successor(voter, &candidates)).await;
        } else if keeps_majority {
            // In a rolling restart, the majority may now depend on a voter that has just returned.
            until_majority_without(voter, &absent).await;
        }

        if !voter.is_seated(node) {
            Ok(StopOutcome::Released)
        } else if keeps_majority {
            Ok(StopOutcome::NoSpare)
        } else {
            Ok(StopOutcome::NoSuccessor)
        }
    }
}

/// Prepares `candidates` for the choice of a successor of `node`.
fn mark_as_stopping(candidates: &mut Vec<Candidate>, node: NodeKey, for_good: bool) {
    for candidate in candidates.iter_mut() {
        if candidate.node == node {
            candidate.state = if for_good { State::Gone } else { State::Stopping };
        }
    }

    // There is no time to dial a better spare, which may not exist any more.
    let has_linked_spare = candidates
        .iter()
        .any(|candidate| candidate.seat.is_none() && candidate.state == State::Here);
    if has_linked_spare {
        candidates.retain(|candidate| candidate.state != State::Unknown);
    }
}

/// The voter that should win the election, if a standby voter could win it otherwise. That one
/// would have to transfer the leadership again, and its backoff can delay this for minutes.
fn always_on_successor(voter: &Voter, candidates: &[Candidate]) -> Option<VoterId> {
    // The seats may have changed since the candidates were listed.
    let seats = voter.seats();
    let mut always_on = Vec::new();
    for (&id, &node) in &seats {
        if let Some(candidate) = candidates.iter().find(|it| it.node == node && it.is_always_on) {
            always_on.push((id, candidate));
        }
    }

    let has_standby = always_on.len() < seats.len() && 2 * always_on.len() > seats.len();
    if !has_standby {
        return None;
    }

    // The voter with the greatest id wins without a higher term.
    for (id, candidate) in always_on.into_iter().rev() {
        let lags = voter.learners.lagging_voters.lock().contains(&id);
        if id != voter.log.owner.id && candidate.is_awake() && voter.answers(id) && !lags {
            return Some(id);
        }
    }
    None
}

/// Waits a moment until a majority has the whole log without the voters at `absent`.
async fn until_majority_without(voter: &Voter, absent: &[NodeKey]) {
    let seats = voter.seats();
    let last = voter.log.state().last_log_id();

    let wait = voter.raft.wait(Some(2 * voter.context.settings.failover));
    let replicated = wait.metrics(
        |metrics| {
            let staying = seats.iter().filter(|(_, node)| !absent.contains(node));
            let holders = staying.filter(|(id, _)| has_entry(metrics, **id, last));
            2 * holders.count() > seats.len()
        },
        "",
    );

    // The node stops in any case.
    let _ = replicated.await;
}
