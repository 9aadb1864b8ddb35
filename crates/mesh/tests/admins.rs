//! Admins, and machines that join an inviter which they cannot reach.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use knhk_mesh::admission::{
    AdmissionError, Denial, Grant, InvitationRefused, InviteError, Membership, NodeSecret,
    StandingInvitation, StandingTerms,
};
use knhk_mesh::clock::WallMs;
use knhk_mesh::leaders::FoundError;
use knhk_mesh::status::Phase;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{JoinError, Mesh, MeshBuilder, key_file};
use knhk_mesh_testkit::{agree, await_members, eventually, invited, on_loopback, over, started};
use tempfile::TempDir;

async fn admin(node: MeshBuilder, inviter: &Mesh) -> Mesh {
    let line = inviter.invite_admin(Grant::default()).await.unwrap().to_string();
    started(node.invitation(line.parse().unwrap()).join().await.unwrap()).await
}

async fn is_admin(node: &Mesh, seen_by: &Mesh) -> bool {
    seen_by.admins().await.unwrap().contains(&node.node_id())
}

async fn deny(admin: &Mesh, node: &Mesh) -> Result<bool, AdmissionError> {
    admin.deny(admin.sign_denial(node.node_id(), true).await?).await
}

/// Lets packets reach the nodes in `private` only from nodes to which these have sent.
fn behind_routers(net: &Network, private: &'static [usize]) {
    let mut opened = BTreeSet::new();
    net.set_one_way(|_, _, _| Duration::from_millis(40));
    net.set_filter(move |from, to| {
        opened.insert((from, to));
        !private.contains(&to) || opened.contains(&(to, from))
    });
}

#[tokio::test(start_paused = true)]
async fn an_admin_replaces_the_founder_without_its_key() {
    let net = Network::in_memory(1);
    behind_routers(&net, &[2, 3]);
    let cloud = over(&net, 1).name("cloud").always_on(true).found().join().await.unwrap();
    let ada = admin(over(&net, 2).name("ada"), &cloud).await;
    let bob = invited(over(&net, 3).name("bob"), &cloud).await;
    agree(&[cloud.clone(), ada.clone(), bob.clone()]).await;
    assert_eq!(bob.admins().await.unwrap(), [ada.node_id()]);
    tokio::time::sleep(Duration::from_secs(20)).await;
    net.kill(cloud.local_addr());
    tokio::time::sleep(Duration::from_secs(20)).await;

    assert!(matches!(bob.invite_admin(Grant::default()).await, Err(InviteError::NotAnInviter)));
    assert!(matches!(deny(&bob, &ada).await, Err(AdmissionError::NotAnAdmin)));
    ada.recover_leaders(None).await.unwrap();
    ada.retire(cloud.node_id(), None).await.unwrap();

    let address = SocketAddr::from(([198, 51, 100, 4], 9000));
    let mut invitation = ada.invite_admin(Grant::default()).await.unwrap();
    invitation.addresses.clear();
    ada.dial_invited([address.into()]);
    let new = || over(&net, 4).always_on(true).bind(address).invitation(invitation.clone());
    let replacement = new().join().await.unwrap();
    eventually(|| async { bob.leaders()[0].voters == [replacement.node_id()] }).await;
    eventually(|| async { bob.check_claims().await.unwrap().obstacle.is_none() }).await;
    assert!(is_admin(&replacement, &bob).await);
    let eve = invited(over(&net, 5), &replacement).await;
    await_members(&eve, 4).await;
    eventually(|| async { eve.check_claims().await.unwrap().obstacle.is_none() }).await;

    let address = SocketAddr::from(([198, 51, 100, 6], 9000));
    ada.dial_invited([address.into()]);
    let second = over(&net, 6).bind(address).invitation(invitation.clone()).join().await;
    let Err(JoinError::Admission(AdmissionError::Invitation(why))) = second else { panic!() };
    assert_eq!(why, InvitationRefused::Used, "an invitation for admins admits one");
}

#[tokio::test(start_paused = true)]
async fn a_retired_founder_that_returns_starts_no_group_and_says_why() {
    let net = Network::in_memory(3);
    let cloud = over(&net, 1).name("cloud").always_on(true).found().join().await.unwrap();
    let ada = admin(over(&net, 2).name("ada"), &cloud).await;
    agree(&[cloud.clone(), ada.clone()]).await;
    tokio::time::sleep(Duration::from_secs(20)).await;
    net.set_filter(|_, _| false);
    tokio::time::sleep(Duration::from_secs(20)).await;
    ada.recover_leaders(None).await.unwrap();
    ada.retire(cloud.node_id(), None).await.unwrap();

    net.set_filter(|_, _| true);
    eventually(|| async { cloud.is_retired().await.unwrap() }).await;
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert!(matches!(cloud.recover_leaders(None).await, Err(FoundError::Retired)));
    let obstacle = cloud.check_claims().await.unwrap().obstacle.unwrap();
    assert!(obstacle.cause.contains("was retired"), "{obstacle}");
    assert_eq!(ada.check_claims().await.unwrap().obstacle, None);
}

#[tokio::test]
async fn a_node_that_was_dialled_by_its_inviter_starts_at_the_same_port() {
    let ada = on_loopback().found().join().await.unwrap();
    // No other test binds this address.
    let address = std::net::UdpSocket::bind("127.0.0.91:0").unwrap().local_addr().unwrap();
    let mut invitation = ada.invite(Grant::default()).await.unwrap();
    invitation.addresses.clear();
    ada.dial_invited([address.into()]);
    let cloud = on_loopback().bind(address).tcp(true).invitation(invitation).join().await.unwrap();
    assert_eq!(cloud.tcp().await.unwrap().listening, [address]);
    await_members(&ada, 2).await;
}

#[tokio::test(start_paused = true)]
async fn the_operators_key_revokes_the_denials_and_passes_of_an_admin() {
    let net = Network::in_memory(2);
    let folders = [(); 2].map(|()| TempDir::new().unwrap());
    let founder = || over(&net, 1).data_dir(folders[0].path());
    let cloud = started(founder().found().join().await.unwrap()).await;
    let eve = admin(over(&net, 2), &cloud).await;
    let friend = admin(over(&net, 3), &eve).await;
    let victim = || over(&net, 4).data_dir(folders[1].path());
    let bob = admin(victim(), &cloud).await;
    let guest = invited(over(&net, 5), &bob).await;
    bob.set("by-bob", "kept").await.unwrap();
    agree(&[&cloud, &eve, &friend, &bob, &guest].map(Mesh::clone)).await;

    assert!(matches!(deny(&friend, &eve).await, Err(AdmissionError::OwnInviter)));
    assert!(friend.freeze(bob.node_id(), None).await.unwrap());
    assert!(deny(&friend, &bob).await.unwrap());
    await_members(&cloud, 3).await;
    eventually(|| async { cloud.records_of(bob.node_id()).await.unwrap() == 0 }).await;
    assert_eq!(cloud.get("by-bob").await.unwrap(), None);
    eventually(|| async { bob.status().await.unwrap().phase == Phase::Denied }).await;

    let later = friend.sign_denial(cloud.node_id(), true).await.unwrap();
    let key = key_file::load(&folders[0].path().join("operator.key")).unwrap();
    let revocation = Denial::sign(&key, &cloud.mesh_id(), eve.node_id(), WallMs(1));
    assert!(cloud.deny(revocation.clone()).await.unwrap());
    assert!(cloud.deny(later).await.is_err());
    assert!(cloud.get("by-bob").await.unwrap().is_some(), "it is back from the archive");
    await_members(&cloud, 3).await;
    let address = bob.local_addr();
    bob.close().await;
    let bob = started(victim().bind(address).join().await.unwrap()).await;
    agree(&[&cloud, &bob, &guest].map(Mesh::clone)).await;
    assert_eq!(cloud.admins().await.unwrap(), [bob.node_id()]);

    cloud.close().await;
    let cloud = started(founder().join().await.unwrap()).await;
    let denials = cloud.denials().await.unwrap();
    assert!(matches!(&denials[..], [one] if one.node == revocation.node && one.is_final()));
}

#[tokio::test(start_paused = true)]
async fn a_member_becomes_an_admin_with_its_folder_and_a_chain_of_admins_has_an_end() {
    let net = Network::in_memory(3);
    let folder = TempDir::new().unwrap();
    let cloud = over(&net, 1).found().join().await.unwrap();
    let node = || over(&net, 2).data_dir(folder.path());
    let member = started(invited(node(), &cloud).await).await;
    member.close().await;
    let invitation = cloud.invite_admin(Grant::default()).await.unwrap();
    let ada = started(node().invitation(invitation).join().await.unwrap()).await;
    assert_eq!(ada.node_id(), member.node_id());
    eventually(|| is_admin(&ada, &cloud)).await;

    let mut chain = vec![ada];
    for number in 3..6 {
        let next = admin(over(&net, number), chain.last().unwrap()).await;
        chain.push(next);
    }
    let last = &chain[3];
    assert!(matches!(last.invite_admin(Grant::default()).await, Err(InviteError::ChainTooLong)));
    let grant = Grant { inviter: true, region: Some("eu".into()), ..Grant::default() };
    assert!(matches!(last.invite_admin(grant.clone()).await, Err(InviteError::LimitedAdmin)));
    let invitation = last.invite(grant).await.unwrap();
    let inviter = over(&net, 6).invitation(invitation).join().await.unwrap();
    let _member = invited(over(&net, 7), &inviter).await;
    await_members(&cloud, 7).await;
    assert!(!is_admin(&inviter, &cloud).await);

    chain[1].leave().await;
    await_members(&cloud, 6).await;
    assert!(is_admin(last, &cloud).await, "an admin outlasts the one that appointed it");
}

#[tokio::test(start_paused = true)]
async fn an_admin_signs_secrets_and_standing_invitations() {
    let net = Network::in_memory(4);
    let folder = TempDir::new().unwrap();
    let cloud = over(&net, 1).found().join().await.unwrap();
    let ada = admin(over(&net, 2).data_dir(folder.path()), &cloud).await;
    let key = key_file::load(&folder.path().join(key_file::KEY_FILE)).unwrap();
    let own = Membership::read(folder.path()).unwrap().unwrap();
    let secret = NodeSecret::sign_as_admin(&key, &own, "vm").unwrap().to_string();
    let node = |number| over(&net, number).seed(cloud.local_addr());
    let _vm = node(3).secret(secret.parse().unwrap()).join().await.unwrap();

    let sign = || {
        let (pass, terms) = (own.pass.clone(), StandingTerms::default());
        let made = StandingInvitation::sign_as_admin(&key, pass, own.mesh_id(), terms, WallMs(1));
        made.unwrap().to_string().parse::<StandingInvitation>().unwrap()
    };
    let is_revoked = async |number, invitation| {
        let joined = node(number).standing_invitation(invitation).join().await;
        matches!(
            joined,
            Err(JoinError::Admission(AdmissionError::Invitation(InvitationRefused::Revoked)))
        )
    };
    let (first, second) = (sign(), sign());
    let _runner = node(4).standing_invitation(first.clone()).join().await.unwrap();
    await_members(&cloud, 4).await;
    assert!(cloud.deny(first.revocation()).await.unwrap());
    assert!(is_revoked(5, first).await);
    let bob = admin(over(&net, 6), &cloud).await;
    assert!(deny(&bob, &ada).await.unwrap());
    eventually(|| async { cloud.denials().await.unwrap().len() == 2 }).await;
    assert!(is_revoked(7, second).await);
}
