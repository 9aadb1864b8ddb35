//! Who votes while machines stop, sleep, leave and come back.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use knhk_mesh::admission::{Credentials, Denial, Grant, Membership};
use knhk_mesh::clock::WallMs;
use knhk_mesh::identity::{Genesis, Keypair, Signer};
use knhk_mesh::leaders::{ObstacleKind, WhyKept};
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Identity, Mesh, MeshBuilder};
use knhk_mesh_testkit::{eventually, invited, over, sized};
use tempfile::TempDir;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, address};
use super::{HOUR, claim, is_taken, seconds};

impl Cluster {
    /// The voters of the mesh, as node `at` sees them.
    fn voters(&self, at: usize) -> BTreeSet<usize> {
        let voters = self.nodes[at].leaders().into_iter().take(1).flat_map(|group| group.voters);
        voters.filter_map(|id| self.nodes.iter().position(|node| node.node_id() == id)).collect()
    }

    async fn until_voters<const N: usize>(&self, at: usize, voters: [usize; N]) {
        eventually(|| async { self.voters(at) == BTreeSet::from(voters) }).await;
    }

    async fn stop(&self, i: usize) {
        self.nodes[i].close().await;
    }

    /// Stops the nodes in this order, and then the others at once.
    async fn stop_all(&self, order: &[usize]) {
        for &i in order {
            self.stop(i).await;
        }
        let stop = |node: Mesh| async move { node.close().await };
        JoinSet::from_iter(self.nodes.iter().cloned().map(stop)).join_all().await;
    }
}

/// Finishes a task at the first attempt.
async fn finish(node: &Mesh, name: &str) {
    node.claim(name, HOUR).await.unwrap().done().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_always_on_node_grants_claims_while_both_laptops_sleep() {
    let mut cluster = Cluster::new("aaA", 2, 1).await;
    claim(&cluster.nodes[1], "early").await.unwrap().done().await.unwrap();
    cluster.add().await;
    cluster.until_voters(0, [2]).await;
    cluster.complete(2, None, 1).await;
    cluster.net.cut([address(2)], false);
    for second in 0..90 {
        finish(&cluster.nodes[2], &second.to_string()).await;
        sleep(seconds(1)).await;
    }
    cluster.net.heal();
    assert!(is_taken(&cluster.nodes[0], "early").await && is_taken(&cluster.nodes[1], "89").await);

    // It keeps its seat over a restart, because the laptops may be asleep by the end of it.
    cluster.stop(2).await;
    let check = cluster.nodes[0].check_claims().await.unwrap();
    assert_eq!(check.only_voter.as_deref(), Some("n2"));
    assert_eq!(check.obstacle.unwrap().kind, ObstacleKind::VotersAbsent);
    cluster.restart(2, true).await;
    assert!(is_taken(&cluster.nodes[0], "0").await);
    cluster.nodes[2].leave().await;
    assert!(is_taken(&cluster.nodes[1], "0").await);
}

#[tokio::test(start_paused = true)]
async fn a_region_without_an_always_on_member_has_voters_of_its_own() {
    let cluster = Cluster::new("aAabbb", 6, 1).await;
    cluster.until_voters(3, [1]).await;
    cluster.complete(3, Some("b"), 3).await;
    let own = |node: &Mesh| node.leaders().into_iter().find(|g| g.region.as_deref() == Some("a"));
    let vm = [cluster.nodes[1].node_id()];
    eventually(|| async { own(&cluster.nodes[0]).is_some_and(|group| group.voters == vm) }).await;
}

/// Restarts each node in turn under 50 claims a second, and returns the longest time of a claim.
async fn restart_all(regions: &'static str, seed: u64, downtime: Duration) -> Duration {
    let count = regions.len();
    let mut cluster = Cluster::new(regions, count, seed).await;
    cluster.complete(0, None, if count < 3 { 1 } else { 3 }).await;
    sleep(seconds(5)).await;
    let running = Arc::new(Mutex::new(Vec::from_iter(cluster.nodes.iter().cloned().map(Some))));
    let claims = Arc::new(Mutex::new(JoinSet::new()));
    let (nodes, started) = (Arc::clone(&running), Arc::clone(&claims));
    let load = tokio::spawn(async move {
        for task in 0..usize::MAX {
            sleep(Duration::from_millis(20)).await;
            let Some(node) = nodes.lock().unwrap()[task % count].clone() else { continue };
            let nodes = Arc::clone(&nodes);
            started.lock().unwrap().spawn(async move {
                let began = Instant::now();
                let claimed = node.claim(&task.to_string(), HOUR).await;
                let has_stopped = nodes.lock().unwrap()[task % count].is_none();
                assert!(claimed.is_ok() || has_stopped, "{regions} {seed}, {task}: {claimed:?}");
                (claimed.map(std::mem::ManuallyDrop::new).map(|c| c.fence()).ok(), began.elapsed())
            });
        }
    });
    for i in 0..count {
        running.lock().unwrap()[i] = None;
        cluster.stop(i).await;
        sleep(downtime).await;
        cluster.restart(i, true).await;
        running.lock().unwrap()[i] = Some(cluster.nodes[i].clone());
        sleep(seconds(1)).await;
    }
    load.abort();
    let claims = std::mem::take(&mut *claims.lock().unwrap());
    let mut granted = claims.join_all().await;
    granted.retain(|(fence, _)| fence.is_some());
    let fences = BTreeSet::from_iter(granted.iter().map(|(fence, _)| fence));
    assert!(fences.len() == granted.len() && granted.len() > 40 * count);
    granted.iter().map(|(_, took)| *took).max().unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_rolling_restart_fails_no_claim_at_a_running_node() {
    for regions in sized(vec!["aaa", "aa", "abc"], vec!["aaaaa", "aaa", "aa", "abc"]) {
        let longest = restart_all(regions, 0, Duration::ZERO).await;
        println!("{regions}: {longest:?} at most");
    }
}

/// After about this downtime, a voter and its leader dial each other at once, and close one link.
#[tokio::test(start_paused = true)]
async fn no_claim_fails_while_a_restarted_voter_and_its_leader_dial_each_other() {
    restart_all("abc", 0, Duration::from_millis(900)).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_stops_is_succeeded_without_a_wait_for_its_silence() {
    for regions in ["aaa", "aaaa", "aaaaaaaaaaaaaaaa"] {
        let cluster = Cluster::without_disks(regions).await;
        let voters = if regions.len() < 15 { 3 } else { 5 };
        let leader = cluster.leader_of(&cluster.complete(1, None, voters).await);
        let began = Instant::now();
        cluster.stop(leader).await;
        finish(&cluster.nodes[(leader + 1) % 3], "task").await;
        assert!(began.elapsed() < Duration::from_millis(500), "{regions}: {:?}", began.elapsed());
        assert_eq!(cluster.voters((leader + 1) % 3).contains(&leader), regions.len() == 3);
    }
}

#[tokio::test(start_paused = true)]
async fn the_group_shrinks_to_the_founder_when_the_others_stop_and_grows_again() {
    for at_once in [false, true] {
        let mut cluster = Cluster::new("aaa", 3, 1).await;
        cluster.complete(0, None, 3).await;
        // Another voter leads after this.
        cluster.stop(0).await;
        cluster.restart(0, true).await;
        cluster.complete(0, None, 3).await;
        finish(&cluster.nodes[1], "before").await;
        if at_once {
            tokio::join!(cluster.stop(1), cluster.stop(2));
        } else {
            cluster.stop(2).await;
            cluster.stop(1).await;
        }
        finish(&cluster.nodes[0], "alone").await;
        let check = cluster.nodes[0].check_claims().await.unwrap();
        assert_eq!((check.obstacle, check.only_voter), (None, Some("n0".into())));
        cluster.restart(1, true).await;
        cluster.restart(2, true).await;
        // Node 1 may still know the voters from before its stop, and new voters are announced
        // before the change is complete.
        cluster.complete(0, None, 3).await;
        sleep(seconds(2)).await;
        cluster.complete(1, None, 3).await;
        cluster.kill(0).await;
        assert!(is_taken(&cluster.nodes[1], "before").await);
        assert!(is_taken(&cluster.nodes[2], "alone").await);
    }
}

#[tokio::test(start_paused = true)]
async fn all_nodes_stop_quickly_in_any_order_and_grant_claims_when_they_are_back() {
    let mut cluster = Cluster::new("aaaaa", 5, 1).await;
    let orders: [&[usize]; 5] = [&[0, 1, 2, 3], &[4, 3, 2, 1], &[2, 0, 4, 1], &[0, 1], &[]];
    for (round, order) in orders.into_iter().step_by(sized(2, 1)).enumerate() {
        let timed = Cluster::without_disks("aaaaa").await;
        timed.complete(0, None, 3).await;
        let began = Instant::now();
        timed.stop_all(order).await;
        assert!(began.elapsed() < seconds(2), "{order:?}: {:?}", began.elapsed());

        cluster.complete(0, None, 3).await;
        claim(&cluster.nodes[1], &round.to_string()).await.unwrap().done().await.unwrap();
        cluster.stop_all(order).await;
        for i in 0..5 {
            cluster.restart(i, true).await;
        }
        assert_eq!(claim(&cluster.nodes[2], "last").await.unwrap().release().await, Ok(()));
        assert!(is_taken(&cluster.nodes[3], &round.to_string()).await);
    }
}

#[tokio::test(start_paused = true)]
async fn voters_that_leave_pass_the_claims_on_down_to_the_last_member() {
    let cluster = Cluster::new("aaaa", 4, 1).await;
    cluster.complete(3, None, 3).await;
    for i in 0..3 {
        finish(&cluster.nodes[3], &i.to_string()).await;
        cluster.nodes[i].leave().await;
    }
    finish(&cluster.nodes[3], "last").await;
    assert_eq!(cluster.voters(3), [3].into());
    assert_eq!(cluster.nodes[3].claims("").await.unwrap().len(), 4);
}

#[tokio::test(start_paused = true)]
async fn a_silent_voter_is_replaced_however_many_dead_members_are_listed() {
    let mut cluster = Cluster::new("aaabcdefghijklma", 3, 1).await;
    cluster.complete(0, None, 3).await;
    // They die before they can get a seat, and their regions would spread the voters better.
    cluster.net.cut([address(0), address(1)], false);
    for _ in 3..15 {
        cluster.add().await;
    }
    eventually(|| async { cluster.nodes[2].status().await.unwrap().members == 15 }).await;
    (3..15).for_each(|i| cluster.net.kill(address(i)));
    cluster.net.cut([], false);
    cluster.add().await;
    cluster.complete(0, None, 3).await;
    cluster.net.kill(address(2));
    let began = Instant::now();
    cluster.until_voters(0, [0, 1, 15]).await;
    assert!(began.elapsed() < seconds(35), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn without_a_majority_nothing_changes_by_itself() {
    let cluster = Cluster::new("aaaaa", 5, 1).await;
    cluster.complete(0, None, 3).await;
    let voters = cluster.voters(0);
    voters.iter().skip(1).for_each(|i| cluster.net.kill(address(*i)));
    sleep(seconds(90)).await;
    assert_eq!(cluster.voters(0), voters);
    let obstacle = cluster.nodes[0].check_claims().await.unwrap().obstacle.unwrap();
    assert!(voters.iter().skip(1).all(|i| obstacle.cause.contains(&format!("n{i}"))), "{obstacle}");
    assert!(obstacle.remedy.starts_with("start 1 of them"), "{}", obstacle.remedy);
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_is_removed_is_replaced_at_once() {
    let net = Network::in_memory(1);
    let [operator, key] = [1, 2].map(|secret| Keypair::from_secret(&[secret; 32]));
    let membership = Membership::found(&operator, Genesis::default(), key.node_id());
    let ada = over(&net, 0).identity(Identity::New(key));
    let ada = ada.credentials(Credentials::Membership(membership)).join().await.unwrap();
    ada.init_leaders(Some(&operator)).await.unwrap();
    let mut others = Vec::new();
    for i in 1..7 {
        let invitation = ada.invite(Grant::default()).await.unwrap();
        others.push(over(&net, i).invitation(invitation).join().await.unwrap());
    }
    let voters = || ada.leaders().remove(0).voters;
    eventually(|| async { voters().len() == 3 }).await;
    for how in ["forget", "deny", "retire"] {
        let gone = others.iter().find(|node| voters().contains(&node.node_id())).unwrap();
        let incarnation = gone.status().await.unwrap().incarnation;
        net.kill(gone.local_addr());
        sleep(seconds(5)).await;
        let up_to = if how == "forget" { incarnation } else { Denial::FOR_EVER };
        let denial = Denial::up_to(&operator, &ada.mesh_id(), gone.node_id(), up_to, WallMs(5));
        if how == "retire" {
            eventually(|| async { ada.retire(gone.node_id(), None).await.is_ok() }).await;
        } else {
            ada.deny(denial).await.unwrap();
        }
        sleep(seconds(2)).await;
        assert!(voters().len() == 3 && !voters().contains(&gone.node_id()), "{how}");
    }
}

#[tokio::test(start_paused = true)]
async fn ephemeral_members_get_no_seat_even_from_the_last_voter() {
    let net = Network::in_memory(1);
    let ada = over(&net, 0).found().join().await.unwrap();
    let mut jobs = Vec::new();
    for i in 1..4 {
        let invitation = ada.invite_ephemeral(Grant::default()).await.unwrap();
        jobs.push(over(&net, i).always_on(true).invitation(invitation).join().await.unwrap());
    }
    sleep(seconds(5)).await;
    finish(&jobs[0], "task").await;
    assert_eq!(jobs[0].leaders()[0].voters, [ada.node_id()]);
    let kept = ada.depart(true).await.unwrap().kept_seats;
    assert_eq!(Vec::from_iter(kept.iter().map(|seat| seat.why)), [WhyKept::NoSuccessor]);
}

/// An always-on node, or a laptop, with a data folder in `folder`.
fn machine(net: &Network, folder: &TempDir, number: u64, is_always_on: bool) -> MeshBuilder {
    over(net, number).data_dir(folder.path().join(number.to_string())).always_on(is_always_on)
}

#[tokio::test(start_paused = true)]
async fn an_always_on_member_displaces_three_voters_only_as_an_admin() {
    let net = Network::in_memory(1);
    let ada = over(&net, 0).found().join().await.unwrap();
    let _laptops = [invited(over(&net, 1), &ada).await, invited(over(&net, 2), &ada).await];
    let voters = || ada.leaders().remove(0).voters;
    eventually(|| async { voters().len() == 3 }).await;
    let before = voters();

    let guest = invited(over(&net, 3).always_on(true), &ada).await;
    sleep(seconds(20)).await;
    assert_eq!(voters(), before);
    guest.leave().await;

    let invitation = ada.invite_admin(Grant::default()).await.unwrap();
    let cloud = over(&net, 4).always_on(true).invitation(invitation).join().await.unwrap();
    eventually(|| async { voters() == [cloud.node_id()] }).await;
}

#[tokio::test(start_paused = true)]
async fn the_second_always_on_member_needs_no_admin_and_votes_alone_after_the_first_has_left() {
    let net = Network::in_memory(1);
    let folder = TempDir::new().unwrap();
    let first = machine(&net, &folder, 0, true).found().join().await.unwrap();
    let second = invited(machine(&net, &folder, 1, true), &first).await;
    let _laptops = [
        invited(machine(&net, &folder, 2, false), &first).await,
        invited(machine(&net, &folder, 3, false), &first).await,
    ];
    let voters = || second.leaders().pop().map(|group| group.voters).unwrap_or_default();
    eventually(|| async { voters().len() == 3 && voters().contains(&second.node_id()) }).await;

    first.leave().await;
    eventually(|| async { voters() == [second.node_id()] }).await;
}

#[tokio::test(start_paused = true)]
async fn a_member_without_a_data_folder_is_ready_while_the_third_voter_is_offline() {
    let net = Network::in_memory(1);
    let folder = TempDir::new().unwrap();
    let first = machine(&net, &folder, 0, true).found().join().await.unwrap();
    let _second = invited(machine(&net, &folder, 1, true), &first).await;
    let laptop = invited(machine(&net, &folder, 2, false), &first).await;
    let voters = || first.leaders().remove(0).voters;
    eventually(|| async { voters().len() == 3 }).await;
    laptop.close().await;

    let diskless = invited(over(&net, 3), &first).await;
    sleep(seconds(15)).await;
    assert!(voters().contains(&laptop.node_id()));
    assert!(diskless.health().await.unwrap().initial_sync().is_none());
}
