//! A node that has left never takes part again.

use super::{Node, Phase, Restored};
use crate::admission::{Denial, Pass};
use crate::config::{Config, Settings};
use crate::crdt::ValueKind;
use crate::error::WriteError;
use crate::identity::{Keypair, NodeId, PeerIx, Scope, Signer};
use crate::messages::sink::{PersistId, WriteId};
use crate::messages::{Close, Input, Lane, Message, Persist, Receipt, Recovered, Sink};
use crate::telemetry::Event;
use crate::time::{Now, Time, WallMs};

const PEER: NodeId = NodeId([2; 32]);
const LEAVE: Input<'static> = Input::Leave { purge: false };

/// A disk that stores at once.
#[derive(Default)]
struct Disk {
    unanswered: Vec<PersistId>,
    batches: usize,
    has_incarnation: bool,
}

impl Sink for Disk {
    fn persist(&mut self, batch: Persist) {
        self.unanswered.push(batch.id);
        self.batches += 1;
        self.has_incarnation |= batch.incarnation.is_some();
    }
    fn send(&mut self, _: &[PeerIx], _: Lane, _: &Message) {}
    fn done(&mut self, _: WriteId, _: Result<Receipt, WriteError>) {}
    fn changed(&mut self, _: Scope, _: ValueKind, _: &[u8]) {}
    fn connect(&mut self, _: NodeId, _: bool) {}
    fn disconnect(&mut self, _: PeerIx, _: Close) {}
    fn emit(&mut self, _: Event) {}
}

struct Process {
    node: Node,
    disk: Disk,
    now: Now,
}

fn at(ms: u64) -> Now {
    Now { mono: Time::from_ms(ms), wall: WallMs(1_000_000_000 + ms) }
}

fn key(secret: u8) -> Keypair {
    Keypair::from_secret(&[secret; 32])
}

impl Process {
    fn start(restored: &Restored) -> Self {
        let settings = Settings::new(Config { has_disk: true, ..Config::default() }).unwrap();
        let node = Node::new(settings, Box::new(key(1)), restored, 1, at(0));
        let mut process = Process { node, disk: Disk::default(), now: at(0) };
        process.handle(Input::Timeout);
        process
    }

    /// A process that has lost its disk, and has the answer of its only peer. It still waits five
    /// seconds for further ones.
    fn recovering() -> Self {
        let mut process = Process::start(&Restored::default());
        process.handle(Input::LinkUp { node: PEER, dialled: true });

        let via = process.node.peer(&PEER).unwrap();
        let region = process.node.settings.scope_id(Scope::Region);
        let answer = Message::Recovered(Recovered { sent: 0, region, next: None });
        process.handle(Input::Control(via, &answer));
        assert_eq!(process.node.phase(), Phase::Recovering);
        process
    }

    fn handle(&mut self, input: Input<'_>) {
        self.node.handle(self.now, input, &mut self.disk);
        while let Some(id) = self.disk.unanswered.pop() {
            self.node.handle(self.now, Input::Persisted(id, Ok(())), &mut self.disk);
        }
    }

    fn wait_until(&mut self, ms: u64) {
        self.now = at(ms);
        self.handle(Input::Timeout);
    }
}

#[test]
fn a_node_that_leaves_during_its_recovery_does_not_become_ready() {
    let mut staying = Process::recovering();
    staying.wait_until(6_000);
    assert_eq!(staying.node.phase(), Phase::Ready);

    let mut leaving = Process::recovering();
    leaving.handle(LEAVE);
    leaving.wait_until(6_000);
    assert_eq!(leaving.node.phase(), Phase::Left);
    assert!(leaving.node.next_timeout() > at(5_000).mono, "the recovery's timer still runs");

    leaving.node.end_recovery(&mut leaving.disk);
    leaving.wait_until(7_000);
    assert_eq!(leaving.node.phase(), Phase::Left);
}

#[test]
fn a_node_that_leaves_during_its_recovery_recovers_at_its_next_start() {
    let mut process = Process::recovering();
    process.node.answer_only_when_recovered();
    process.handle(LEAVE);
    assert!(process.node.recovers_silently(), "it would tell peers that it has nothing of theirs");

    // A denial is written to disk in any phase.
    let batches = process.disk.batches;
    let mesh = process.node.settings.mesh;
    let denial = Denial::sign(&key(9), &mesh, key(3).node_id(), process.now.wall);
    process.handle(Input::Deny(&denial));
    assert!(process.disk.batches > batches);
    assert!(!process.disk.has_incarnation);
}

#[test]
fn a_denied_node_returns_with_the_revocation_unless_it_has_left() {
    for (has_left, expected) in [(false, Phase::Ready), (true, Phase::Left)] {
        let mut process = Process::start(&Restored { new_key: true, ..Restored::default() });
        let (mesh, me) = (process.node.settings.mesh, process.node.id());
        let (operator, admin) = (key(9), key(3));
        let pass = Pass::for_admin(&operator, None, &mesh, admin.node_id());
        let denial = Denial::by_admin(&admin, pass, &mesh, me, Denial::FOR_EVER, process.now.wall);
        process.handle(Input::Deny(&denial));
        assert_eq!(process.node.phase(), Phase::Denied);

        if has_left {
            process.handle(LEAVE);
            // A further copy must not put it back among the denied nodes, which can return.
            process.handle(Input::Deny(&denial));
        }

        let revocation = Denial::sign(&operator, &mesh, admin.node_id(), process.now.wall);
        process.handle(Input::Deny(&revocation));
        process.wait_until(1_000);
        assert_eq!(process.node.phase(), expected);
    }
}
