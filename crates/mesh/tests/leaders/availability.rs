//! What a node says about the machines that can stop the queues, and whether its remedy works.

use knhk_mesh::admission::{Credentials, Denial, Grant, Membership};
use knhk_mesh::clock::WallMs;
use knhk_mesh::identity::{Genesis, Keypair, Signer};
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Identity, LeaveError, Mesh};
use knhk_mesh_testkit::{await_members, invited, over, started};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::cluster::Cluster;
use super::copies::{copies, until_copies};
use super::seconds;

const SAFE: &str = "no single machine can stop tasks and claims";

/// Waits until the line about the group of `region` ends with `end`. Returns the
/// single points of failure.
async fn until_said(node: &Mesh, region: Option<&str>, end: &str) -> Vec<String> {
    let deadline = Instant::now() + seconds(60);
    loop {
        let all = node.copies().await.unwrap();
        let group = all.iter().find(|it| it.region.as_deref() == region);
        if let Some(group) = group
            && group.availability.ends_with(end)
        {
            return group.single_points_of_failure.clone();
        }

        assert!(Instant::now() < deadline, "no line ends with {end:?}: {all:?}");
        sleep(seconds(1) / 4).await;
    }
}

#[tokio::test(start_paused = true)]
async fn laptops_are_added_until_none_can_stop_the_queues_and_then_one_goes_offline() {
    let mut cluster = Cluster::new("aaa", 1, 1).await;
    assert_eq!(until_said(&cluster.nodes[0], None, "add two more machines").await, ["n0"]);

    cluster.add().await;
    assert_eq!(until_said(&cluster.nodes[1], None, "add one more machine").await, ["n0"]);

    cluster.add().await;
    assert!(until_said(&cluster.nodes[1], None, SAFE).await.is_empty());

    cluster.kill(2).await;
    let needed = until_said(&cluster.nodes[1], None, "n0 or n1 fails, until n2 is back").await;
    assert_eq!(needed, ["n0", "n1"]);
}

#[tokio::test(start_paused = true)]
async fn always_on_machines_are_added_until_no_laptop_is_needed() {
    let mut cluster = Cluster::new("AaAA", 2, 1).await;
    let laptop = cluster.nodes[1].clone();
    assert_eq!(until_said(&laptop, None, "a second machine with `--always-on`").await, ["n0"]);

    cluster.add().await;
    let end = "while n1 is online; a third machine with `--always-on` would replace n1";
    assert!(until_said(&laptop, None, end).await.is_empty());

    cluster.kill(1).await;
    let end = "until n1 is back; a third machine with `--always-on` would replace n1";
    assert_eq!(until_said(&cluster.nodes[0], None, end).await, ["n0", "n2"]);

    cluster.add().await;
    assert!(until_said(&cluster.nodes[0], None, SAFE).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_region_counts_only_its_own_members() {
    let cluster = Cluster::new("aabb", 4, 1).await;
    assert!(until_said(&cluster.nodes[2], None, SAFE).await.is_empty());

    let end = "add one more machine to the region";
    assert_eq!(until_said(&cluster.nodes[2], Some("b"), end).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_always_on_member_learns_why_it_has_no_seat() {
    let (net, folder) = (Network::in_memory(1), TempDir::new().unwrap());
    let node = |i: u64| over(&net, i).data_dir(folder.path().join(i.to_string()));
    let ada = started(node(0).found().join().await.unwrap()).await;
    let _bob = started(invited(node(1), &ada).await).await;
    let _cat = started(invited(node(2), &ada).await).await;
    until_said(&ada, None, SAFE).await;

    let cloud = started(invited(node(3).name("cloud").always_on(true), &ada).await).await;
    sleep(seconds(10)).await;
    let end = "cloud is always on, but takes over only as an admin";
    assert!(until_said(&cloud, None, end).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn members_that_cannot_vote_are_no_remedy() {
    let (net, folder) = (Network::in_memory(1), TempDir::new().unwrap());
    let node = |i: u64| over(&net, i).data_dir(folder.path().join(i.to_string()));
    let ada = started(node(0).name("ada").found().join().await.unwrap()).await;

    let ephemeral = ada.invite_ephemeral(Grant::default()).await.unwrap();
    let no_lead = ada.invite(Grant { may_lead: false, ..Grant::default() }).await.unwrap();
    let _job = started(node(1).invitation(ephemeral).join().await.unwrap()).await;
    let _guest = started(node(2).invitation(no_lead).join().await.unwrap()).await;
    await_members(&ada, 3).await;

    let Err(LeaveError::WouldLose(handover)) = ada.depart(false).await else { panic!("it left") };
    let loss = "no other member may take its vote for the tasks and claims of the mesh";
    assert_eq!(handover.losses(), [loss]);
    assert!(handover.needs_new_voter());

    let _diskless = invited(over(&net, 3), &ada).await;
    let end = "add two more machines (3 members cannot vote)";
    assert_eq!(until_said(&ada, None, end).await, ["ada"]);
}

#[tokio::test(start_paused = true)]
async fn a_denied_learner_is_neither_behind_nor_a_remedy() {
    let net = Network::in_memory(1);
    let [operator, key] = [1, 2].map(|secret| Keypair::from_secret(&[secret; 32]));
    let membership = Membership::found(&operator, Genesis::default(), key.node_id());
    let ada = over(&net, 0).name("ada").identity(Identity::New(key));
    let ada = ada.credentials(Credentials::Membership(membership)).join().await.unwrap();
    ada.init_leaders(Some(&operator)).await.unwrap();
    let bob = invited(over(&net, 1).name("bob"), &ada).await;
    until_copies(&ada, &["ada", "bob"]).await;

    let denial =
        Denial::up_to(&operator, &ada.mesh_id(), bob.node_id(), Denial::FOR_EVER, WallMs(5));
    ada.deny(denial).await.unwrap();
    until_copies(&ada, &["ada"]).await;
    let alone = copies(&ada).await.unwrap();
    assert!(alone.behind.is_empty() && alone.warning.is_none(), "{alone:?}");
}
