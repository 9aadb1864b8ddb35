use super::*;
use crate::frame::{Chain, FrameRef, sign_frame};
use crate::identity::{Keypair, MeshId, ScopeId, Signer as _};
use crate::time::WallMs;
use crate::topology::Distance;

const START: Time = Time::from_ms(1_000);

struct Author {
    key: Keypair,
    chain: Chain,
}

impl Author {
    fn new(secret: u8, incarnation: u64) -> Self {
        let scope = ScopeId::MESH.topics();
        let chain = Chain::start(scope, Incarnation(incarnation), Default::default());
        Author { key: Keypair::from_secret(&[secret; 32]), chain }
    }

    /// The next frame, with one message for each size.
    fn frame(&mut self, sizes: &[usize]) -> Verified {
        let hlc = Hlc::at(WallMs(1_000));
        let record = |size: &usize| encode(b"t", &vec![7; *size], "", hlc, None);
        let records: Vec<_> = sizes.iter().map(record).collect();
        sign_frame(&mut self.chain, &records, &MeshId([0; 32]), &self.key)
    }
}

/// The positions of the delivered messages; a gap is shown by its length.
fn seen(deliveries: &[Delivery]) -> Vec<Result<u64, u64>> {
    let mut seen = Vec::new();
    for delivery in deliveries {
        match delivery {
            Delivery::Frame(frame) => for_each(frame, |message| seen.push(Ok(message.seq.0))),
            Delivery::Missed { messages, .. } => seen.push(Err(*messages)),
        }
    }
    seen
}

#[test]
fn messages_are_delivered_in_order_and_those_that_nobody_has_are_reported() {
    let mut ada = Author::new(1, 1);
    let frames: Vec<Verified> = [1, 2, 1, 1, 2].map(|n| ada.frame(&vec![9; n])).into();
    let mut topics = Topics::default();
    let mut out = Vec::new();
    for at in [0, 2, 1, 4] {
        assert!(topics.add(START, &frames[at], &mut out), "frame {at}");
        assert!(!topics.add(START, &frames[at], &mut out), "frame {at} again");
    }
    assert_eq!(seen(&out), [Ok(0), Ok(1), Ok(2), Ok(3)]);
    let mut asked = 0;
    for ms in 0..3_000 {
        for span in topics.missing(START + Duration::from_millis(ms), &mut out) {
            assert_eq!((span.from, span.to), (Seq(4), Seq(5)));
            asked += 1;
        }
    }
    assert_eq!(asked, 19, "every 100 ms for 2 s");
    assert_eq!(seen(&out[3..]), [Err(1), Ok(5), Ok(6)]);
    assert_eq!(topics.next_timeout(), Time::NEVER);
}

#[test]
fn a_node_does_not_give_up_while_a_peer_sends_what_is_missing() {
    let mut ada = Author::new(1, 1);
    let frames: Vec<Verified> = (0..50).map(|_| ada.frame(&[1])).collect();
    let mut topics = Topics::default();
    let mut out = Vec::new();
    topics.add(START, &frames[49], &mut out);
    // Nobody has the first ten, and each answer has one frame.
    for (ms, frame) in (100..).step_by(100).zip(&frames[10..49]) {
        let now = START + Duration::from_millis(ms);
        assert!(!topics.missing(now, &mut out).is_empty() && out.is_empty(), "{ms}");
        topics.add(now, frame, &mut out);
    }
    assert!(topics.missing(START + Duration::from_secs(6), &mut out).is_empty());
    assert_eq!(seen(&out), [vec![Err(10)], (10..50).map(Ok).collect()].concat());
}

#[test]
fn an_author_that_leaves_many_gaps_is_asked_for_few_at_a_time_and_not_for_long() {
    let mut ada = Author::new(1, 1);
    let mut topics = Topics::default();
    let mut out = Vec::new();
    for _ in 0..1_000 {
        ada.frame(&[1]);
        topics.add(START, &ada.frame(&[1]), &mut out);
    }
    let ask = |topics: &mut Topics, ms, out: &mut Vec<Delivery>| {
        topics.missing(START + Duration::from_millis(ms), out).len()
    };
    let asked: Vec<usize> = (1..=20).map(|at| ask(&mut topics, at * 100, &mut out)).collect();
    assert_eq!(asked, [vec![16; 19], vec![0]].concat());
    assert_eq!(out.len(), 32, "16 gaps and the frames behind them");
}

#[test]
fn a_header_shows_that_the_last_messages_are_missing_and_equal_logs_have_equal_digests() {
    let mut ada = Author::new(1, 1);
    let frames = [ada.frame(&[1, 1]), ada.frame(&[1])];
    let (mut one, mut other) = (Topics::default(), Topics::default());
    let mut out = Vec::new();
    frames.iter().for_each(|frame| assert!(one.add(START, frame, &mut out)));
    other.add(START, &frames[0], &mut out);
    let later = START + SPREAD_TIME;
    assert_ne!(one.digest(), other.digest());
    let heads = one.heads(&mut Rng::new(1));
    let head = crate::frame::Unverified::read(&heads[0]).unwrap();
    let head = crate::frame::verify(crate::frame::Job::new(head, MeshId([0; 32]))).unwrap();
    assert!(other.add(later, &head, &mut out) && !other.add(later, &head, &mut out));
    let missing = other.missing(later + Duration::from_millis(100), &mut out);
    let sent: Vec<&Bytes> = missing.iter().flat_map(|span| one.frames_in(span)).collect();
    assert_eq!(sent, [frames[1].bytes()]);
    assert!(other.add(later, &frames[1], &mut out));
    assert_eq!(one.digest(), other.digest());
}

#[test]
fn the_newest_messages_of_an_author_are_kept_and_it_cannot_displace_those_of_others() {
    let mut topics = Topics::default();
    let mut out = Vec::new();
    let mut small = Author::new(99, 1);
    topics.add(START, &small.frame(&[1_000]), &mut out);
    for secret in 1..=20 {
        let mut author = Author::new(secret, 1);
        for _ in 0..45 {
            topics.add(START, &author.frame(&[50_000, 50_000]), &mut out);
            assert!(topics.size <= MAX_SIZE);
        }
        let id = author.key.node_id();
        let size: usize = topics.of(&id, Incarnation(0)).map(|log| log.size).sum();
        assert!((MAX_OF_AUTHOR - 200_000..=MAX_OF_AUTHOR).contains(&size), "{size}");
        out.clear();
    }
    let total: usize = topics.logs.values().map(|log| log.size).sum();
    assert_eq!(total, topics.size);
    assert_eq!(topics.of(&small.key.node_id(), Incarnation(0)).flat_map(Log::delivered).count(), 1);
}

#[test]
fn frames_that_wait_for_others_are_bounded_too() {
    let mut topics = Topics::default();
    let mut ada = Author::new(1, 1);
    let mut out = Vec::new();
    // Every second frame is lost.
    for _ in 0..60 {
        ada.frame(&[10]);
        topics.add(START, &ada.frame(&[50_000, 50_000]), &mut out);
        assert!(topics.size <= MAX_OF_AUTHOR);
    }
    let seen = seen(&out);
    assert!(seen.starts_with(&[Err(1), Ok(1), Ok(2), Err(1), Ok(4)]), "{seen:?}");
}

#[test]
fn the_messages_of_two_starts_are_kept_until_the_author_is_forgotten() {
    let mut topics = Topics::default();
    let mut out = Vec::new();
    for incarnation in [3, 5, 4, 1] {
        topics.add(START, &Author::new(1, incarnation).frame(&[1]), &mut out);
    }
    let kept: Vec<u64> = topics.logs.keys().map(|(_, incarnation)| incarnation.0).collect();
    assert_eq!(kept, [4, 5]);
    topics.forget(&Author::new(1, 1).key.node_id(), Incarnation(4));
    assert_eq!(topics.kept().count(), 1);
    topics.forget(&Author::new(1, 1).key.node_id(), Incarnation(u64::MAX));
    assert!(topics.is_empty() && topics.size == 0 && topics.digest() == Root::EMPTY);
}

impl Author {
    /// The next incarnation, which knows where this one's log ended if `knows_end`.
    fn restarted(&self, secret: u8, knows_end: bool) -> Self {
        let Chain { incarnation, next, .. } = self.chain;
        let mut author = Author::new(secret, incarnation.0 + 1);
        author.chain.floor = if knows_end { (incarnation, next) } else { unknown_end(WallMs(9)) };
        author
    }
}

/// Lets three seconds pass, and returns what was requested.
fn wait(topics: &mut Topics, out: &mut Vec<Delivery>) -> Vec<Span> {
    let times = (0..3_000).step_by(50).map(|ms| START + Duration::from_millis(ms));
    times.flat_map(|now| topics.missing(now, out)).collect()
}

#[test]
fn the_messages_of_three_starts_are_delivered_in_order_or_reported_in_any_order_of_arrival() {
    for seed in 0..300 {
        let mut rng = Rng::new(seed);
        let mut author = Author::new(1, 1);
        let mut frames = Vec::new();
        for _ in 0..3 {
            frames.extend([author.frame(&[1]), author.frame(&[1])]);
            author = author.restarted(1, seed % 2 == 0);
        }
        let mut order = Vec::new();
        rng.sample(&[0, 1, 2, 3, 4], 3 + seed as usize % 3, &mut order);
        order.insert(rng.below(4) as usize, 5);
        let (mut topics, mut out) = (Topics::default(), Vec::new());
        order.iter().for_each(|at| _ = topics.add(START, &frames[*at], &mut out));
        for ms in (0..9_000).step_by(50) {
            topics.missing(START + Duration::from_millis(ms), &mut out);
        }
        let (mut next, mut was_told) = (0, false);
        for delivery in &out {
            let Delivery::Frame(bytes) = delivery else {
                was_told = true;
                continue;
            };
            let at = frames.iter().position(|frame| frame.bytes() == bytes).unwrap();
            assert!(at == next || (at > next && was_told), "seed {seed}: {order:?}");
            (next, was_told) = (at + 1, false);
        }
        assert_eq!(next, 6, "seed {seed}: {order:?}");
    }
}

#[test]
fn a_new_start_waits_for_the_end_of_the_last_one_and_reports_what_never_came() {
    let mut first = Author::new(1, 1);
    let frames = [first.frame(&[1]), first.frame(&[1, 1])];
    let later = first.restarted(1, true).frame(&[1]);
    for arrives in [true, false] {
        let (mut topics, mut out) = (Topics::default(), Vec::new());
        topics.add(START, &frames[0], &mut out);
        topics.add(START, &later, &mut out);
        assert_eq!(seen(&out), [Ok(0)]);
        if arrives {
            topics.add(START, &frames[1], &mut out);
            assert_eq!(seen(&out), [Ok(0), Ok(1), Ok(2), Ok(0)]);
            continue;
        }
        let asked = wait(&mut topics, &mut out)[0];
        assert_eq!((asked.incarnation, asked.from, asked.to), (Incarnation(1), Seq(1), Seq(3)));
        topics.add(START, &frames[1], &mut out);
        assert_eq!(seen(&out), [Ok(0), Err(2), Ok(0)], "what comes too late is only kept");
        assert_eq!(topics.kept().count(), 3);
    }
}

#[test]
fn the_messages_before_a_crash_are_delivered_if_the_header_of_a_later_one_comes_first() {
    let mut first = Author::new(1, 1);
    let frames = [first.frame(&[1]), first.restarted(1, false).frame(&[1])];
    let head = crate::frame::Unverified::read(&write_head(frames[1].header(), None)).unwrap();
    let head = crate::frame::verify(crate::frame::Job::new(head, MeshId([0; 32]))).unwrap();
    let (mut topics, mut out) = (Topics::default(), Vec::new());
    for message in [&head, &frames[0], &frames[1]] {
        topics.add(START, message, &mut out);
    }
    wait(&mut topics, &mut out);
    assert_eq!(seen(&out), [Ok(0), Err(0), Ok(0)]);
}

#[test]
fn after_a_crash_subscribers_hear_that_messages_may_be_missing() {
    let mut first = Author::new(1, 1);
    let (mut topics, mut out) = (Topics::default(), Vec::new());
    topics.add(START, &first.frame(&[1]), &mut out);
    topics.add(START, &first.restarted(1, false).frame(&[1]), &mut out);
    wait(&mut topics, &mut out);
    assert_eq!(seen(&out), [Ok(0), Err(0), Ok(0)]);
}

/// Lets a node search for a message at peer 0, which is its author and 200 ms away, and at peer 1,
/// which is near and lacks it. Returns the requests, and the millisecond of the skip.
fn search(reply_of_author: Option<u64>) -> (Vec<(u64, usize)>, u64) {
    let mut ada = Author::new(1, 1);
    let author = ada.key.node_id();
    let peers = [(0, author, 200), (1, NodeId([9; 32]), 1)];
    let peers = peers.map(|(index, node, ms)| {
        let distance = Distance { round_trip: Duration::from_millis(ms), ..Distance::UNKNOWN };
        Candidate { peer: PeerIx::new(index, 0), node, distance, arrived: 0 }
    });
    let (mut topics, mut out, mut rng) = (Topics::default(), Vec::new(), Rng::new(1));
    ada.frame(&[1]);
    topics.add(START, &ada.frame(&[1]), &mut out);

    let mut requests = Vec::new();
    for ms in (0..60_000).step_by(100) {
        let now = START + Duration::from_millis(ms);
        topics.on_timeout(now, &mut out);
        if !out.is_empty() {
            assert_eq!(seen(&out), [Err(1), Ok(1)]);
            return (requests, ms);
        }
        for (peer, _) in topics.next_requests(&peers, &mut rng, now) {
            requests.push((ms, peer.index()));
            if let Some(tag) = [reply_of_author, Some(0)][peer.index()] {
                let reply = FrameRef { author, incarnation: Incarnation(1), seq_lo: Seq(0), tag };
                topics.repair().unwrap().on_reply(peer, &[reply], now);
            }
        }
    }
    panic!("the gap is never skipped");
}

#[test]
fn the_near_peer_is_asked_first_and_nobody_else_while_a_request_is_open() {
    assert_eq!(search(None).0[..3], [(100, 1), (200, 0), (1_000, 1)]);
    assert_eq!(search(Some(1)).0[..3], [(100, 1), (200, 0), (2_400, 1)]);
}

#[test]
fn a_gap_is_skipped_when_all_peers_lack_it_and_no_peer_can_prevent_that() {
    assert_eq!(search(Some(0)).1, 2_000);
    for reply in [None, Some(1), Some(repair::ASK_LATER)] {
        assert!(search(reply).1 >= 45_000, "{reply:?}");
    }
}

/// A peer that is 150 ms away, and is not the author.
fn far_peer(index: u8) -> Candidate {
    let distance = Distance { round_trip: Duration::from_millis(150), ..Distance::UNKNOWN };
    let peer = PeerIx::new(index.into(), 0);
    Candidate { peer, node: NodeId([index; 32]), distance, arrived: 0 }
}

/// The messages of author 1 from position 1 to `to`.
fn gap_to(to: u64) -> Span {
    let author = Author::new(1, 1).key.node_id();
    Span { author, incarnation: Incarnation(1), from: Seq(1), to: Seq(to) }
}

/// The seconds until the search for `gap` fails. Each peer sends a duplicate frame,
/// and `tag` as its number of frames.
fn search_time(mut repair: Repair, gap: Span, peers: &[Candidate], tag: u64) -> u64 {
    let Span { author, incarnation, from, .. } = gap;
    let mut rng = Rng::new(1);
    for ms in (0..60_000).step_by(100) {
        let now = START + Duration::from_millis(ms);
        repair.set_due(author);
        for (peer, _) in repair.next_requests(peers, |_| vec![gap], &mut rng, now) {
            repair.on_frame(peer, 100, now);
            repair.on_reply(peer, &[FrameRef { author, incarnation, seq_lo: from, tag }], now);
        }
        if !repair.is_searching(&author) {
            return ms / 1_000;
        }
    }
    panic!("the search never ends");
}

#[test]
fn duplicate_frames_do_not_prolong_a_search() {
    let time = search_time(Repair::default(), gap_to(5), &[far_peer(0)], repair::ASK_LATER);
    assert!((45..48).contains(&time), "{time} s");
}

#[test]
fn empty_promises_do_not_hold_back_an_author_that_has_crashed() {
    let gap = gap_to(u64::MAX);
    assert!(search_time(Repair::default(), gap, &[far_peer(0)], repair::ASK_LATER) < 2);
}

#[test]
fn a_search_waits_for_the_link_to_the_peer_that_was_sending_the_messages() {
    let gap = gap_to(5);
    assert_eq!(search_time(Repair::default(), gap, &[far_peer(0)], 0), 0);
    assert!(search_time(Repair::default(), gap, &[], 0) >= 45);

    let holder = far_peer(1);
    let mut repair = Repair::default();
    repair.set_due(gap.author);
    repair.next_requests(&[holder], |_| vec![gap], &mut Rng::new(1), START);
    repair.note_news(gap.author, holder.peer, true, START);
    assert!(search_time(repair, gap, &[far_peer(0)], 0) >= 45);
}

#[test]
fn a_search_waits_for_the_link_to_the_author_unless_that_lacks_the_messages() {
    let gap = gap_to(5);
    let Span { author, incarnation, from, .. } = gap;
    let link = Candidate { node: author, ..far_peer(1) };
    for (reply, seconds) in [(None, 45..48), (Some(1), 45..48), (Some(0), 0..1)] {
        let mut repair = Repair::default();
        repair.set_due(author);
        repair.next_requests(&[link], |_| vec![gap], &mut Rng::new(1), START);
        if let Some(tag) = reply {
            let reply = FrameRef { author, incarnation, seq_lo: from, tag };
            repair.on_reply(link.peer, &[reply], START);
        }

        let time = search_time(repair, gap, &[far_peer(0)], 0);
        assert!(seconds.contains(&time), "{time} s after {reply:?}");
    }
}

#[test]
fn a_search_waits_for_an_author_that_has_only_one_of_two_gaps() {
    let gaps = [gap_to(5), Span { from: Seq(7), ..gap_to(9) }];
    let Span { author, incarnation, .. } = gaps[0];
    let link = Candidate { node: author, ..far_peer(1) };
    let mut repair = Repair::default();
    repair.set_due(author);
    repair.next_requests(&[link], |_| gaps.to_vec(), &mut Rng::new(1), START);
    let reply = |gap: Span, tag| FrameRef { author, incarnation, seq_lo: gap.from, tag };
    repair.on_reply(link.peer, &[reply(gaps[0], 1), reply(gaps[1], 0)], START);

    assert!(search_time(repair, gaps[0], &[far_peer(0)], 0) >= 45);
}

#[test]
fn overload_prolongs_the_wait_for_an_answer_but_not_for_a_link() {
    let gap = gap_to(5);
    let Span { author, incarnation, from, .. } = gap;
    let (other, link) = (far_peer(0), Candidate { node: author, ..far_peer(1) });
    // The other peer replies with `tag`. The author never replies, also when its link is back.
    let second_of_failure = |tag, link_returns_at| {
        let (mut repair, mut rng) = (Repair::default(), Rng::new(1));
        repair.set_due(author);
        repair.next_requests(&[link], |_| vec![gap], &mut rng, START);
        (0..120).find(|&second| {
            let now = START + Duration::from_secs(second);
            let peers = if second < link_returns_at { vec![other] } else { vec![other, link] };
            repair.postpone(Duration::from_secs(5), now);
            repair.set_due(author);
            repair.next_requests(&peers, |_| vec![gap], &mut rng, now);
            let reply = FrameRef { author, incarnation, seq_lo: from, tag };
            repair.on_reply(other.peer, &[reply], now);
            !repair.is_searching(&author)
        })
    };

    assert!(matches!(second_of_failure(0, u64::MAX), Some(45..55)));
    assert!(matches!(second_of_failure(repair::ASK_LATER, u64::MAX), Some(45..55)));
    assert_eq!(second_of_failure(1, u64::MAX), None);
    assert_eq!(second_of_failure(0, 40), None);
}

#[test]
fn a_node_lets_its_peers_wait_for_an_announced_frame_but_not_for_a_mere_promise() {
    let gap = gap_to(5);
    let Span { author, incarnation, from, .. } = gap;
    let source = far_peer(0);
    for (tag, is_fetching) in [(1, true), (0, false), (repair::ASK_LATER, false)] {
        let mut repair = Repair::default();
        repair.set_due(author);
        repair.next_requests(&[source], |_| vec![gap], &mut Rng::new(1), START);
        repair.on_reply(source.peer, &[FrameRef { author, incarnation, seq_lo: from, tag }], START);
        assert_eq!(repair.is_fetching(&author, START + Duration::from_secs(10)), is_fetching);
    }
}

#[test]
fn a_node_lets_its_peers_wait_until_its_first_pass_ends_or_the_author_answers() {
    let gap = gap_to(5);
    let author = gap.author;
    for (node, awaits_answer) in [(NodeId([7; 32]), false), (author, true)] {
        let silent = [Candidate { node, ..far_peer(0) }];
        let mut repair = Repair::default();
        repair.set_due(author);
        repair.next_requests(&silent, |_| vec![gap], &mut Rng::new(1), START);
        assert!(repair.is_fetching(&author, START));

        let later = START + Duration::from_secs(10);
        repair.next_requests(&silent, |_| vec![gap], &mut Rng::new(1), later);
        assert_eq!(repair.is_fetching(&author, later), awaits_answer);
    }
}

#[test]
fn a_peer_does_not_confirm_messages_that_it_has_skipped() {
    let mut ada = Author::new(1, 1);
    let author = ada.key.node_id();
    let frames = [ada.frame(&[1]), ada.frame(&[1])];
    let (mut own, mut skipping, mut out) = (Topics::default(), Topics::default(), Vec::new());
    skipping.add(START, &frames[1], &mut out);
    skipping.missing(START + Duration::from_secs(3), &mut out);
    assert_eq!(seen(&out), [Err(1), Ok(1)]);
    for frame in &frames {
        own.add(START, frame, &mut out);
    }

    let peer = PeerIx::new(0, 0);
    let question = FrameRef { author, incarnation: Incarnation(1), seq_lo: Seq(0), tag: 0 };
    own.await_confirmation(&author, peer).unwrap();
    own.confirm(&skipping.position(&question), peer);
    assert_eq!(own.unconfirmed(&author), 0..2);

    let complete = own.position(&question);
    own.confirm(&complete, peer);
    assert!(own.unconfirmed(&author).is_empty());
}

#[test]
fn a_node_that_is_behind_asks_less_often_and_does_not_give_up() {
    let gap = gap_to(2);
    let peers = [Candidate { node: gap.author, ..far_peer(0) }];
    let (mut repair, mut rng) = (Repair::default(), Rng::new(1));
    let mut requests = 0;
    for second in 0..120 {
        let now = START + Duration::from_secs(second);
        repair.postpone(Duration::from_secs(5), now);
        repair.set_due(gap.author);
        requests += repair.next_requests(&peers, |_| vec![gap], &mut rng, now).len();
        assert!(repair.is_searching(&gap.author), "after {second} s");
    }
    assert!((8..=12).contains(&requests), "{requests}");
}

#[test]
fn a_node_knows_until_when_it_has_dropped_messages() {
    let mut ada = Author::new(1, 1);
    let mut topics = Topics::default();
    let out = &mut Vec::new();
    topics.add(START, &ada.frame(&[1_000]), out);
    assert_eq!(topics.incomplete_until(), None);

    for _ in 0..MAX_OF_AUTHOR / 1_000 {
        topics.add(START, &ada.frame(&[1_000]), out);
    }
    assert_eq!(topics.incomplete_until().map(Hlc::wall), Some(WallMs(1_000)));
}
