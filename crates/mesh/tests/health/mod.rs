//! Each test causes a problem, finds it in the health of a node, and follows its remedy.

mod credentials;
mod limits;
mod quotas;

use std::net::SocketAddr;
use std::time::Duration;

use knhk_mesh::admission::{Denial, Grant};
use knhk_mesh::config::{Config, Detect, Mode};
use knhk_mesh::health::Claims;
use knhk_mesh::identity::Keypair;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{ClaimError, Identity, Mesh, MeshBuilder};
use knhk_mesh_testkit::{
    MINUTE, START, await_members, eventually, invited, over, problem_names, started, virtual_clock,
    within,
};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

const TTL: Duration = Duration::from_secs(60);

fn address(i: u8) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 2_000 + u16::from(i)))
}

fn node_with(net: &Network, i: u8, config: Config) -> MeshBuilder {
    let name = ["ada", "bob", "cy", "dan"][usize::from(i)];
    over(net, i.into()).configure(|all| *all = config).name(name).bind(address(i))
}

fn node(net: &Network, i: u8) -> MeshBuilder {
    node_with(net, i, Config { detect: Detect::Auto, ..Config::default() })
}

/// Three nodes that are all voters.
async fn three(net: &Network, mode: Mode) -> [Mesh; 3] {
    let clock = virtual_clock();
    let config = Config { detect: Detect::Auto, mode, ..Config::default() };
    let node = |i| node_with(net, i, config.clone()).clock(clock.clone());
    let ada = node(0).found().join().await.unwrap();
    let all = [invited(node(1), &ada).await, invited(node(2), &ada).await, ada];
    for node in &all {
        eventually(|| async { node.leaders().first().is_some_and(|all| all.voters.len() == 3) })
            .await;
        is_well(node).await;
    }
    all
}

/// Waits for the problem with this name, and returns its text.
async fn shows(node: &Mesh, name: &str) -> String {
    within(MINUTE, async || {
        let problems = node.health().await.unwrap().problems;
        let found = problems.iter().find(|problem| problem.name() == name);
        found.map(ToString::to_string).ok_or_else(|| format!("{name} is not among {problems:?}"))
    })
    .await
}

async fn is_well(node: &Mesh) {
    let health = within(MINUTE, async || {
        let health = node.health().await.unwrap();
        if health.problems.is_empty() && health.initial_sync().is_none() {
            return Ok(health);
        }
        Err(format!("{:?} {:?}", health.problems, health.warnings))
    })
    .await;
    assert!(health.is_ready(), "{health:?}");
}

#[tokio::test(start_paused = true)]
async fn claims_without_a_majority_show_within_a_second_and_work_when_the_voters_are_back() {
    let net = Network::in_memory(1);
    let [bob, ..] = &three(&net, Mode::Available).await;
    net.cut([bob.local_addr()], false);
    sleep(Duration::from_secs(1)).await;
    let asked = Instant::now();
    let health = bob.health().await.unwrap();
    assert!(asked.elapsed() <= Duration::from_secs(1));
    assert_eq!((health.can_write, health.claims, health.is_ready()), (true, Claims::Fail, false));
    shows(bob, "no_majority").await;
    assert_eq!(bob.overview().await.unwrap().problems, bob.health().await.unwrap().problems);
    net.heal();
    is_well(bob).await;
    drop(bob.claim("task", TTL).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_claim_that_failed_counts_for_two_seconds_unless_another_one_succeeds() {
    let net = Network::in_memory(1);
    let ada = node(&net, 0).found().join().await.unwrap();
    let bob = invited(node(&net, 1), &ada).await;
    for claims_again in [false, true] {
        is_well(&bob).await;
        net.cut([bob.local_addr()], false);
        // A `Claim` that failed would go on to release itself.
        let failed = bob.act_on_claim("lost", 1, knhk_mesh::leaders::Action::Take(TTL)).await;
        assert_eq!(failed, Err(ClaimError::Unavailable));
        net.heal();
        if claims_again {
            eventually(|| async { bob.claim("task", TTL).await.is_ok() }).await;
            assert_eq!(bob.health().await.unwrap().claims, Claims::Work);
        } else {
            assert_eq!(bob.health().await.unwrap().claims, Claims::Fail);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_caller_that_looks_every_second_never_waits_and_sees_claims_stop_and_return() {
    let net = Network::in_memory(1);
    let [bob, ..] = &three(&net, Mode::Available).await;
    let becomes = async |claims| {
        for _ in 0..10 {
            let asked = Instant::now();
            let seen = bob.recent_health().await.unwrap().claims;
            assert_eq!(asked.elapsed(), Duration::ZERO);
            if seen == claims {
                return;
            }
            sleep(Duration::from_secs(1)).await;
        }
        panic!("never {claims:?}");
    };
    net.cut([bob.local_addr()], false);
    becomes(Claims::Fail).await;
    net.heal();
    becomes(Claims::Work).await;
}

#[tokio::test(start_paused = true)]
async fn absent_members_and_the_mail_that_waits_for_them_are_no_problem() {
    let net = Network::in_memory(1);
    let ada = node(&net, 0).found().join().await.unwrap();
    let mut laptops = Vec::new();
    for i in 1..4 {
        let grant = Grant { may_lead: false, ..Grant::default() };
        let invitation = ada.invite(grant).await.unwrap();
        laptops.push(node(&net, i).invitation(invitation).join().await.unwrap());
    }
    net.cut([ada.local_addr()], false);
    ada.send("bob", "hello").await.unwrap();
    sleep(Duration::from_secs(40)).await;
    let health = ada.health().await.unwrap();
    assert_eq!((&health.problems[..], health.claims), (&[][..], Claims::Work));
    let [waiting] = &health.undelivered[..] else { panic!("{health:?}") };
    assert_eq!((&waiting.name[..], waiting.messages, waiting.is_here), ("bob", 1, false));
}

#[tokio::test(start_paused = true)]
async fn mail_for_an_ephemeral_member_that_was_killed_is_never_a_problem() {
    let net = Network::in_memory(1);
    let ada = node(&net, 0).found().join().await.unwrap();
    let invitation = ada.invite_ephemeral(Grant::default()).await.unwrap();
    let bob = node(&net, 1).invitation(invitation).join().await.unwrap();
    net.kill(bob.local_addr());
    ada.send("bob", "hello").await.unwrap();
    for second in 0..120 {
        assert_eq!(problem_names(&ada).await, [""; 0], "{second}");
        sleep(Duration::from_secs(1)).await;
    }
    assert_eq!(ada.health().await.unwrap().undelivered.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_read_only_node_shows_a_problem_for_as_long_as_it_refuses_writes() {
    let net = Network::in_memory(1);
    let [bob, ..] = &three(&net, Mode::ReadOnly).await;
    net.cut([bob.local_addr()], false);
    assert!(shows(bob, "partitioned").await.contains("refuses writes"));
    net.heal();
    let mut seen = Vec::new();
    within(5 * MINUTE, async || {
        let health = bob.recent_health().await.unwrap();
        seen.extend(health.problems.iter().map(knhk_mesh::Problem::name));
        if bob.set("key", "value").await.is_ok() {
            return Ok(());
        }
        assert!(!health.can_write, "{health:?}");
        Err(format!("it refuses writes: {health:?}"))
    })
    .await;
    assert!(bob.recent_health().await.unwrap().can_write);
    assert!(seen.contains(&"catching_up"));
    is_well(bob).await;
}

#[tokio::test(start_paused = true)]
async fn a_mesh_without_leaders_has_a_problem_once_somebody_claims() {
    let ada = node(&Network::in_memory(1), 0).join().await.unwrap();
    is_well(&ada).await;
    assert_eq!(ada.health().await.unwrap().claims, Claims::Off);
    assert_eq!(ada.claim("task", TTL).await.unwrap_err(), ClaimError::NoLeaders);
    assert!(shows(&ada, "no_leaders").await.contains("leaders init"));
    ada.init_leaders(None).await.unwrap();
    is_well(&ada).await;
    drop(ada.claim("task", TTL).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_node_that_lost_its_records_is_not_well_until_its_seed_runs() {
    let net = Network::in_memory(1);
    let key = Identity::Existing(Keypair::from_secret(&[1; 32]));
    let ada = node(&net, 0).identity(key).seed(address(1)).join().await.unwrap();
    assert!(shows(&ada, "recovering").await.contains("Start another member"));
    assert!(!ada.health().await.unwrap().can_write);
    shows(&ada, "unreached").await;
    let _bob = node(&net, 1).join().await.unwrap();
    is_well(&ada).await;
    ada.set("key", "value").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_removed_node_comes_back_with_a_new_key() {
    let net = Network::in_memory(1);
    let operator = Keypair::from_secret(&[9; 32]);
    let mut config = Config::default();
    config.genesis.admission_key = Some(knhk_mesh::identity::Signer::node_id(&operator));
    let node = |i| node_with(&net, i, config.clone());
    let ada = node(0).join().await.unwrap();
    let bob = node(1).seed(address(0)).join().await.unwrap();
    await_members(&ada, 2).await;
    ada.deny(Denial::sign(&operator, &ada.mesh_id(), bob.node_id(), START)).await.unwrap();
    shows(&bob, "removed").await;
    assert!(!bob.health().await.unwrap().is_member);
    bob.close().await;
    let bob = node(1).random_seed(7).seed(address(0)).join().await.unwrap();
    await_members(&bob, 2).await;
    assert_eq!(problem_names(&bob).await, [""; 0]);
}

#[test]
fn each_problem_is_in_the_manual_and_none_advises_to_delete_what_a_member_wrote() {
    let manual = include_str!("../../../../docs/TROUBLESHOOTING.md");
    let source = include_str!("../../src/health/problem.rs");
    let names = source.lines().filter_map(|line| line.split_once(" => \"")?.1.strip_suffix("\","));
    let names = Vec::from_iter(names.filter(|name| !name.is_empty()));
    assert!(names.len() > 15);
    for name in names {
        assert!(manual.contains(&format!("| `{name}` |")), "{name}");
    }
    assert!(!source.contains("mesh forget") && !source.contains("mesh deny"));
}

#[tokio::test(start_paused = true)]
async fn a_new_disk_whose_seeds_never_answer_is_ready_only_if_it_is_a_seed_itself() {
    let net = Network::in_memory(1);
    let folder = TempDir::new().unwrap();
    let start = async |i: u8, seeds: &[u8]| {
        let builder = node(&net, i).data_dir(folder.path().join(i.to_string()));
        started(builder.seeds(seeds.iter().copied().map(address)).join().await.unwrap()).await
    };

    let joiner = start(0, &[1]).await;
    sleep(MINUTE).await;
    let health = joiner.health().await.unwrap();
    let said = health.initial_sync().unwrap().to_string();
    assert!(!health.is_ready() && said.contains("none of its seeds has answered"), "{said}");

    let first = start(2, &[2, 3]).await;
    eventually(|| async { first.health().await.unwrap().is_ready() }).await;

    let _seed = start(1, &[]).await;
    eventually(|| async { joiner.health().await.unwrap().is_ready() }).await;
}
