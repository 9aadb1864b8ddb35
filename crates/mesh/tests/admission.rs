//! Open admission, and denials by the operator.

use knhk_mesh_testkit::{InTime, await_members, eventually, on, on_loopback, over};
use std::time::Duration;
use tempfile::TempDir;

use knhk_mesh::admission::{AdmissionError, Denial};
use knhk_mesh::config::Config;
use knhk_mesh::identity::{Keypair, NodeId, Signer};
use knhk_mesh::transport::BindError;
use knhk_mesh::transport::memory::MemoryHub;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Identity, JoinError, Mesh, MeshBuilder};
use knhk_mesh_core::time::WallMs;

#[tokio::test]
async fn open_admission_beyond_loopback_is_refused_before_anything_is_created() {
    let parent = TempDir::new().unwrap();
    let folder = parent.path().join("node");
    let open = on_loopback().bind(([0, 0, 0, 0], 0)).data_dir(&folder);
    let refused = open.join().await.err().unwrap();
    assert!(matches!(refused, JoinError::Bind(BindError::OpenBeyondLoopback(_))), "{refused}");
    assert!(!folder.exists());
}

#[tokio::test(start_paused = true)]
async fn nodes_of_different_meshes_do_not_link() {
    let hub = MemoryHub::new();
    let here = on(&hub, 1).join().await.unwrap();
    let mut config = Config::default();
    config.genesis.name = "other".into();
    let there =
        on(&hub, 2).configure(|all| *all = config).seed(here.local_addr()).join().await.unwrap();
    here.set("k", "v").await.unwrap();
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_eq!(there.get("k").await.unwrap(), None);
    assert_eq!(there.status().await.unwrap().links, 0);
}

/// A mesh whose operator has the key 9.
fn with_operator(net: &Network, secret: u8, seed: Option<&Mesh>) -> MeshBuilder {
    let mut config = Config::default();
    config.genesis.admission_key = Some(Keypair::from_secret(&[9; 32]).node_id());
    let identity = Identity::New(Keypair::from_secret(&[secret; 32]));
    let node = over(net, secret.into()).configure(|all| *all = config).identity(identity);
    node.seeds(seed.map(Mesh::local_addr))
}

fn denial(mesh: &Mesh, node: NodeId) -> Denial {
    Denial::sign(&Keypair::from_secret(&[9; 32]), &mesh.mesh_id(), node, WallMs(1))
}

#[tokio::test(start_paused = true)]
async fn a_denial_reaches_all_members_and_deletes_the_records_of_the_node() {
    let net = Network::in_memory(1);
    let ada = with_operator(&net, 1, None).join().await.unwrap();
    let bob = with_operator(&net, 2, Some(&ada)).join().await.unwrap();
    let eve = with_operator(&net, 3, Some(&bob)).join().await.unwrap();
    for node in [&ada, &bob, &eve] {
        await_members(node, 3).await;
    }
    eve.set("by-eve", "1").await.unwrap();
    bob.set("by-bob", "2").await.unwrap();
    eventually(|| async { ada.get("by-eve").await.unwrap().is_some() }).await;
    let mut watch = bob.watch("by-eve").await.unwrap();
    // When the denial is signed, only one side of the split has this record.
    let alone = ada.local_addr();
    net.cut([alone], false);
    eve.set("late", "3").await.unwrap();
    eventually(|| async { bob.get("late").await.unwrap().is_some() }).await;
    assert!(ada.deny(denial(&ada, eve.node_id())).await.unwrap());
    assert!(!ada.deny(denial(&ada, eve.node_id())).await.unwrap(), "known already");
    assert!(bob.denials().await.unwrap().is_empty());
    net.heal();
    eventually(|| async { bob.denials().await.unwrap().len() == 1 }).await;
    eventually(|| async { eve.status().await.unwrap().links == 0 }).await;
    assert!(watch.next().in_time().await.is_some(), "watchers see that the record was deleted");
    for node in [&ada, &bob] {
        await_members(node, 2).await;
        assert_eq!(node.get("by-eve").await.unwrap(), None);
        assert_eq!(node.get("late").await.unwrap(), None);
        assert!(node.get("by-bob").await.unwrap().is_some());
    }
    eventually(|| async { ada.digest().await == bob.digest().await }).await;
    // A new node gets the denial from its peers, so eve cannot link to it.
    let dan = with_operator(&net, 4, Some(&bob)).join().await.unwrap();
    eventually(|| async { dan.denials().await.unwrap().len() == 1 }).await;
    dan.set("by-dan", "4").await.unwrap();
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(eve.get("by-dan").await.unwrap(), None);
    assert_eq!(eve.status().await.unwrap().links, 0);
}

#[tokio::test(start_paused = true)]
async fn a_forgotten_node_is_not_a_member_and_can_join_again() {
    let net = Network::in_memory(1);
    let ada = with_operator(&net, 1, None).join().await.unwrap();
    let bob = with_operator(&net, 2, Some(&ada)).join().await.unwrap();
    let eve = with_operator(&net, 3, Some(&bob)).join().await.unwrap();
    let members = async |node: &Mesh| node.status().await.unwrap().members;
    eventually(|| async { members(&ada).await == 3 && members(&bob).await == 3 }).await;
    eve.set("by-eve", "1").await.unwrap();
    eventually(|| async { ada.get("by-eve").await.unwrap().is_some() }).await;
    let node = eve.node_id();
    let up_to = eve.status().await.unwrap().incarnation;
    eve.close().await;
    let operator = Keypair::from_secret(&[9; 32]);
    let forget = Denial::up_to(&operator, &ada.mesh_id(), node, up_to, WallMs(5));
    assert!(ada.deny(forget.clone()).await.unwrap());
    for mesh in [&ada, &bob] {
        eventually(|| async { members(mesh).await == 2 }).await;
        assert_eq!(mesh.get("by-eve").await.unwrap(), None);
        assert_eq!(mesh.denials().await.unwrap(), std::slice::from_ref(&forget));
    }
    let eve = with_operator(&net, 3, Some(&bob)).join().await.unwrap();
    eve.set("by-eve", "2").await.unwrap();
    eventually(|| async { ada.get("by-eve").await.unwrap().is_some() }).await;
    eventually(|| async { members(&ada).await == 3 }).await;
    assert!(eve.status().await.unwrap().incarnation > up_to);
    // A purge deletes the records of the node.
    eve.purge().await;
    eventually(|| async { bob.get("by-eve").await.unwrap().is_none() }).await;
    eventually(|| async { members(&bob).await == 2 }).await;
    // A denial for ever replaces one up to an incarnation.
    assert!(bob.deny(Denial::sign(&operator, &ada.mesh_id(), node, WallMs(6))).await.unwrap());
    assert!(!bob.deny(forget).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn only_the_operator_can_deny_a_node() {
    let net = Network::in_memory(1);
    let ada = with_operator(&net, 1, None).join().await.unwrap();
    let bob = with_operator(&net, 2, Some(&ada)).join().await.unwrap();
    let by_bob =
        Denial::sign(&Keypair::from_secret(&[2; 32]), &ada.mesh_id(), bob.node_id(), WallMs(1));
    assert!(matches!(ada.deny(by_bob).await, Err(AdmissionError::Refused(_))));
    let free = on(&MemoryHub::new(), 7).join().await.unwrap();
    let denied = free.deny(denial(&free, bob.node_id())).await;
    assert!(matches!(denied, Err(AdmissionError::NoKey)));
    assert!(matches!(
        ada.deny(denial(&free, bob.node_id())).await,
        Err(AdmissionError::Refused(_))
    ));
    assert!(ada.denials().await.unwrap().is_empty());
    assert!(free.denials().await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_joiner_gets_more_records_of_a_lone_founder_than_one_repair_carries() {
    for seed in 0..3 {
        let net = Network::in_memory(seed);
        let ada = over(&net, 2 * seed + 1).found().join().await.unwrap();
        for n in 0..1_500 {
            ada.set(format!("k/{n}"), vec![n as u8; 4_000]).await.unwrap();
        }
        let invitation = ada.invite(Default::default()).await.unwrap();
        let bob = over(&net, 2 * seed + 2).invitation(invitation).join().await.unwrap();
        eventually(|| async { bob.list("k/").await.unwrap().len() == 1_500 }).await;
    }
}
