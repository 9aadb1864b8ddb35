//! Sessions between two nodes. The tests can change or drop the messages between them.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;

use super::reconcile::{MAX_DIGEST_BYTES, MAX_RECORD_BYTES, MAX_STEPS};
use super::sessions::{MAX_AGE, MAX_SESSIONS};
use super::*;
use crate::config::Config;
use crate::crdt::ValueKind;
use crate::crdt::store::Known;
use crate::digest::{Position, Prefix, Summary, author_salt};
use crate::error::{Refused, WriteError};
use crate::frame::{
    Chain, Job, Kind, RecordHead, Slot, Unverified, Verified, sign_frame, verify, write_head,
};
use crate::identity::{Incarnation, Keypair, MeshId, NodeId, ScopeId, Signer as _};
use crate::links::Link;
use crate::messages::sink::WriteId;
use crate::messages::{Close, Digest, Persist, Range, RangeContent, Ranges, Receipt};
use crate::rng::Rng;
use crate::telemetry::Event;
use crate::time::{Hlc, WallMs};

mod backlog;
pub(super) mod costs;
mod regional;
mod replacements;
mod rounds;
mod tree;

#[derive(Default)]
pub(super) struct Wire {
    sent: VecDeque<(PeerIx, Message)>,
    steps: Vec<u32>,
    is_congested: bool,
    large_batch_bytes: u64,
}

impl Sink for Wire {
    fn send(&mut self, to: &[PeerIx], _: Lane, message: &Message) {
        self.sent.extend(to.iter().map(|&peer| (peer, message.clone())));
    }
    fn emit(&mut self, event: Event) {
        if let Event::Session { steps, .. } = event {
            self.steps.push(steps);
        }
    }
    fn is_congested(&self, _: PeerIx) -> bool {
        self.is_congested
    }
    fn large_batch_bytes(&self, _: PeerIx) -> u64 {
        self.large_batch_bytes
    }
    fn persist(&mut self, _: Persist) {}
    fn done(&mut self, _: WriteId, _: Result<Receipt, WriteError>) {}
    fn changed(&mut self, _: Scope, _: ValueKind, _: &[u8]) {}
    fn connect(&mut self, _: NodeId, _: bool) {}
    fn disconnect(&mut self, _: PeerIx, _: Close) {}
}

fn peer(n: usize) -> PeerIx {
    PeerIx::new(n, 0)
}

pub(super) struct Side {
    settings: Arc<Settings>,
    gossip: Gossip,
    links: Links,
    registry: PeerRegistry,
    debts: Debts,
    admitted: Admitted,
    store: Store,
    rng: Rng,
    counters: Counters,
    wire: Wire,
    now: Now,
}

impl Side {
    fn new(seed: u64) -> Self {
        let settings = Settings::new(Config::default()).unwrap();
        let store = Store::new(Arc::clone(&settings), ScopeId::MESH, seed);
        let mut rng = Rng::new(seed);
        let now = Now { mono: Time::from_ms(1_000), wall: WallMs(1_000_000) };
        let gossip = Gossip::new(Scope::Mesh, &settings, &mut rng, now);
        let mut links = Links::default();
        for n in 0..=MAX_SESSIONS {
            links.add(Link::new(peer(n), true));
        }
        let registry = PeerRegistry::new(NodeId([0; 32]), (&**settings).into());
        let (debts, admitted, counters, wire) = Default::default();
        Side { settings, gossip, links, registry, debts, admitted, store, rng, counters, wire, now }
    }

    pub(super) fn context(&mut self) -> (&mut Gossip, Context<'_, Wire>) {
        let Side { settings, gossip, links, registry, store, rng, counters, .. } = self;
        let (debts, admitted) = (&mut self.debts, &self.admitted);
        let (now, sink) = (self.now, &mut self.wire);
        static NO_GROUPS: Topology = Topology::new();
        let context = Context {
            now,
            settings,
            store,
            links,
            registry,
            topology: &NO_GROUPS,
            debts,
            admitted,
            rng,
            counters,
            sink,
        };
        (gossip, context)
    }

    fn start(&mut self) -> bool {
        let (gossip, mut context) = self.context();
        gossip.start_session(&mut context, peer(0))
    }

    /// Handles a message as a node does.
    fn take(&mut self, from: PeerIx, message: &Message) -> Result<(), Refused> {
        match message {
            Message::Signed(bytes) => self.merge_bytes(bytes),
            Message::Ranges(ranges) => {
                let (gossip, mut context) = self.context();
                gossip.on_ranges(&mut context, from, ranges)
            }
            _ => Ok(()),
        }
    }

    fn merge_bytes(&mut self, bytes: &Bytes) -> Result<(), Refused> {
        let message = Unverified::read(bytes)?;
        let job = match self.store.knows(&message)? {
            Known::Duplicate => return Ok(()),
            Known::Header(header) => {
                Job::new(message, self.settings.mesh).with_known_header(&header)
            }
            Known::Nothing => Job::new(message, self.settings.mesh),
        };
        self.merge(&verify(job)?);
        Ok(())
    }

    fn merge(&mut self, verified: &Verified) {
        self.store.merge(verified, &mut Vec::new(), &mut |_, _| ()).unwrap();
    }

    fn running(&self) -> usize {
        self.gossip.sessions.running.len()
    }

    fn later(&mut self, span: Duration) {
        self.now.mono = self.now.mono + span;
        self.gossip.sessions.expire(self.now.mono, &self.wire);
    }

    fn check_bounds(&self) {
        let (mut ranges, mut records) = (BTreeMap::<(usize, u32), usize>::new(), 0);
        for (to, message) in &self.wire.sent {
            match message {
                Message::Ranges(r) => {
                    assert!(r.step <= MAX_STEPS);
                    let len = message.encode().len();
                    assert!(len <= Ranges::MAX_LEN);
                    *ranges.entry((to.index(), r.session)).or_default() += len;
                }
                Message::Signed(bytes) => records += bytes.len(),
                _ => {}
            }
        }
        let overhead = usize::from(MAX_STEPS) * 32;
        assert!(ranges.values().all(|&len| len <= MAX_DIGEST_BYTES + overhead));
        assert!(records <= (MAX_RECORD_BYTES + 300 * 1_024) * ranges.len().max(1));
        assert!(self.running() <= MAX_SESSIONS);
    }
}

/// Delivers messages until none is left. `bend` can change each message or drop it.
fn exchange(a: &mut Side, b: &mut Side, mut bend: impl FnMut(bool, Message) -> Option<Message>) {
    for _ in 0..10_000 {
        if let Some((_, message)) = a.wire.sent.pop_front() {
            if let Some(message) = bend(true, message) {
                assert_eq!(b.take(peer(0), &message), Ok(()));
            }
        } else if let Some((_, message)) = b.wire.sent.pop_front() {
            if let Some(message) = bend(false, message) {
                assert_eq!(a.take(peer(0), &message), Ok(()));
            }
        } else {
            return;
        }
    }
    unreachable!("a session ends");
}

/// The author and slot of each frame, and whether A and B hold it.
type Script = Vec<(u8, u16, bool, bool)>;

fn script(max: usize) -> impl Strategy<Value = Script> {
    vec((0u8..6, 16u16..80, any::<bool>(), any::<bool>()), 0..max)
}

/// Two nodes that hold the records of `script`, and one that holds all of them.
fn sides(script: &Script) -> [Side; 3] {
    let mut sides = [Side::new(1), Side::new(2), Side::new(3)];
    let mut chains: Vec<Chain> =
        (0..6).map(|_| Chain::start(ScopeId::MESH, Incarnation(1), Default::default())).collect();
    let keys: Vec<Keypair> = (0..6).map(|n| Keypair::from_secret(&[n + 1; 32])).collect();
    for (i, &(author, slot, to_a, to_b)) in script.iter().enumerate() {
        let head = RecordHead::new(Slot(slot), Kind(99), Hlc::at(WallMs(i as u64)));
        let chain = &mut chains[usize::from(author)];
        let key = &keys[usize::from(author)];
        let frame = sign_frame(chain, &[head.encode(b"x")], &sides[0].settings.mesh, key);
        let has = [to_a, to_b, to_a || to_b];
        sides.iter_mut().zip(has).filter(|(_, has)| *has).for_each(|(s, _)| s.merge(&frame));
    }
    sides
}

fn assert_equal(a: &mut Side, b: &mut Side, all: &mut Side) {
    assert_eq!(a.store.root(), all.store.root());
    assert_eq!(b.store.root(), all.store.root());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn one_session_reconciles_two_nodes(script in script(200), both: bool) {
        let [mut a, mut b, mut all] = sides(&script);
        prop_assert!(a.start() && !a.start(), "one session with a peer at a time");
        prop_assert!(!both || b.start());
        exchange(&mut a, &mut b, |_, message| Some(message));
        assert_equal(&mut a, &mut b, &mut all);
        prop_assert_eq!((a.running(), b.running()), (0, 0));
        let steps = a.wire.steps.iter().chain(&b.wire.steps);
        prop_assert!(steps.into_iter().all(|&steps| steps <= u32::from(MAX_STEPS) + 1));
    }

    #[test]
    fn sessions_reconcile_despite_lost_messages(
        script in script(80), lost in vec(any::<bool>(), 8),
    ) {
        let [mut a, mut b, mut all] = sides(&script);
        let mut lost = lost.into_iter();
        for _ in 0..10 {
            a.start();
            exchange(&mut a, &mut b, |_, message| {
                if lost.next().unwrap_or_default() { None } else { Some(message) }
            });
            a.later(MAX_AGE);
            b.later(MAX_AGE);
            prop_assert_eq!((a.running(), b.running()), (0, 0));
        }
        assert_equal(&mut a, &mut b, &mut all);
    }

    #[test]
    fn sessions_with_an_arbitrary_peer_respect_the_limits(
        script in script(60),
        messages in vec(any_ranges(), 0..60),
    ) {
        let [mut a, mut b, mut all] = sides(&script);
        for (from, start, mut ranges, fit) in messages {
            if start {
                let (gossip, mut context) = a.context();
                gossip.start_session(&mut context, peer(from));
            }
            let sent = a.wire.sent.iter().rev();
            let last = sent.filter(|(to, _)| *to == peer(from)).find_map(|(_, m)| match m {
                Message::Ranges(r) => Some(r.clone()),
                _ => None,
            });
            // Half of the steps belong to the running session.
            if fit && let Some(last) = last {
                (ranges.session, ranges.step) = (last.session, last.step + 1);
            }
            // Messages that the decoder refuses do not arrive.
            if let Ok(message) = Message::decode(&Message::Ranges(ranges).encode()) {
                let _ = a.take(peer(from), &message);
            }
            a.check_bounds();
        }
        a.later(MAX_AGE);
        prop_assert_eq!(a.running(), 0);
        a.wire.sent.clear();
        prop_assert!(a.start(), "the node still reconciles");
        exchange(&mut a, &mut b, |_, message| Some(message));
        assert_equal(&mut a, &mut b, &mut all);
    }
}

fn any_content(prefix: Prefix) -> impl Strategy<Value = RangeContent> {
    let summary = (any::<u128>(), 0u32..200).prop_map(|(sum, count)| Summary { sum, count });
    let branches = vec(summary, 16).prop_map(|all| {
        let mut children = Box::new([Summary::default(); 16]);
        children.iter_mut().zip(all).for_each(|(child, summary)| *child = summary);
        RangeContent::Branches(children)
    });
    let items = (any::<bool>(), vec((any::<u64>(), any::<u64>()), 0..40));
    let items = items.prop_map(move |(answer, items)| {
        let inside = |(at, tag): (u64, u64)| {
            let depth = u32::from(prefix.depth());
            let at = if depth == 0 { at } else { at.checked_shr(4 * depth).unwrap_or(0) };
            (Position(prefix.bits() | at), tag)
        };
        let mut items: Vec<_> = items.into_iter().map(inside).collect();
        items.sort_unstable();
        items.dedup();
        RangeContent::Items { answer, items }
    });
    prop_oneof![branches, items]
}

/// The peer, whether the node starts a session first, the step, and whether it is made to fit.
fn any_ranges() -> impl Strategy<Value = (usize, bool, Ranges, bool)> {
    let range = (any::<u64>(), 0u8..5).prop_flat_map(|(at, depth)| {
        let prefix = Prefix::of(Position(at), depth);
        any_content(prefix).prop_map(move |content| Range { prefix, content })
    });
    let whole =
        any_content(Prefix::ROOT).prop_map(|content| vec![Range { prefix: Prefix::ROOT, content }]);
    let ranges = prop_oneof![whole, vec(range, 0..12)];
    (0..=MAX_SESSIONS, any::<bool>(), ranges, 0u8..10, any::<bool>()).prop_map(
        |(from, start, mut ranges, step, fit)| {
            ranges.sort_by_key(|range| (range.prefix.first(), range.prefix.depth()));
            let scope = ScopeId::MESH;
            let session = 7;
            (from, start, Ranges { scope, session, step, root: 0, ranges }, fit)
        },
    )
}

#[test]
fn records_whose_digests_cancel_out_are_found() {
    let script = (0..1_500).map(|i| (i as u8 % 6, 16 + i / 6, i != 700, i != 900)).collect();
    let [mut a, mut b, mut all] = sides(&script);
    let mut sessions = 0;
    while a.store.root() != b.store.root() {
        sessions += 1;
        assert!(sessions < 200, "one part in 16 contains a difference");
        // The first step of B contains the digests of A, as if an attacker had chosen the records.
        let same = a.store.children(Prefix::ROOT);
        assert!(b.start());
        exchange(&mut a, &mut b, |from_a, mut message| {
            if let Message::Ranges(ranges) = &mut message
                && !from_a
                && ranges.step == 0
            {
                ranges.ranges[0].content = RangeContent::Branches(Box::new(same));
            }
            Some(message)
        });
        a.later(MAX_AGE);
        b.later(MAX_AGE);
    }
    assert_equal(&mut a, &mut b, &mut all);
}

#[test]
fn a_peer_that_always_brings_something_new_does_not_keep_a_node_from_repairing_others() {
    let [mut a, mut b, mut all] = sides(&(16..80).map(|slot| (0, slot, false, true)).collect());
    b.gossip.catch_up(b.now.mono);
    for session in 0..=6 {
        assert_eq!((a.store.is_empty(), b.gossip.is_catching_up()), (true, true), "{session}");
        b.gossip.repaired_by(peer(1), 100, b.now.mono);
        a.start();
        exchange(&mut a, &mut b, |_, message| Some(message));
        a.later(MAX_AGE);
        b.later(MAX_AGE);
    }
    assert!(!b.gossip.is_catching_up());
    a.start();
    exchange(&mut a, &mut b, |_, message| Some(message));
    assert_equal(&mut a, &mut b, &mut all);
}

#[test]
fn a_session_ends_if_digests_do_not_go_deeper() {
    let script = (0..60).map(|i| (0, 16 + i, true, false)).collect();
    let [mut a, ..] = sides(&script);
    let at_root = |step| {
        let content = RangeContent::Branches(Box::new([Summary { sum: 1, count: 90 }; 16]));
        let ranges = vec![Range { prefix: Prefix::ROOT, content }];
        Message::Ranges(Ranges { scope: ScopeId::MESH, session: 5, step, root: 0, ranges })
    };
    assert_eq!(a.take(peer(0), &at_root(0)), Ok(()));
    assert_eq!(a.take(peer(0), &at_root(2)), Err(Refused::Session));
    assert_eq!(a.running(), 0);
}

/// The inverse of [`crate::rng::mix`].
fn unmix(mut x: u64) -> u64 {
    x = (x ^ (x >> 31) ^ (x >> 62)).wrapping_mul(0x3196_42b2_d24d_8ec3);
    x = (x ^ (x >> 27) ^ (x >> 54)).wrapping_mul(0x96de_1b17_3f11_9089);
    x ^ (x >> 30) ^ (x >> 60)
}

/// A conviction of the `n`th author, whose incarnation is chosen so that all of them have the same
/// position.
fn aimed_conviction(n: u8, mesh: &MeshId) -> Bytes {
    let key = Keypair::from_secret(&[n + 50; 32]);
    let incarnation = Incarnation(unmix(author_salt(&key.node_id().0) ^ 77));
    let branch = |word: &[u8]| {
        let record = RecordHead::new(Slot(16), Kind(99), Hlc(0)).encode(word);
        let mut chain = Chain::start(ScopeId::MESH, incarnation, Default::default());
        sign_frame(&mut chain, &[record], mesh, &key)
    };
    write_head(branch(b"a").header(), Some(branch(b"b").header()))
}

#[test]
fn many_records_under_one_prefix_do_not_hide_others() {
    let script = (0..40).map(|i| (0, 16 + i, true, i != 7)).collect();
    let [mut a, mut b, mut all] = sides(&script);
    let mesh = a.settings.mesh;
    for n in 0..80 {
        let conviction = aimed_conviction(n, &mesh);
        let holder = if n % 2 == 0 { &mut a } else { &mut b };
        assert_eq!(holder.merge_bytes(&conviction), Ok(()));
        assert_eq!(all.merge_bytes(&conviction), Ok(()));
    }
    let deepest = Prefix::of(Position::of(77, Slot::CONVICTION.0), Prefix::MAX_DEPTH);
    assert_eq!(a.store.items(deepest).count(), 40, "they have the same position");
    assert!(a.start());
    exchange(&mut a, &mut b, |_, message| Some(message));
    assert_equal(&mut a, &mut b, &mut all);
}

#[test]
fn records_that_a_peer_refuses_do_not_hide_those_that_it_sends() {
    let mut a = costs::side_with(60, 1);
    let mut b = costs::side_with(30, 1);
    let key = Keypair::from_secret(&[100; 32]);
    let mut chain = Chain::start(ScopeId::MESH, Incarnation(1), Default::default());
    let head = |page: u16| RecordHead::new(Slot(16 * page), Kind(99), Hlc::at(WallMs(1)));
    let news = Vec::from_iter((1..=20).map(|page| head(page).encode(b"new")));
    let shared = b.store.len();
    b.merge(&sign_frame(&mut chain, &news, &b.settings.mesh, &key));
    let expected = a.store.len() + b.store.len() - shared;

    // B has dropped half of A's authors for good, so it ignores A's records.
    for _ in 0..200 {
        if a.store.len() == expected {
            return;
        }
        a.later(MAX_AGE);
        b.later(MAX_AGE);
        assert!(a.start());
        exchange(&mut a, &mut b, |is_from_a, it| {
            (!is_from_a || matches!(it, Message::Ranges(_))).then_some(it)
        });
    }
    panic!("{} records are missing", expected - a.store.len());
}

#[test]
fn the_number_of_sessions_is_limited_and_stalled_ones_end() {
    let script = (0..40).map(|i| (0, 16 + i, true, false)).collect();
    let [mut a, ..] = sides(&script);
    let mut started = 0;
    for n in 0..=MAX_SESSIONS {
        let (gossip, mut context) = a.context();
        started += usize::from(gossip.start_session(&mut context, peer(n)));
        assert!(!gossip.start_session(&mut context, peer(100)), "one active session at a time");
        a.later(Duration::from_millis(200));
    }
    assert_eq!((started, a.running()), (MAX_SESSIONS, MAX_SESSIONS));
    assert!(a.gossip.next_timeout() <= a.now.mono + Duration::from_secs(2));
    a.later(Duration::from_secs(2));
    assert_eq!(a.running(), 0);
}

#[test]
fn a_peer_that_is_too_slow_for_sessions_gets_digests() {
    let [mut a, ..] = sides(&vec![(0, 16, true, false)]);
    assert!(a.start());
    let gets_digest = |a: &mut Side| {
        a.wire.sent.clear();
        let scope = ScopeId::MESH;
        let root = Root::default();
        let wall = a.now.wall;
        let theirs = Digest { scope, reply: false, root, count: 0, wall };
        let (gossip, mut context) = a.context();
        gossip.on_digest(&mut context, peer(0), &theirs);
        a.wire.sent.iter().any(|(_, message)| matches!(message, Message::Digest(d) if d.reply))
    };
    assert!(!gets_digest(&mut a), "the session is sufficient");
    a.later(Duration::from_millis(200));
    assert!(gets_digest(&mut a) && a.running() == 1);
}

#[test]
fn nodes_reconcile_if_messages_take_seconds() {
    let script = (0..200).map(|i| (i % 6, 16 + u16::from(i), i % 3 > 0, i % 3 < 2)).collect();
    let [mut a, mut b, mut all] = sides(&script);
    let way = Duration::from_secs(3);
    for _ in 0..4 {
        assert!(a.start());
        for _ in 0..2 * MAX_STEPS {
            let to_b = a.wire.sent.split_off(0);
            let to_a = b.wire.sent.split_off(0);
            a.later(way);
            b.later(way);
            assert_eq!((a.running(), b.running()), (0, 0), "the sessions have ended");
            to_b.iter().for_each(|(_, message)| assert_eq!(b.take(peer(0), message), Ok(())));
            to_a.iter().for_each(|(_, message)| assert_eq!(a.take(peer(0), message), Ok(())));
        }
    }
    assert_equal(&mut a, &mut b, &mut all);
}

#[test]
fn a_late_step_starts_a_new_session_within_the_limits() {
    let [mut a, ..] = sides(&vec![(0, 16, true, false)]);
    let late = |session, empty: bool| {
        let everything = RangeContent::Items { answer: false, items: Vec::new() };
        let all = Range { prefix: Prefix::ROOT, content: everything };
        let ranges = if empty { Vec::new() } else { vec![all] };
        Message::Ranges(Ranges { scope: ScopeId::MESH, session, step: 1, root: 0, ranges })
    };
    let answers = |side: &mut Side, from: usize, message: &Message| {
        side.wire.sent.clear();
        assert_eq!(side.take(peer(from), message), Ok(()));
        side.wire.sent.len()
    };
    assert!(a.start());
    assert_eq!(answers(&mut a, 0, &late(7, false)), 0, "the session of this node is active");
    a.later(Duration::from_millis(500));
    assert_eq!(answers(&mut a, 0, &late(7, true)), 0, "there is nothing to answer");
    assert_eq!(a.running(), 1, "the stalled session is kept");
    assert_eq!(answers(&mut a, 0, &late(7, false)), 2, "records and the last step");
    assert_eq!(a.running(), 0, "a link has one session");
    let mut first = |from: usize| {
        let content = RangeContent::Branches(Box::new([Summary { sum: 1, count: 90 }; 16]));
        let ranges = vec![Range { prefix: Prefix::ROOT, content }];
        let first = Ranges { scope: ScopeId::MESH, session: 9, step: 0, root: 0, ranges };
        answers(&mut a, from, &Message::Ranges(first))
    };
    assert!(first(1) > 0 && first(2) > 0);
    assert_eq!(answers(&mut a, 0, &late(7, false)), 0, "two sessions are answered at a time");
}

#[test]
fn a_distrusted_peer_gets_few_sessions() {
    let [mut a, ..] = sides(&vec![(0, 16, true, false)]);
    a.links.get_mut(peer(0)).unwrap().set_distrusted(true);
    let mut started = 0;
    for _ in 0..320 {
        started += usize::from(a.start());
        a.gossip.forget_session(peer(0));
        a.later(Duration::from_secs(1));
    }
    // 20 expected; four standard deviations are 17.
    assert!((3..=37).contains(&started), "{started} of 320");
}

#[test]
fn a_session_ends_with_its_link() {
    let [mut a, ..] = sides(&vec![(0, 16, true, false)]);
    assert!(a.start());
    a.gossip.forget_session(peer(1));
    assert_eq!(a.running(), 1);
    a.gossip.forget_session(peer(0));
    assert_eq!(a.running(), 0);
}

/// The number of answered sessions, if the peer `from` starts `starts` of them at `step`.
fn answered(side: &mut Side, from: usize, step: u8, starts: u32) -> usize {
    side.wire.sent.clear();
    let everything = RangeContent::Items { answer: false, items: Vec::new() };
    let all = Range { prefix: Prefix::ROOT, content: everything };
    for session in 0..starts {
        let ranges = vec![all.clone()];
        let first = Ranges { scope: ScopeId::MESH, session, step, root: 0, ranges };
        assert_eq!(side.take(peer(from), &Message::Ranges(first)), Ok(()));
    }
    let records = |(_, m): &&(PeerIx, Message)| matches!(m, Message::Signed(_));
    side.wire.sent.iter().filter(records).count()
}

#[test]
fn each_peer_gets_four_sessions_a_second() {
    let [mut a, ..] = sides(&vec![(0, 16, true, false)]);
    a.later(Duration::from_secs(1));
    assert_eq!(answered(&mut a, 0, 0, 100), 4);
    assert_eq!(a.wire.sent.len(), 4 + 100, "the others get an empty answer");
    assert_eq!(answered(&mut a, 1, 0, 1), 1);
    a.later(Duration::from_secs(1));
    assert_eq!(answered(&mut a, 0, 0, 100), 4);
    assert_eq!(answered(&mut a, 0, 0, 100) + answered(&mut a, 0, 1, 100), 0);
    assert_eq!(answered(&mut a, 1, 1, 100), 4, "late steps are limited as well");
    assert!(!a.start(), "sessions of this node are charged as well");
}

#[test]
fn the_rate_of_requested_frames_is_limited() {
    let script: Script = (0..200).map(|i| (0, 16 + i, true, false)).collect();
    let [mut a, ..] = sides(&script);
    a.later(Duration::from_secs(1));
    let entries: Vec<EntryIx> = a.store.all_entries().collect();
    let mut refs: Vec<_> = entries.iter().filter_map(|&e| a.store.frame_ref(e)).collect();
    refs.truncate(crate::messages::MAX_REFS);
    let sent = |side: &mut Side, from: usize| {
        let mut bytes = 0;
        for _ in 0..200 {
            let (gossip, mut context) = side.context();
            gossip.on_want(&mut context, peer(from), &refs);
            bytes += side.wire.sent.drain(..).map(|(_, m)| m.encode().len()).sum::<usize>();
        }
        bytes
    };
    let second = 4 * 1_024 * 1_024;
    let once = sent(&mut a, 0);
    assert!((second..second + 300 * 1_024).contains(&once), "{once}");
    assert_eq!(sent(&mut a, 0), 0);
    assert_eq!(sent(&mut a, 1), once, "each peer has its own debt");
    a.later(Duration::from_secs(2));
    assert!(sent(&mut a, 0) >= second);
    a.gossip.forget_session(peer(0));
    assert_eq!(sent(&mut a, 0), 0, "a debt outlives the link");
}
