//! Nodes that leave, are retired or are ephemeral, over QUIC on loopback.

use knhk_mesh::admission::{AdmissionError, Grant, InviteError};
use knhk_mesh::config::{Config, Detect, Mode};
use knhk_mesh::identity::Keypair;
use knhk_mesh::{FindError, JoinError, LeaveError, Mesh, MeshBuilder, NotRetired, RetireError};
use knhk_mesh::{Problem, WriteError};
use knhk_mesh_testkit::{InTime, eventually, on_loopback};
use tempfile::TempDir;

async fn founder() -> Mesh {
    on_loopback().name("ada").found().join().await.unwrap()
}

async fn with_invitation(by: &Mesh, name: &str) -> MeshBuilder {
    on_loopback().name(name).invitation(by.invite(Grant::default()).await.unwrap())
}

async fn await_other_members(node: &Mesh, others: usize) {
    eventually(|| async {
        let members = node.member_states().await.unwrap();
        members.len() == others + 1
    })
    .await;
}

#[tokio::test]
async fn a_node_that_leaves_hands_its_records_and_its_mail_for_an_absent_member_to_another() {
    let folder = TempDir::new().unwrap();
    let ada = founder().await;
    let bob = with_invitation(&ada, "bob").await.data_dir(folder.path()).join().await.unwrap();
    let job = with_invitation(&ada, "job").await.join().await.unwrap();
    await_other_members(&job, 2).await;
    bob.close().await;
    eventually(|| async { job.links().await.unwrap().len() == 1 }).await;
    for i in 0..300 {
        job.named("ci").send("coder@bob", format!("report {i}")).await.unwrap();
        job.set(format!("result/{i}"), "done").await.unwrap();
    }
    job.region().set("near", "too").await.unwrap();
    job.send("ada", "goodbye").await.unwrap();

    let handover = job.depart(false).await.unwrap();
    assert_eq!((handover.records, handover.mail_forwarded), (301, 300));
    assert!(job.has_left() && ada.region().get("near").await.unwrap().is_some());
    assert_eq!(ada.records_of(job.node_id()).await.unwrap(), 301);
    assert_eq!(ada.inbox().next().in_time().await.unwrap().payload, "goodbye");
    await_other_members(&ada, 1).await;

    let bob = on_loopback().name("bob").data_dir(folder.path()).join().await.unwrap();
    let mut inbox = bob.named("coder").inbox();
    for i in 0..300 {
        let letter = inbox.next().in_time().await.unwrap();
        assert_eq!((letter.sender, &*letter.sender_agent), (job.node_id(), "ci"));
        assert_eq!(letter.payload, format!("report {i}"));
    }
    bob.close().await;
}

#[tokio::test]
async fn a_node_stays_if_something_would_be_lost_unless_it_is_forced() {
    let ada = founder().await;
    let bob = with_invitation(&ada, "bob").await.join().await.unwrap();
    ada.vanish().await;
    eventually(|| async { bob.links().await.unwrap().is_empty() }).await;
    bob.set("result", "42").await.unwrap();
    bob.send("ada", "done").await.unwrap();
    let Err(LeaveError::WouldLose(handover)) = bob.depart(false).await else { panic!("it left") };
    assert_eq!((handover.records_unconfirmed, handover.mail_undelivered["ada"]), (1, 1));
    assert_eq!(handover.losses().len(), 3);
    bob.set("still", "a member").await.unwrap();
    assert_eq!(bob.depart(true).await.unwrap().records_unconfirmed, 2);
    assert!(bob.has_left());
}

#[tokio::test]
async fn a_node_that_leaves_returns_the_messages_that_it_has_not_read() {
    let ada = founder().await;
    let job = with_invitation(&ada, "job").await.join().await.unwrap();
    await_other_members(&ada, 1).await;
    ada.named("lead").send("coder@job", "one more thing").await.unwrap();
    let unread = || async { job.usage_of(job.node_id()).await.unwrap().unwrap().unread.len() == 1 };
    eventually(unread).await;
    assert_eq!(job.depart(false).await.unwrap().mail_unread, 1);
    let notice = ada.named("lead").inbox().next().in_time().await.unwrap().payload;
    let cause = "which left the mesh with it unread";
    assert_eq!(notice, format!("Not delivered to coder@job, {cause}: one more thing"));
}

#[tokio::test]
async fn retiring_an_absent_member_frees_its_name_and_returns_its_mail() {
    let ada = founder().await;
    let old = with_invitation(&ada, "bob").await.join().await.unwrap();
    old.set("result", "42").await.unwrap();
    eventually(|| async { ada.get("result").await.unwrap().is_some() }).await;
    for here in [&ada, &old] {
        assert!(matches!(ada.retire(here.node_id(), None).await, Err(RetireError::Here(_))));
    }
    old.close().await;
    ada.named("lead").send("coder@bob", "a secret").await.unwrap();
    let new = with_invitation(&ada, "bob").await.join().await.unwrap();
    await_other_members(&ada, 2).await;
    assert!(matches!(ada.find_node("bob").await, Err(FindError::Ambiguous { .. })));
    eventually(|| async { ada.absent_namesakes("bob").await.unwrap().len() == 1 }).await;
    let label = ada.absent_namesakes("bob").await.unwrap().remove(0);
    assert_eq!(ada.find_node(&label).await, Ok(old.node_id()));

    for key in [None, Some(Keypair::from_secret(&[1; 32]))] {
        assert_eq!(new.retire(old.node_id(), key).await, Err(NotRetired::NotAllowed.into()));
    }
    assert_eq!(ada.retire(old.node_id(), None).await, Ok(true));
    assert_eq!(ada.retire(old.node_id(), None).await, Ok(false));
    assert_eq!(ada.has_lost_majority().await, Ok(false));
    let quotas = ada.health().await.unwrap().quotas;
    let retired = quotas.iter().find(|quota| quota.kind.name() == "retirements").unwrap();
    assert_eq!((retired.used, retired.limit), (1, 500));
    let notice = ada.named("lead").inbox().next().in_time().await.unwrap().payload;
    assert!(notice.starts_with(b"Not delivered") && notice.ends_with(b"a secret"));
    ada.send("coder@bob", "welcome").await.unwrap();
    assert_eq!(new.named("coder").inbox().next().in_time().await.unwrap().payload, "welcome");
    await_other_members(&new, 1).await;
    assert!(new.get("result").await.unwrap().is_some());
}

#[tokio::test]
async fn the_member_that_stays_when_the_founder_leaves_has_its_claims_and_no_problem() {
    let ada = founder().await;
    let bob = with_invitation(&ada, "bob").await.join().await.unwrap();
    await_other_members(&ada, 1).await;
    assert!(ada.depart(false).await.unwrap().was_last_inviter);
    eventually(|| async { bob.network().await.unwrap().seeds[0].failure.is_some() }).await;
    eventually(|| async { bob.health().await.unwrap().problems.is_empty() }).await;
    assert_eq!(bob.leaders()[0].voters, [bob.node_id()]);
}

#[tokio::test]
async fn an_inviter_retires_without_the_key_of_the_operator() {
    let ada = founder().await;
    let invitation = ada.invite(Grant { inviter: true, ..Grant::default() }).await.unwrap();
    let bob = on_loopback().name("bob").invitation(invitation).join().await.unwrap();
    let cy = with_invitation(&ada, "cy").await.join().await.unwrap();
    await_other_members(&bob, 2).await;
    cy.vanish().await;
    assert_eq!(bob.retire(cy.node_id(), None).await, Ok(true));
    await_other_members(&ada, 1).await;
}

#[tokio::test]
async fn an_ephemeral_node_leaves_when_it_is_closed_and_cannot_come_back() {
    let folder = TempDir::new().unwrap();
    let ada = founder().await;
    let as_inviter = ada.invite_ephemeral(Grant { inviter: true, ..Grant::default() }).await;
    assert!(matches!(as_inviter, Err(InviteError::EphemeralInviter)));
    let invitation = ada.invite_ephemeral(Grant::default()).await.unwrap();
    let job = on_loopback().data_dir(folder.path()).invitation(invitation).join().await.unwrap();
    assert!(job.is_ephemeral().await.unwrap() && !ada.is_ephemeral().await.unwrap());
    job.set("result", "42").await.unwrap();
    job.close().await;
    assert!(job.has_left() && ada.get("result").await.unwrap().is_some());
    await_other_members(&ada, 0).await;
    let again = on_loopback().data_dir(folder.path()).join().await;
    assert!(matches!(again, Err(JoinError::Admission(AdmissionError::Left))));
}

#[tokio::test]
async fn a_node_that_comes_back_names_the_member_that_went_on_and_writes_when_that_is_retired() {
    let folder = TempDir::new().unwrap();
    let config = Config { mode: Mode::ReadOnly, detect: Detect::Auto, ..Config::default() };
    let start =
        || on_loopback().configure(|all| *all = config.clone()).name("ada").data_dir(folder.path());
    let ada = start().found().join().await.unwrap();
    let bob = with_invitation(&ada, "bob").await.join().await.unwrap();
    await_other_members(&ada, 1).await;
    ada.close().await;
    bob.vanish().await;
    let ada = start().join().await.unwrap();
    assert!(matches!(ada.set("k", "v").await, Err(WriteError::Partitioned { .. })));
    let problems = ada.health().await.unwrap().problems;
    assert!(problems.contains(&Problem::NotCounted("bob".into())), "{problems:?}");
    assert_eq!(ada.retire(bob.node_id(), None).await, Ok(true));
    eventually(|| async { ada.set("k", "v").await.is_ok() }).await;
    ada.close().await;
}

#[tokio::test]
async fn mail_survives_the_leaving_of_its_courier_and_nothing_is_written_behind_the_hand_over() {
    let folder = TempDir::new().unwrap();
    let ada = founder().await;
    let bob = with_invitation(&ada, "bob").await.data_dir(folder.path()).join().await.unwrap();
    let courier = with_invitation(&ada, "cy").await.always_on(true).join().await.unwrap();
    let job = with_invitation(&ada, "job").await.join().await.unwrap();
    eventually(|| async { job.links().await.unwrap().len() == 3 }).await;
    bob.close().await;
    eventually(|| async { job.links().await.unwrap().len() == 2 }).await;
    job.send("bob", "twice forwarded").await.unwrap();
    let writing = async {
        let mut acknowledged = 0;
        while job.set(format!("late/{acknowledged}"), "v").await.is_ok() {
            acknowledged += 1;
        }
        acknowledged
    };
    let (handover, acknowledged) = tokio::join!(job.depart(false), writing);
    assert_eq!(handover.unwrap().records, acknowledged);
    assert_eq!(courier.depart(false).await.unwrap().mail_forwarded, 1);
    let bob = on_loopback().name("bob").data_dir(folder.path()).join().await.unwrap();
    let letter = bob.inbox().next().in_time().await.unwrap();
    assert_eq!((letter.sender, &letter.payload[..]), (job.node_id(), &b"twice forwarded"[..]));
    bob.close().await;
}
