//! One member floods a node with each kind of message. Virtual time shows what the limits let
//! through and what other nodes notice; `make hostile` measures the CPU time.

use std::time::Duration;

use knhk_mesh::clock::WallClock;
use knhk_mesh::config::{Config, Detect};
use knhk_mesh::identity::Keypair;
use knhk_mesh::transport::{EVENT_CAPACITY, Event, Target, Transport};
use knhk_mesh::{Identity, Mesh};
use knhk_mesh_core::error::Refused;
use knhk_mesh_core::identity::Signer;
use knhk_mesh_core::messages::Lane;
use knhk_mesh_testkit::sized;
use tokio::sync::mpsc;
use tokio::time::{Instant, interval, sleep};

use super::seed;
use super::swarm::{Swarm, run};
use crate::hostile::wire::{self, Author};

const NODES: usize = 10;
/// Frames that a node accepts from one peer each second, a fifth of the default. It accepts 500
/// control messages.
const RATE: u64 = 200;
/// Pause between two messages of the flood: it sends a thousand a second.
const PAUSE: Duration = Duration::from_millis(1);
const LENGTH: Duration = Duration::from_secs(14);

/// The messages of the flood.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    /// New frames of one record.
    Frames,
    /// The same with wrong signatures.
    Forged,
    /// One frame again and again.
    Again,
    /// Digests of states that nobody has.
    Digests,
    /// Requests for the member's own records.
    Recover,
}

impl Kind {
    const ALL: [Kind; 5] = [Kind::Frames, Kind::Forged, Kind::Again, Kind::Digests, Kind::Recover];
}

struct Flood {
    kind: Kind,
    victim: Mesh,
    clock: WallClock,
    author: Author,
    again: Option<Vec<u8>>,
}

impl Flood {
    fn new(kind: Kind, swarm: &Swarm, secret: [u8; 32]) -> Self {
        let victim = swarm.nodes[0].clone();
        let clock = swarm.clock();
        let mut author = Author::new(secret);
        author.mesh = victim.mesh_id().0;
        author.incarnation = (clock.now().0 / 1_000) << 24;
        Flood { kind, victim, clock, author, again: None }
    }

    fn message(&mut self, number: u64) -> (Lane, Vec<u8>) {
        let now = self.clock.now().0;
        let record = wire::record(16 + (number % 900) as u16, now << 16, b"f", b"v");
        let frame = || self.author.frame(now << 16, &[record]);
        match self.kind {
            Kind::Frames => (Lane::Delta, frame()),
            Kind::Forged => {
                let mut frame = frame();
                frame[160] ^= 1;
                (Lane::Delta, frame)
            }
            Kind::Again => (Lane::Delta, self.again.get_or_insert_with(frame).clone()),
            Kind::Digests => {
                let mut root = [0; 32];
                root[..8].copy_from_slice(&number.to_le_bytes());
                // The digest lane would drop all but the newest.
                (Lane::Control, wire::digest(root, 9, now))
            }
            Kind::Recover => (Lane::Control, vec![wire::RECOVER, 0, 0, 0]),
        }
    }
}

/// Floods the victim until the time is over. Returns how many messages the link took.
async fn flood(transport: Transport, mut events: mpsc::Receiver<Event>, mut flood: Flood) -> u64 {
    let target = Target { node: Some(flood.victim.node_id()), addr: flood.victim.local_addr() };
    transport.dial(target);
    let mut link = None;
    let mut sent = 0u64;
    let mut number = 0;
    let mut ticks = interval(PAUSE);
    let start = Instant::now();
    while start.elapsed() < LENGTH {
        ticks.tick().await;
        while let Ok(event) = events.try_recv() {
            match event {
                Event::Up(up) => link = Some(up),
                // It dials again as soon as its link ends.
                Event::Down { .. } | Event::DialFailed { .. } => {
                    link = None;
                    transport.dial(target);
                }
                Event::Batch { .. }
                | Event::Find { .. }
                | Event::OtherUser { .. }
                | Event::OtherVersion { .. }
                | Event::Unversioned { .. } => {}
            }
        }
        let (lane, message) = flood.message(number);
        number += 1;
        if let Some(link) = &link {
            sent += u64::from(link.send(lane, message.into()).is_ok());
        }
    }
    sent
}

/// Writes for `length`, and returns the sorted times in which the writes reached all nodes.
async fn times(swarm: &mut Swarm, length: Duration) -> Vec<Duration> {
    let all = (0..NODES).collect::<Vec<_>>();
    let start = Instant::now();
    let mut times = Vec::new();
    while start.elapsed() < length {
        times.push(swarm.spread_time(1 + times.len() % (NODES - 1), &all).await);
        sleep(Duration::from_millis(200)).await;
    }
    times.sort_unstable();
    times
}

#[test]
fn a_member_that_floods_is_held_to_its_budget_and_others_hardly_notice() {
    run(async {
        let config =
            Config { rate_limit_per_peer: RATE as u32, detect: Detect::Off, ..Config::default() };
        let mut swarm = Swarm::configured(NODES, seed(), config).await;
        let secret = |kind: Kind| [0xb0 + kind as u8; 32];
        let liar = |kind: Kind| Keypair::from_secret(&secret(kind));
        // The first two are a flood of valid frames, and one of forged frames.
        let kinds = &Kind::ALL[..sized(2, Kind::ALL.len())];
        for &kind in kinds {
            // First it is an ordinary member.
            let member = swarm.start(Identity::New(liar(kind)), 90 + kind as u64).await;
            sleep(Duration::from_secs(2)).await;
            member.vanish().await;
        }
        // Their goodbyes reach every node.
        sleep(Duration::from_secs(30)).await;
        for &kind in kinds {
            // The tree has another shape after each flood.
            let calm = times(&mut swarm, LENGTH / 3).await;
            let calm = calm[calm.len() / 2];
            let before = swarm.nodes[0].status().await.unwrap().counters;
            let (sender, events) = mpsc::channel(EVENT_CAPACITY);
            let transport = Transport::quic(swarm.settings(liar(kind)), sender).unwrap();
            let attack = Flood::new(kind, &swarm, secret(kind));
            let attack = tokio::spawn(flood(transport, events, attack));
            let hot = times(&mut swarm, LENGTH).await;
            let hot = hot[hot.len() / 2];
            let sent = attack.await.unwrap();

            let after = swarm.nodes[0].status().await.unwrap().counters;
            let peers = swarm.nodes[0].peers().await.unwrap();
            let liar = peers.iter().find(|peer| peer.id == liar(kind).node_id());
            let reputation = liar.map(|peer| peer.reputation);
            let taken = after.merged - before.merged;
            let refused = [Refused::Rate, Refused::Signature]
                .map(|why| after.refused_for(why) - before.refused_for(why));
            println!(
                "flood of {kind:?}: {sent} sent, {taken} merged, {refused:?} beyond the rate and \
                 forged, reputation {reputation:?}, p50 {calm:?} before and {hot:?} with it: {:.2}",
                hot.as_secs_f64() / calm.as_secs_f64()
            );
            // Fourteen seconds at that rate, a burst of eight seconds, and the honest writes.
            assert!(taken < 23 * RATE, "{kind:?}: {taken}");
            // Only forged frames prove that the sender is at fault.
            let is_blamed = reputation.is_some_and(|it| it < 0.5);
            assert_eq!(is_blamed, kind == Kind::Forged, "{kind:?}: {reputation:?}");
            assert!(2 * hot <= 3 * calm, "{kind:?}: {calm:?}, {hot:?}");
            if kind == Kind::Forged {
                // Its link ends after a few of them.
                assert!((1..100).contains(&refused[1]), "{refused:?}");
            } else {
                assert!(sent > 20 * RATE, "{kind:?}: {sent} is no flood");
                assert!(u64::from(refused[0]) > sent / 4, "{kind:?}: {refused:?} of {sent}");
            }
            swarm.agreed().await;
        }
    });
}
