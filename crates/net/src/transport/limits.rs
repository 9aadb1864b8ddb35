//! Rate limits for inbound handshakes, and for the messages read from each link.
//!
//! A handshake costs the acceptor twenty times what it costs to request one. So few may be in
//! progress, and a spoofed address must not be able to use them up. An address is "proved" once
//! QUIC has validated it:
//!
//! ```text
//!   too many under way                                  ─► refused
//!   address not proved, many under way or too fast      ─► "prove it" (QUIC Retry: one round trip)
//!   proved, too many under way or too fast from there   ─► refused
//!   proved, too fast from all addresses together        ─► refused
//! ```
//!
//! Only proved addresses have a per-address limit. Otherwise a sender could spoof the address of a
//! victim and lock it out. Loopback has no per-address limit. A quarter of the permits and half of
//! the burst are reserved for addresses that are not using any, so a few addresses cannot take all.
//! Behind a relay, each sender has a small part of the limit of that relay.
//!
//! Three limits apply to the peer of a link. [`ReadRate`] limits what is read; further messages
//! wait unread. `security::Accounts` in core limits the messages that are handled and refuses the
//! others. `security::Debts` limits the answers, because a short request can ask for megabytes.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::token_bucket::TokenBucket;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The maximum number of addresses that are tracked.
const MAX_SOURCES: usize = 4_096;
/// The burst size for handshakes, as a time at the full rate.
const HANDSHAKE_BURST: Duration = Duration::from_secs(2);
/// An address may use the reserved half of the burst once it has been idle for this long.
const IDLE_AFTER: Duration = Duration::from_secs(1);
/// The limits of one sender behind a relay: handshakes under way, and handshakes a second.
const RELAYED_SENDER: (usize, u32) = (1, 2);
/// The burst size for messages, as a time at the full rate.
const READ_BURST: Duration = Duration::from_secs(1);

/// Limits of handshakes that peers begin.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HandshakeLimits {
    /// Most handshakes under way; more are refused (64).
    pub under_way: usize,
    /// Above this many under way, an address has to be proved first (32).
    pub retry_above: usize,
    /// Most handshakes under way from one proved address: IPv4 /32, IPv6 /64 (16).
    pub per_address: usize,
    /// Handshakes a second from one proved address, with a burst of two seconds' worth (20).
    pub per_second: u32,
    /// Handshakes a second from all proved addresses together, with the same burst (100).
    pub per_second_in_all: u32,
    /// Handshakes a second from addresses that are not proved, with the same burst (25). Above this
    /// rate every address has to be proved.
    pub per_second_unproved: u32,
}

impl Default for HandshakeLimits {
    fn default() -> Self {
        HandshakeLimits {
            under_way: 64,
            retry_above: 32,
            per_address: 16,
            per_second: 20,
            per_second_in_all: 100,
            per_second_unproved: 25,
        }
    }
}

impl HandshakeLimits {
    /// Limits for many nodes in one process, which all start at once.
    #[must_use]
    pub(crate) fn of_a_swarm() -> Self {
        let per_second_in_all = 2_000;
        let per_second_unproved = 2_000;
        HandshakeLimits { per_second_in_all, per_second_unproved, ..HandshakeLimits::default() }
    }
}

/// Why a handshake may not begin.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum HandshakeRefused {
    /// The address has to be proved first.
    NotProved,
    /// A limit is reached.
    Busy,
}

/// The sender of a handshake that arrives through a relay, as that relay names it.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Relayed {
    pub(crate) relay: NodeId,
    pub(crate) sender: NodeId,
    /// Whether the sender is no member, but is joining.
    pub(crate) is_guest: bool,
}

/// What a limit applies to.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Key {
    Address(IpAddr),
    /// All guests of one relay. Under its address, a stranger could lock members out.
    GuestsOf(NodeId),
    Sender(Relayed),
}

/// The limiter for inbound handshakes.
pub(crate) struct Handshakes {
    limits: HandshakeLimits,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    under_way: usize,
    /// The token buckets for all unproved and for all proved addresses.
    rates: [Bucket; 2],
    sources: HashMap<Key, Source>,
}

#[derive(Clone, Copy, Default)]
struct Source {
    under_way: usize,
    rate: Bucket,
}

impl Handshakes {
    pub(crate) fn new(limits: HandshakeLimits) -> Arc<Self> {
        Arc::new(Handshakes { limits, state: Mutex::default() })
    }

    /// Begins a handshake with `ip`, unless a limit is reached.
    pub(crate) fn begin(
        self: &Arc<Self>,
        ip: IpAddr,
        proved: bool,
        now: Instant,
    ) -> Result<HalfOpen, HandshakeRefused> {
        self.begin_from((ip, None), proved, now)
    }

    /// Does the same as [`Handshakes::begin`] for a handshake that may come through the relay at
    /// `ip`.
    pub(crate) fn begin_from(
        self: &Arc<Self>,
        (ip, relayed): (IpAddr, Option<Relayed>),
        proved: bool,
        now: Instant,
    ) -> Result<HalfOpen, HandshakeRefused> {
        let mut state = self.state.lock();
        if state.under_way >= self.limits.under_way {
            return Err(HandshakeRefused::Busy);
        }
        if !proved && state.under_way >= self.limits.retry_above {
            return Err(HandshakeRefused::NotProved);
        }
        let (per_second, otherwise) = match proved {
            false => (self.limits.per_second_unproved, HandshakeRefused::NotProved),
            true => (self.limits.per_second_in_all, HandshakeRefused::Busy),
        };
        let mut rate = state.rates[usize::from(proved)];
        if rate.take(1, per_second, HANDSHAKE_BURST, now) > now {
            return Err(otherwise);
        }
        let guests = relayed.filter(|it| it.is_guest).map(|it| Key::GuestsOf(it.relay));
        let keys = if proved {
            [guests.or_else(|| source(ip).map(Key::Address)), relayed.map(Key::Sender)]
        } else {
            [None, None]
        };
        if let Some(known) = keys[0].and_then(|key| state.sources.get(&key)) {
            let HandshakeLimits { under_way, .. } = self.limits;
            let takes_reserved_permit =
                known.under_way > 0 && state.under_way >= under_way - under_way / 4;
            let is_active = known.rate.full_at(now) + IDLE_AFTER > now;
            let takes_reserved_token = is_active && rate.full_at(now) > now + HANDSHAKE_BURST / 2;
            if takes_reserved_permit || takes_reserved_token {
                return Err(HandshakeRefused::Busy);
            }
        }
        self.count(&mut state, keys, now)?;
        state.rates[usize::from(proved)] = rate;
        state.under_way += 1;
        Ok(HalfOpen { handshakes: Arc::clone(self), keys })
    }

    /// Counts a handshake for each of `keys`, or for none if one is at its limit.
    fn count(
        &self,
        state: &mut State,
        keys: [Option<Key>; 2],
        now: Instant,
    ) -> Result<(), HandshakeRefused> {
        let new = keys.iter().flatten().filter(|key| !state.sources.contains_key(*key)).count();
        if state.sources.len() + new > MAX_SOURCES {
            state.sources.retain(|_, known| known.under_way > 0);
            if state.sources.len() + new > MAX_SOURCES {
                return Err(HandshakeRefused::Busy);
            }
        }
        let limits = [(self.limits.per_address, self.limits.per_second), RELAYED_SENDER];
        let mut counted = [None; 2];
        for (at, (under_way, per_second)) in limits.into_iter().enumerate() {
            let Some(key) = keys[at] else { continue };
            let mut known = state.sources.get(&key).copied().unwrap_or_default();
            known.under_way += 1;
            let too_fast = known.rate.take(1, per_second, HANDSHAKE_BURST, now) > now;
            if too_fast || known.under_way > under_way {
                return Err(HandshakeRefused::Busy);
            }
            counted[at] = Some((key, known));
        }
        state.sources.extend(counted.into_iter().flatten());
        Ok(())
    }
}

/// The key for per-address limits: IPv4 /32 or IPv6 /64; `None` for loopback.
fn source(ip: IpAddr) -> Option<IpAddr> {
    let ip = ip.to_canonical();
    if ip.is_loopback() {
        return None;
    }
    Some(match ip {
        IpAddr::V4(_) => ip,
        IpAddr::V6(ip) => {
            let [a, b, c, d, ..] = ip.segments();
            Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0).into()
        }
    })
}

/// The permit of an inbound handshake, which is released on drop.
pub(crate) struct HalfOpen {
    handshakes: Arc<Handshakes>,
    keys: [Option<Key>; 2],
}

impl Drop for HalfOpen {
    fn drop(&mut self) {
        let mut state = self.handshakes.state.lock();
        state.under_way -= 1;
        for key in self.keys.iter().flatten() {
            if let Some(source) = state.sources.get_mut(key) {
                source.under_way -= 1;
            }
        }
    }
}

/// The rate limit for reading messages from one link. A faster peer is not disconnected: its
/// messages wait unread, flow control stalls it, and its own outbox fills.
#[derive(Default)]
pub(crate) struct ReadRate(Mutex<Bucket>);

impl ReadRate {
    /// Waits until `messages` more may be read at `per_second`.
    pub(crate) async fn wait(&self, messages: usize, per_second: u32) {
        let now = Instant::now();
        let at = self.take(messages, per_second, now);
        // Even a sleep of length zero lasts until the timer's next millisecond.
        if at > now {
            tokio::time::sleep_until(at).await;
        }
    }

    fn take(&self, messages: usize, per_second: u32, now: Instant) -> Instant {
        let mut bucket = self.0.lock();
        bucket.take(messages, per_second, READ_BURST, now)
    }
}

/// A [`TokenBucket`] that counts whole tokens, and is full until its first use.
#[derive(Clone, Copy, Default)]
struct Bucket(Option<TokenBucket<Instant>>);

impl Bucket {
    /// When it is full again, or has been; `now` before its first use.
    fn full_at(self, now: Instant) -> Instant {
        self.0.map_or(now, |bucket| bucket.full_at())
    }

    /// Takes `tokens`. Each second adds `per_second` of them, and unused ones are kept for `burst`.
    /// Returns when the tokens are available.
    fn take(&mut self, tokens: usize, per_second: u32, burst: Duration, now: Instant) -> Instant {
        let bucket = self.0.get_or_insert(TokenBucket::new(now));
        bucket.charge(now, Duration::from_secs(tokens as u64) / per_second.max(1));
        bucket.ready_at(now, burst)
    }
}

#[cfg(test)]
mod tests {
    use core::future::Future as _;
    use core::pin::pin;
    use core::task::{Context, Waker};

    use super::*;

    fn handshakes() -> Arc<Handshakes> {
        let limits = HandshakeLimits {
            under_way: 6,
            retry_above: 4,
            per_address: 2,
            per_second: 3,
            per_second_in_all: 10_000,
            per_second_unproved: 2_000,
        };
        Handshakes::new(limits)
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn with_many_handshakes_under_way_addresses_are_proved_first_and_then_all_are_refused() {
        let handshakes = handshakes();
        let now = Instant::now() + HANDSHAKE_BURST;
        let begin = |n: u8, proved| handshakes.begin(IpAddr::from([10, 0, 0, n]), proved, now);
        let some: Vec<_> = (0..4).map(|n| begin(n, false).ok().unwrap()).collect();
        assert_eq!(begin(9, false).err(), Some(HandshakeRefused::NotProved));
        let two = [begin(9, true), begin(8, true)];
        assert!(two.iter().all(Result::is_ok));
        assert_eq!(begin(7, true).err(), Some(HandshakeRefused::Busy));
        drop(some);
        assert!(begin(7, false).is_ok(), "ended handshakes do not count");
    }

    #[test]
    fn a_forged_address_takes_nothing_from_its_owner() {
        let handshakes = handshakes();
        let now = Instant::now() + HANDSHAKE_BURST;
        let begin = |proved| handshakes.begin(ip("192.0.2.1"), proved, now);
        for _ in 0..1_000 {
            drop(begin(false).ok().unwrap());
        }
        let forged: Vec<_> = (0..3).map(|_| begin(false)).collect();
        assert!(begin(true).is_ok());
        drop(forged);
        assert_eq!(
            handshakes.state.lock().sources.len(),
            1,
            "only proved addresses are remembered"
        );
    }

    #[test]
    fn an_address_has_a_rate_and_a_network_of_ipv6_counts_as_one_address() {
        let handshakes = handshakes();
        let now = Instant::now() + HANDSHAKE_BURST;
        let begin = |from, now| handshakes.begin(ip(from), true, now);
        let held = [0, 1].map(|_| begin("2001:db8::1", now).ok().unwrap());
        assert_eq!(begin("2001:db8::2", now).err(), Some(HandshakeRefused::Busy));
        assert!(begin("2001:db8:0:1::1", now).is_ok());
        drop(held);
        let more = (0..100).take_while(|_| begin("2001:db8::2", now).is_ok()).count();
        assert_eq!(2 + more, 6, "two seconds' worth");
        assert!(begin("2001:db8::2", now + HANDSHAKE_BURST).is_ok());
        for _ in 0..100 {
            assert!(begin("127.0.0.1", now + HANDSHAKE_BURST).is_ok(), "this host has no limit");
        }
        assert_eq!(handshakes.state.lock().under_way, 0);
    }

    #[test]
    fn above_a_rate_addresses_have_to_be_proved_and_proved_ones_together_have_a_rate() {
        let limits =
            HandshakeLimits { per_second_in_all: 6, per_second_unproved: 4, ..Default::default() };
        let handshakes = Handshakes::new(limits);
        let now = Instant::now() + HANDSHAKE_BURST;
        let begin = |proved, now| handshakes.begin(ip("127.0.0.1"), proved, now).map(drop);
        let passed = |proved, now| (0..100).take_while(|_| begin(proved, now).is_ok()).count();
        assert_eq!(passed(false, now), 8, "two seconds' worth");
        assert_eq!(begin(false, now), Err(HandshakeRefused::NotProved));
        assert_eq!(passed(true, now), 12, "proved addresses have a rate of their own");
        assert_eq!(begin(true, now), Err(HandshakeRefused::Busy));
        let later = now + Duration::from_secs(1);
        assert_eq!((passed(false, later), passed(true, later)), (4, 6));
    }

    #[test]
    fn a_few_addresses_take_neither_all_permits_nor_the_whole_rate() {
        let handshakes = Handshakes::new(HandshakeLimits::default());
        let start = Instant::now();
        let begin = |n: u8, now| handshakes.begin(IpAddr::from([10, 0, 0, n]), true, now).ok();
        let hold = |n| Vec::from_iter((0..64).filter_map(|_| begin(n, start)));
        let held = [0, 1, 2, 3, 4, 5].map(hold);
        assert_eq!(held.each_ref().map(Vec::len), [16, 16, 16, 1, 1, 1]);
        assert!(begin(99, start).is_some());
        drop(held);
        for ms in 0..10_000 {
            let now = start + Duration::from_millis(ms);
            (0..10).for_each(|n| drop(begin(n, now)));
            assert!(ms % 2_000 != 1_999 || begin(99, now).is_some(), "after {ms} ms");
        }
    }

    #[test]
    fn one_sender_behind_a_relay_starves_no_other_and_each_relay_has_its_own_guests() {
        let handshakes = Handshakes::new(HandshakeLimits::default());
        let now = Instant::now();
        let begin = |relay: u8, sender, is_guest| {
            let from =
                Relayed { relay: NodeId([relay; 32]), sender: NodeId([sender; 32]), is_guest };
            handshakes.begin_from((IpAddr::from([10, 0, 0, relay]), Some(from)), true, now).ok()
        };
        let of_one = Vec::from_iter((0..64).filter_map(|_| begin(1, 1, false)));
        assert_eq!((0..64).filter_map(|_| begin(1, 2, false)).count(), 4, "its burst");
        let invented = Vec::from_iter((0..64).filter_map(|guest| begin(1, guest, true)));
        assert_eq!((of_one.len(), invented.len()), (1, 16));
        assert!(begin(1, 3, false).is_some() && begin(2, 3, true).is_some());
    }

    #[test]
    fn the_number_of_remembered_addresses_is_bounded() {
        let handshakes = handshakes();
        let now = Instant::now() + HANDSHAKE_BURST;
        let from = |n: usize| IpAddr::from((n as u32 + (1 << 30)).to_be_bytes());
        for n in 0..MAX_SOURCES {
            drop(handshakes.begin(from(n), true, now).ok().unwrap());
        }
        assert!(handshakes.begin(from(MAX_SOURCES), true, now + HANDSHAKE_BURST).is_ok());
        assert!(handshakes.state.lock().sources.len() <= MAX_SOURCES);
    }

    /// This test runs with the real clock, because a timer of length zero takes no time under a
    /// paused one.
    #[tokio::test]
    async fn a_peer_within_its_rate_does_not_wait_for_a_timer() {
        let rate = ReadRate::default();
        let mut wait = pin!(rate.wait(90, 100));
        assert!(wait.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready());
    }

    #[test]
    fn a_second_of_messages_is_read_at_once_and_then_the_rate_holds() {
        let rate = ReadRate::default();
        let start = Instant::now() + 2 * READ_BURST;
        assert_eq!(rate.take(100, 100, start), start);
        assert_eq!(rate.take(50, 100, start), start + READ_BURST / 2);
        assert_eq!(rate.take(50, 100, start), start + READ_BURST);
        let later = start + 10 * READ_BURST;
        assert_eq!(rate.take(100, 100, later), later, "no more than one second is kept");
        assert_eq!(rate.take(1, 100, later), later + READ_BURST / 100);
        assert_eq!(rate.take(1, 0, later), later + READ_BURST / 100 + READ_BURST, "no division");
    }
}
