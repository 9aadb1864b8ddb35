//! Epochs that a single voter or its learner begins without an admin (ADR 0180).

use std::time::Duration;

use knhk_mesh_core::identity::Scope;
use knhk_mesh_leaders::context::Context;
use knhk_mesh_leaders::members::may_displace;
use knhk_mesh_leaders::protocol::delegation::{Chain, MAX_EPOCHS};
use knhk_mesh_leaders::protocol::{Announcement, GroupId, VoterAddress, typed};
use knhk_mesh_leaders::recovery::signing::{check_epoch_of_copy, check_may_found};
use tokio::time::sleep;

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
