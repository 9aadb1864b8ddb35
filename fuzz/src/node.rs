//! A node with three links receives any sequence of inputs: bytes, frames of hostile authors,
//! changed answers to its messages, writes and time. It must not panic, send invalid messages or
//! change its state without a signed message, and another node must be able to copy its state.

use bytes::Bytes;
use knhk_mesh_core::crdt::{Key, Op, Store};
use knhk_mesh_core::digest::Root;
use knhk_mesh_core::frame::{FrameRef, Job, Slot, Unverified, verify};
use knhk_mesh_core::identity::{PeerIx, Scope, ScopeId, Signer as _};
use knhk_mesh_core::messages::sink::WriteId;
use knhk_mesh_core::messages::{Digest, Input, Lane, Message, RangeContent, Ranges};
use knhk_mesh_core::time::WallMs;

use crate::forge::{Forge, Plan, keypair};
use crate::host::{Host, settings};

/// The largest number of inputs.
const MOST_STEPS: usize = 96;
/// The node is node 7, and has links with nodes 4, 5 and 6.
const LINKS: usize = 3;
/// How many bytes a node may send because of one message: at most a whole session or recovery.
const MOST_ANSWERED: usize = 3 * 4 * 1024 * 1024;

/// Runs one input.
pub fn run(input: &[u8]) -> bool {
    let mut plan = Plan::new(input);
    let mut host = Host::new(7, u64::from(plan.byte()));
    let mut forge = Forge::default();
    let links: Vec<PeerIx> = (0..LINKS).filter_map(|n| host.link(4 + n, n == 0)).collect();
    assert_eq!(links.len(), LINKS);
    host.wait(1);
    for _ in 0..MOST_STEPS {
        if plan.done() {
            break;
        }
        step(&mut host, &mut forge, &links, &mut plan);
        let bytes: usize = host.out.sent.iter().map(|sent| sent.2.len()).sum();
        assert!(bytes <= MOST_ANSWERED, "{bytes} bytes for one input");
        let newest = host.out.sent.len().saturating_sub(64);
        host.out.sent.drain(..newest);
        host.out.events.clear();
    }
    copy(&mut host);
    true
}

fn step(host: &mut Host, forge: &mut Forge, links: &[PeerIx], plan: &mut Plan<'_>) {
    let act = plan.byte();
    let via = links[usize::from(act >> 4) % links.len()];
    let lane = Lane::ALL[usize::from(act >> 5) % Lane::ALL.len()];
    match act % 16 {
        0..=6 => {
            let message = forge.message(plan);
            host.receive(via, lane, &message);
        }
        7 => host.receive(via, lane, &Bytes::copy_from_slice(plan.bytes())),
        8 | 9 => answer(host, via, plan),
        10 | 11 => control(host, via, plan),
        12 => write(host, plan),
        13 => host.persist(),
        14 => {
            let node = keypair(4 + plan.below(LINKS)).node_id();
            if let Some(peer) = host.node.peer(&node) {
                host.handle(Input::LinkDown(peer));
            }
            host.handle(Input::LinkUp { node, dialled: act > 127 });
        }
        _ => {
            let ms = 7 * u64::from(plan.byte());
            host.wait(ms);
        }
    }
}

/// The node receives a valid control message.
fn control(host: &mut Host, via: PeerIx, plan: &mut Plan<'_>) {
    let store = host.node.store(Scope::Mesh);
    let held: Vec<FrameRef> = store.all_entries().filter_map(|e| store.frame_ref(e)).collect();
    let refs = |plan: &mut Plan<'_>| {
        let mut refs: Vec<FrameRef> = held.iter().copied().take(plan.below(256)).collect();
        refs.iter_mut().take(plan.below(3)).for_each(|r| r.tag ^= 1);
        refs
    };
    let member = |plan: &mut Plan<'_>| keypair(plan.below(9)).node_id();
    let message = match plan.below(9) {
        0 | 1 => {
            let root = if plan.byte() < 16 {
                host.node.root(Scope::Mesh)
            } else {
                Root([plan.byte(); 32])
            };
            let count = u32::from(plan.byte());
            let scope = ScopeId::MESH;
            Message::Digest(Digest { scope, reply: false, root, count, wall: WallMs(0) })
        }
        2 => Message::Have(ScopeId::MESH, refs(plan)),
        3 => Message::Want(ScopeId::MESH, refs(plan)),
        4 => Message::Prune(ScopeId::MESH),
        5 => {
            let flags = plan.byte();
            Message::Heartbeat { heard: flags > 99, answer: flags & 1 != 0 }
        }
        6 => Message::ProbeRequest(member(plan)),
        7 => Message::Reachable(member(plan)),
        _ => Message::Recover((Scope::Mesh, Slot(0))),
    };
    host.receive(via, Lane::Control, &message.encode());
}

/// The node receives a changed answer to its step of a session, or the first step of a session.
fn answer(host: &mut Host, via: PeerIx, plan: &mut Plan<'_>) {
    let ranges = host.out.sent.iter().rev().find_map(|(to, _, bytes)| {
        let Ok(Message::Ranges(ranges)) = Message::decode(bytes) else { return None };
        (*to == via).then_some(ranges)
    });
    let mut ranges = ranges.map_or_else(
        || Ranges { scope: ScopeId::MESH, session: 1, step: 0, root: 0, ranges: Vec::new() },
        |ranges| Ranges { step: ranges.step.wrapping_add(1), ..ranges },
    );
    if plan.byte() > 200 {
        ranges.root = u64::from(plan.byte());
    }
    alter(&mut ranges, plan);
    let bytes = Message::Ranges(ranges).encode();
    let bytes = if plan.byte() < 200 { bytes } else { plan.altered(&bytes).into() };
    host.receive(via, Lane::Bulk, &bytes);
}

/// Adds and replaces ranges.
fn alter(ranges: &mut Ranges, plan: &mut Plan<'_>) {
    use knhk_mesh_core::digest::{Prefix, Summary};
    use knhk_mesh_core::messages::Range;
    for _ in 0..plan.below(4) {
        let nibble = plan.byte();
        let parent = ranges.ranges.first().map_or(Prefix::ROOT, |range| range.prefix);
        let prefix = if nibble < 128 { Some(parent) } else { parent.child(nibble % 16) };
        let content = match plan.below(3) {
            0 => {
                let sum = u128::from(plan.byte());
                let count = u32::from(plan.byte()) << 24 | 1;
                RangeContent::Branches(Box::new([Summary { sum, count }; 16]))
            }
            1 => RangeContent::Branches(Box::default()),
            _ => RangeContent::Items { answer: plan.byte() > 99, items: Vec::new() },
        };
        let Some(prefix) = prefix else { continue };
        ranges
            .ranges
            .retain(|r| !prefix.contains(r.prefix.first()) && !r.prefix.contains(prefix.first()));
        ranges.ranges.push(Range { prefix, content });
    }
    ranges.ranges.sort_by_key(|range| range.prefix.first());
}

fn write(host: &mut Host, plan: &mut Plan<'_>) {
    let what = plan.byte();
    let value = plan.byte();
    let Ok(key) = Key::new(vec![b'k', value % 4]) else { return };
    let member = Bytes::copy_from_slice(&[value % 3]);
    let op = match what % 8 {
        0 => Op::Set { key, value: member, ttl: None },
        1 => Op::Delete { key },
        2 => Op::Put { key, value: member },
        3 => Op::Incr { key, by: i64::from(value) - 128 },
        4 => Op::Add { key, member },
        5 => Op::Remove { key, member },
        6 => Op::Max { key, value: i64::from(value) },
        _ => Op::Min { key, value: i64::from(value) },
    };
    host.handle(Input::Write(WriteId(1), Scope::Mesh, "", &op));
    host.persist();
}

/// Copies everything that the node holds to an empty store, which has to reach the same root. If an
/// author lowered its floor, this takes two attempts.
fn copy(host: &mut Host) {
    let root = host.node.root(Scope::Mesh);
    let from = host.node.store(Scope::Mesh);
    let all: Vec<_> = from.all_entries().collect();
    let mut to = Store::new(settings().clone(), ScopeId::MESH, 1);
    let exported = from.export(&all, usize::MAX).messages;
    for _ in 0..2 {
        exported.iter().for_each(|bytes| merge(&mut to, bytes));
        if to.root() == root {
            break;
        }
    }
    assert_eq!(to.root(), root, "a copy has the same state");
}

fn merge(to: &mut Store, bytes: &Bytes) {
    let message = Unverified::read(bytes);
    let verified = message.and_then(|message| verify(Job::new(message, settings().mesh)));
    let verified = verified.expect("a store exports valid messages");
    // A refused record is missing in the copy, which the caller notices.
    let _ = to.merge(&verified, &mut Vec::new(), &mut |_, _| ());
}
