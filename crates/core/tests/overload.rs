//! What a node dials and accepts while its machine is overloaded (ADR 0051, ADR 0148).

use std::time::Duration;

use knhk_mesh_core::config::{Config, Detect, Settings};
use knhk_mesh_core::crdt::ValueKind;
use knhk_mesh_core::error::{Refused, WriteError};
use knhk_mesh_core::identity::{Incarnation, Keypair, NodeId, PeerIx, Scope, ScopeId};
use knhk_mesh_core::messages::sink::{PersistId, WriteId};
use knhk_mesh_core::messages::{Close, Digest, Input, Lane, Message, Persist, Receipt, Sink};
use knhk_mesh_core::node::{Node, Restored};
use knhk_mesh_core::peer_registry::PeerInfo;
use knhk_mesh_core::summary::{Roles, Summary};
use knhk_mesh_core::telemetry::Event;
use knhk_mesh_core::time::{Now, Time, WallMs};

#[derive(Default)]
struct Effects {
    stored: Vec<PersistId>,
    dialled: Vec<NodeId>,
    lag: Duration,
}

impl Sink for Effects {
    fn lag(&self) -> Duration {
        self.lag
    }
    fn persist(&mut self, batch: Persist) {
        self.stored.push(batch.id);
    }
    fn connect(&mut self, node: NodeId, _: bool) {
        self.dialled.push(node);
    }
    fn send(&mut self, _: &[PeerIx], _: Lane, _: &Message) {}
    fn done(&mut self, _: WriteId, _: Result<Receipt, WriteError>) {}
    fn changed(&mut self, _: Scope, _: ValueKind, _: &[u8]) {}
    fn disconnect(&mut self, _: PeerIx, _: Close) {}
    fn emit(&mut self, _: Event) {}
}

fn at(ms: u64) -> Now {
    Now { mono: Time::ZERO + Duration::from_millis(ms), wall: WallMs(1_000_000 + ms) }
}

#[test]
fn an_overloaded_node_dials_only_its_aggregator_and_only_after_it_has_caught_up() {
    let settings = Settings::new(Config { detect: Detect::Thrifty, ..Config::default() }).unwrap();
    let region = settings.region.clone();
    let restored = Restored { new_key: true, ..Restored::default() };
    let key = Box::new(Keypair::from_secret(&[1; 32]));
    let (mut node, effects) =
        (Node::new(settings, key, &restored, 1, at(0)), &mut Effects::default());
    node.handle(at(0), Input::Timeout, effects);
    while let Some(id) = effects.stored.pop() {
        node.handle(at(0), Input::Persisted(id, Ok(())), effects);
    }
    for number in 0..200 {
        let member = PeerInfo {
            id: NodeId([number; 32]),
            name: format!("n{number}"),
            addresses: vec!["127.0.0.1:1".parse().unwrap()],
            region: region.clone(),
            zone: String::new(),
            leads: false,
            incarnation: Incarnation(1),
        };
        node.registry_mut().register(member, Time::ZERO).unwrap();
    }
    let (seed, aggregator) = (NodeId([1; 32]), NodeId([2; 32]));
    node.handle(at(1), Input::LinkUp { node: seed, dialled: true }, effects);
    let roles = Roles { coordinators: vec![aggregator], ..Roles::default() };
    node.handle(at(1), Input::Roles(&roles), effects);

    // Each timeout comes late.
    node.handle(at(1_000), Input::Timeout, effects);
    node.handle(at(1_000), Input::Numbers(Summary::of([("load", 1.0, 1.0)])), effects);
    node.handle(at(1_000), Input::Timeout, effects);
    assert_eq!(effects.dialled, []);

    let now = at(3_600);
    let (root, via) = (node.status(now).root, node.peer(&seed).unwrap());
    let digest = Digest { scope: ScopeId::MESH, reply: false, root, count: 1, wall: now.wall };
    node.handle(now, Input::Control(via, &Message::Digest(digest)), effects);
    node.handle(now, Input::Timeout, effects);
    assert_eq!(effects.dialled, [aggregator]);
}

#[test]
fn a_backlog_gets_the_tokens_of_the_time_that_it_waited_and_no_more() {
    let settings =
        Settings::new(Config { rate_limit_per_peer: 1_000, ..Config::default() }).unwrap();
    let restored = Restored { new_key: true, ..Restored::default() };
    let key = Box::new(Keypair::from_secret(&[1; 32]));
    let mut node = Node::new(settings, key, &restored, 1, at(0));
    let effects = &mut Effects { lag: Duration::from_secs(20), ..Effects::default() };
    let peer = NodeId([2; 32]);
    node.handle(at(0), Input::LinkUp { node: peer, dialled: true }, effects);
    let via = node.peer(&peer).unwrap();

    let heartbeat = Message::Heartbeat { heard: true, answer: false };
    for _ in 0..30_000 {
        node.handle(at(60_000), Input::Control(via, &heartbeat), effects);
    }
    assert_eq!(node.counters().refused_for(Refused::Rate), 2_000, "20 s and the burst of 8 s pass");
}
