//! Direct messages between nodes with data folders.

use knhk_mesh_testkit::{InTime, eventually, on};
use tempfile::TempDir;

use knhk_mesh::transport::memory::MemoryHub;
use knhk_mesh::{Inbox, MailState, Mesh, SendError, WriteError};

async fn next(inbox: &mut Inbox) -> String {
    String::from_utf8(inbox.next().in_time().await.unwrap().payload.to_vec()).unwrap()
}

async fn states(node: &Mesh) -> Vec<MailState> {
    node.sent().await.unwrap().iter().map(|sent| sent.state).collect()
}

#[tokio::test]
async fn messages_survive_restarts_of_both_ends_and_one_that_was_not_finished_comes_again() {
    let hub = MemoryHub::new();
    let folders = [TempDir::new().unwrap(), TempDir::new().unwrap()];
    let ada = on(&hub, 1).name("ada").data_dir(folders[0].path()).join().await.unwrap();
    let seed = ada.local_addr();
    let start_bob =
        |random| on(&hub, random).name("bob").data_dir(folders[1].path()).seed(seed).join();
    let bob = start_bob(2).await.unwrap();
    eventually(|| async { ada.find_node("bob").await.is_ok() }).await;
    bob.close().await;
    ada.send("bob", "one").await.unwrap();
    ada.named("adam").send("eve@bob", "two").await.unwrap();
    ada.close().await;
    let ada = on(&hub, 3).name("ada").data_dir(folders[0].path()).join().await.unwrap();
    ada.send("bob", "three").await.unwrap();
    assert_eq!(states(&ada).await, [MailState::Queued; 3]);
    let seed = ada.local_addr();
    let start_bob =
        |random| on(&hub, random).name("bob").data_dir(folders[1].path()).seed(seed).join();
    let bob = start_bob(4).await.unwrap();
    let mut inbox = bob.inbox();
    assert_eq!([next(&mut inbox).await, next(&mut inbox).await], ["one", "three"]);
    eventually(|| async {
        states(&ada).await == [MailState::Read, MailState::Delivered, MailState::Delivered]
    })
    .await;
    bob.close().await;
    let bob = start_bob(5).await.unwrap();
    let mut of_eve = bob.named("eve").inbox();
    let again = of_eve.next().in_time().await.unwrap();
    assert_eq!((&again.payload[..], again.sender), (&b"two"[..], ada.node_id()));
    assert_eq!((&*again.sender_agent, &*again.agent), ("adam", "eve"));
    bob.named("eve").remove_read(again.id).await.unwrap();
    assert_eq!(next(&mut bob.inbox()).await, "three");
    bob.close().await;
    assert!(of_eve.next().in_time().await.is_err(), "the node stopped");
    ada.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_message_that_cannot_be_sent_is_refused_with_the_reason() {
    let node = on(&MemoryHub::new(), 1).name("ada").join().await.unwrap();
    let long = vec![0; 64_001];
    let too_long = node.send("ada", long).await.unwrap_err();
    assert!(matches!(too_long, SendError::Write(WriteError::TooLarge { .. })));
    assert!(matches!(node.send("@ada", "").await, Err(SendError::AgentName(_))));
    assert!(matches!(node.named("a b").send("ada", "").await, Err(SendError::AgentName(_))));
    assert!(matches!(node.send("bob", "").await, Err(SendError::Node(_))));
    let unread = node.until_unread();
    node.close().await;
    assert!(unread.await.is_err());
    assert_eq!(node.send("ada", "").await.unwrap_err().to_string(), "the node stopped");
}
