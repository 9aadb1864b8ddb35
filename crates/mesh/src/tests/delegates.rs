//! Epochs that a single voter or its learner begins without an admin (ADR 0180).

use std::time::Duration;

use knhk_mesh_base::simulation::injected;
use knhk_mesh_core::identity::Scope;
use knhk_mesh_leaders::context::Context;
use knhk_mesh_leaders::members::may_displace;
use knhk_mesh_leaders::protocol::delegation::{Chain, MAX_EPOCHS};
use knhk_mesh_leaders::protocol::{Announcement, GroupId, VoterAddress, typed};
use knhk_mesh_leaders::recovery::signing::{check_epoch_of_copy, check_may_found};
use knhk_mesh_testkit::refusals::capture_errors;
use tempfile::TempDir;
use tokio::time::sleep;

use super::panics::{await_report, inject_panic, restart_voter};
use super::until;
use crate::admission::Grant;
use crate::leaders::FoundError;
use crate::tasks::NewTask;
use crate::transport::quic::faults::Network;
use crate::{Mesh, MeshBuilder, TransportKind};

const SECOND: Duration = Duration::from_secs(1);

fn builder(net: &Network, number: usize) -> MeshBuilder {
    let transport = TransportKind::QuicOver(net.of_node(number));
    Mesh::builder().transport(transport).random_seed(number as u64)
}

async fn join(node: MeshBuilder, inviter: &Mesh, grant: Grant) -> Mesh {
    let node = node.invitation(inviter.invite(grant).await.unwrap()).join().await.unwrap();
    sleep(5 * SECOND).await;
    node
}

async fn member(node: MeshBuilder, inviter: &Mesh) -> Mesh {
    join(node, inviter, Grant::default()).await
}

/// An admin, which admits members when the founder is lost.
async fn office(node: MeshBuilder, founder: &Mesh) -> Mesh {
    let invitation = founder.invite_admin(Grant::default()).await.unwrap();
    let node = node.invitation(invitation).join().await.unwrap();
    sleep(5 * SECOND).await;
    node
}

/// The only voter, and two learners.
async fn mesh(net: &Network) -> [Mesh; 3] {
    let cloud = builder(net, 0).always_on(true).found().join().await.unwrap();
    let ada = member(builder(net, 1), &cloud).await;
    let bob = member(builder(net, 2), &cloud).await;
    [cloud, ada, bob]
}

/// Like [`mesh`], with a voter that can restart from its `folder`.
async fn mesh_with_disk(net: &Network, folder: &TempDir) -> [Mesh; 3] {
    injected::allow_panics();
    // The paused clock must not run far ahead of the disk.
    tokio::spawn(async {
        loop {
            std::thread::sleep(Duration::from_millis(1));
            sleep(Duration::from_millis(50)).await;
        }
    });

    let cloud = builder(net, 0).data_dir(folder.path().join("cloud"));
    let cloud = cloud.always_on(true).found().join().await.unwrap();
    let ada = member(builder(net, 1), &cloud).await;
    let bob = member(builder(net, 2), &cloud).await;
    [cloud, ada, bob]
}

/// Two more always-on members, which vote with `cloud`.
async fn grow(net: &Network, cloud: &Mesh) -> [Mesh; 2] {
    let first = member(builder(net, 8).always_on(true), cloud).await;
    let second = member(builder(net, 9).always_on(true), cloud).await;
    sleep(10 * SECOND).await;
    assert_eq!(announced(cloud).voters.len(), 3);
    [first, second]
}

fn context(node: &Mesh) -> &Context {
    &node.inner.queues.leaders.context
}

fn announced(node: &Mesh) -> Announcement {
    context(node).announced("").unwrap()
}

fn chain_of(node: &Mesh) -> Chain {
    announced(node).trailer.delegations.chains_of(node.node_id().0).remove(0)
}

async fn lose(net: &Network, node: &Mesh) {
    net.kill(node.local_addr());
    sleep(10 * SECOND).await;
}

async fn assert_work_in(epoch: u16, nodes: &[&Mesh]) {
    for (number, node) in nodes.iter().enumerate() {
        assert_eq!(announced(node).group.epoch, epoch, "node {number}");
        node.claim("a", SECOND).await.unwrap().release().await.unwrap();
    }
}

async fn is_refused(node: &Mesh) -> bool {
    matches!(node.recover_leaders(None).await, Err(FoundError::NoOperatorKey))
}

/// The id of a group of `epoch` that `node` signs, whatever `chain` allows.
async fn signed_by(node: &Mesh, chain: Chain, epoch: u16) -> GroupId {
    let trust = context(node).handle.trust().await.unwrap();
    let mut group = GroupId::new(epoch, String::new(), node.node_id().0, 1);
    chain.sign(&trust.mesh, &trust.keypair, &mut group);
    group
}

/// The chain of a `node` that `leader` has made its delegate once, and does not list any more.
async fn dropped_by(leader: &Mesh, node: &Mesh) -> Chain {
    let (chain, trust) = (chain_of(leader), context(leader).handle.trust().await.unwrap());
    chain.with(chain.delegate(&trust.mesh, &trust.keypair, node.node_id().0, ""))
}

/// Announces `node` as the only voter of `group`, and asks the `others` to join that.
async fn announce(node: &Mesh, group: GroupId, others: &[&Mesh]) {
    let context = context(node);
    let voters = vec![VoterAddress { id: 7, node: context.me }];
    let forged = Announcement { group, leader: context.me, voters, ..announced(node) };
    let announcing = context.handle.announce_group(Scope::Mesh, forged.clone(), |_, _| ());
    assert!(announcing.await.unwrap().0);
    for other in others {
        let join = typed::join(forged.group.clone());
        assert!(context.handle.ask(other.node_id().0, join, 5 * SECOND).await.is_err());
    }
    sleep(5 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn learners_recover_in_a_row_and_a_later_member_follows_them() {
    let net = Network::in_memory(1);
    let [cloud, ada, bob] = mesh(&net).await;
    let office = office(builder(&net, 3), &cloud).await;
    ada.queue("q").add(NewTask::new("body")).await.unwrap();
    net.cut([office.local_addr()], false);
    lose(&net, &cloud).await;
    ada.recover_leaders(None).await.unwrap();
    sleep(5 * SECOND).await;
    assert_work_in(1, &[&ada, &bob]).await;

    let (group, signer) = (announced(&ada).group, ada.node_id().0);
    let has_rank = context(&bob).handle.read(move |view| may_displace(view.node, &group, signer));
    assert_eq!(has_rank.await, Some(false));
    assert!(check_may_found(context(&ada), None).await.is_err());
    assert!(ada.invite(Grant::default()).await.is_err());

    lose(&net, &ada).await;
    bob.recover_leaders(None).await.unwrap();
    net.heal();
    net.kill(cloud.local_addr());
    net.kill(ada.local_addr());
    sleep(40 * SECOND).await;
    // The denial voids the records of the first group.
    office.deny(office.sign_denial(cloud.node_id(), true).await.unwrap()).await.unwrap();
    let late = member(builder(&net, 4), &office).await;
    sleep(10 * SECOND).await;
    assert_work_in(2, &[&bob, &office, &late]).await;
    assert_eq!(late.queue("q").counts().await.unwrap().total(), 1);
    assert!(announced(&late).group.signature.len() < 1_024);
}

#[tokio::test(start_paused = true)]
async fn a_laptop_that_has_slept_still_recovers_and_no_other_member_does() {
    let net = Network::in_memory(2);
    let [cloud, ada, bob] = mesh(&net).await;
    let guest = join(builder(&net, 3), &cloud, Grant { may_lead: false, ..Grant::default() }).await;
    net.cut([ada.local_addr()], false);
    sleep(40 * SECOND).await;
    let learners = announced(&bob).trailer.learners;
    assert_eq!((learners.in_sync, learners.behind), (vec![bob.node_id().0], vec![]));
    net.heal();
    lose(&net, &cloud).await;
    sleep(30 * SECOND).await;

    assert!(is_refused(&guest).await);
    let remedy = ada.check_claims().await.unwrap().obstacle.unwrap().remedy;
    assert!(remedy.ends_with("recover --yes` on this node"), "{remedy}");
    ada.recover_leaders(None).await.unwrap();
    sleep(5 * SECOND).await;
    assert_work_in(1, &[&ada, &bob, &guest]).await;
}

#[tokio::test(start_paused = true)]
async fn a_member_that_was_no_learner_begins_no_epoch_and_a_learner_none_far_ahead() {
    let net = Network::in_memory(3);
    let [cloud, ada, bob] = mesh(&net).await;
    let eve = member(builder(&net, 3), &cloud).await;
    lose(&net, &cloud).await;

    assert!(is_refused(&eve).await);
    let remedy = eve.check_claims().await.unwrap().obstacle.unwrap().remedy;
    assert!(remedy.ends_with("A learner of the voter needs no key"), "{remedy}");
    announce(&eve, signed_by(&eve, chain_of(&ada), 1).await, &[&ada, &bob]).await;
    announce(&bob, signed_by(&bob, chain_of(&bob), MAX_EPOCHS + 1).await, &[&ada, &eve]).await;
    assert_eq!(announced(&ada).group.epoch, 0);
    // Nor does a copy lead a recovery to the last epoch.
    let copy_of = |epoch| check_epoch_of_copy(context(&ada), epoch, bob.node_id().0);
    assert!(copy_of(MAX_EPOCHS).await.is_ok());
    assert!(matches!(copy_of(u16::MAX - 1).await, Err(FoundError::EpochTooHigh { .. })));

    ada.recover_leaders(None).await.unwrap();
    sleep(5 * SECOND).await;
    assert_work_in(1, &[&ada, &bob, &eve]).await;
}

#[tokio::test(start_paused = true)]
async fn a_stale_proof_displaces_no_group_of_several_voters() {
    let net = Network::in_memory(4);
    let [cloud, ada, bob] = mesh(&net).await;
    let stale = signed_by(&bob, chain_of(&bob), 1).await;
    let [server, _third] = grow(&net, &cloud).await;

    announce(&bob, stale.clone(), &[&cloud, &ada, &server]).await;
    let late = member(builder(&net, 4), &cloud).await;
    assert_work_in(0, &[&cloud, &ada, &server, &late]).await;

    // Nor does a member follow it that is alone with its signer.
    net.cut([bob.local_addr(), late.local_addr()], false);
    sleep(30 * SECOND).await;
    assert_eq!(announced(&late).group.epoch, 0);
    assert!(is_refused(&bob).await);
    net.heal();
    sleep(30 * SECOND).await;

    // A node that has got it before all other records returns.
    let (leader, voters) = (bob.node_id().0, vec![VoterAddress { id: 7, node: bob.node_id().0 }]);
    let first = Announcement { group: stale, leader, voters, ..announced(&late) };
    context(&late).announcements.learn(first);
    assert_eq!(announced(&late).group.epoch, 1);
    sleep(25 * SECOND).await;
    assert_work_in(0, &[&cloud, &late]).await;
}

#[tokio::test(start_paused = true)]
async fn a_learner_that_missed_the_growth_of_its_group_returns_to_it_with_its_tasks() {
    let net = Network::in_memory(5);
    let [cloud, ada, bob] = mesh(&net).await;
    net.cut([bob.local_addr()], false);
    let [server, _third] = grow(&net, &cloud).await;
    let held = ada.claim("held", 60 * SECOND).await.unwrap();
    bob.recover_leaders(None).await.unwrap();
    bob.queue("q").add(NewTask::new("body")).await.unwrap();

    net.heal();
    sleep(40 * SECOND).await;
    assert_work_in(0, &[&cloud, &ada, &server, &bob]).await;
    assert_eq!(ada.queue("q").counts().await.unwrap().total(), 1);
    held.release().await.unwrap();
    let has_record = context(&ada).handle.read(move |view| {
        let mut records = view.node.announced_groups_by_author();
        records.any(|(author, bytes)| *author == bob.node_id() && bytes.len() > 1)
    });
    assert_eq!(has_record.await, Some(false), "a single voter would yield to it later");
}

#[tokio::test(start_paused = true)]
async fn a_member_that_slept_while_its_group_was_withdrawn_returns_and_displaces_nobody() {
    let (net, folder) = (Network::in_memory(8), TempDir::new().unwrap());
    let [cloud, ada, bob] = mesh_with_disk(&net, &folder).await;
    net.cut([ada.local_addr(), bob.local_addr()], false);
    let mut servers = Vec::new();
    for number in [8, 9] {
        let server = builder(&net, number).data_dir(folder.path().join(number.to_string()));
        servers.push(member(server.always_on(true), &cloud).await);
    }
    until(async || announced(&cloud).voters.len() == 3).await;
    bob.recover_leaders(None).await.unwrap();
    sleep(5 * SECOND).await;
    ada.queue("q").add(NewTask::new("body")).await.unwrap();
    net.heal();
    net.cut([ada.local_addr()], false);
    sleep(40 * SECOND).await;
    assert_work_in(0, &[&cloud, &bob]).await;

    for server in servers {
        server.leave().await;
        sleep(20 * SECOND).await;
    }
    assert_eq!(announced(&cloud).voters.len(), 1);
    assert_eq!(announced(&cloud).trailer.learners.in_sync, [bob.node_id().0]);
    assert_eq!(announced(&ada).group.epoch, 1);

    // The voter asks all members for their logs after its start.
    restart_voter(&cloud, async || ()).await;
    net.heal();
    sleep(60 * SECOND).await;
    assert_work_in(0, &[&cloud, &ada, &bob]).await;
    assert_eq!(ada.queue("q").counts().await.unwrap().total(), 1);
    assert!(announced(&cloud).trailer.learners.in_sync.contains(&ada.node_id().0));
}

#[tokio::test(start_paused = true)]
async fn a_single_voter_that_restarts_does_not_yield_to_a_stale_proof() {
    let (net, folder) = (Network::in_memory(9), TempDir::new().unwrap());
    let [cloud, ada, _bob] = mesh_with_disk(&net, &folder).await;
    let eve = member(builder(&net, 3), &cloud).await;
    announce(&eve, signed_by(&eve, dropped_by(&cloud, &eve).await, 1).await, &[&cloud]).await;

    restart_voter(&cloud, async || {
        context(&cloud).announcements.read().await;
        assert_eq!(announced(&cloud).group.epoch, 0);
    })
    .await;
    sleep(20 * SECOND).await;
    assert_work_in(0, &[&cloud, &ada, &eve]).await;
}

#[tokio::test(start_paused = true)]
async fn a_single_voter_compares_its_log_again_after_a_panic_in_the_comparison() {
    capture_errors();
    let (net, folder) = (Network::in_memory(12), TempDir::new().unwrap());
    let [cloud, ada, bob] = mesh_with_disk(&net, &folder).await;
    ada.queue("q").add(NewTask::new("body")).await.unwrap();
    // The comparison waits some seconds for this learner.
    net.kill(bob.local_addr());
    restart_voter(&cloud, async || await_report(&cloud, "log compaction", true).await).await;
    sleep(SECOND).await;

    inject_panic(&cloud, "resumption of single voters");

    await_report(&cloud, "resumption of single voters", true).await;
    sleep(10 * SECOND).await;
    assert_work_in(0, &[&cloud, &ada]).await;
    assert_eq!(ada.queue("q").counts().await.unwrap().total(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_a_former_leader_has_dropped_displaces_no_successor() {
    let net = Network::in_memory(10);
    let [cloud, ada, bob] = mesh(&net).await;
    let eve = member(builder(&net, 3), &cloud).await;
    let dropped = member(builder(&net, 4), &cloud).await;
    net.cut([eve.local_addr()], false);
    lose(&net, &dropped).await;
    let mut stale = Vec::new();
    for (leader, successor) in [(&cloud, &ada), (&ada, &bob)] {
        stale.push(signed_by(&dropped, dropped_by(leader, &dropped).await, 3).await);
        lose(&net, leader).await;
        successor.recover_leaders(None).await.unwrap();
        sleep(5 * SECOND).await;
    }

    net.cut([], false);
    sleep(40 * SECOND).await;
    let links = announced(&bob).trailer.delegations.links;
    for former in [&cloud, &ada] {
        assert!(links.iter().any(|link| link.node == former.node_id().0));
    }

    for group in stale {
        announce(&eve, group, &[&bob]).await;
        assert_work_in(2, &[&bob, &eve]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_recovery_yields_to_a_greater_one_of_a_learner_that_it_has_never_heard_of() {
    // The order of the two ids depends on the seed.
    for number in 3..8 {
        let net = Network::in_memory(11);
        let [cloud, ada, bob] = mesh(&net).await;
        net.cut([bob.local_addr()], false);
        let eve = member(builder(&net, number), &cloud).await;
        sleep(45 * SECOND).await;
        lose(&net, &cloud).await;
        for node in [&bob, &eve] {
            node.recover_leaders(None).await.unwrap();
        }
        let greater = announced(&eve).group;
        if greater < announced(&bob).group {
            continue;
        }

        net.heal();
        net.kill(cloud.local_addr());
        sleep(60 * SECOND).await;
        assert_eq!(announced(&bob).group, greater);
        return assert_work_in(1, &[&ada, &bob, &eve]).await;
    }
    panic!("no seed gives the later learner the greater id");
}

#[tokio::test(start_paused = true)]
async fn the_proof_of_a_frozen_or_retired_learner_displaces_no_single_voter() {
    let net = Network::in_memory(6);
    let [cloud, ada, bob] = mesh(&net).await;
    let eve = member(builder(&net, 3), &cloud).await;
    let of_ada = signed_by(&ada, chain_of(&ada), 1).await;
    let of_bob = signed_by(&bob, chain_of(&bob), 1).await;
    cloud.freeze(ada.node_id(), None).await.unwrap();
    lose(&net, &bob).await;
    cloud.retire(bob.node_id(), None).await.unwrap();
    sleep(5 * SECOND).await;

    for group in [of_ada, of_bob] {
        announce(&eve, group, &[&cloud]).await;
        assert_work_in(0, &[&cloud, &eve]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_learner_of_a_region_recovers_its_group() {
    let net = Network::in_memory(7);
    let node = |number, region| builder(&net, number).region(region);
    let cloud = node(0, "us").always_on(true).found().join().await.unwrap();
    let first = member(node(1, "eu"), &cloud).await;
    let second = member(node(2, "eu"), &cloud).await;
    second.region().queue("q").add(NewTask::new("body")).await.unwrap();
    sleep(5 * SECOND).await;
    assert_eq!(context(&second).announced("eu").unwrap().leader, first.node_id().0);
    lose(&net, &first).await;

    second.region().recover_leaders(None).await.unwrap();
    sleep(5 * SECOND).await;
    let late = member(node(3, "eu"), &cloud).await;
    assert_eq!(context(&late).announced("eu").unwrap().group.epoch, 1);
    assert_eq!(late.region().queue("q").counts().await.unwrap().total(), 1);
    assert_work_in(0, &[&cloud, &late]).await;
}
