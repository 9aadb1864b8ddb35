//! Starts from a data folder that has another secret, invitation or region than the node is given.

use std::fs;

use knhk_mesh::admission::{
    AdmissionError, Grant, NEVER, NodeSecret, StandingInvitation, StandingTerms,
};
use knhk_mesh::clock::WallMs;
use knhk_mesh::identity::{Keypair, MeshId};
use knhk_mesh::key_file::{self, KEY_FILE};
use knhk_mesh::storage::StoreError;
use knhk_mesh::transport::memory::MemoryHub;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{JoinError, Mesh, Rights};
use knhk_mesh_testkit::{Folder, eventually, invited, on, over, started};

fn standing(operator: &Keypair, mesh: MeshId, rights: Rights) -> StandingInvitation {
    let mut terms = StandingTerms::default();
    terms.rights = rights;
    StandingInvitation::sign(operator, mesh, terms, WallMs(1)).unwrap()
}

async fn read(node: &Mesh, name: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    node.get_file(name, &mut bytes).await.unwrap();
    bytes
}

#[tokio::test(start_paused = true)]
async fn a_secret_never_replaces_the_key_of_another_node() {
    let (net, folder) = (Network::in_memory(1), Folder::new());
    let operator = key_file::fresh().unwrap();
    let secret = NodeSecret::found(&operator, &["a", "b", "c"], NEVER).unwrap().remove(0);
    let start = || over(&net, 1).secret(secret.clone()).data_dir(folder.root()).join();

    key_file::save(&folder.path(KEY_FILE), &key_file::fresh().unwrap()).unwrap();
    let before = fs::read(folder.path(KEY_FILE)).unwrap();
    let refused = start().await;
    assert!(matches!(refused, Err(JoinError::Store(StoreError::Foreign { .. }))), "{refused:?}");
    assert_eq!(fs::read(folder.path(KEY_FILE)).unwrap(), before);

    folder.write(KEY_FILE, "damaged");
    let refused = start().await;
    assert!(matches!(refused, Err(JoinError::Key(_))), "{refused:?}");
    assert_eq!(fs::read(folder.path(KEY_FILE)).unwrap(), b"damaged");
}

#[tokio::test(start_paused = true)]
async fn a_member_keeps_its_pass_unless_a_standing_invitation_has_another_mesh_or_fewer_rights() {
    let (net, folder) = (Network::in_memory(1), Folder::new());
    let ada = over(&net, 1).data_dir(folder.path("ada")).found().join().await.unwrap();
    let ada = started(ada).await;
    let operator = key_file::load(&folder.path("ada/operator.key")).unwrap();
    let start = |invitation| {
        let node = over(&net, 2).data_dir(folder.path("bob")).seed(ada.local_addr());
        node.standing_invitation(invitation).join()
    };

    let invitation = standing(&operator, ada.mesh_id(), Rights::all());
    let bob = started(start(invitation.clone()).await.unwrap()).await;
    bob.close().await;

    let refused = start(standing(&operator, MeshId([7; 32]), Rights::all())).await;
    let Err(JoinError::Admission(AdmissionError::OtherMesh(own))) = refused else {
        panic!("{refused:?}");
    };
    assert_eq!(own, ada.mesh_id());

    let fewer = Rights::only(["write:k*".parse().unwrap()]).unwrap();
    let refused = start(standing(&operator, ada.mesh_id(), fewer)).await;
    let is_wider = matches!(refused, Err(JoinError::Admission(AdmissionError::WiderRights)));
    assert!(is_wider, "{refused:?}");

    ada.close().await;
    let again = start(invitation).await.unwrap();
    assert_eq!(again.node_id(), bob.node_id(), "it needs no inviter");
    again.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_member_of_one_region_becomes_an_admin_only_if_it_stays_there() {
    let (net, folder) = (Network::in_memory(1), Folder::new());
    let ada = over(&net, 1).found().join().await.unwrap();
    let node = || over(&net, 2).data_dir(folder.root());
    let invitation = ada.invite(Grant { region: Some("eu".into()), ..Grant::default() }).await;
    started(node().invitation(invitation.unwrap()).join().await.unwrap()).await.close().await;

    let promotion = ada.invite_admin(Grant::default()).await.unwrap();
    let refused = node().region("us").invitation(promotion.clone()).join().await;
    let Err(JoinError::Config(range)) = refused else { panic!("{refused:?}") };
    assert_eq!((range.key, &*range.value), ("node.region", "us"));

    let admin = started(node().region("eu").invitation(promotion).join().await.unwrap()).await;
    admin.invite_admin(Grant::default()).await.unwrap();
    admin.close().await;
}

#[tokio::test(start_paused = true)]
async fn the_operators_key_in_its_folder_makes_a_member_an_inviter_and_another_key_does_not() {
    let (net, folder) = (Network::in_memory(1), Folder::new());
    let node = |number, name| over(&net, number).data_dir(folder.path(name));
    let ada = started(node(1, "ada").found().join().await.unwrap()).await;
    started(invited(node(2, "bob"), &ada).await).await.close().await;
    ada.close().await;

    let operator = key_file::load(&folder.path("ada/operator.key")).unwrap();
    let copy = folder.path("bob/operator.key");
    for (key, may_invite) in [(key_file::fresh().unwrap(), false), (operator, true)] {
        key_file::save(&copy, &key).unwrap();
        let bob = started(node(2, "bob").join().await.unwrap()).await;
        assert_eq!(bob.invite(Grant::default()).await.is_ok(), may_invite);
        bob.close().await;
        fs::remove_file(&copy).unwrap();
    }
}

#[tokio::test]
async fn the_values_of_an_offline_member_are_back_when_a_node_returns_to_their_region() {
    let (hub, folder) = (MemoryHub::new(), Folder::new());
    let start = |seed, region| on(&hub, seed).region(region).data_dir(folder.root()).join();
    let ada = start(1, "east").await.unwrap();
    let bob = on(&hub, 2).region("east").seed(ada.local_addr()).join().await.unwrap();
    bob.region().set("k", "of bob").await.unwrap();
    eventually(|| async { ada.region().get("k").await.unwrap().is_some() }).await;
    ada.close().await;
    bob.vanish().await;

    let ada = started(start(3, "west").await.unwrap()).await;
    assert_eq!(ada.region().get("k").await, Ok(None));
    ada.close().await;
    assert!(folder.path("region-east/others.log").exists());

    let ada = start(4, "east").await.unwrap();
    assert_eq!(ada.region().get("k").await.unwrap().unwrap().value, "of bob");
    ada.close().await;
}

#[tokio::test]
async fn a_start_takes_back_the_files_of_its_region_that_an_interrupted_move_has_left() {
    let (hub, folder) = (MemoryHub::new(), Folder::new());
    let start = |seed| on(&hub, seed).region("east").data_dir(folder.root()).join();
    let ada = start(1).await.unwrap();
    for name in ["one", "two"] {
        ada.region().put_file(name, name.as_bytes(), None).await.unwrap();
    }
    ada.close().await;

    let kept = folder.path("region-east/files/region");
    fs::create_dir_all(&kept).unwrap();
    let file = fs::read_dir(folder.path("files/region")).unwrap().next().unwrap().unwrap();
    fs::rename(file.path(), kept.join(file.file_name())).unwrap();

    let ada = start(2).await.unwrap();
    for name in ["one", "two"] {
        assert_eq!(read(&ada.region(), name).await, name.as_bytes());
    }
    assert!(!folder.path("region-east").exists());
    ada.close().await;
}
