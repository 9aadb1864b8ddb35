//! New frames travel over the tree. What it misses arrives with a round, at least 50 ms later.

use core::time::Duration;

use crate::common::{key, ms, seconds, set, settled, shown, sized};
use knhk_mesh_core::config::{Config, Detect};
use knhk_mesh_core::identity::{Scope, ScopeId};
use knhk_mesh_core::messages::{Lane, Message};
use knhk_mesh_core::rng::Rng;
use knhk_mesh_sim::{Network, World};

/// A world in which everybody has just met everybody.
fn joined(n: usize, seed: u64) -> World {
    let mut world = World::new(n, Config::default(), Network::default(), seed);
    let know_all = |world: &mut World| {
        (0..n).all(|i| world.node(i).registry().members() == n) && world.agrees()
    };
    assert!(world.run_until(world.now() + seconds(60), know_all));
    world
}

/// Five random nodes write within a few milliseconds. Returns the time from the last write until
/// every node has every value.
fn burst(world: &mut World, rng: &mut Rng, value: &str) -> Duration {
    let nodes = world.len() as u32;
    let writers = [(); 5].map(|()| rng.below(nodes) as usize);
    for writer in writers {
        world.run_for(ms(u64::from(rng.below(3))));
        world.write(writer, &set(&format!("of {writer}"), value));
    }
    let wrote = world.now();
    let all_have_all = |world: &mut World| {
        let has = |i, writer| shown(world, i, &format!("of {writer}")).as_deref() == Some(value);
        (0..world.len()).all(|i| writers.iter().all(|writer| has(i, writer)))
    };
    assert!(world.run_until(wrote + seconds(5), all_have_all));
    world.now().since(wrote)
}

#[test]
fn no_update_waits_for_a_round_although_several_nodes_write_at_once_after_joining() {
    for (n, seeds) in [(10, 0..sized(3, 10)), (50, 0..sized(1, 3))] {
        for seed in seeds {
            let mut world = joined(n, seed);
            let mut rng = Rng::new(seed);
            let mut delays = Vec::new();
            for count in 0..60 {
                delays.push(burst(&mut world, &mut rng, &count.to_string()));
                world.run_for(ms(u64::from(rng.below(400))));
            }
            assert!(delays.iter().all(|&delay| delay < ms(40)), "{n} nodes, {seed}: {delays:?}");
        }
    }
}

#[test]
fn links_that_are_replaced_do_not_cut_the_tree() {
    let mut world = settled(80, Config { detect: Detect::Auto, ..Config::default() }, 1);
    let mut rng = Rng::new(1);
    for count in 0..60 {
        let delay = burst(&mut world, &mut rng, &count.to_string());
        assert!(delay < ms(40), "update {count} took {delay:?}");
        world.run_for(seconds(1));
    }
}

/// Above 64 members, nodes dial random ones, and close most of these links after milliseconds. In
/// a region, a frame of that time takes them, and prunes older links.
#[test]
fn links_that_come_and_go_while_a_frame_spreads_do_not_cut_the_tree() {
    let mut world = settled(72, Config { detect: Detect::Auto, ..Config::default() }, 1);
    for count in 0..60 {
        let dials = world.dials_begun();
        assert!(world.run_until(world.now() + seconds(10), |world| world.dials_begun() > dials));

        let name = format!("key-{count}");
        world.write_in(count, Scope::Region, &set(&name, "value"));
        world.run_for(ms(49));
        for node in 0..world.len() {
            let value = world.node(node).store(Scope::Region).get(&key(&name), world.clock().wall);
            assert!(value.is_some(), "node {node} lacks {name}");
        }
    }
}

#[test]
fn in_a_quiet_scope_a_lost_link_of_the_tree_is_replaced_before_the_next_write() {
    const NODES: usize = 24;
    let mut world = settled(NODES, Config::default(), 1);
    world.write(0, &set("before", "value"));
    world.run_for(seconds(1));

    let leaf = (1..NODES).find(|&node| world.node(node).links().eager() == 1).unwrap();
    let parent = world.node(leaf).links().iter().find(|link| link.eager()).unwrap().peer;
    let parent = (0..NODES).find(|&it| world.node(leaf).peer(&world.id(it)) == Some(parent));
    world.unlink(leaf, parent.unwrap());
    world.run_for(ms(2));

    world.write(0, &set("after", "value"));
    world.run_for(ms(40));
    assert_eq!(shown(&world, leaf, "after").as_deref(), Some("value"));
}

/// Each request is answered with one message at most, and a link that belongs to the tree carries
/// each frame once.
#[test]
fn a_peer_that_always_requests_or_removes_its_links_costs_no_more_than_honest_links() {
    const NODES: usize = 20;
    const BURSTS: usize = 40;
    let want = Message::Want(ScopeId::MESH, Vec::new());
    let prune = Message::Prune(ScopeId::MESH);
    let messages = |requests: &[&Message]| {
        let mut world = joined(NODES, 1);
        let mut rng = Rng::new(1);
        let before = world.tally().messages;
        for count in 0..BURSTS {
            for request in requests {
                (1..NODES).for_each(|i| world.inject(0, i, Lane::Control, &request.encode()));
                world.run_for(ms(5));
            }
            assert!(burst(&mut world, &mut rng, &count.to_string()) < ms(40));
            world.run_for(ms(100));
        }
        (world.tally().messages - before) as usize
    };
    let honest = messages(&[]);
    for requests in [[&want; 4], [&prune; 4], [&want, &prune, &want, &prune]] {
        let answers = requests.len() * BURSTS * NODES;
        let frames = 5 * BURSTS * NODES;
        let sent = messages(&requests);
        assert!(sent < honest + answers + frames, "{sent} instead of {honest}: {requests:?}");
    }
}
