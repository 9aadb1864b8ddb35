//! The invariant checks of a run. Safety: no node holds a record that its author did not sign, has
//! convicted an author that did not fork, or exceeds a limit. Liveness: honest nodes reach one
//! state and list the same members.

use std::collections::BTreeMap;

use foldhash::fast::FixedState;
use hashbrown::HashMap;
use knhk_mesh_core::digest::Root;
use knhk_mesh_core::frame::Slot;
use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_core::membership::Member;
use knhk_mesh_core::node::Node;
use knhk_mesh_core::telemetry::Event;

use crate::adversary::Kind;
use crate::engine::Engine;
use crate::world::{NodeIx, World};

/// How many events may be queued for each node on average, those of a flood included.
const MAX_QUEUED_PER_NODE: usize = 4_096;

/// Which safety properties are violated at node `i`.
pub(crate) fn violations(engine: &Engine, i: NodeIx) -> Vec<String> {
    let host = engine.host(i);
    let node = &host.node;
    let forked = |author: &NodeId| engine.machine(author).is_some_and(|a| forks(engine, a));
    let convicted = node.store(Scope::Mesh).convicted();
    let announced = host.events.iter().filter_map(|event| match event {
        Event::Convicted(author, _) => Some(author),
        _ => None,
    });
    let convicted = convicted.chain(announced).filter(|author| !forked(author));
    let convicted = convicted.map(|author| format!("convicted {author}, which did not fork"));
    let mut found: Vec<String> = forged_records(engine, node).collect();
    found.extend(forged_headers(engine, node));
    found.extend(convicted);
    found.extend(exceeded_limits(node));
    found.iter_mut().for_each(|what| *what = format!("node {i} {what}"));
    found
}

/// How many records and headers `node` holds that their authors did not sign.
pub(crate) fn forged(engine: &Engine, node: &Node) -> u64 {
    (forged_records(engine, node).count() + forged_headers(engine, node).count()) as u64
}

/// Whether node `i` is an adversary that forks. Its own process does not know of those frames.
fn forks(engine: &Engine, i: NodeIx) -> bool {
    engine.host(i).kind() == Some(Kind::Equivocate)
}

fn forged_records<'a>(engine: &'a Engine, node: &'a Node) -> impl Iterator<Item = String> + 'a {
    let store = node.store(Scope::Mesh);
    store.all_entries().filter_map(|entry| store.live_record(entry)).filter_map(|live| {
        let slot = live.record.head.slot.0;
        let seq = live.seq.0;
        let Some(a) = engine.machine(&live.author) else {
            return Some(format!("holds a record of {}, which is not a node", live.author));
        };
        (!forks(engine, a) && !engine.host(a).signed(&live))
            .then(|| format!("holds slot {slot}, record {seq} of node {a}, which did not sign it"))
    })
}

fn forged_headers<'a>(engine: &'a Engine, node: &'a Node) -> impl Iterator<Item = String> + 'a {
    let store = node.store(Scope::Mesh);
    store.authors().filter_map(|author| {
        let fields = &store.head(author)?.fields;
        let a = engine.machine(author)?;
        let signed = engine.host(a).signed_up_to(fields.incarnation, fields.seq_end());
        (!signed && !forks(engine, a))
            .then(|| format!("holds a header of node {a}, which did not sign it"))
    })
}

fn exceeded_limits(node: &Node) -> impl Iterator<Item = String> {
    let store = node.store(Scope::Mesh);
    let mut by_author: HashMap<NodeId, usize, FixedState> = HashMap::default();
    for live in store.all_entries().filter_map(|entry| store.live_record(entry)) {
        *by_author.entry(live.author).or_default() += 1;
    }
    let max_records = by_author.values().copied().max().unwrap_or_default();
    let slots = usize::from(Slot::LARGE.end) + 16 * usize::from(Slot::END - Slot::LARGE.end);
    let (delayed, max_delayed) = node.delayed();
    let (waiting, max_waiting) = node.waiting_writes();
    [
        (node.linked().count(), node.link_limit(), "links"),
        (store.departed_count(), 4_096, "authors that left"),
        (max_records, slots, "records of one author"),
        (delayed, max_delayed, "delayed messages"),
        (waiting, max_waiting, "waiting writes"),
    ]
    .into_iter()
    .filter(|(found, limit, _)| found > limit)
    .map(|(found, limit, what)| format!("has {found} {what}; the limit is {limit}"))
}

/// Whether node `i` knows more peers than its members and links account for. Counting them takes
/// too long in a directory of a million.
pub(crate) fn unknown_peers(world: &World, i: NodeIx) -> Option<String> {
    let registry = world.node(i).registry();
    let found = registry.all().count();
    let limit = registry.members() + world.node(i).linked().count();
    (found > limit).then(|| format!("node {i} knows {found} peers; members and links are {limit}"))
}

/// Whether more events are queued than nodes can have caused.
pub(crate) fn long_queues(engine: &Engine) -> Option<String> {
    let queues = engine.shards.iter().flat_map(|shard| shard.queue.values());
    let found: usize = queues.map(Vec::len).sum();
    let limit = engine.len() * MAX_QUEUED_PER_NODE;
    (found > limit).then(|| format!("{found} events are queued; the limit is {limit}"))
}

/// The largest group of nodes in `live` that hold the same state.
pub(crate) fn agreeing(world: &mut World, live: &[NodeIx]) -> Vec<NodeIx> {
    let mut holders: BTreeMap<Root, Vec<NodeIx>> = BTreeMap::new();
    for &i in live {
        holders.entry(world.node_mut(i).root(Scope::Mesh)).or_default().push(i);
    }
    holders.into_values().max_by_key(Vec::len).unwrap_or_default()
}

/// Whether node `at` holds the record with which node `other` left. It is not enough that `at` does
/// not list `other`, because a node that has just started lists no member.
pub(crate) fn knows_leave(world: &World, at: NodeIx, other: NodeIx) -> bool {
    let record = world.node(at).store(Scope::Mesh).record(&world.id(other), Slot::MEMBER);
    record.is_some_and(|r| Member::decode(r.record.payload).is_ok_and(|member| member.left))
}

/// Whether node `at` lists node `other` as a member. Every node knows itself.
pub(crate) fn lists(world: &World, at: NodeIx, other: NodeIx) -> bool {
    let registry = world.node(at).registry();
    let peer = registry.by_id(&world.id(other)).and_then(|peer| registry.get(peer));
    // A linked peer that is not a member yet has incarnation 0.
    at == other || peer.is_some_and(|peer| peer.is_member())
}

/// What is wrong with the directory of node `i`, which should list `members` at their addresses and
/// none of the nodes in `gone`.
pub(crate) fn directory_error(
    world: &World,
    i: NodeIx,
    members: &[NodeIx],
    gone: &[NodeIx],
) -> Option<String> {
    if let Some(other) = members.iter().find(|&&other| !lists(world, i, other)) {
        return Some(format!("node {i} does not list member {other}"));
    }
    if let Some(other) = gone.iter().find(|&&other| other != i && lists(world, i, other)) {
        return Some(format!("node {i} lists {other}, which has left"));
    }
    let moved = |&&other: &&NodeIx| {
        let registry = world.node(i).registry();
        let peer = registry.by_id(&world.id(other)).and_then(|peer| registry.get(peer));
        world.is_up(other)
            && peer.is_some_and(|peer| !peer.addresses.contains(&world.address(other)))
    };
    let other = members.iter().find(moved)?;
    Some(format!("node {i} lists an old address of node {other}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crowd::{Crowd, Plan};
    use crate::network::Network;
    use knhk_mesh_core::config::{Config, Settings};
    use knhk_mesh_core::crdt::{Key, Op};

    /// Six nodes with a record of node 1, a record of node 2, and a fork of `adversary`.
    fn crowd(adversary: Option<NodeIx>) -> Crowd {
        let plan = Plan {
            leaders: 0,
            settings: Settings::new(Config::default()).unwrap(),
            network: Network::default(),
            nodes: 6,
            seed: 1,
            threads: 1,
            corrupt: adversary.into_iter().map(|i| (i, Kind::Equivocate)).collect(),
            writers: vec![1, 2],
        };
        let mut crowd = Crowd::new(&plan, |_| ());
        crowd.run_until(100, |_| false);
        for i in [1, 2] {
            let key = Key::try_from("k").unwrap();
            let value = bytes::Bytes::from(i.to_string());
            crowd.write(i, Scope::Mesh, &Op::Set { key, value, ttl: None });
        }
        adversary.into_iter().for_each(|i| crowd.fork(i));
        crowd.run_until(3_000, |_| false);
        crowd
    }

    fn found(crowd: &Crowd) -> Vec<String> {
        let honest = crowd.engine.hosts().filter(|(_, host)| host.is_honest());
        honest.flat_map(|(i, _)| violations(&crowd.engine, i)).collect()
    }

    #[test]
    fn honest_runs_and_convicted_forks_are_safe() {
        assert_eq!(found(&crowd(None)), Vec::<String>::new());
        assert_eq!(found(&crowd(Some(4))), Vec::<String>::new());
    }

    #[test]
    fn a_record_that_its_author_did_not_sign_is_found() {
        let mut crowd = crowd(None);
        // Every node holds the record; then every node holds a header as well.
        let signed = &mut crowd.engine.host_mut(1).signed;
        signed.values_mut().for_each(|fingerprint| *fingerprint ^= 1);
        let of_node_1 = |what: &String| what.contains("of node 1, which did not sign it");
        assert_eq!(found(&crowd).into_iter().filter(of_node_1).count(), 6);
        crowd.engine.host_mut(1).signed.clear();
        assert_eq!(found(&crowd).into_iter().filter(of_node_1).count(), 12);
    }

    #[test]
    fn a_conviction_of_an_author_that_did_not_fork_is_found() {
        let mut crowd = crowd(Some(4));
        // From now on node 4 counts as a node that never forked.
        crowd.engine.host_mut(4).conduct = None;
        let found = found(&crowd);
        assert!(found.iter().any(|what| what.contains("did not fork")), "{found:?}");
    }
}
