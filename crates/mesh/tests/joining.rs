//! Founding a mesh, invitations, and the passes that nodes get for them.

use knhk_mesh_testkit::{START, await_members, eventually, invited, over, started};
use std::path::Path;
use std::time::Duration;
use tempfile::TempDir;

use knhk_mesh::admission::{
    AdmissionError, Denial, Grant, Invitation, InvitationRefused, InviteError, Membership,
};
use knhk_mesh::clock::{WallClock, WallMs};
use knhk_mesh::identity::NodeId;
use knhk_mesh::transport::quic::faults::{Conditions, Network};
use knhk_mesh::{JoinError, Mesh, MeshBuilder, key_file};

const DAY: u64 = 24 * 3_600 * 1_000;

fn for_one() -> Grant {
    Grant { uses: Some(1), ..Grant::default() }
}

/// Node `number` with its data folder.
fn at(net: &Network, number: u64, folder: &TempDir) -> MeshBuilder {
    over(net, number).data_dir(folder.path())
}

fn refusal(joined: Result<Mesh, JoinError>) -> InvitationRefused {
    match joined {
        Err(JoinError::Admission(AdmissionError::Invitation(why))) => why,
        other => panic!("expected a refused invitation, got {other:?}"),
    }
}

async fn members(node: &Mesh) -> usize {
    node.status().await.unwrap().members
}

#[tokio::test(start_paused = true)]
async fn nodes_join_with_one_line_each_and_start_again_without_any_setting() {
    let net = Network::in_memory(1);
    let folders = [(); 3].map(|()| TempDir::new().unwrap());
    let ada = at(&net, 1, &folders[0]).found().join().await.unwrap();
    ada.set("greeting", "hello").await.unwrap();
    let line = ada.invite(Grant::default()).await.unwrap().to_string();
    let mut nodes = vec![ada];
    for number in [2, 3] {
        let builder = at(&net, number, &folders[number as usize - 1]);
        let node = builder.invitation(line.parse().unwrap()).join().await.unwrap();
        let greeting = node.get("greeting").await.unwrap();
        assert_eq!(greeting.unwrap().value, "hello", "it has the state when it is a member");
        nodes.push(node);
    }
    for node in &nodes {
        await_members(node, 3).await;
    }
    let before = nodes.iter().map(Mesh::node_id).collect::<Vec<_>>();
    let mesh = nodes[0].mesh_id();
    let bind = nodes.iter().map(Mesh::local_addr).collect::<Vec<_>>();
    for node in &nodes {
        node.close().await;
    }
    nodes.clear();
    for (number, addr) in (1..).zip(bind) {
        let builder = at(&net, number, &folders[number as usize - 1]).bind(addr);
        nodes.push(builder.join().await.unwrap());
    }
    assert_eq!(nodes.iter().map(Mesh::node_id).collect::<Vec<_>>(), before);
    for node in &nodes {
        assert_eq!(node.mesh_id(), mesh);
        await_members(node, 3).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_joined_has_the_latest_writes_of_its_inviter_and_is_known_there() {
    for seed in 0..8 {
        let net = Network::in_memory(seed);
        net.set_conditions(Conditions { delay: Duration::from_millis(seed), ..Default::default() });
        let mut nodes = vec![over(&net, 1).found().join().await.unwrap()];
        for number in 2..6 {
            let ada = &nodes[0];
            let key = format!("before-{number}");
            ada.set(&*key, "mesh").await.unwrap();
            ada.region().set(&*key, "region").await.unwrap();
            let begin = tokio::time::Instant::now();
            let node = invited(over(&net, number), ada).await;
            assert!(begin.elapsed() < Duration::from_secs(2), "seed {seed}: it did not give up");
            assert!(node.get(&*key).await.unwrap().is_some(), "seed {seed}, {key}");
            assert!(node.region().get(&*key).await.unwrap().is_some(), "seed {seed}, {key}");
            assert!(ada.names().await.unwrap().contains_key(&node.node_id()), "seed {seed}");
            nodes.push(node);
        }
    }
}

#[tokio::test]
async fn founding_and_joining_are_completed_after_a_start_whose_port_was_taken() {
    let net = Network::over_udp(9);
    let folders = [(); 2].map(|()| TempDir::new().unwrap());
    let other = over(&net, 9).join().await.unwrap();
    let failed = at(&net, 1, &folders[0]).found().bind(other.local_addr()).join().await;
    assert!(matches!(failed, Err(JoinError::Bind(_))), "{failed:?}");
    let ada = at(&net, 1, &folders[0]).found().join().await.unwrap();
    assert_eq!(ada.leaders()[0].voters, [ada.node_id()]);

    ada.set("greeting", "hello").await.unwrap();
    let invitation = ada.invite(for_one()).await.unwrap();
    let bob = || at(&net, 2, &folders[1]).invitation(invitation.clone());
    let failed = bob().bind(other.local_addr()).join().await;
    assert!(matches!(failed, Err(JoinError::Bind(_))), "{failed:?}");
    let bob = bob().join().await.unwrap();
    assert_eq!(bob.get("greeting").await.unwrap().unwrap().value, "hello");
}

#[tokio::test(start_paused = true)]
async fn an_invitation_for_one_admits_one_of_two_that_redeem_it_at_once_through_different_nodes() {
    let net = Network::in_memory(2);
    let ada = over(&net, 1).found().join().await.unwrap();
    let bob = invited(over(&net, 2), &ada).await;
    await_members(&bob, 2).await;
    for round in 0..4 {
        let invitation = ada.invite(for_one()).await.unwrap();
        let through_bob = Invitation { addresses: vec![bob.local_addr()], ..invitation.clone() };
        let first = over(&net, 10 + 2 * round).invitation(invitation).join();
        let second = over(&net, 11 + 2 * round).invitation(through_bob).join();
        let (first, second) = tokio::join!(first, second);
        assert_ne!(first.is_ok(), second.is_ok(), "{first:?} {second:?}");
        let refused = if first.is_ok() { second } else { first };
        assert_eq!(refusal(refused), InvitationRefused::Used);
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_lost_its_pass_gets_it_again_and_nobody_else_does_also_after_a_restart() {
    let net = Network::in_memory(3);
    let [of_ada, of_bob] = [(); 2].map(|()| TempDir::new().unwrap());
    let ada = at(&net, 1, &of_ada).found().join().await.unwrap();
    let addr = ada.local_addr();
    let invitation = ada.invite(for_one()).await.unwrap();
    let bob = || at(&net, 2, &of_bob).invitation(invitation.clone()).join();
    bob().await.unwrap().close().await;
    ada.close().await;
    let ada = at(&net, 1, &of_ada).bind(addr).join().await.unwrap();
    // As if it had been killed before it stored the pass.
    std::fs::remove_file(of_bob.path().join("membership")).unwrap();
    let bob = bob().await.unwrap();
    let eve = over(&net, 3).invitation(invitation.clone()).join().await;
    assert_eq!(refusal(eve), InvitationRefused::Used);
    // Bob may not invite, and only the founder makes inviters.
    assert!(matches!(bob.invite(for_one()).await, Err(InviteError::NotAnInviter)));
    let may_invite = Grant { inviter: true, region: Some("eu".into()), ..Grant::default() };
    let of_cat = ada.invite(may_invite.clone()).await.unwrap();
    let cat = over(&net, 4).invitation(of_cat).join().await.unwrap();
    assert_eq!(cat.status().await.unwrap().region, "eu");
    assert!(matches!(cat.invite(may_invite).await, Err(InviteError::NoOperatorKey)));
    let dan = invited(over(&net, 5), &cat).await;
    assert_eq!(dan.status().await.unwrap().region, "eu", "an inviter admits to its own region");
    await_members(&ada, 4).await;
    eventually(|| async { ada.inviters().await.unwrap().len() == 2 }).await;
}

#[tokio::test(start_paused = true)]
async fn an_invitation_that_cannot_be_used_is_refused_with_the_reason() {
    let net = Network::in_memory(4);
    let clock = WallClock::manual(START);
    let ada = over(&net, 1).clock(clock.clone()).found().join().await.unwrap();
    let bob = invited(over(&net, 2).clock(clock.clone()), &ada).await;
    await_members(&bob, 2).await;
    let hour = Grant { within: Duration::from_secs(3_600), ..Grant::default() };
    let invitation = ada.invite(hour).await.unwrap();
    let join = |invitation: Invitation| over(&net, 3).clock(clock.clone()).invitation(invitation);

    let guessed = Invitation { secret: [1; 16], ..invitation.clone() };
    assert_eq!(refusal(join(guessed).join().await), InvitationRefused::Ended);
    let longer = Invitation { until: WallMs(START.0 + 9 * DAY), ..invitation.clone() };
    clock.set(WallMs(START.0 + 3_600_000));
    for ended in [invitation.clone(), longer] {
        assert_eq!(refusal(join(ended).join().await), InvitationRefused::Ended);
    }
    clock.set(START);

    let other = over(&net, 4).clock(clock.clone()).found().join().await.unwrap();
    let elsewhere = Invitation { addresses: vec![other.local_addr()], ..invitation.clone() };
    let elsewhere = refusal(join(elsewhere).join().await);
    assert!(matches!(elsewhere, InvitationRefused::OtherMesh(_)), "{elsewhere}");
    let folder = TempDir::new().unwrap();
    at(&net, 5, &folder).found().join().await.unwrap().close().await;
    let foreign = at(&net, 5, &folder).invitation(invitation.clone()).join().await;
    assert!(matches!(foreign, Err(JoinError::Admission(AdmissionError::OtherMesh(_)))));

    let through_bob = Invitation { addresses: vec![bob.local_addr()], ..invitation.clone() };
    ada.close().await;
    assert_eq!(refusal(join(through_bob).join().await), InvitationRefused::Away);
    let silent = refusal(join(invitation).join().await);
    assert!(silent.to_string().contains("firewall"), "{silent}");
}

#[tokio::test(start_paused = true)]
async fn passes_are_renewed_by_any_inviter_and_end_without_one() {
    let net = Network::in_memory(5);
    let clock = WallClock::manual(START);
    let [of_ada, of_bob] = [(); 2].map(|()| TempDir::new().unwrap());
    let node = |number, folder: &TempDir| at(&net, number, folder).clock(clock.clone());
    let ada = node(1, &of_ada).found().join().await.unwrap();
    let grant = Grant { inviter: true, ..Grant::default() };
    let cat = ada.invite(grant).await.unwrap();
    let cat = over(&net, 3).clock(clock.clone()).invitation(cat).join().await.unwrap();
    let invitation = ada.invite(Grant::default()).await.unwrap();
    let bob = node(2, &of_bob).invitation(invitation).join().await.unwrap();
    let until = || Membership::read(of_bob.path()).unwrap().unwrap().pass.terms().until;
    assert_eq!(until(), WallMs(START.0 + 90 * DAY));
    await_members(&bob, 3).await;
    // The founder is gone for good, and another inviter renews the pass.
    ada.close().await;
    clock.set(WallMs(START.0 + 46 * DAY));
    eventually(|| async { until() == WallMs(START.0 + 136 * DAY) }).await;
    clock.set(WallMs(START.0 + 91 * DAY));
    bob.set("late", "1").await.unwrap();
    eventually(|| async { cat.get("late").await.unwrap().is_some() }).await;
    // Away for too long.
    bob.close().await;
    clock.set(WallMs(START.0 + 400 * DAY));
    let late = node(2, &of_bob).seed(cat.local_addr()).join().await.err().unwrap().to_string();
    assert!(late.contains("new invitation"), "{late}");
    let again = cat.invite(Grant::default()).await.unwrap();
    let bob = node(2, &of_bob).invitation(again).join().await.unwrap();
    eventually(|| async { members(&bob).await >= 2 }).await;
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for file in std::fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        std::fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

/// Asserts that the node which starts with `folder` gets no link, and that its writes reach nobody.
async fn stays_outside(net: &Network, folder: &TempDir, members: &[&Mesh], node: NodeId) {
    let back = at(net, 9, folder).join().await.unwrap();
    assert_eq!(back.node_id(), node);
    let _ = tokio::time::timeout(Duration::from_secs(1), back.set("by-thief", "1")).await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_eq!(back.status().await.unwrap().links, 0);
    for member in members {
        assert_eq!(member.get("by-thief").await.unwrap(), None);
        assert_eq!(member.status().await.unwrap().members, members.len());
    }
    back.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_removed_node_stays_outside_and_so_do_those_that_it_invited() {
    let net = Network::in_memory(6);
    let [of_ada, of_eve] = [(); 2].map(|()| TempDir::new().unwrap());
    let ada = at(&net, 1, &of_ada).found().join().await.unwrap();
    let bob = invited(over(&net, 2), &ada).await;
    let grant = Grant { inviter: true, ..Grant::default() };
    let invitation = ada.invite(grant).await.unwrap();
    let eve = at(&net, 3, &of_eve).invitation(invitation).join().await.unwrap();
    let friend = invited(over(&net, 4), &eve).await;
    eventually(|| async { members(&ada).await == 4 && members(&bob).await == 4 }).await;
    let operator = key_file::load(&of_ada.path().join("operator.key")).unwrap();
    let denial = Denial::sign(&operator, &ada.mesh_id(), eve.node_id(), WallMs(1));
    assert!(ada.deny(denial).await.unwrap());
    eventually(|| async { members(&ada).await == 2 && members(&bob).await == 2 }).await;
    eventually(|| async { friend.status().await.unwrap().links == 0 }).await;
    let node = eve.node_id();
    eve.close().await;
    stays_outside(&net, &of_eve, &[&ada, &bob], node).await;
}

#[tokio::test(start_paused = true)]
async fn a_renewed_pass_still_depends_on_who_invited_the_node() {
    let net = Network::in_memory(8);
    let clock = WallClock::manual(START);
    let [of_ada, of_friend] = [(); 2].map(|()| TempDir::new().unwrap());
    let ada = at(&net, 1, &of_ada).clock(clock.clone()).found().join().await.unwrap();
    let grant = Grant { inviter: true, ..Grant::default() };
    let invitation = ada.invite(grant).await.unwrap();
    let eve = over(&net, 2).clock(clock.clone()).invitation(invitation).join().await.unwrap();
    let friend = invited(at(&net, 3, &of_friend).clock(clock.clone()), &eve).await;
    eventually(|| async { members(&ada).await == 3 && members(&friend).await == 3 }).await;
    eve.close().await;
    clock.set(WallMs(START.0 + 46 * DAY));
    let pass = || Membership::read(of_friend.path()).unwrap().unwrap().pass;
    eventually(|| async { pass().inviter().is_none() }).await;
    let operator = key_file::load(&of_ada.path().join("operator.key")).unwrap();
    let denial = Denial::sign(&operator, &ada.mesh_id(), eve.node_id(), WallMs(1));
    assert!(ada.deny(denial).await.unwrap());
    await_members(&ada, 1).await;
    eventually(|| async { friend.status().await.unwrap().links == 0 }).await;
}

#[tokio::test(start_paused = true)]
async fn the_key_of_a_node_that_left_is_worth_nothing_also_in_a_copy_and_its_records_stay() {
    let net = Network::in_memory(7);
    let [of_eve, copied] = [(); 2].map(|()| TempDir::new().unwrap());
    let ada = over(&net, 1).found().join().await.unwrap();
    let bob = invited(over(&net, 2), &ada).await;
    let invitation = ada.invite(Grant::default()).await.unwrap();
    let eve = at(&net, 3, &of_eve).invitation(invitation).join().await.unwrap();
    eve.set("by-eve", "1").await.unwrap();
    eventually(|| async { members(&ada).await == 3 && members(&bob).await == 3 }).await;
    let node = eve.node_id();
    let addr = eve.local_addr();
    eve.close().await;
    copy(of_eve.path(), copied.path());
    let eve = started(at(&net, 3, &of_eve).bind(addr).join().await.unwrap()).await;
    eventually(|| async { eve.status().await.unwrap().links == 2 }).await;
    eve.leave().await;
    eventually(|| async { members(&ada).await == 2 && members(&bob).await == 2 }).await;
    let back = at(&net, 3, &of_eve).join().await;
    assert!(matches!(back, Err(JoinError::Admission(AdmissionError::Left))), "{back:?}");
    stays_outside(&net, &copied, &[&ada, &bob], node).await;
    for member in [&ada, &bob] {
        assert!(member.get("by-eve").await.unwrap().is_some());
        assert!(member.denials().await.unwrap().is_empty(), "the operator denied nobody");
    }
}
