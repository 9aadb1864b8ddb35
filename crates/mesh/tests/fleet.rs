//! Meshes that are founded ahead of their nodes, and standing invitations.

use std::net::SocketAddr;
use std::time::Duration;

use knhk_mesh::admission::{
    AdmissionError, Grant, InvitationRefused, NEVER, NodeSecret, StandingInvitation, StandingTerms,
};
use knhk_mesh::clock::WallMs;
use knhk_mesh::identity::Keypair;
use knhk_mesh::leaders::ClaimState;
use knhk_mesh::tasks::lies::Lie;
use knhk_mesh::tasks::{NewTask, RejectionCause};
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{ClaimError, JoinError, Mesh, key_file};
use knhk_mesh_core::node::Phase;
use knhk_mesh_testkit::{MINUTE, eventually, over};
use tokio::time::{sleep, timeout};

const HOUR: Duration = Duration::from_secs(3_600);

/// Three lasting nodes without disks, so each start is one after a lost disk.
struct Fleet {
    net: Network,
    operator: Keypair,
    secrets: Vec<NodeSecret>,
    starts: u64,
}

fn address(i: usize) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 7_000 + i as u16))
}

impl Fleet {
    fn found(until: WallMs) -> Self {
        let operator = key_file::fresh().unwrap();
        let secrets = NodeSecret::found(&operator, &["n0", "n1", "n2"], until).unwrap();
        let secrets = secrets.iter().map(|secret| secret.to_string().parse().unwrap()).collect();
        Fleet { net: Network::in_memory(1), operator, secrets, starts: 0 }
    }

    async fn start(&mut self, i: usize) -> Mesh {
        self.starts += 1;
        // Nobody listens at the fourth seed.
        let node = over(&self.net, self.starts).bind(address(i)).seeds((0..4).map(address));
        node.always_on(true).secret(self.secrets[i].clone()).join().await.unwrap()
    }

    async fn start_all(&mut self) -> [Mesh; 3] {
        let nodes = [self.start(0).await, self.start(1).await, self.start(2).await];
        for node in &nodes {
            eventually(|| async { node.leaders().iter().any(|it| it.voters.len() == 3) }).await;
        }
        nodes
    }

    fn invite(&self, change: impl FnOnce(&mut StandingTerms)) -> StandingInvitation {
        let mut terms = StandingTerms::default();
        change(&mut terms);
        let mesh = self.secrets[0].mesh_id();
        let signed = StandingInvitation::sign(&self.operator, mesh, terms, WallMs(1));
        signed.unwrap().to_string().parse().unwrap()
    }

    async fn join(
        &mut self,
        invitation: &StandingInvitation,
        seed: SocketAddr,
    ) -> Result<Mesh, InvitationRefused> {
        self.starts += 1;
        let node = over(&self.net, self.starts).seed(seed).standing_invitation(invitation.clone());
        node.join().await.map_err(|error| match error {
            JoinError::Admission(AdmissionError::Invitation(why)) => why,
            other => panic!("{other}"),
        })
    }
}

#[tokio::test(start_paused = true)]
async fn the_first_node_starts_the_leaders_once_and_returns_as_itself_without_its_disk() {
    let mut fleet = Fleet::found(NEVER);
    let [first, second] = [fleet.start(0).await, fleet.start(1).await];
    sleep(MINUTE).await;
    assert!(first.leaders().is_empty(), "the third node may know of a group");
    let third = fleet.start(2).await;
    eventually(|| async { third.leaders().iter().any(|group| group.voters.len() == 3) }).await;
    first.set("before", "kept").await.unwrap();
    first.claim("task", HOUR).await.unwrap().done().await.unwrap();
    eventually(|| async { third.get("before").await.unwrap().is_some() }).await;

    let id = first.node_id();
    first.vanish().await;
    drop(first);
    fleet.net.cut([address(0)], false);
    let first = fleet.start(0).await;
    sleep(MINUTE).await;
    assert!(first.leaders().is_empty() && !first.health().await.unwrap().is_ready());
    fleet.net.heal();
    eventually(|| async { first.health().await.unwrap().is_ready() }).await;
    assert_eq!((first.node_id(), first.name()), (id, "n0"));
    assert_eq!(first.get("before").await.unwrap().unwrap().value, "kept");
    let again = first.claim("task", HOUR).await;
    assert!(matches!(again, Err(ClaimError::Taken(it)) if it.state == ClaimState::Done));
    assert_eq!(second.status().await.unwrap().members, 3);
}

#[tokio::test(start_paused = true)]
async fn a_new_fleet_rejects_unsigned_tasks() {
    let operator = key_file::fresh().unwrap();
    let secret = NodeSecret::found(&operator, &["a", "b", "c"], NEVER).unwrap().remove(1);
    assert_eq!(secret.to_string().parse::<NodeSecret>().unwrap(), secret);
    let mut fleet = Fleet::found(NEVER);
    let nodes = fleet.start_all().await;
    let queue = nodes[1].queue("q");
    eventually(|| async { queue.add(NewTask::new("").id("a")).await.is_ok() }).await;
    nodes.iter().for_each(|node| node.lie_about_tasks("q", Some(Lie::UnsignedTask)));
    let rejected = queue.get("a").await.unwrap().rejected;
    assert_eq!(rejected.map(|why| why.cause), Some(RejectionCause::Unsigned));
}

#[tokio::test(start_paused = true)]
async fn two_nodes_without_disks_start_no_leaders_whether_the_third_answers_or_not() {
    let mut fleet = Fleet::found(NEVER);
    let [first, second, third] = fleet.start_all().await;
    fleet.net.cut([address(2)], false);
    for node in [first, second] {
        node.vanish().await;
    }
    let [first, _second] = [fleet.start(0).await, fleet.start(1).await];
    sleep(MINUTE).await;
    assert!(first.leaders().is_empty());
    fleet.net.heal();
    sleep(MINUTE).await;
    assert_eq!(first.leaders(), third.leaders());
    assert!(first.claim("task", HOUR).await.is_err(), "the majority is lost");
    first.recover_leaders(Some(&fleet.operator)).await.unwrap();
    let kept = first.copies().await.unwrap().remove(0).recovery.unwrap();
    assert_eq!(kept.source, knhk_mesh::leaders::RecoverySource::Copy("n2".into()));
}

#[tokio::test(start_paused = true)]
async fn after_the_founding_two_empty_disks_wait_for_the_node_that_has_their_records() {
    let mut fleet = Fleet::found(WallMs(1));
    let [first, second, third] = [fleet.start(0).await, fleet.start(1).await, fleet.start(2).await];
    sleep(MINUTE).await;
    third.recover_leaders(Some(&fleet.operator)).await.unwrap();
    eventually(|| async { first.set("before", "kept").await.is_ok() }).await;
    eventually(|| async { third.get("before").await.unwrap().is_some() }).await;
    fleet.net.cut([address(2)], false);
    for node in [first, second] {
        node.vanish().await;
    }
    let [first, _second] = [fleet.start(0).await, fleet.start(1).await];
    sleep(MINUTE).await;
    assert_eq!(first.status().await.unwrap().phase, Phase::Recovering);
    let advice = first.health().await.unwrap().problems;
    assert!(advice.iter().any(|it| it.to_string().contains("recover --key")), "{advice:?}");
    fleet.net.heal();
    eventually(|| async { first.set("after", "new").await.is_ok() }).await;
    eventually(|| async { third.get("after").await.unwrap().is_some() }).await;
    assert_eq!(third.get("before").await.unwrap().unwrap().value, "kept");
}

#[tokio::test(start_paused = true)]
async fn fences_keep_rising_if_all_disks_are_lost_during_the_founding() {
    let mut fleet = Fleet::found(NEVER);
    let mut fences = Vec::new();
    for _ in 0..2 {
        let nodes = fleet.start_all().await;
        fences.push(nodes[0].claim("task", HOUR).await.unwrap().fence());
        for node in nodes {
            node.vanish().await;
        }
    }
    assert!(fences[0] < fences[1], "{fences:?}");
}

#[tokio::test(start_paused = true)]
async fn after_the_time_of_the_founding_only_the_operator_starts_leaders() {
    let mut fleet = Fleet::found(WallMs(1));
    let nodes = [fleet.start(0).await, fleet.start(1).await, fleet.start(2).await];
    sleep(MINUTE).await;
    assert!(nodes.iter().all(|node| node.leaders().is_empty()));
    nodes[1].recover_leaders(Some(&fleet.operator)).await.unwrap();
    eventually(|| async { nodes[0].health().await.unwrap().is_ready() }).await;
}

#[tokio::test(start_paused = true)]
async fn a_worker_waits_for_an_inviter_that_is_starting_but_not_for_ever() {
    let mut fleet = Fleet::found(NEVER);
    let invitation = fleet.invite(|terms| terms.ephemeral = true);
    // A founder admits nobody until it has met another one.
    let _first = fleet.start(0).await;
    let refused = timeout(2 * MINUTE, fleet.join(&invitation, address(0))).await.unwrap();
    let cause = refused.unwrap_err().to_string();
    assert!(cause.contains("it is starting"), "{cause}");

    let worker = over(&fleet.net, 99).seed(address(0)).standing_invitation(invitation);
    let joining = tokio::spawn(worker.join());
    sleep(Duration::from_secs(15)).await;
    let _others = [fleet.start(1).await, fleet.start(2).await];
    let worker = joining.await.unwrap().unwrap();
    assert!(worker.is_ephemeral().await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_waits_for_an_inviter_outlasts_attempts_that_time_out() {
    let mut fleet = Fleet::found(NEVER);
    let invitation = fleet.invite(|terms| terms.ephemeral = true);
    let _first = fleet.start(0).await;
    let worker = over(&fleet.net, 99).seed(address(0)).standing_invitation(invitation);
    let joining = tokio::spawn(worker.join());
    sleep(Duration::from_secs(12)).await;

    fleet.net.cut([address(0)], false);
    sleep(Duration::from_secs(20)).await;
    fleet.net.heal();

    let _others = [fleet.start(1).await, fleet.start(2).await];
    let worker = joining.await.unwrap().unwrap();
    assert!(worker.is_ephemeral().await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn each_inviter_admits_only_as_many_nodes_as_a_standing_invitation_allows() {
    let mut fleet = Fleet::found(NEVER);
    let [once, other] = [(); 2].map(|()| fleet.invite(|terms| terms.uses = Some(1)));
    let inviters = fleet.start_all().await;
    // An inviter admits nobody until it knows its mesh.
    inviters[1].until_caught_up().await.unwrap();
    let mut joined = Vec::new();
    let refused = loop {
        match fleet.join(&once, address(1)).await {
            Ok(node) => joined.push(node),
            Err(why) => break why,
        }
        assert!(joined.len() <= 3, "there are three inviters");
    };
    assert_eq!((refused, joined.is_empty()), (InvitationRefused::Used, false));
    assert!(fleet.join(&other, address(1)).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn any_inviter_redeems_a_standing_invitation_on_its_terms_until_it_is_revoked() {
    let mut fleet = Fleet::found(NEVER);
    let invitation = fleet.invite(|terms| terms.ephemeral = true);
    let early = fleet.join(&invitation, address(1)).await;
    assert!(matches!(early, Err(InvitationRefused::NoInviter(_))), "{early:?}");
    let [first, second, third] = fleet.start_all().await;
    first.close().await;
    drop(first);
    let worker = fleet.join(&invitation, address(1)).await.unwrap();
    assert!(worker.is_ephemeral().await.unwrap() && worker.invite(Grant::default()).await.is_err());
    // A member that is no inviter names those that are.
    let lasting = fleet.invite(|terms| terms.region = Some("eu".into()));
    let laptop = fleet.join(&lasting, worker.local_addr()).await.unwrap();
    assert!(!laptop.is_ephemeral().await.unwrap());
    assert_eq!(laptop.status().await.unwrap().region, "eu");

    let ended = fleet.invite(|terms| terms.until = WallMs(2));
    assert_eq!(fleet.join(&ended, address(2)).await.err(), Some(InvitationRefused::Ended));
    let (stranger, terms) = (key_file::fresh().unwrap(), StandingTerms::default());
    let forged = StandingInvitation::sign(&stranger, third.mesh_id(), terms, WallMs(1)).unwrap();
    assert_eq!(fleet.join(&forged, address(2)).await.err(), Some(InvitationRefused::Ended));

    assert!(worker.deny(invitation.revocation()).await.unwrap());
    for node in [&second, &third] {
        eventually(|| async { node.denials().await.unwrap().len() == 1 }).await;
    }
    // The first node has lost its disk, and must not admit before it has heard of the revocation.
    let _first = fleet.start(0).await;
    for i in 0..3 {
        let refused = fleet.join(&invitation, address(i)).await.err();
        assert_eq!(refused, Some(InvitationRefused::Revoked), "at {i}");
    }
    worker.set("still", "a member").await.unwrap();
    eventually(|| async { third.get("still").await.unwrap().is_some() }).await;
    assert!(fleet.join(&lasting, address(2)).await.is_ok(), "other invitations stay");
}
