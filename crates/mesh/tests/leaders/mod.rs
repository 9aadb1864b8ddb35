//! Leaders and claims, in virtual time. `make leaders` runs more failovers.

mod attempts;
mod availability;
mod backup_faults;
mod backup_tables;
mod cluster;
mod conversations;
mod copies;
mod distance;
mod exclusion;
mod lagging;
mod large_tables;
mod leases;
mod lists;
mod load;
mod merge;
mod outages;
mod positions;
mod prefetch;
mod recovery;
mod refusals;
mod refused_requests;
mod regions;
mod repairs;
mod restores;
mod rollback;
mod slow;
mod steps;
mod streams;
mod tasks;
mod throttles;
mod unmerged;
mod voters;
mod waiting;
mod worker_lists;

use std::time::Duration;

use cluster::{Cluster, address};
use knhk_mesh::admission::Grant;
use knhk_mesh::clock::{WallClock, WallMs};
use knhk_mesh::identity::Keypair;
use knhk_mesh::leaders::{ClaimState, FoundError};
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Claim, ClaimError, Mesh};
use knhk_mesh_testkit::{InTime, START, eventually, keep_alive, over, sized};
use tokio::time::{Instant, sleep, timeout};

const HOUR: Duration = Duration::from_secs(3_600);

const fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

fn runs(variable: &str, usual: u64) -> u64 {
    std::env::var(variable).map_or(usual, |runs| runs.parse().unwrap())
}

/// Takes a claim as soon as there is a leader.
async fn claim(node: &Mesh, name: &str) -> Result<Claim, ClaimError> {
    eventually(|| async { node.claims(name).await.is_ok() }).await;
    node.claim(name, HOUR).await
}

async fn is_taken(node: &Mesh, name: &str) -> bool {
    matches!(claim(node, name).await, Err(ClaimError::Taken(_)))
}

#[tokio::test(start_paused = true)]
async fn a_claim_is_kept_freed_done_or_expires_and_a_watcher_sees_each_change() {
    use ClaimState::{Done, Expired, Held, Released};
    let cluster = Cluster::new("aaa", 3, 1).await;
    cluster.complete(2, None, 3).await;
    let [_, bob, cat] = &cluster.nodes[..] else { unreachable!() };
    let mut changes = cat.watch_claims("task").await.unwrap();
    let mut first = bob.named("coder").claim("task", seconds(2)).await.unwrap();
    assert!(timeout(seconds(9), first.keep()).await.is_err());
    let Err(ClaimError::Taken(by)) = cat.claim("task", HOUR).await else { panic!("two winners") };
    assert_eq!((by.node, &by.agent[..], by.fence), (bob.node_id(), "coder", first.fence()));
    sleep(seconds(2)).await;
    assert_eq!(first.renew().await, Err(ClaimError::Lost));
    drop(cat.claim("task", HOUR).await.unwrap());
    sleep(seconds(1)).await;
    let _other = bob.claim("other", HOUR).await.unwrap();
    bob.claim("task", HOUR).await.unwrap().done().await.unwrap();
    for state in [Held, Expired, Held, Released, Held, Done] {
        assert_eq!(changes.next().in_time().await.unwrap().unwrap().state, state);
    }
}

#[tokio::test(start_paused = true)]
async fn claims_that_share_a_request_each_get_their_own_answer() {
    let cluster = Cluster::new("aaa", 3, 1).await;
    let group = cluster.complete(2, None, 3).await;
    let node = &cluster.nodes[(cluster.leader_of(&group) + 1) % 3];
    // Two tasks want each name, and the longest names do not fit into one request.
    let take = |number: usize| {
        let (node, name) = (node.clone(), "n".repeat(1 + number / 2));
        async move { (node.claim(&name, HOUR).await, name) }
    };
    let results = tokio::task::JoinSet::from_iter((0..400).map(take)).join_all().await;
    let held = node.claims("n").await.unwrap();
    let mut granted = 0;
    for (result, name) in &results {
        let fence = match result {
            Ok(claim) => claim.fence(),
            Err(ClaimError::Taken(by)) => by.fence,
            Err(error) => panic!("{name}: {error}"),
        };
        assert!(held.iter().any(|it| (&it.name, it.fence) == (name, fence)), "{name}");
        granted += usize::from(result.is_ok());
    }
    assert_eq!((granted, held.len()), (200, 200));
}

#[tokio::test(start_paused = true)]
async fn the_leases_of_a_node_are_renewed_together_and_one_that_is_not_kept_expires() {
    let cluster = Cluster::without_disks("aaa").await;
    let group = cluster.complete(2, None, 3).await;
    let node = &cluster.nodes[(cluster.leader_of(&group) + 1) % 3];
    let datagrams_in_a_minute = async || {
        let before = cluster.net.trace().datagrams;
        sleep(seconds(60)).await;
        cluster.net.trace().datagrams - before
    };
    let idle = datagrams_in_a_minute().await;
    let _forgotten = node.claim("lease-forgotten", seconds(30)).await.unwrap();
    let mut holders = tokio::task::JoinSet::new();
    for number in 0..300 {
        let mut claim = node.claim(&format!("lease-{number}"), seconds(30)).await.unwrap();
        holders.spawn(async move { claim.keep().await });
        sleep(Duration::from_millis(30)).await;
    }
    // Singly, these would be 1,800 commits.
    let busy = datagrams_in_a_minute().await;
    assert!(busy < idle + 1_000, "{busy} datagrams, and {idle} without leases");
    assert!(holders.try_join_next().is_none());
    assert_eq!(node.claims("lease-").await.unwrap().len(), 300);
}

#[tokio::test(start_paused = true)]
async fn a_holder_whose_machine_slept_does_not_believe_in_its_lease() {
    let clock = WallClock::manual(START);
    let node = over(&Network::in_memory(1), 0).clock(clock.clone()).found().join().await.unwrap();
    let mut claim = node.claim("task", seconds(60)).await.unwrap();
    clock.set(WallMs(clock.now().0 + 60_000));
    assert_eq!(claim.left(), Duration::ZERO);
    timeout(seconds(1), claim.keep()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_has_just_lost_its_majority_can_be_recovered() {
    let cluster = Cluster::new("aaa", 3, 1).await;
    let leader = cluster.leader_of(&cluster.complete(0, None, 3).await);
    let node = &cluster.nodes[leader];
    cluster.net.cut([address(leader)], false);
    assert!(node.claims("").await.is_ok(), "it has not noticed yet");
    node.recover_leaders(None).await.unwrap();
    assert_eq!(node.leaders()[0].voters, [node.node_id()]);
}

#[tokio::test(start_paused = true)]
async fn a_killed_leader_is_replaced_in_time() {
    for (regions, region, limit) in [("aaab", Some("a"), seconds(1)), ("abc", None, seconds(3))] {
        let mut cluster = Cluster::new(regions, regions.len(), 1).await;
        let mut times = Vec::new();
        for _ in 0..runs("FAILOVERS", 5) {
            cluster.complete(0, region, 3).await;
            sleep(seconds(3)).await;
            let leader = cluster.leader_of(&cluster.complete(0, region, 3).await);
            let other = &cluster.nodes[(leader + 1) % 3];
            let other = if region.is_some() { other.region() } else { other.clone() };
            let killed = Instant::now();
            // Only a leader that has committed an entry answers.
            let answers = async {
                eventually(|| async { other.claims("").await.is_ok() }).await;
                killed.elapsed()
            };
            times.push(tokio::join!(cluster.kill(leader), answers).1);
            cluster.restart(leader, true).await;
        }
        times.sort_unstable();
        let [median, p99] = [50, 99].map(|percent| times[(times.len() - 1) * percent / 100]);
        println!("{regions}: median {median:?}, p99 {p99:?}, longest {:?}", times.last());
        assert!(p99 <= limit, "{times:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_destroyed_founder_is_replaced_and_its_return_changes_nothing() {
    let mut cluster = Cluster::new("aaaa", 4, 1).await;
    cluster.complete(1, None, 3).await;
    // At the large size, the new voter needs a snapshot.
    let tasks = sized(50, 1_200);
    for task in 0..tasks {
        // Each claim waits for several disks and threads, which a loaded machine makes slow.
        keep_alive();
        cluster.nodes[0].claim(&task.to_string(), HOUR).await.unwrap().done().await.unwrap();
    }
    cluster.kill(0).await;
    let _held = claim(&cluster.nodes[3], "task").await.unwrap();
    // A new leader has not yet missed the founder, so the group would look complete with it.
    let founder = cluster.nodes[0].node_id();
    eventually(|| async { !cluster.nodes[1].leaders()[0].voters.contains(&founder) }).await;
    cluster.complete(1, None, 3).await;
    sleep(seconds(2)).await;
    let groups = cluster.nodes[1].leaders();
    assert!(!groups[0].voters.contains(&cluster.nodes[0].node_id()));
    cluster.restart(0, false).await;
    sleep(seconds(10)).await;
    assert!(cluster.nodes.iter().all(|node| node.leaders() == groups));
    for i in 0..4 {
        cluster.kill(i).await;
    }
    for i in 0..4 {
        cluster.restart(i, true).await;
    }
    assert!(is_taken(&cluster.nodes[0], "task").await);
    assert_eq!(cluster.nodes[0].claims("").await.unwrap().len(), tasks + 1);
}

#[tokio::test(start_paused = true)]
async fn a_region_takes_its_claims_into_its_own_group_and_goes_on_when_it_is_cut_off() {
    let mut cluster = Cluster::new("aaabbbc", 3, 1).await;
    cluster.complete(0, None, 3).await;
    let mut early = claim(&cluster.nodes[1].region(), "early").await.unwrap();
    assert_eq!(cluster.nodes[1].leaders().len(), 1, "a mesh of one region has one group");
    cluster.net.cut((0..3).map(address), false);
    for _ in 3..7 {
        cluster.add().await;
    }
    sleep(seconds(10)).await;
    assert!(cluster.nodes[3..].iter().all(|node| node.leaders().is_empty()));
    cluster.net.heal();
    cluster.complete(0, Some("a"), 3).await;
    assert!(is_taken(&cluster.nodes[2].region(), "early").await);
    early.renew().await.unwrap();
    let leader = cluster.leader_of(&cluster.complete(3, Some("b"), 3).await);
    sleep(seconds(10)).await;
    cluster.net.cut((3..6).map(address), false);
    cluster.kill(leader).await;
    let other = cluster.nodes[3 + (leader + 1) % 3].clone();
    let own = claim(&other.region(), "early").await.unwrap();
    assert!(own.fence() > early.fence());
    assert_eq!(other.claim("task", HOUR).await.err(), Some(ClaimError::Unavailable));
    let _task = claim(&cluster.nodes[0], "task").await.unwrap();
    cluster.net.heal();
    assert!(is_taken(&other, "task").await);
}

#[tokio::test(start_paused = true)]
async fn only_the_operator_recovers_and_only_nodes_that_may_lead_vote() {
    let net = Network::in_memory(1);
    let ada = over(&net, 0).found().join().await.unwrap();
    let join = async |i, may_lead| {
        let invitation = ada.invite(Grant { may_lead, ..Grant::default() }).await.unwrap();
        over(&net, i).invitation(invitation).join().await.unwrap()
    };
    let guest = join(1, false).await;
    let bob = join(2, true).await;
    sleep(seconds(5)).await;
    assert_eq!(guest.leaders()[0].voters, [ada.node_id()]);
    let _cat = join(3, true).await;
    sleep(seconds(5)).await;
    assert_eq!(guest.leaders()[0].voters.len(), 3);
    let old = claim(&guest, "old").await.unwrap();
    assert!(matches!(ada.recover_leaders(None).await, Err(FoundError::Works)));
    net.cut([bob.local_addr()], false);
    let forged = bob.recover_leaders(Some(&Keypair::from_secret(&[9; 32]))).await;
    assert!(matches!(forged, Err(FoundError::NoOperatorKey)), "{forged:?}");
    net.cut([ada.local_addr(), guest.local_addr()], false);
    sleep(seconds(1)).await;
    ada.recover_leaders(None).await.unwrap();
    assert!(is_taken(&guest, "old").await);
    let new = claim(&guest, "new").await.unwrap();
    assert!(new.fence() >> 48 > old.fence() >> 48);
    net.heal();
    eventually(|| async { bob.leaders().iter().all(|g| g.epoch == 1 && g.voters.len() == 3) })
        .await;
    assert!(is_taken(&bob, "new").await);
}
