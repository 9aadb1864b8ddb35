//! Calls that a node refuses because of their arguments or of its own standing.

use knhk_mesh::admission::{Grant, InviteError};
use knhk_mesh::identity::{NodeId, Signer};
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{
    ClaimError, FindError, FreezeError, JoinError, Mesh, RetireError, Stopped, Update, key_file,
};
use knhk_mesh_testkit::{await_members, invited, over};

async fn founder(net: &Network) -> Mesh {
    over(net, 1).found().join().await.unwrap()
}

fn stranger() -> NodeId {
    key_file::fresh().unwrap().node_id()
}

#[tokio::test(start_paused = true)]
async fn an_invitation_needs_1_to_1000_uses_a_second_and_a_region_with_a_name() {
    let ada = founder(&Network::in_memory(1)).await;
    for grant in [
        Grant { uses: Some(0), ..Grant::default() },
        Grant { uses: Some(1_001), ..Grant::default() },
        Grant { within: std::time::Duration::from_millis(999), ..Grant::default() },
        Grant { region: Some(String::new()), ..Grant::default() },
    ] {
        let refused = ada.invite(grant).await.err();
        assert!(matches!(refused, Some(InviteError::OutOfRange)), "{refused:?}");
    }

    let invitation = ada.invite(Grant { uses: Some(1_000), ..Grant::default() }).await.unwrap();
    ada.close().await;
    assert_eq!(ada.invitation_line(invitation).await.err(), Some(Stopped));
}

#[tokio::test(start_paused = true)]
async fn the_inviter_of_one_region_invites_to_no_other() {
    let net = Network::in_memory(1);
    let ada = founder(&net).await;
    let to = |region: &str| Grant { region: Some(region.into()), ..Grant::default() };
    let invitation = ada.invite(Grant { inviter: true, ..to("eu") }).await.unwrap();
    let bob = over(&net, 2).invitation(invitation).join().await.unwrap();

    let refused = bob.invite(to("us")).await.err();
    assert!(matches!(&refused, Some(InviteError::Region(own)) if own == "eu"), "{refused:?}");
    let cy = invited(over(&net, 3).region("us"), &bob).await;
    assert_eq!(cy.status().await.unwrap().region, "eu");
}

#[tokio::test(start_paused = true)]
async fn only_a_known_member_is_frozen_or_retired_and_only_with_the_right_key() {
    let net = Network::in_memory(1);
    let ada = founder(&net).await;
    let bob = invited(over(&net, 2), &ada).await;
    await_members(&ada, 2).await;
    let unknown = stranger();

    let frozen = ada.freeze(unknown, None).await;
    assert!(matches!(frozen, Err(FreezeError::Unknown(id)) if id == unknown), "{frozen:?}");
    let retired = ada.retire(unknown, None).await;
    assert!(matches!(retired, Err(RetireError::Unknown(id)) if id == unknown), "{retired:?}");

    let frozen = ada.freeze(bob.node_id(), Some(key_file::fresh().unwrap())).await;
    assert!(matches!(frozen, Err(FreezeError::NotAllowed)), "{frozen:?}");
    assert_eq!(ada.frozen().await, Ok(Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn the_usage_of_an_offline_member_is_unknown_and_a_stopped_node_asks_nobody() {
    let net = Network::in_memory(1);
    let ada = founder(&net).await;
    let bob = invited(over(&net, 2), &ada).await;
    await_members(&ada, 2).await;
    assert!(ada.usage_of(bob.node_id()).await.unwrap().is_some());

    net.cut([bob.local_addr()], false);
    assert_eq!(ada.usage_of(bob.node_id()).await, Ok(None));
    ada.close().await;
    assert_eq!(ada.usage_of(bob.node_id()).await, Err(Stopped));
}

#[tokio::test(start_paused = true)]
async fn a_maximum_and_a_minimum_refuse_each_other_and_name_their_type() {
    let ada = founder(&Network::in_memory(1)).await;
    for (key, first, second, refusal) in [
        ("high", Update::Max(1), Update::Min(0), r#""high" is a maximum"#),
        ("low", Update::Min(1), Update::Max(2), r#""low" is a minimum"#),
    ] {
        ada.update(key, first).await.unwrap();
        assert_eq!(ada.update(key, second).await.unwrap_err().to_string(), refusal);
    }
}

#[tokio::test(start_paused = true)]
async fn an_agent_with_an_impossible_name_is_unknown() {
    let ada = founder(&Network::in_memory(1)).await;
    let unknown = FindError::UnknownAddress("no name".into());
    assert_eq!(ada.find_agent("no name").await.err(), Some(unknown));
}

#[test]
fn a_reservation_needs_a_project_and_at_most_64_paths_inside_it() {
    let why = |project, paths: &[&str]| match Mesh::claims_of_paths(project, paths) {
        Err(ClaimError::Invalid(why)) => why,
        other => panic!("{other:?}"),
    };

    assert!(why("my shop", &["src"]).starts_with("the name of a project must have"));
    assert_eq!(why("shop", &["src"; 65]), "a reservation must have 1 to 64 paths");
    for outside in ["/src", "src/../.."] {
        assert_eq!(why("shop", &[outside]), ClaimError::PATH_IS_INSIDE);
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_with_more_than_four_advertised_hosts_does_not_start() {
    let mut node = over(&Network::in_memory(1), 1);
    for port in 2_000..2_005 {
        node = node.advertise_host(format!("127.0.0.1:{port}").parse().unwrap());
    }

    let refused = node.join().await;
    let Err(JoinError::Config(range)) = refused else { panic!("{refused:?}") };
    assert_eq!((range.key, &*range.value), ("node.advertise (addresses)", "5"));
}
