//! Tests of malicious relays, and of members and strangers that flood a relay.

use std::collections::BTreeSet;
use std::sync::Mutex;

use bytes::Bytes;
use tokio::time::sleep;

use super::super::carrier::Carrier;
use super::super::faults::Network;
use super::super::relay::wire::exercise;
use super::*;
use crate::transport::{Path, RelaySettings};

const SECOND: Duration = Duration::from_secs(1);
const SECRET: &[u8] = b"only for the other end";

/// A transport that keeps all messages that it gets.
struct Member {
    quic: Quic,
    got: Arc<Mutex<Vec<Bytes>>>,
}

impl Member {
    fn new(net: &Network, secret: u8, profile: Profile) -> Self {
        let network = Some(net.of_node(secret.into()));
        let settings = Settings { network, profile, compression: false, ..settings(secret) };
        let (quic, mut events) = bound_with(settings);
        let got = Arc::<Mutex<Vec<Bytes>>>::default();
        let kept = Arc::clone(&got);
        tokio::spawn(async move {
            while let Some(event) = events.recv().await {
                match event {
                    Event::Batch { messages, .. } => kept.lock().unwrap().extend(messages),
                    // Only node 2 may invite.
                    Event::Find { member, reply } if member == node(2) => {
                        reply.send(vec![SocketAddr::from(([10, 0, 0, 2], 9_000))]).unwrap();
                    }
                    _ => {}
                }
            }
        });
        Member { quic, got }
    }

    fn link(&self, secret: u8) -> Option<Link> {
        self.quic.shared.local.links.get(&node(secret))
    }

    async fn dial(&self, other: &Member) {
        let target = target(&other.quic);
        self.quic.seek_relay(other.quic.shared.local.own, &[target.addr], false);
        self.quic.dial(target);
        sleep(3 * SECOND).await;
    }

    fn tamper(&self, tamper: impl FnMut(&[u8]) -> Vec<Vec<u8>> + Send + 'static) {
        *self.quic.shared.relays.tamper.lock() = Some(Box::new(tamper));
    }
}

/// Nodes 1 and 2 reach only the relays 3 and 4, of which 3 is nearer. Node 9 reaches only those.
async fn two_relays() -> (Network, [Member; 4]) {
    let net = Network::in_memory(1);
    net.set_filter(|from, to| [from, to].iter().any(|end| (3..9).contains(end)));
    net.set_one_way(|from, to, _| Duration::from_millis(if from.max(to) == 4 { 10 } else { 2 }));
    let all = [1, 2, 3, 4].map(|secret| Member::new(&net, secret, Profile::Normal));
    for (end, relay) in [(0, 2), (0, 3), (1, 2), (1, 3)] {
        all[end].dial(&all[relay]).await;
    }
    (net, all)
}

fn message(number: u32) -> Bytes {
    [&number.to_le_bytes(), SECRET, &[0; 3_000]].concat().into()
}

/// Sends a message every 50 ms, over the link that there is then.
async fn stream(from: &Member, numbers: std::ops::Range<u32>) {
    for number in numbers {
        // What is sent over a link that has failed may be lost.
        let _ = from.link(2).unwrap().send(Lane::Bulk, message(number));
        sleep(SECOND / 20).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_relay_that_alters_or_drops_packets_reads_and_forges_nothing_and_is_avoided() {
    type Lie = fn(usize, Vec<u8>) -> Vec<Vec<u8>>;
    let lies: [Lie; 5] = [
        |_, _| vec![],
        |count, packet| if count % 3 == 0 { vec![] } else { vec![packet] },
        |_, packet| if packet.len() > 200 { vec![] } else { vec![packet] },
        |count, mut packet| {
            let at = count * 7 % packet.len();
            packet[at] ^= 1;
            vec![packet]
        },
        |_, packet| vec![packet[..packet.len() / 2].to_vec(); 3],
    ];
    for (which, lie) in lies.into_iter().enumerate() {
        let (_net, [a, b, liar, _honest]) = two_relays().await;
        a.dial(&b).await;
        assert_eq!(a.link(2).unwrap().path(), Path::Relayed(node(3)));
        let seen = Arc::<Mutex<Vec<Vec<u8>>>>::default();
        let tape = Arc::clone(&seen);
        liar.tamper(move |packet| {
            let mut tape = tape.lock().unwrap();
            tape.push(packet.to_vec());
            lie(tape.len(), packet.to_vec())
        });
        stream(&a, 0..100).await;
        assert_eq!(a.link(2).unwrap().path(), Path::Relayed(node(4)), "lie {which}");
        stream(&a, 100..400).await;
        sleep(SECOND).await;
        assert_eq!(b.link(1).unwrap().path(), Path::Relayed(node(4)), "lie {which}");

        let got = b.got.lock().unwrap().clone();
        let once = got.iter().cloned().collect::<BTreeSet<_>>();
        assert_eq!(once.len(), got.len());
        assert!(once.is_subset(&(0..400).map(message).collect()));
        assert!((100..400).all(|number| once.contains(&message(number))));
        let seen = seen.lock().unwrap().concat();
        assert!(seen.len() > 3_000 && !seen.windows(SECRET.len()).any(|bytes| bytes == SECRET));
        assert!(liar.got.lock().unwrap().is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn packets_that_a_relay_repeats_arrive_once_and_end_no_link() {
    let (_net, [a, b, liar, _honest]) = two_relays().await;
    let mut tape: Vec<Vec<u8>> = Vec::new();
    liar.tamper(move |packet| {
        tape.push(packet.to_vec());
        vec![packet.to_vec(), packet.to_vec(), tape[tape.len() / 7].clone()]
    });
    a.dial(&b).await;
    let link = a.link(2).unwrap();
    stream(&a, 0..200).await;
    assert_eq!(*b.got.lock().unwrap(), (0..200).map(message).collect::<Vec<_>>());
    assert_eq!((link.ended(), link.path()), (None, Path::Relayed(node(3))));
}

#[tokio::test(start_paused = true)]
async fn a_relay_that_claims_a_member_and_carries_nothing_is_passed_over() {
    let (_net, [a, b, liar, _honest]) = two_relays().await;
    liar.tamper(|_| vec![]);
    a.dial(&b).await;
    assert_eq!(a.link(2).unwrap().path(), Path::Relayed(node(4)));
}

fn raw(net: &Network, secret: u8) -> Opened {
    let settings = Settings { network: Some(net.of_node(secret.into())), ..settings(secret) };
    let tls = Tls::new(&settings, &settings.trust(Default::default()).unwrap()).unwrap();
    endpoint::open(&settings, &tls).unwrap()
}

/// A connection that has become a link of `relay`, with the key of node 66.
async fn flooder(net: &Network, relay: &Member) -> (Endpoint, Connection) {
    let Opened { endpoint, client, .. } = raw(net, 66);
    let connecting = endpoint.connect_with(client, relay.quic.local_addr(), &server_name(None));
    (endpoint, connecting.unwrap().await.unwrap())
}

fn forward(to: u8, bytes: usize) -> Bytes {
    let datagram = [&[32][..], &node(to).0, &vec![0x40; bytes]].concat();
    assert_eq!(exercise([&datagram[..]]).len(), 1);
    datagram.into()
}

#[tokio::test(start_paused = true)]
async fn a_member_that_floods_a_relay_is_held_to_its_budget_and_others_keep_theirs() {
    const BUDGET: u64 = 100_000;
    let (net, [a, b, relay, _]) = two_relays().await;
    let relays = &relay.quic.shared.relays;
    relays.configure(RelaySettings { bytes_per_second: BUDGET, ..RelaySettings::default() });
    a.dial(&b).await;
    let (_endpoint, connection) = flooder(&net, &relay).await;
    stream_of(&connection, &hello::Hello::default().encode()).await;
    let flood = async || {
        for _ in 0..1_000 {
            (0..10).for_each(|_| connection.send_datagram(forward(2, 1_000)).unwrap());
            sleep(SECOND / 100).await;
        }
    };
    let before = relays.relaying().bytes;
    flood().await;
    let relayed = relays.relaying().bytes - before;
    assert!((9 * BUDGET..=11 * BUDGET).contains(&relayed), "{relayed} bytes in 10 s");
    assert!(relays.relaying().over_budget > 8_000);

    tokio::join!(flood(), stream(&a, 0..180));
    assert_eq!(b.got.lock().unwrap().len(), 180);
    assert_eq!(a.link(2).unwrap().path(), Path::Relayed(node(3)));
}

#[tokio::test(start_paused = true)]
async fn a_relay_sends_nothing_to_a_node_without_a_link_or_to_one_that_knows_no_relays() {
    let (net, [_, b, relay, _]) = two_relays().await;
    let unlinked = Member::new(&net, 5, Profile::Normal);
    let unaware = Member::new(&net, 9, Profile::Lean);
    unaware.dial(&relay).await;
    unaware.dial(&b).await;
    b.dial(&unaware).await;
    assert!(b.link(9).is_none() && unlinked.link(3).is_none());
    let (_endpoint, connection) = flooder(&net, &relay).await;
    stream_of(&connection, &hello::Hello::default().encode()).await;
    sleep(SECOND).await;
    for to in [5, 9, 66, 3] {
        connection.send_datagram(forward(to, 100)).unwrap();
    }
    // A kind of a later version.
    connection.send_datagram(vec![63; 50].into()).unwrap();
    sleep(SECOND).await;
    let relaying = relay.quic.shared.relays.relaying();
    assert_eq!((relaying.packets, relaying.undelivered), (0, 4));
    assert!(unaware.link(3).is_some() && relay.link(66).is_some());
}

#[tokio::test(start_paused = true)]
async fn a_stranger_reaches_only_an_inviter_and_only_with_a_few_packets() {
    // The node that it asks for, the node to which it sends, and the packets that get through.
    for (asked, to, passed) in [(None, 2, 0), (Some(1), 1, 0), (Some(2), 1, 0), (Some(2), 2, 32)] {
        let (net, [_a, _b, relay, _]) = two_relays().await;
        let (_endpoint, connection) = flooder(&net, &relay).await;
        if let Some(asked) = asked {
            let question = Some(ask::Question::Relay(node(asked)));
            stream_of(&connection, &hello::Hello { question, ..Default::default() }.encode()).await;
        }
        for _ in 0..400 {
            sleep(SECOND / 100).await;
            // The relay closes the connection in between.
            let _ = connection.send_datagram(forward(to, 100));
        }
        assert_eq!(relay.quic.shared.relays.relaying().packets, passed);
        assert!(connection.close_reason().is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn one_address_has_only_a_few_guests_at_a_relay() {
    let visits = crate::transport::limits::Handshakes::new(super::super::relay::guest::limits());
    let start = tokio::time::Instant::now();
    let mut guests = 0;
    // A handshake at the inviter may outlast its visit, until its timeout.
    for ms in 0..3_000 {
        let visit = visits.begin([10, 0, 0, 9].into(), true, start + Duration::from_millis(ms));
        guests += usize::from(visit.is_ok());
    }
    assert!((4..HandshakeLimits::default().per_address).contains(&guests), "{guests}");
}

/// Puts packets into a channel.
struct Tap(tokio::sync::mpsc::UnboundedSender<Bytes>);

impl Carrier for Tap {
    fn send(&self, packet: &[u8]) {
        let _ = self.0.send(Bytes::copy_from_slice(packet));
    }

    fn path(&self) -> Path {
        Path::Tcp
    }

    fn origin(&self) -> SocketAddr {
        SocketAddr::from(([192, 0, 2, 7], 443))
    }
}

#[tokio::test(start_paused = true)]
async fn a_hop_that_its_peer_moves_onto_a_relay_is_closed() {
    let (net, [_a, _b, victim, _]) = two_relays().await;
    let (_endpoint, accomplice) = flooder(&net, &victim).await;
    stream_of(&accomplice, &hello::Hello::default().encode()).await;
    let deliver = |packet: &[u8]| Bytes::from([&[33][..], &node(99).0, packet].concat());

    let Opened { endpoint, client, carriers, .. } = raw(&net, 67);
    let [(there, mut outward), (back, mut inward)] =
        [(); 2].map(|()| tokio::sync::mpsc::unbounded_channel());
    let near = carriers.add(Tap(there));
    let far = victim.quic.shared.carriers.add(Tap(back));
    let connecting = endpoint.connect_with(client, near.addr(), &server_name(None)).unwrap();
    let (moves, has_moved) = tokio::sync::watch::channel(false);
    tokio::spawn(async move {
        loop {
            tokio::select! {
                Some(packet) = inward.recv() => near.receive(packet),
                Some(packet) = outward.recv() => match *has_moved.borrow() {
                    true => accomplice.send_datagram(deliver(&packet)).unwrap(),
                    false => far.receive(packet),
                },
                else => return,
            }
        }
    });
    let connection = connecting.await.unwrap();
    stream_of(&connection, &hello::Hello::default().encode()).await;
    sleep(SECOND).await;
    let link = victim.link(67).unwrap();
    moves.send_replace(true);
    // QUIC answers a long header of an unknown version, so the victim sends through this hop.
    let unknown = [&[0xc0, 9, 9, 9, 9, 8][..], &[1; 8], &[0; 1_186]].concat();
    for half in super::super::relay::wire::split(&deliver(&unknown), 1) {
        connection.send_datagram(half).unwrap();
        // A packet with both would be too long for a relay.
        sleep(SECOND / 100).await;
    }
    sleep(SECOND).await;
    assert!(link.ended().is_some());
    assert!(victim.link(1).is_some() && victim.link(66).is_some());
}
