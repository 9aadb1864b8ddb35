//! An unsuitable leader transfers the leadership to a better voter, if there is one (ADR 0136).
//! One whose disk is nearly full refuses new tasks, and a standby voter may sleep at any time.
//! Disk space counts for more, so the leadership does not circle.

use std::time::Duration;

use openraft::{LogId, Vote};
use tokio::time::Instant;

use super::resignation::resign;
use crate::protocol::{NodeKey, Rpc, VoterId, typed};
use crate::raft::remote::Remote;
use crate::raft::voter::{Voter, has_entry};

/// A file system has no event for its free space.
const MEASURE_EVERY: Duration = Duration::from_secs(2);
/// For how long the disk has to be nearly full. A temporary file causes no transfer.
const DELAY: Duration = Duration::from_secs(10);
/// The pause after a transfer, which may have failed. It doubles with each further one, because
/// all requests wait during a transfer.
const FIRST_PAUSE: Duration = Duration::from_secs(20);
const MAX_PAUSE: Duration = Duration::from_secs(600);
/// The backoff ends after this time without a transfer.
const RESET_AFTER: Duration = Duration::from_secs(3_600);

/// What a voter has measured while it led.
#[derive(Default)]
pub(super) struct SuitabilityCheck {
    last: Option<Measurement>,
    /// The time of the last transfer, and the pause after it.
    last_transfer: Option<(Instant, Duration)>,
}

#[derive(Clone, Copy)]
struct Measurement {
    at: Instant,
    vote: Vote<VoterId>,
    /// A voter that lacks this entry at the next measurement lags too much to take over.
    applied: Option<LogId<VoterId>>,
    /// When a transfer is due; `None` if this voter is suitable.
    transfer_at: Option<Instant>,
}

impl SuitabilityCheck {
    /// Measures if that is due. Resigns if this voter is among the `standby` ones, or once its disk
    /// has been nearly full for long enough.
    pub(super) async fn resign_if_unsuitable(&mut self, voter: &Voter, standby: &[NodeKey]) {
        let Some(vote) = voter.leads() else { return };
        let before = self.last.filter(|last| last.vote == vote);
        let is_measured = before.is_some_and(|before| before.at.elapsed() < MEASURE_EVERY);
        if is_measured || voter.seats().len() == 1 {
            return;
        }

        let now = Instant::now();
        let has_space = voter.has_room_for_tasks();
        let transfer_at = match before {
            _ if standby.contains(&voter.context.me) => Some(now),
            _ if has_space => None,
            Some(before) => before.transfer_at.or(Some(now + DELAY)),
            // Elections ignore disks, so this one may have been full for a long time.
            None => Some(now),
        };
        let applied = voter.raft.metrics().borrow().last_applied;
        self.last = Some(Measurement { at: now, vote, applied, transfer_at });

        let Some(before) = before else { return };
        let is_due = transfer_at.is_some_and(|at| at <= now);
        let is_paused = self.last_transfer.is_some_and(|(at, pause)| at.elapsed() < pause);
        if !is_due || is_paused {
            return;
        }

        // The voter with the greatest id wins without a higher term.
        let mut others = Vec::from_iter(voter.seats().into_iter().rev());
        others.sort_by_key(|(_, node)| standby.contains(node));
        if has_space {
            others.retain(|(_, node)| !standby.contains(node));
        }
        let Some(winner) = successor_with_space(voter, others, before.applied).await else {
            return;
        };
        self.last_transfer = Some((now, self.next_pause()));

        let region = &voter.log.owner.group.region;
        let successor = if has_space { "that is always on" } else { "with more disk space" };
        tracing::info!(target: "knhk_mesh", %region, "a voter {successor} takes over");
        resign(voter, &[], Some(winner)).await;
    }

    fn next_pause(&self) -> Duration {
        match self.last_transfer {
            Some((at, pause)) if at.elapsed() < RESET_AFTER => MAX_PAUSE.min(2 * pause),
            _ => FIRST_PAUSE,
        }
    }
}

/// The first of `others` that has `needed_entry` and disk space, and reaches a majority.
async fn successor_with_space(
    voter: &Voter,
    others: Vec<(VoterId, NodeKey)>,
    needed_entry: Option<LogId<VoterId>>,
) -> Option<VoterId> {
    let metrics = voter.raft.metrics().borrow().clone();
    let limit = 2 * voter.context.settings.failover;

    for (id, node) in others {
        let is_current = voter.answers(id) && has_entry(&metrics, id, needed_entry);
        if id == voter.log.owner.id || !is_current {
            continue;
        }

        let question = typed::yes_or_no(Rpc::ReachesMajority { within: Rpc::AT_ANY_SPEED });
        if Remote::new(&voter.context.handle, id, node).ask(question, limit).await.is_ok() {
            return Some(id);
        }
    }
    None
}
