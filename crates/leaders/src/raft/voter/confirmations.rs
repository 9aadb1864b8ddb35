//! Shows that no successor had been elected when a leader read its table (ADR 0046).
//!
//! The usual proof is a leader lease, which costs no message. It lapses after a sleep, a pause or a
//! step of the wall clock, and while followers answer late. A request then waits until a majority
//! has accepted a heartbeat or a commit that was sent after its arrival, as with Raft's read index.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use knhk_mesh_base::future::boxed;
use openraft::{LeaderId, Vote};
use tokio::sync::watch;

use super::Voter;
use crate::lease::Deadline;
use crate::protocol::VoterId;
use crate::refusal::RefusalCause;

/// The place of an event among those of one voter. A clock could not order them, because it may
/// show the same time before and after a sleep.
#[derive(Clone, Copy)]
pub(crate) struct Stamp {
    term: LeaderId<VoterId>,
    number: u64,
}

impl Stamp {
    fn follows_in_term(self, earlier: Stamp) -> bool {
        self.term == earlier.term && self.number > earlier.number
    }
}

/// A heartbeat, as of the time when it was sent. Its answer may be read much later.
pub(super) struct SentHeartbeat {
    pub(super) stamp: Stamp,
    /// Until when its receiver helps to elect no successor, if it has `has_quorum`.
    pub(super) lease: Deadline,
    pub(super) has_quorum: bool,
}

/// What the followers have last accepted from this leader.
#[derive(Default)]
pub(super) struct Confirmations {
    next_number: AtomicU64,
    accepted: watch::Sender<Accepted>,
}

#[derive(Default)]
struct Accepted {
    heartbeats: BTreeMap<VoterId, SentHeartbeat>,
    /// When the last committed batch was sent.
    commit: Option<Stamp>,
}

impl Confirmations {
    /// Stamps an event that happens now, under `vote`.
    pub(super) fn stamp(&self, vote: Vote<VoterId>) -> Stamp {
        Stamp { term: vote.leader_id, number: self.next_number.fetch_add(1, SeqCst) }
    }

    pub(super) fn note_heartbeat(&self, follower: VoterId, heartbeat: SentHeartbeat) {
        self.accepted.send_modify(|accepted| {
            // Answers can overtake each other.
            let last = accepted.heartbeats.get(&follower);
            if last.is_none_or(|last| last.stamp.number < heartbeat.stamp.number) {
                accepted.heartbeats.insert(follower, heartbeat);
            }
        });
    }

    pub(super) fn note_commit(&self, sent: Stamp) {
        self.accepted.send_modify(|accepted| accepted.commit = Some(sent));
    }

    /// Forgets the heartbeats of all other members.
    pub(super) fn retain(&self, keeps: impl Fn(&VoterId) -> bool) {
        self.accepted.send_if_modified(|accepted| {
            accepted.heartbeats.retain(|id, _| keeps(id));
            // No request waits for this.
            false
        });
    }
}

impl Voter {
    /// Stamps the arrival of a request, for [`Voter::confirm_leadership`].
    pub(crate) fn stamp_arrival(&self) -> Stamp {
        let vote = self.raft.metrics().borrow().vote;
        self.confirmations.stamp(vote)
    }

    /// Waits until it is certain that this voter had no successor at the `arrival` of a request.
    /// Call it after the table was read, because the process may be stopped at any time.
    pub(crate) async fn confirm_leadership(&self, arrival: Stamp) -> Result<(), RefusalCause> {
        if self.is_confirmed(&self.confirmations.accepted.borrow(), arrival) {
            return Ok(());
        }

        // No later term confirms what was read in an earlier one, so the caller asks again.
        let is_same_term = self.leads().is_some_and(|vote| vote.leader_id == arrival.term);
        if !is_same_term || !self.has_quorum() {
            return Err(RefusalCause::NotLeader);
        }

        boxed(self.until_confirmed(arrival)).await
    }

    async fn until_confirmed(&self, arrival: Stamp) -> Result<(), RefusalCause> {
        let mut changes = self.confirmations.accepted.subscribe();
        let confirmed =
            async { changes.wait_for(|now| self.is_confirmed(now, arrival)).await.is_ok() };

        tokio::select! {
            biased;
            true = confirmed => Ok(()),
            () = self.until_majority_is_overdue() => Err(RefusalCause::NotLeader),
        }
    }

    fn is_confirmed(&self, accepted: &Accepted, arrival: Stamp) -> bool {
        if accepted.commit.is_some_and(|commit| commit.follows_in_term(arrival)) {
            return true;
        }

        self.is_majority(|id| {
            let Some(heartbeat) = accepted.heartbeats.get(&id) else { return false };
            if heartbeat.stamp.follows_in_term(arrival) {
                return true;
            }

            heartbeat.stamp.term == arrival.term
                && heartbeat.has_quorum
                && !heartbeat.lease.left().is_zero()
        })
    }

    /// Whether the machine has slept since this leader last heard a majority, or its wall clock
    /// was set forward. For reports, which cannot wait for a confirmation.
    pub fn has_slept(&self) -> bool {
        let accepted = self.confirmations.accepted.borrow();
        let silence = self.context.settings.silence();

        !self.is_majority(|id| {
            accepted.heartbeats.get(&id).is_none_or(|heartbeat| heartbeat.lease.slept() < silence)
        })
    }
}
