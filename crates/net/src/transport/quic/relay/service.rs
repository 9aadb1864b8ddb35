//! The relay's side: it forwards members' packets, and answers whom it reaches.
//!
//! It sends only on its own links, and to nodes that join through it, so it is no open proxy.
//! Packets above the sender's rate limit are dropped, which an honest sender treats as congestion.
//! All members together have a rate limit too. Each is guaranteed an equal share of it, and may use
//! what the others leave, as in a hierarchical token bucket.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::token_bucket::TokenBucket;
use tokio::time::Instant;

use super::Relays;
use super::hop::Hop;
use super::wire::Datagram;
use crate::transport::Path;

/// The minimum cost of a packet in bytes, since a shorter one takes the same work.
const MIN_PACKET_COST: usize = 256;
/// The burst size, as a time at the full rate.
const BURST: Duration = Duration::from_millis(250);
/// The rate limit for all members together, as a multiple of that for one.
const TOTAL_BUDGETS: u64 = 4;
/// The initial tokens of a new link. A full burst would reward a member that redials.
const FIRST_BYTES: u64 = 8 << 10;
/// The rate limit for a member's seek queries, per second.
const SEEKS_PER_SECOND: u64 = 200;

/// A [`TokenBucket`] whose rate is known only when it is used.
pub(super) struct Budget {
    bucket: TokenBucket<Instant>,
    /// The tokens with which it starts, until its first use.
    initial: Option<u64>,
}

impl Budget {
    pub(super) fn new(initial: u64) -> Self {
        Budget { bucket: TokenBucket::new(Instant::now()), initial: Some(initial) }
    }

    /// Takes `price` tokens if they are available.
    pub(super) fn try_charge(&mut self, price: usize, per_second: u64, now: Instant) -> bool {
        let cost = |tokens| time_for(tokens, per_second);
        if let Some(initial) = self.initial.take() {
            self.bucket.charge(self.bucket.full_at(), BURST.saturating_sub(cost(initial)));
        }
        self.bucket.try_charge(now, cost(price as u64), BURST)
    }
}

fn time_for(tokens: u64, per_second: u64) -> Duration {
    Duration::from_nanos(tokens.saturating_mul(1_000_000_000) / per_second.max(1))
}

/// The rate limits of one member.
pub(super) struct Account {
    bytes: Budget,
    /// Its guaranteed share of the total.
    share: Budget,
    seeks: Budget,
}

impl Account {
    pub(super) fn new() -> Self {
        let bytes = Budget::new(FIRST_BYTES);
        let share = Budget::new(FIRST_BYTES);
        Account { bytes, share, seeks: Budget::new(SEEKS_PER_SECOND) }
    }

    /// Charges a packet to this member and to the `total` of all `members`, each of which has
    /// `budget` bytes a second at most. Returns whether it may pass.
    fn try_charge(
        &mut self,
        price: usize,
        total: &mut Budget,
        (budget, members): (u64, usize),
        now: Instant,
    ) -> bool {
        let all = budget.saturating_mul(TOTAL_BUDGETS);
        if !self.bytes.try_charge(price, budget, now) {
            return false;
        }
        let is_guaranteed = self.share.try_charge(price, all / members.max(1) as u64, now);
        if is_guaranteed {
            total.bucket.charge(now, time_for(price as u64, all));
        }
        is_guaranteed || total.try_charge(price, all, now)
    }
}

impl Relays {
    /// Passes a packet of a member on to another one, or to a node that it has invited.
    pub(super) fn forward(&self, from: &Hop, account: &mut Account, to: NodeId, packet: &[u8]) {
        let mut state = self.state.lock();
        let Some(budget) = state.settings.budget() else { return };
        let guest = state.guests.get(&to).filter(|guest| guest.inviter == from.node);
        let next = guest.map(|guest| &guest.hop).or_else(|| state.hops.get(&to));
        let next = if to == from.node { None } else { next.cloned() };
        let price = packet.len().max(MIN_PACKET_COST);
        let limits = (budget, state.hops.len());
        let is_paid = account.try_charge(price, &mut state.total, limits, Instant::now());
        drop(state);
        if is_paid {
            self.pass_on(from, next, packet);
        } else {
            self.counters.over_budget.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn pass_on(&self, from: &Hop, next: Option<Arc<Hop>>, packet: &[u8]) {
        #[cfg(test)]
        if let (Some(next), Some(tamper)) = (&next, &mut *self.tamper.lock()) {
            for packet in tamper(packet) {
                next.send(Datagram::Deliver(from.node, &packet));
            }
            return;
        }
        let kind = if from.link.is_some() { Datagram::Deliver } else { Datagram::OfGuest };
        if next.is_some_and(|next| next.may_relay() && next.send(kind(from.node, packet))) {
            self.counters.packets.fetch_add(1, Ordering::Relaxed);
            self.counters.bytes.fetch_add(packet.len() as u64, Ordering::Relaxed);
        } else {
            self.counters.undelivered.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Answers if this node relays to `node`. A member that seeks itself learns whether this node
    /// relays at all.
    pub(super) fn answer_seek(&self, from: &Hop, account: &mut Account, node: NodeId) {
        let state = self.state.lock();
        let found = state.settings.budget().and_then(|_| state.hops.get(&node)).cloned();
        drop(state);
        if let Some(link) = found.as_ref().and_then(|hop| hop.link.as_ref())
            && account.seeks.try_charge(1, SEEKS_PER_SECOND, Instant::now())
        {
            from.send(Datagram::Found(node, (link.path() == Path::Direct).then(|| link.addr())));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_budget_holds_its_rate_however_often_it_is_asked_and_saves_a_quarter_of_a_second() {
        let mut budget = Budget::new(0);
        let start = Instant::now();
        let mut pays =
            |micros| budget.try_charge(100, 10_000, start + Duration::from_micros(micros));
        assert_eq!((0..=1_000_000).step_by(10).filter(|at| pays(*at)).count(), 100);
        assert_eq!([60_000_000; 100].into_iter().filter(|at| pays(*at)).count(), 25);
    }

    #[tokio::test(start_paused = true)]
    async fn all_members_together_have_a_limit_in_which_each_keeps_its_share() {
        const BUDGET: u64 = 100_000;
        // The kilobytes of each of 20 members in 10 s. The last sends 10 KB a second.
        let passed = |flooders: usize| {
            let mut total = Budget::new(u64::MAX);
            let start = Instant::now();
            let mut members = [(); 20].map(|()| (Account::new(), 0));
            for ms in 0..10_000 {
                let now = start + Duration::from_millis(ms);
                for (n, (account, passed)) in members.iter_mut().enumerate() {
                    let sends = n < flooders || (n == 19 && ms % 100 == 0);
                    *passed += u64::from(
                        sends && account.try_charge(1_000, &mut total, (BUDGET, 20), now),
                    );
                }
            }
            members.map(|(_, passed)| passed)
        };
        assert!(passed(1)[0] >= 1_000, "a lone member has its whole budget");
        let flooded = passed(19);
        assert!((3_900..=4_250).contains(&flooded.iter().sum::<u64>()), "{flooded:?}");
        assert!(flooded[19] == 100 && flooded[..19].iter().all(|kb| *kb >= 190), "{flooded:?}");
    }
}
