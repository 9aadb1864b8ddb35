//! How long a voter needs to reach a majority, which is the least time of a commit if it leads.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::Voter;
use crate::protocol::{Answer, Rpc, SeatState, typed};
use crate::refusal::RefusalCause;
use crate::timeouts::own_lag;

/// A follower that is further behind does not offer to lead.
const MAX_SUCCESSOR_LAG: Duration = Duration::from_millis(100);

impl Voter {
    /// The round trip of a leader to the nearest majority that answers; `None` if it is alone.
    pub(crate) fn majority_rtt(&self) -> Option<Duration> {
        let seats = self.seats();
        let mut measured = self.timers.lock().rtts.clone();
        measured.retain(|id, _| seats.contains_key(id) && self.answers(*id));

        let mut rtts = Vec::from_iter(measured.into_values());
        rtts.sort_unstable();
        rtts.get((seats.len() / 2).checked_sub(1)?).copied()
    }

    /// Answers a leader that looks for a successor.
    pub(super) async fn on_reaches_majority(
        &self,
        within: Duration,
    ) -> Result<Answer, RefusalCause> {
        // However near it is, it would refuse all new tasks.
        if !self.has_room_for_tasks() {
            return Err(RefusalCause::SuccessorDiskFull);
        }

        if !self.reaches_majority(within).await {
            return Err(RefusalCause::NotNearer);
        }
        Ok(Answer::Yes)
    }

    /// Whether a majority answers this follower in that time. It sends requests, because its links
    /// with other followers may be missing, or so idle that their round-trip times are stale.
    async fn reaches_majority(&self, within: Duration) -> bool {
        let has_to_be_faster = within != Rpc::AT_ANY_SPEED;

        // If all nodes are behind, another leader would be no faster.
        if has_to_be_faster && own_lag(&self.context.handle).await > within.min(MAX_SUCCESSOR_LAG) {
            return false;
        }

        let limit = self.context.settings.failover;
        let deadline = Instant::now() + within.min(limit);
        let leader = self.raft.metrics().borrow().current_leader;

        let mut answers = JoinSet::new();
        for (id, node) in self.seats() {
            if id == self.log.owner.id || (has_to_be_faster && Some(id) == leader) {
                continue;
            }
            let handle = self.context.handle.clone();
            let request = typed::seat(self.log.owner.group.region.clone(), id);
            answers.spawn(async move { (id, handle.ask(node, request, limit).await) });
        }

        let mut reached = BTreeSet::new();
        while !self.is_majority(|id| reached.contains(&id)) {
            let Ok(Some(answer)) = timeout_at(deadline, answers.join_next()).await else {
                return false;
            };
            if let Ok((id, Ok(seat))) = answer
                && seat.state == SeatState::Votes
            {
                reached.insert(id);
            }
        }
        // A timeout yields to answers that are ready, also if this task was woken late.
        Instant::now() <= deadline
    }
}
