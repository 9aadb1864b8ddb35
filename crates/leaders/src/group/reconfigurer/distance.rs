//! A leader that is far from its majority transfers the leadership to a nearer voter (ADR 0136).
//! One that is starved of CPU does so sooner (ADR 0149).

use std::time::Duration;

use openraft::{LogId, Vote};
use tokio::time::Instant;

use super::resignation::resign;
use crate::protocol::{NodeKey, Rpc, VoterId, typed};
use crate::raft::remote::Remote;
use crate::raft::voter::{Voter, has_entry};
use crate::timeouts::{OVERLOAD_LAG, own_lag};

/// A successor has to halve the round trip to a majority, and to shorten it by this much.
const MIN_GAIN: Duration = Duration::from_millis(20);
const MEASURE_EVERY: Duration = Duration::from_secs(10);
/// For how long a successor has to be nearer before a voter's first transfer.
const FIRST_DELAY: Duration = Duration::from_secs(30);
/// Each further transfer waits this many times longer. If the load of leading is what makes a
/// voter slow, every successor looks better until it leads.
const BACKOFF_FACTOR: u32 = 8;
const MAX_DELAY: Duration = Duration::from_secs(4 * 3_600);
/// The backoff ends after this time without a transfer.
const RESET_AFTER: Duration = Duration::from_secs(24 * 3_600);
/// A leader with this lag is starved. Its round-trip times need not show that.
const STARVED_LAG: Duration = Duration::from_millis(250);
/// A starved leader measures and transfers so many times sooner.
const STARVED_SPEEDUP: u32 = 6;

/// What a voter has measured while it led.
#[derive(Default)]
pub(super) struct DistanceCheck {
    last: Option<Measurement>,
    /// Since when each measurement has found a nearer voter.
    far_since: Option<Instant>,
    /// The time of the last transfer, and the delay that it had.
    last_transfer: Option<(Instant, Duration)>,
}

#[derive(Clone, Copy)]
struct Measurement {
    at: Instant,
    is_starved: bool,
    vote: Vote<VoterId>,
    /// A voter that lacks this entry at the next measurement lags too much to take over.
    applied: Option<LogId<VoterId>>,
}

/// The majority that campaigns in a transfer, and the one of them that is to win.
struct Successors {
    campaigners: Vec<NodeKey>,
    winner: VoterId,
}

impl DistanceCheck {
    /// Measures if that is due, and resigns once another voter has been nearer for long enough.
    /// The `standby` voters do not count, because they would give the leadership back.
    pub(super) async fn resign_if_far(&mut self, voter: &Voter, standby: &[NodeKey]) {
        let Some(vote) = voter.leads() else { return };
        let lag = own_lag(&voter.context.handle).await;
        let is_starved = lag >= STARVED_LAG;
        let speedup = if is_starved { STARVED_SPEEDUP } else { 1 };
        if let Some(last) = self.last
            && last.is_starved == is_starved
            && last.at.elapsed() < MEASURE_EVERY / speedup
        {
            return;
        }

        let now = Instant::now();
        let applied = voter.raft.metrics().borrow().last_applied;
        let before = self.last.replace(Measurement { at: now, is_starved, vote, applied });
        if before.is_none_or(|before| before.vote != vote) {
            self.far_since = None;
        }

        let needed_entry = before.and_then(|before| before.applied);
        let mut successors = nearer_successors(voter, standby, needed_entry, lag).await;
        if successors.is_none() && self.far_since.is_some() {
            // One lost packet must not restart the delay.
            successors = nearer_successors(voter, standby, needed_entry, lag).await;
        }
        let Some(Successors { campaigners, winner }) = successors else {
            self.far_since = None;
            return;
        };

        let delay = self.delay();
        if now - *self.far_since.get_or_insert(now) < delay / speedup {
            return;
        }
        self.far_since = None;
        self.last_transfer = Some((now, delay));

        let region = &voter.log.owner.group.region;
        let successor = if is_starved { "that is not behind" } else { "nearer to the majority" };
        tracing::info!(target: "knhk_mesh", %region, "a voter {successor} takes over");
        let mut passed_over = Vec::from_iter(voter.seats().into_values());
        passed_over.retain(|node| !campaigners.contains(node));
        resign(voter, &passed_over, Some(winner)).await;
    }

    fn delay(&self) -> Duration {
        match self.last_transfer {
            Some((at, delay)) if at.elapsed() < RESET_AFTER => {
                MAX_DELAY.min(BACKOFF_FACTOR * delay)
            }
            _ => FIRST_DELAY,
        }
    }
}

/// A majority of the voters with which [`resign`] elects a much nearer leader, if there is one.
async fn nearer_successors(
    voter: &Voter,
    standby: &[NodeKey],
    needed_entry: Option<LogId<VoterId>>,
    lag: Duration,
) -> Option<Successors> {
    let mut own = voter.majority_rtt()?;
    if lag >= STARVED_LAG {
        own += lag.min(OVERLOAD_LAG) / 4;
    }
    let within = own.checked_sub(MIN_GAIN)?.min(own / 2);

    let seats = voter.seats();
    let majority = seats.len() / 2 + 1;
    let metrics = voter.raft.metrics().borrow().clone();
    let mut others = Vec::from_iter(seats);
    others.retain(|&(id, _)| {
        id != voter.log.owner.id && voter.answers(id) && has_entry(&metrics, id, needed_entry)
    });

    for (position, &(id, node)) in others.iter().enumerate() {
        if standby.contains(&node) {
            continue;
        }

        // They are sorted by id. A winner that campaigns last in that order needs no higher term.
        let end = majority.max(position + 1);
        let campaigners = others.get(end - majority..end)?;

        let winner = Remote::new(&voter.context.handle, id, node);
        let question = typed::yes_or_no(Rpc::ReachesMajority { within });
        if winner.ask(question, voter.context.settings.failover).await.is_ok() {
            let campaigners = campaigners.iter().map(|(_, node)| *node).collect();
            return Some(Successors { campaigners, winner: id });
        }
    }
    None
}
