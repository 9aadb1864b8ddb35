//! A leader that is far from its majority, and one that is not.

use knhk_mesh::leaders::LeaderSettings;
use knhk_mesh_testkit::virtual_clock;

use super::*;

/// Gives the nodes in `far` a round trip of 200 ms to all others.
fn move_away(net: &Network, far: Vec<usize>) {
    net.set_one_way(move |a, b, _| {
        Duration::from_millis(if far.contains(&a) == far.contains(&b) { 1 } else { 100 })
    });
}

#[tokio::test(start_paused = true)]
async fn a_far_leader_hands_over_after_half_a_minute_and_no_claim_fails() {
    let cluster = Cluster::without_disks("aaa").await;
    let before = cluster.complete(0, None, 3).await;
    let far = cluster.leader_of(&before);
    let near = &cluster.nodes[(far + 1) % 3];

    for _ in 0..2 {
        move_away(&cluster.net, vec![far]);
        sleep(seconds(20)).await;
        move_away(&cluster.net, Vec::new());
        sleep(seconds(20)).await;
    }
    assert_eq!(near.leaders()[0], before, "short delays do not add up");

    move_away(&cluster.net, vec![far]);
    let moved = Instant::now();
    while near.leaders()[0].leader == before.leader {
        assert!(moved.elapsed() < seconds(50));
        near.claim("job", HOUR).await.unwrap().release().await.unwrap();
    }
    assert!(moved.elapsed() >= seconds(30));

    let began = Instant::now();
    let _held = near.claim("job", HOUR).await.unwrap();
    assert!(began.elapsed() < Duration::from_millis(50), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_far_leader_hands_over_under_heavy_load_and_no_claim_fails() {
    let cluster = Cluster::without_disks("aaa").await;
    let before = cluster.complete(0, None, 3).await;
    let far = cluster.leader_of(&before);
    let node = &cluster.nodes[far];
    move_away(&cluster.net, vec![far]);
    sleep(seconds(25)).await;

    for round in 0..20 {
        let mut takes = tokio::task::JoinSet::new();
        for number in 0..600 {
            let node = node.clone();
            takes.spawn(async move { node.claim(&format!("{round}-{number}"), HOUR).await });
        }
        for claim in takes.join_all().await {
            // Dropping the claim would send a second command.
            std::mem::forget(claim.unwrap());
        }
        keep_alive();
        sleep(seconds(1)).await;
    }
    assert_ne!(node.leaders()[0].leader, before.leader);
}

/// The first five nodes are the voters of a region. Also returns the number of its leader.
async fn five_voters() -> (Network, Vec<Mesh>, usize) {
    let net = Network::in_memory(1);
    let clock = virtual_clock();
    let mut nodes: Vec<Mesh> = Vec::new();
    for (number, region) in (0..).zip(["a", "a", "a", "a", "a", "b"]) {
        let node = over(&net, number).region(region).clock(clock.clone());
        let node = node.leaders(LeaderSettings { region_voters: 5, ..Default::default() });
        nodes.push(node.seeds(nodes.first().map(Mesh::local_addr)).join().await.unwrap());
    }
    nodes[0].init_leaders(None).await.unwrap();
    eventually(|| async { nodes[0].leaders().iter().any(|it| it.voters.len() == 5) }).await;

    let leader = nodes[0].leaders()[1].leader;
    let leader = nodes.iter().position(|node| node.node_id() == leader).unwrap();
    (net, nodes, leader)
}

#[tokio::test(start_paused = true)]
async fn the_only_nearer_voter_takes_over_whatever_its_id_is() {
    // One of any three followers has an id that is too low for it to win an equal term.
    for offset in 1..=3 {
        let (net, nodes, leader) = five_voters().await;
        let hub = (leader + offset) % 5;
        net.set_one_way(move |a, b, _| {
            let is_near = [a, b].contains(&hub) && ![a, b].contains(&leader);
            Duration::from_millis(if is_near { 10 } else { 80 })
        });

        sleep(seconds(55)).await;
        assert_eq!(nodes[0].leaders()[1].leader, nodes[hub].node_id(), "{offset}");
    }
}

#[tokio::test(start_paused = true)]
async fn of_five_voters_the_neighbour_of_a_far_leader_does_not_succeed_it() {
    for offset in 1..=sized(1, 4) {
        let (net, nodes, leader) = five_voters().await;
        let far = vec![leader, (leader + offset) % 5];

        move_away(&net, far.clone());
        sleep(seconds(50)).await;
        let after = nodes[0].leaders().remove(1);
        assert!(far.iter().all(|&node| nodes[node].node_id() != after.leader), "{offset}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_among_equally_distant_voters_stays() {
    let cluster = Cluster::without_disks("abc").await;
    let before = cluster.complete(0, None, 3).await;
    for _ in 0..sized(2, 60) {
        keep_alive();
        sleep(seconds(60)).await;
    }
    assert_eq!(cluster.nodes[0].leaders()[0], before);
}

#[tokio::test(start_paused = true)]
async fn transfers_back_off_if_whoever_leads_becomes_slow() {
    let cluster = Cluster::without_disks("aaa").await;
    let mut leaders = vec![cluster.leader_of(&cluster.complete(0, None, 3).await)];
    for _ in 0..240 {
        keep_alive();
        let leader = cluster.leader_of(&cluster.nodes[0].leaders()[0]);
        leaders.push(leader);
        move_away(&cluster.net, vec![leader]);
        sleep(seconds(1)).await;
    }
    leaders.dedup();
    assert!((3..=4).contains(&leaders.len()), "each voter hands over at most once: {leaders:?}");
}
