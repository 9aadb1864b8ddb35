//! Every node notices lost members, zones and regions, also without a link with them.

use std::time::Duration;

use knhk_mesh::transport::Profile;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Agent, AgentState, Filter, Identity, Mesh, Presence};
use knhk_mesh_core::config::{Config, Detect};
use knhk_mesh_core::identity::Keypair;
use knhk_mesh_testkit::{keep_alive, over, sized, virtual_clock};

const MINUTE: Duration = Duration::from_secs(60);

/// With 210 nodes, a virtual minute takes a minute of CPU time. The watchdog is for a clock that
/// stands still, and must not limit the sum.
async fn sleep(time: Duration) {
    for _ in 0..time.as_secs() {
        tokio::time::sleep(Duration::from_secs(1)).await;
        keep_alive();
    }
}

/// Starts nodes in three regions of three zones. Each name begins with both: `r2z0-2`.
async fn start(count: u8) -> (Network, Vec<Mesh>) {
    let network = Network::in_memory(1);
    network.set_one_way(|a, b, _| Duration::from_millis(if a % 3 == b % 3 { 1 } else { 80 }));
    let clock = virtual_clock();
    let mut nodes: Vec<Mesh> = Vec::new();
    for i in 0..count {
        let (region, zone) = (format!("r{}", i % 3), format!("z{}", i / 3 % 3));
        let name = format!("{region}{zone}-{i}");
        let node = over(&network, i.into())
            .configure(|all| {
                *all = Config { name, region, zone, detect: Detect::Auto, ..Config::default() }
            })
            .seeds(nodes.get(usize::from(i / 4)).map(Mesh::local_addr))
            .identity(Identity::New(Keypair::from_secret(&[i; 32])))
            .clock(clock.clone())
            .profile(Profile::Lean);
        nodes.push(node.join().await.unwrap());
    }
    sleep(MINUTE / 4).await;
    (network, nodes)
}

fn take(nodes: &mut Vec<Mesh>, prefix: &str) -> Vec<Mesh> {
    nodes.extract_if(.., |node| node.name().starts_with(prefix)).collect()
}

/// Each of `viewers` shows exactly these members and domains as offline.
async fn assert_offline(viewers: &[Mesh], members: &[Mesh], domains: &[&str]) {
    for viewer in viewers {
        for member in viewer.member_states().await.unwrap() {
            let is_offline = members.iter().any(|node| node.node_id() == member.id);
            assert_eq!(
                member.presence != Presence::Here,
                is_offline,
                "{}: {member:?}",
                viewer.name()
            );
        }

        let mut problems = viewer.health().await.unwrap().problems;
        problems.retain(|problem| problem.name().ends_with("_offline"));
        let subjects = Vec::from_iter(problems.iter().map(|problem| problem.subject()));
        assert_eq!(subjects, domains, "{}", viewer.name());
    }
}

#[tokio::test(start_paused = true)]
async fn a_cut_off_region_and_its_agents_are_offline_until_it_returns() {
    let (network, mut nodes) = start(sized(9, 210)).await;
    let far = take(&mut nodes, "r2");
    let _agent = far[0].attach(Agent::new("eve", &[])).unwrap();
    sleep(MINUTE / 20).await;
    let asleep = Filter { state: Some(AgentState::Asleep), ..Filter::default() };

    network.cut(far.iter().map(Mesh::local_addr), false);
    sleep(MINUTE).await;
    assert_offline(&nodes, &far, &["r2"]).await;
    assert_offline(&far, &nodes, &["r0", "r1"]).await;
    assert_eq!(nodes[0].find(asleep.clone()).await.unwrap().total, 1);

    network.heal();
    sleep(MINUTE / 4).await;
    assert_offline(&nodes, &[], &[]).await;
    assert_offline(&far, &[], &[]).await;
    assert_eq!(nodes[0].find(asleep).await.unwrap().total, 0);
}

#[tokio::test(start_paused = true)]
async fn a_lost_zone_is_a_problem_and_a_single_crash_or_a_stopped_region_is_none() {
    let (network, mut nodes) = start(sized(12, 210)).await;
    nodes[1].init_leaders(None).await.unwrap();
    sleep(MINUTE / 4).await;

    // All at once, so that no leader is left to carry their last records to the other regions.
    let mut offline = take(&mut nodes, "r2");
    futures_util::future::join_all(offline.iter().map(Mesh::close)).await;
    sleep(MINUTE / 6).await;

    offline.extend(take(&mut nodes, "r1z1"));
    offline.extend(take(&mut nodes, "r0z0-0"));
    for node in &offline {
        network.kill(node.local_addr());
    }
    sleep(MINUTE).await;
    assert_offline(&nodes, &offline, &["r1/z1"]).await;

    // By now, their failures are confirmed in a small region, and they are not listed.
    sleep(MINUTE).await;
    assert_offline(&nodes, &offline, &["r1/z1"]).await;
}
