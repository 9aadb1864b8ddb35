//! Nodes whose machines move to other networks or sleep, without seeds and without their founder.

use std::net::SocketAddr;
use std::time::Duration;

use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Mesh, Presence};
use knhk_mesh_core::config::{Config, Detect};
use knhk_mesh_testkit::{eventually, over};
use tokio::time::{sleep, timeout};

/// The time within which a node has to reconnect.
const RECONNECT_LIMIT: Duration = Duration::from_secs(5);

/// `n` linked nodes. The founder, which was their only seed, has stopped.
async fn without_founder(net: &Network, n: u64) -> Vec<Mesh> {
    let founder = over(net, 9).join().await.unwrap();
    let mut nodes = Vec::new();
    for i in 0..n {
        // By default, a silent member is noticed within 10 s.
        let config = Config { detect: Detect::Fast, ..Config::default() };
        let node = over(net, i)
            .configure(|all| *all = config)
            .name(format!("n{i}"))
            .seed(founder.local_addr());
        nodes.push(node.join().await.unwrap());
    }
    for node in &nodes {
        eventually(|| async { node.status().await.unwrap().links == nodes.len() }).await;
    }
    founder.leave().await;
    nodes
}

fn moved(address: SocketAddr) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 7], address.port()))
}

/// All nodes see each other, and what each writes arrives at all others in time.
async fn are_back(nodes: &[Mesh], key: &str) {
    for (i, writer) in nodes.iter().enumerate() {
        let key = format!("{key}/{i}");
        writer.set(&key, "x").await.unwrap();
        for node in nodes {
            let arrives = eventually(|| async { node.get(&key).await.unwrap().is_some() });
            timeout(RECONNECT_LIMIT, arrives).await.unwrap_or_else(|_| panic!("{key} is late"));
        }
    }
    for node in nodes {
        eventually(|| async {
            let members = node.overview().await.unwrap().members;
            members.iter().filter(|member| member.presence == Presence::Here).count() == nodes.len()
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_moves_is_back_in_seconds_and_all_but_one_may_move_at_once() {
    let net = Network::in_memory(1);
    let nodes = without_founder(&net, 3).await;
    let mut at: Vec<SocketAddr> = nodes.iter().map(Mesh::local_addr).collect();
    for (round, who) in [&[0][..], &[1], &[2], &[0, 1], &[1, 2]].into_iter().enumerate() {
        // They move again before they have noticed it, when their new links are young, and later.
        for (again, pause) in [0, 300, 1_200, 2_900].into_iter().enumerate() {
            sleep(Duration::from_millis(pause)).await;
            for &i in who {
                let to = SocketAddr::from(([10, round as u8, again as u8, 7], at[i].port()));
                net.move_node(at[i], to);
                at[i] = to;
            }
            if again > 0 {
                are_back(&nodes, &format!("{round}/{again}")).await;
            }
        }
        // One node has to stay at an address that the others know, so the next round waits until
        // they know the new ones.
        for &i in who {
            let id = nodes[i].node_id();
            for node in &nodes {
                eventually(|| async {
                    let known = node.peer_registry().get_peer(&id).await.unwrap();
                    known.is_none_or(|peer| peer.addresses == [at[i]])
                })
                .await;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_absence_counts_from_the_last_message_and_not_from_the_end_of_the_link() {
    let net = Network::in_memory(2);
    let nodes = without_founder(&net, 3).await;
    sleep(Duration::from_secs(25)).await;
    net.cut([nodes[2].local_addr()], false);
    for seconds in (5..=50).step_by(5) {
        sleep(Duration::from_secs(5)).await;
        let overview = nodes[0].overview().await.unwrap();
        let member = overview.members.iter().find(|member| member.name == "n2").unwrap();
        let Presence::Asleep { since: Some(since) } = member.presence else {
            panic!("after {seconds} s: {member:?}");
        };
        assert!(since.as_secs().abs_diff(seconds) <= 2, "{since:?} after {seconds} s");
    }
}

#[tokio::test(start_paused = true)]
async fn two_nodes_find_each_other_after_minutes_apart() {
    let net = Network::in_memory(2);
    let nodes = without_founder(&net, 2).await;
    let laptop = nodes[1].local_addr();
    net.cut([laptop], false);
    sleep(Duration::from_secs(1)).await;
    for (node, other) in [(0, "n1"), (1, "n0")] {
        let overview = nodes[node].overview().await.unwrap();
        let member = overview.members.iter().find(|member| member.name == other).unwrap();
        assert!(matches!(member.presence, Presence::Asleep { .. }), "{overview:?}");
        assert_eq!(overview.problems, [], "a sleeping member is no problem");
    }
    sleep(Duration::from_secs(180)).await;
    nodes[0].set("news", "written meanwhile").await.unwrap();
    net.heal();
    net.move_node(laptop, moved(laptop));
    are_back(&nodes, "back").await;
    assert!(nodes[1].get("news").await.unwrap().is_some());
}
