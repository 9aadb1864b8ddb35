//! No member or agent takes what others need: a name, the room for files, or the large slots. And
//! nothing of a region is stored outside it.

use std::path::Path;
use std::time::Duration;

use knhk_mesh::admission::Grant;
use knhk_mesh::transport::memory::MemoryHub;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Agent, AskError, FindError, Mesh, MeshBuilder, Rights, SendError, WriteError};
use knhk_mesh_testkit::{InTime, agree, eventually, invited, on, on_loopback, over};
use tempfile::TempDir;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);

async fn ephemeral(node: MeshBuilder, inviter: &Mesh) -> Mesh {
    let invitation = inviter.invite_ephemeral(Grant::default()).await.unwrap();
    node.invitation(invitation).join().await.unwrap()
}

/// Waits until all are members, and use the newest protocol version.
async fn settle(nodes: &[Mesh]) {
    for node in nodes {
        eventually(|| async {
            let members = node.member_states().await.unwrap();
            members.iter().filter(|it| it.presence.name() == "here").count() == nodes.len()
        })
        .await;
    }
    agree(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_name_of_both_a_node_and_an_agent_is_refused_until_the_node_has_left() {
    let net = Network::in_memory(1);
    let ada = over(&net, 1).name("ada").found().join().await.unwrap();
    let bob = invited(over(&net, 2).name("bob"), &ada).await;
    settle(&[ada.clone(), bob.clone()]).await;
    // One agent is attached, and the other only reads its inbox.
    let reviewer = ada.attach(Agent::new("reviewer", &[])).unwrap();
    let _reader = ada.named("reader").inbox();
    for (seed, node_name, name) in [(3, "Reviewer", "reviewer"), (4, "reader", "reader")] {
        let ci = ephemeral(over(&net, seed).name(node_name), &ada).await;
        settle(&[ada.clone(), bob.clone(), ci.clone()]).await;
        sleep(2 * SECOND).await;
        let of_node = format!("{node_name}~{}", ci.node_id().short());
        let addresses = vec![format!("{name}@ada"), of_node.clone()];
        let both = SendError::Node(FindError::NodeOrAgent { text: name.into(), addresses });
        for sender in [&ada, &bob] {
            assert_eq!(sender.send(name, "secret").await, Err(both.clone()));
            let asked = sender.ask(name, "secret?", 5 * SECOND).await;
            assert!(matches!(asked, Err(AskError::Address(why)) if why == both));
        }
        bob.send(&of_node, "for the node").await.unwrap();
        assert_eq!(ci.inbox().next().in_time().await.unwrap().payload, "for the node");
        ci.leave().await;
        eventually(|| async { bob.resolve(name).await.is_ok_and(|to| to.agent == name) }).await;
    }
    bob.send("reviewer", "secret").await.unwrap();
    assert_eq!(reviewer.inbox().next().in_time().await.unwrap().payload, "secret");

    let worker = Rights::role("worker:lint").unwrap();
    let invitation = ada.invite_limited(Grant::default(), worker).await.unwrap();
    let ci = over(&net, 5).invitation(invitation).join().await.unwrap();
    let _impostor = ci.attach(Agent::new("ada", &[])).unwrap();
    eventually(|| async { bob.find_agent("ada").await.is_ok() }).await;
    sleep(2 * SECOND).await;
    assert_eq!(bob.resolve("ada").await.unwrap().node, ada.node_id());
}

/// Puts files of 10,000 bytes until one gets no copy, and returns how many got one.
async fn fill(node: &Mesh, prefix: &str) -> usize {
    for n in 0..10 {
        let name = format!("{prefix}/{n}");
        let content = name.bytes().cycle().take(10_000).collect::<Vec<u8>>();
        let is_refusal = |why: &str| why.contains("ada has no space");
        match node.put_file(&name, &content[..], None).await {
            Ok(stored) if stored.shortfall.as_deref().is_some_and(is_refusal) => return n,
            Ok(_) => {}
            // An ephemeral node fails without a copy.
            Err(why) => {
                assert!(is_refusal(&why.to_string()), "{why}");
                return n;
            }
        }
    }
    10
}

#[tokio::test]
async fn one_member_takes_only_its_share_of_the_room_for_files_also_after_a_restart() {
    let folder = TempDir::new().unwrap();
    let node = |name: &str| on_loopback().name(name).data_dir(folder.path().join(name));
    let ada = node("ada").file_quota(100_000).found().join().await.unwrap();
    settle(std::slice::from_ref(&ada)).await;
    let ci = ephemeral(node("ci"), &ada).await;
    settle(&[ada.clone(), ci.clone()]).await;
    assert_eq!(fill(&ci, "first").await, 4);

    ada.close().await;
    let again = node("ada").file_quota(100_000).found().seed(ci.local_addr());
    let ada = again.join().await.unwrap();
    settle(&[ada.clone(), ci.clone()]).await;
    assert_eq!(fill(&ci, "second").await, 0);
    let bob = invited(node("bob").file_quota(30_000), &ada).await;
    settle(&[ada.clone(), bob.clone(), ci]).await;
    let stored = bob.put_file("of bob", &[1; 10_000][..], None).await.unwrap();
    assert_eq!(stored.shortfall, None);
    ada.put_file("of ada", &[2; 40_000][..], None).await.unwrap();
}

#[tokio::test]
async fn a_lasting_member_with_all_rights_may_use_the_whole_room_for_copies() {
    let folder = TempDir::new().unwrap();
    let node = |name: &str| on_loopback().name(name).data_dir(folder.path().join(name));
    let ada = node("ada").file_quota(100_000).found().join().await.unwrap();
    let bob = invited(node("bob"), &ada).await;
    settle(&[ada.clone(), bob.clone()]).await;
    assert_eq!(fill(&bob, "all").await, 9);
}

#[tokio::test(start_paused = true)]
async fn a_limited_agent_leaves_large_slots_for_the_others() {
    let node = on(&MemoryHub::new(), 1).small_room(true).join().await.unwrap();
    let (greedy, large) = (node.named("greedy").within_share(), [7; 5_000]);
    for n in 0..224 {
        greedy.set(format!("greedy/{n}"), large).await.unwrap();
    }
    let refused = greedy.set("one more", large).await;
    assert_eq!(refused, Err(WriteError::AgentShare { held: 224, slots: 256 }));
    greedy.set("greedy/0", [8; 5_000]).await.unwrap();
    greedy.set("small", "v").await.unwrap();
    node.named("other").set("other", large).await.unwrap();
    node.set("of the node", large).await.unwrap();
    for n in 0..20 {
        greedy.delete(format!("greedy/{n}")).await.unwrap();
    }
    sleep(2 * SECOND).await;
    greedy.set("one more", large).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_ordinary_agent_may_use_all_large_slots() {
    let node = on(&MemoryHub::new(), 1).small_room(true).join().await.unwrap();
    for n in 0..256 {
        node.named("only").set(format!("only/{n}"), [7; 5_000]).await.unwrap();
    }
}

/// Whether any file below `path` contains `text`.
fn has(path: &Path, text: &str) -> bool {
    let Ok(entries) = std::fs::read_dir(path) else {
        let bytes = std::fs::read(path).unwrap_or_default();
        // Not `windows`, which is slow without optimisation.
        return String::from_utf8_lossy(&bytes).contains(text);
    };
    entries.flatten().any(|entry| has(&entry.path(), text))
}

#[tokio::test]
async fn nothing_of_a_region_is_on_the_disk_or_in_the_backup_of_another() {
    let folder = TempDir::new().unwrap();
    let path = |name: &str| folder.path().join(name);
    let node = |name: &str| on_loopback().name(name).region(&name[..2]).data_dir(path(name));
    let us = node("us").always_on(true).found().join().await.unwrap();
    let (eu1, eu2) = (invited(node("eu1"), &us).await, invited(node("eu2"), &us).await);
    let all = [us.clone(), eu1.clone(), eu2.clone()];
    settle(&all).await;
    let (region, mut topics) = (eu1.region(), eu2.region().subscribe("t").await.unwrap());
    let mut of_us = us.region().subscribe("t").await.unwrap();
    // The records of others are compressed on disk, which leaves texts that repeat nothing.
    let secrets =
        ["Qz7Kx2Wv9J", "Bn4Yh8Tc3R", "Mf6Lp1Gd5S", "Xa0Ue7Hk2Z", "Vr9Cw3Ni8P", "Dy5Jo1Fb6E"];
    let [value, file, mail, topic, name, lone] = secrets;
    region.set("key", value).await.unwrap();
    let stored = region.put_file(name, file.as_bytes(), None).await.unwrap();
    assert!(!stored.file.holders.contains(&us.node_id()));
    region.publish("t", topic).await.unwrap();
    region.send("eu2", mail).await.unwrap();
    assert!(topics.next().in_time().await.is_some());
    eu2.until_unread().in_time().await.unwrap();
    eu1.set("marker", "FOR-EVERYBODY").await.unwrap();
    eventually(|| async { us.get("marker").await.unwrap().is_some() }).await;
    assert!(tokio::time::timeout(Duration::ZERO, of_us.next()).await.is_err());

    // Without a second holder in its region, a file has one copy.
    eu2.close().await;
    let alone = region.put_file("alone", lone.as_bytes(), None).await.unwrap();
    assert!(alone.shortfall.is_some());
    us.back_up(path("us").join("backup")).await.unwrap();
    eu1.close().await;
    us.close().await;
    assert!(has(&path("us"), "FOR-EVERYBODY"));
    for secret in secrets {
        assert!(!has(&path("us"), secret), "{secret}");
    }
    for secret in [value, file, mail] {
        assert!(has(&path("eu2"), secret), "{secret}");
    }
}
