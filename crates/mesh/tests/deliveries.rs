//! A message is delivered once, and one that is handed out again and again is reported.

use std::time::Duration;

use knhk_mesh::transport::memory::MemoryHub;
use knhk_mesh::{MailId, Mesh, Problem, Stopped, WriteError};
use knhk_mesh_testkit::{InTime, eventually, on, problem_names};

const SECOND: Duration = Duration::from_secs(1);

async fn ada_and_bob() -> (Mesh, Mesh) {
    let hub = MemoryHub::new();
    let ada = on(&hub, 1).name("ada").join().await.unwrap();
    let bob = on(&hub, 2).name("bob").seed(ada.local_addr()).join().await.unwrap();
    eventually(|| async { ada.find_node("bob").await.is_ok() }).await;
    (ada, bob)
}

/// A reader gets the next message, and ends without removing it.
async fn fail_once(reader: &Mesh) -> MailId {
    reader.inbox().next().in_time().await.unwrap().id
}

#[tokio::test(start_paused = true)]
async fn a_message_at_which_two_readers_fail_is_a_problem_until_it_is_removed() {
    let (ada, bob) = ada_and_bob().await;
    for (address, agent, reader, command) in [
        ("bob", "", "this node", "`knhk-mesh inbox --keep`"),
        ("eve@bob", "eve", "eve", "`knhk-mesh inbox --as eve --keep`"),
    ] {
        ada.send(address, "poison").await.unwrap();
        let id = fail_once(&bob.named(agent)).await;
        assert_eq!(problem_names(&bob).await, [""; 0], "a reader may just have restarted");

        fail_once(&bob.named(agent)).await;
        let [problem]: [Problem; 1] = bob.health().await.unwrap().problems.try_into().unwrap();
        assert_eq!((problem.name(), problem.subject()), ("redelivered", agent));
        let text = problem.to_string();
        assert!(text.contains(&format!("{id} for {reader} was handed out 2 times")), "{text}");
        assert!(text.contains(command), "{text}");

        bob.named(agent).remove_message(id).await.unwrap();
        assert_eq!(problem_names(&bob).await, [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_to_a_resolved_address_is_delivered_once_under_its_key() {
    let (ada, bob) = ada_and_bob().await;
    let address = ada.resolve("eve@bob").await.unwrap();
    let once = ada.once("key");

    let id = once.send_to(&address, "hello").await.unwrap();
    assert_eq!(once.send_to(&address, "hello").await, Ok(id));
    assert_eq!(once.send_to(&address, "other").await, Err(WriteError::KeyReused.into()));

    let mut eve = bob.named("eve").consumer(2);
    assert_eq!(eve.next().in_time().await.unwrap().payload, "hello");
    assert_eq!(eve.next_within(SECOND).await, Ok(None));

    bob.close().await;
    assert_eq!(eve.next().await, Err(Stopped));
}
