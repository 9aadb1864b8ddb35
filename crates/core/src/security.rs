//! Limits for the work that each peer can cause, and the reasons why its reputation fell.
//!
//! Each peer has a token bucket for its messages ([`Accounts`]). A message costs one token, or one
//! per 4 KiB if it is longer. Messages over the limit are refused, but nobody is blamed: a member
//! that publishes through many peers makes each of them forward more than its share. The answers
//! that a peer requests are charged separately ([`Debts`]), because a request of a few bytes can
//! cause an answer of megabytes. Large frames and large repairs get a bulk discount (ADR 0144).
//!
//! A refused message changes no records. It is accepted when another link or a round brings it
//! again. Accounts and reputations are local to this node and are never sent to others.

use core::time::Duration;

use crate::error::Refused;
use crate::identity::{NodeId, PeerIx};
use crate::time::Time;
use crate::token_bucket::TokenBucket;

/// The longest message on a link in bytes.
pub const MAX_MESSAGE: usize = 300 * 1024;
/// The number of bytes for one token.
const BYTES_PER_TOKEN: u64 = 4 * 1024;
/// With the bulk discount, a token buys this many times the bytes.
const BULK_DISCOUNT: usize = 8;
/// With the bulk discount, a token buys the merge of this many records.
const RECORDS_PER_TOKEN: usize = 64;
/// A peer can save up unused tokens for this time, so that it can send everything at once after a
/// break.
pub(crate) const BURST: Duration = Duration::from_secs(8);
/// How long a barred node cannot connect.
const BAR_DURATION: Duration = Duration::from_secs(60);
const MAX_BARRED: usize = 64;
/// The most accounts. A new one replaces the account that was charged least recently.
const MAX_ACCOUNTS: usize = 4_096;

/// The part of its reputation that a peer loses for a refused message. An honest node forwards only
/// what it has verified, so the sender is responsible for forged, altered or malformed bytes. It is
/// not responsible for the clock of an author, a full scope, outdated records, or a denial that it
/// does not know yet.
#[must_use]
pub(crate) const fn blame(why: Refused) -> f32 {
    match why {
        Refused::Signature | Refused::Root => 0.25,
        Refused::Truncated | Refused::Oversize | Refused::Malformed | Refused::Session => 0.1,
        Refused::SlotLimit => 0.05,
        _ => 0.0,
    }
}

/// The time in which a peer gets the tokens for a message of `len` bytes, at `rate` a second.
pub(crate) fn tokens_for(len: usize, rate: u32) -> Duration {
    let token = 1_000_000_000 / u64::from(rate.max(1));
    Duration::from_nanos(token * (len as u64).max(BYTES_PER_TOKEN) / BYTES_PER_TOKEN)
}

/// The length that counts for a signed message with the bulk discount: a token for its signature,
/// plus its bytes and its records. It never exceeds `len`.
pub(crate) fn discounted_len(len: usize, records: usize) -> usize {
    let token = BYTES_PER_TOKEN as usize;
    len.min(token + len / BULK_DISCOUNT + records * token / RECORDS_PER_TOKEN)
}

/// The reputation that a peer has lost for one reason.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Blame {
    /// The reason.
    pub why: Refused,
    /// The number of occurrences.
    pub times: u32,
    /// The total loss of reputation.
    pub amount: f32,
    /// The time of the last occurrence.
    pub last: Time,
}

/// The accounts of all peers, and the barred nodes.
#[derive(Debug, Default)]
pub struct Accounts {
    /// By peer.
    accounts: Vec<Account>,
    barred: Vec<(NodeId, Time)>,
}

#[derive(Debug)]
struct Account {
    peer: PeerIx,
    bucket: TokenBucket,
    /// Most peers have none, so they are boxed.
    blames: Option<Box<Blames>>,
}

#[derive(Clone, Debug, Default)]
struct Blames(Vec<Blame>);

impl Account {
    fn is_idle(&self, now: Time) -> bool {
        self.bucket.is_full(now) && self.blames.is_none()
    }
}

impl Accounts {
    fn of(&self, peer: PeerIx) -> Option<&Account> {
        self.position(peer).ok().map(|at| &self.accounts[at])
    }

    fn position(&self, peer: PeerIx) -> Result<usize, usize> {
        self.accounts.binary_search_by_key(&peer, |account| account.peer)
    }

    fn account(&mut self, peer: PeerIx, now: Time) -> &mut Account {
        let at = self.position(peer).unwrap_or_else(|_| {
            self.accounts.retain(|account| !account.is_idle(now));
            if self.accounts.len() == MAX_ACCOUNTS {
                let all = self.accounts.iter().enumerate();
                let oldest = all.min_by_key(|(_, account)| account.bucket.full_at());
                self.accounts.remove(oldest.map_or(0, |(at, _)| at));
            }
            let at = self.accounts.partition_point(|account| account.peer < peer);
            let bucket = TokenBucket::new(now);
            self.accounts.insert(at, Account { peer, bucket, blames: None });
            at
        });
        &mut self.accounts[at]
    }

    /// Whether `peer` has tokens left.
    #[must_use]
    pub fn allows(&self, peer: PeerIx, now: Time) -> bool {
        self.of(peer).is_none_or(|account| account.bucket.has_tokens(now, BURST))
    }

    /// Charges `peer` for a message of `len` bytes; it gets `rate` tokens a second.
    pub fn charge(&mut self, peer: PeerIx, len: usize, rate: u32, now: Time) {
        self.account(peer, now).bucket.charge(now, tokens_for(len, rate));
    }

    /// Records that `peer` lost `amount` of its reputation because of `why`.
    pub(crate) fn blame(&mut self, peer: PeerIx, why: Refused, amount: f32, now: Time) {
        let blames = &mut self.account(peer, now).blames.get_or_insert_default().0;
        // The list is bounded by the number of reasons.
        match blames.iter_mut().find(|blame| blame.why == why) {
            Some(blame) => {
                blame.times = blame.times.saturating_add(1);
                blame.amount += amount;
                blame.last = now;
            }
            None => blames.push(Blame { why, times: 1, amount, last: now }),
        }
    }

    /// The blames of `peer`, in the order of their first occurrence.
    #[must_use]
    pub(crate) fn blames(&self, peer: PeerIx) -> &[Blame] {
        self.of(peer).and_then(|account| account.blames.as_ref()).map_or(&[], |blames| &blames.0)
    }

    /// Removes the blames of all peers for which `keep` returns false.
    pub(crate) fn retain_blames(&mut self, keep: impl Fn(PeerIx) -> bool) {
        let forgiven = self.accounts.iter_mut().filter(|account| !keep(account.peer));
        forgiven.for_each(|account| account.blames = None);
    }

    /// Bars `node` for a minute.
    pub(crate) fn bar(&mut self, node: NodeId, now: Time) {
        self.barred.retain(|(known, until)| *known != node && *until > now);
        if self.barred.len() == MAX_BARRED {
            self.barred.remove(0);
        }
        self.barred.push((node, now + BAR_DURATION));
    }

    /// The time until `node` may connect again; `None` if it is not barred.
    #[must_use]
    pub(crate) fn barred_for(&self, node: &NodeId, now: Time) -> Option<Duration> {
        let barred = self.barred.iter().find(|(known, until)| known == node && *until > now);
        barred.map(|(_, until)| until.since(now))
    }

    /// The nodes that are barred at `now`.
    pub(crate) fn barred_at(&self, now: Time) -> impl Iterator<Item = &NodeId> {
        self.barred.iter().filter(move |(_, until)| *until > now).map(|(node, _)| node)
    }
}

/// A peer gets no answers while its debt is larger than this.
const MAX_DEBT: Duration = Duration::from_secs(1);
/// The burst of discounted repair for all peers together. One peer alone cannot use it up.
const BULK_BURST: Duration = Duration::from_secs(2);
/// The price of a session without its records, which allows four a second.
pub(crate) const SESSION_COST: Duration = Duration::from_millis(250);
/// The price of one page, of at most 512 KiB, of the peer's own records.
pub(crate) const RECOVERY_PAGE_COST: Duration = Duration::from_millis(125);
/// The number of bytes of records and frame names that a peer can get in a second.
const BYTES_PER_SECOND: u64 = 4 * 1024 * 1024;

/// What a peer can request. Each kind has its own debt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Request {
    /// A session, also one that this node starts, because the peer can cause it.
    Session,
    /// Frames, or the names of frames that the peer lacks.
    Frames,
    /// Records of the peer itself.
    Recovery,
}

/// The debts of peers, which decrease by one second a second. They are kept when a link ends, so
/// that a peer gains nothing by reconnecting.
#[derive(Debug, Default)]
pub struct Debts {
    by_peer: Vec<Debt>,
    /// The repair that got the bulk discount. All peers share it, so that many malicious ones gain
    /// no more from the discount than one.
    bulk: TokenBucket,
}

#[derive(Debug)]
struct Debt {
    peer: PeerIx,
    buckets: [TokenBucket; 3],
}

pub(crate) fn price_of(len: usize) -> Duration {
    Duration::from_nanos(len as u64 * (1_000_000_000 / BYTES_PER_SECOND))
}

/// The price of a repair of `len` bytes with the bulk discount, at `rate` tokens a second. The peer
/// chooses what it lacks, and short proofs and records take far more work than their bytes suggest.
pub(crate) fn discounted_price(len: usize, messages: usize, records: usize, rate: u32) -> Duration {
    let token = BYTES_PER_TOKEN as usize;
    let for_messages = len.max(messages * token) / BULK_DISCOUNT;
    let for_records = records * token / RECORDS_PER_TOKEN;
    tokens_for(for_messages.max(for_records), rate).min(price_of(len))
}

impl Debts {
    fn is_below(&self, limit: Duration, peer: PeerIx, request: Request, now: Time) -> bool {
        let debt = self.by_peer.iter().find(|debt| debt.peer == peer);
        debt.is_none_or(|debt| debt.buckets[request as usize].has_tokens(now, limit))
    }

    pub(crate) fn allows(&self, peer: PeerIx, request: Request, now: Time) -> bool {
        self.is_below(MAX_DEBT, peer, request, now)
    }

    /// Whether this node may start a session with `peer`. Half of the credit is left for sessions
    /// that the peer starts. Otherwise two nodes could use it up with sessions that the other one
    /// refuses, and would never repair anything.
    pub(crate) fn allows_own_session(&self, peer: PeerIx, now: Time) -> bool {
        self.is_below(MAX_DEBT / 2, peer, Request::Session, now)
    }

    pub(crate) fn charge(&mut self, peer: PeerIx, request: Request, price: Duration, now: Time) {
        self.by_peer.retain(|debt| debt.buckets.iter().any(|bucket| !bucket.is_full(now)));
        if price.is_zero() {
            return;
        }
        let at = self.by_peer.iter().position(|debt| debt.peer == peer).unwrap_or_else(|| {
            self.by_peer.push(Debt { peer, buckets: [TokenBucket::new(now); 3] });
            self.by_peer.len() - 1
        });
        self.by_peer[at].buckets[request as usize].charge(now, price);
    }

    /// Gives back `price` of what a session with `peer` has cost.
    pub(crate) fn refund_session(&mut self, peer: PeerIx, price: Duration, now: Time) {
        if let Some(debt) = self.by_peer.iter_mut().find(|debt| debt.peer == peer) {
            debt.buckets[Request::Session as usize].refund(now, price);
        }
    }

    /// Takes a [`discounted_price`] from the budget that all peers share, if that has enough left.
    pub(crate) fn take_discount(&mut self, price: Duration, now: Time) -> bool {
        self.bulk.try_charge(now, price, BULK_BURST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATE: u32 = 1_000;
    const PEER: PeerIx = PeerIx::new(1, 1);
    const OTHER: PeerIx = PeerIx::new(2, 1);

    /// Sends `count` messages in the second from `start`, and returns the number of accepted ones.
    fn send(accounts: &mut Accounts, start: u64, count: u64, len: usize) -> u64 {
        let mut taken = 0;
        for at in 0..count {
            let now = Time(start * 1_000_000_000 + at * 1_000_000_000 / count);
            if accounts.allows(PEER, now) {
                accounts.charge(PEER, len, RATE, now);
                taken += 1;
            }
        }
        taken
    }

    #[test]
    fn a_burst_is_accepted_and_then_the_rate_is_limited() {
        let mut accounts = Accounts::default();
        assert_eq!(send(&mut accounts, 0, 5_000, 100), 5_000);
        let seconds: Vec<u64> = (1..8).map(|s| send(&mut accounts, s, 5_000, 100)).collect();
        assert!((990..1_010).contains(&seconds[6]), "{seconds:?}");
        assert!(accounts.allows(OTHER, Time::from_ms(8_000)), "other peers have their own tokens");
        let mut accounts = Accounts::default();
        let large: u64 = (0..10).map(|s| send(&mut accounts, s, 500, 256 * 1024)).sum();
        // 4 MiB a second, and the tokens of eight seconds.
        assert!((16 * 17..=16 * 19).contains(&large), "{large}");
    }

    #[test]
    fn a_frame_pays_for_its_signature_bytes_and_records_and_never_more_than_its_length() {
        let tokens = |len, records| tokens_for(discounted_len(len, records), RATE).as_millis();
        assert_eq!(tokens(300, 1), 1);
        assert_eq!(tokens(128 * 1024, 2), 5);
        assert_eq!(tokens(64 * 1024, 256), 7);
        assert_eq!(tokens(8 * 1024, 256), 2);
    }

    #[test]
    fn a_repair_of_short_proofs_or_records_gets_less_discount() {
        let price = |messages, records| discounted_price(2 << 20, messages, records, RATE);
        assert_eq!(price(32, 32), Duration::from_millis(64));
        assert_eq!(price(2_000, 2_000), Duration::from_millis(250));
        assert_eq!(price(100, 12_800), Duration::from_millis(200));
        assert_eq!(price(5_000, 5_000), price_of(2 << 20));
    }

    #[test]
    fn a_node_is_barred_for_a_minute() {
        let mut accounts = Accounts::default();
        let node = NodeId([7; 32]);
        accounts.bar(node, Time::ZERO);
        assert!(accounts.barred_for(&node, Time::from_ms(59_000)).is_some());
        assert!(accounts.barred_for(&node, Time::from_ms(60_000)).is_none());
        (0..200u8).for_each(|other| accounts.bar(NodeId([other; 32]), Time::ZERO));
        assert!(accounts.barred.len() <= MAX_BARRED);
    }

    #[test]
    fn blames_are_summed_by_reason_and_idle_accounts_are_removed() {
        let mut accounts = Accounts::default();
        for at in 1..=3 {
            accounts.blame(PEER, Refused::Signature, 0.25, Time(at));
        }
        let signature = Blame { why: Refused::Signature, times: 3, amount: 0.75, last: Time(3) };
        assert_eq!(accounts.blames(PEER), [signature]);
        assert!(accounts.blames(PeerIx::new(1, 2)).is_empty(), "this is another peer");
        accounts.retain_blames(|_| false);
        for other in 0..MAX_ACCOUNTS + 9 {
            accounts.charge(PeerIx::new(other, 1), 10, 1, Time(5));
        }
        assert_eq!(accounts.accounts.len(), MAX_ACCOUNTS);
        accounts.charge(PeerIx::new(9_999, 1), 10, RATE, Time::from_ms(60_000));
        assert_eq!(accounts.accounts.len(), 1);
    }
}
