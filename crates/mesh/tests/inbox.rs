//! Several readers of one inbox, and the names of agents as addresses.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use knhk_mesh::transport::memory::MemoryHub;
use knhk_mesh::{Agent, Consumer, FindError, MailState, Mesh, SendError};
use knhk_mesh_testkit::{InTime, agree, eventually, on, swarm};
use tempfile::TempDir;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);

async fn within_a_second(consumer: &mut Consumer) -> Option<String> {
    let message = consumer.next_within(SECOND).await.unwrap()?;
    Some(String::from_utf8(message.payload.to_vec()).unwrap())
}

#[tokio::test(start_paused = true)]
async fn each_message_is_lent_to_one_consumer_and_to_the_next_if_that_one_ends() {
    let node = on(&MemoryHub::new(), 1).name("ada").join().await.unwrap();
    let (mut first, mut second) = (node.consumer(2), node.consumer(1));
    for text in ["a", "b", "c", "d"] {
        node.send("ada", text).await.unwrap();
    }
    assert_eq!(within_a_second(&mut first).await.unwrap(), "a");
    let b = second.next().in_time().await.unwrap();
    assert_eq!(within_a_second(&mut first).await.unwrap(), "c");
    assert!(tokio::time::timeout(SECOND, second.next()).await.is_err(), "it has no room");
    drop(first);
    node.remove_message(b.id).await.unwrap();
    node.remove_message(b.id).await.unwrap();
    let mut third = node.consumer(10);
    for text in [Some("a"), Some("c"), Some("d"), None] {
        assert_eq!(within_a_second(&mut third).await.as_deref(), text);
    }
    let (waited, ()) = tokio::join!(within_a_second(&mut second), async { drop(third) });
    assert_eq!(waited.unwrap(), "a");
}

#[tokio::test(start_paused = true)]
async fn readers_that_give_up_waiting_or_end_lose_no_message() {
    let node = on(&MemoryHub::new(), 1).name("ada").join().await.unwrap();
    let mut readers = JoinSet::new();
    for number in 1..=20 {
        let mut inbox = node.inbox();
        readers.spawn(async move {
            let (mut got, end) = (Vec::new(), Instant::now() + number * SECOND / 10);
            while Instant::now() < end {
                let limit = Duration::from_millis(number.into());
                got.extend(tokio::time::timeout(limit, inbox.next()).await.map(Result::unwrap));
            }
            got
        });
    }
    for number in 0..300_u32 {
        node.send("ada", number.to_be_bytes()).await.unwrap();
        sleep(Duration::from_millis((number % 7).into())).await;
    }
    let mut got =
        Vec::from_iter(readers.join_all().await.concat().into_iter().map(|it| it.payload));
    got.sort();
    assert!(got.len() < 320, "only the last message of a reader can come again");
    got.dedup();
    assert_eq!(got, Vec::from_iter((0..300_u32).map(|number| number.to_be_bytes().to_vec())));
}

#[tokio::test(start_paused = true)]
async fn a_message_wakes_no_reader_of_another_agent_and_few_of_its_own() {
    let node = on(&MemoryHub::new(), 1).name("ada").join().await.unwrap();
    let polls = Arc::new(AtomicUsize::new(0));
    let mut waiting = JoinSet::new();
    for number in 0..1_000 {
        let agent = node.named(&if number < 500 { format!("a{number}") } else { "eve".into() });
        let polls = Arc::clone(&polls);
        waiting.spawn(async move {
            let mut inbox = agent.inbox();
            let mut wait = pin!(async {
                if number < 250 { agent.until_unread().await } else { inbox.next().await.map(drop) }
            });
            let counted = std::future::poll_fn(|context| {
                polls.fetch_add(1, Ordering::Relaxed);
                wait.as_mut().poll(context)
            });
            counted.await.unwrap();
            std::future::pending::<()>().await;
        });
    }
    sleep(SECOND).await;
    polls.store(0, Ordering::Relaxed);
    for address in ["a7@ada", "a300@ada", "eve@ada"] {
        node.send(address, "").await.unwrap();
    }
    sleep(SECOND).await;
    assert!((3..20).contains(&polls.load(Ordering::Relaxed)), "{polls:?}");
}

#[tokio::test]
async fn a_removal_out_of_order_is_told_to_the_sender_and_survives_a_restart() {
    let (hub, folder) = (MemoryHub::new(), TempDir::new().unwrap());
    let ada = on(&hub, 1).name("ada").join().await.unwrap();
    let start = |n| on(&hub, n).name("bob").data_dir(folder.path()).seed(ada.local_addr()).join();
    let bob = start(2).await.unwrap();
    eventually(|| async { ada.find_node("bob").await.is_ok() }).await;
    for text in ["a", "b", "c"] {
        ada.send("bob", text).await.unwrap();
    }
    eventually(|| async { bob.unread().await.unwrap().0.len() == 3 }).await;
    let b = bob.unread().await.unwrap().0[1].id;
    bob.named("eve").remove_message(b).await.unwrap();
    assert_eq!(bob.unread().await.unwrap().0.len(), 3, "it is not for eve");
    bob.remove_message(b).await.unwrap();
    eventually(|| async {
        let states = ada.sent().await.unwrap().into_iter().map(|sent| sent.state);
        states.eq([MailState::Delivered, MailState::Read, MailState::Delivered])
    })
    .await;
    bob.close().await;
    let bob = start(3).await.unwrap();
    bob.remove_message(b).await.unwrap();
    let left = bob.unread().await.unwrap().0.into_iter().map(|message| message.payload);
    assert!(left.eq(["a", "c"]));
}

async fn means(node: &Mesh, address: &str, at: &Mesh, agent: &str) {
    let found = node.resolve(address).await.unwrap();
    assert_eq!((found.node, &*found.agent), (at.node_id(), agent), "{address}");
}

#[tokio::test(start_paused = true)]
async fn a_name_means_a_node_or_else_the_one_agent_that_has_it() {
    let hub = MemoryHub::new();
    let ada = on(&hub, 1).name("ada").join().await.unwrap();
    let join = |n, name: &str| on(&hub, n).name(name).seed(ada.local_addr()).join();
    let (bob, cy) = (join(2, "bob").await.unwrap(), join(3, "cy").await.unwrap());
    sleep(10 * SECOND).await;
    let attach = |node: &Mesh, name: &str| node.attach(Agent::new(name, &[])).unwrap();
    let unknown = FindError::UnknownAddress("eve".into());
    assert_eq!(ada.send("eve", "").await, Err(SendError::Node(unknown)));

    let (eve, _namesake) = (attach(&bob, "eve"), attach(&cy, "cy"));
    means(&ada, "eve", &bob, "eve").await;
    means(&ada, "cy", &cy, "").await;
    ada.send("eve", "hello").await.unwrap();
    assert_eq!(eve.inbox().next().in_time().await.unwrap().payload, "hello");
    let _reader = cy.named("reader").inbox();
    means(&ada, "reader", &cy, "reader").await;

    let second = attach(&cy, "eve");
    sleep(SECOND / 2).await;
    let addresses = vec!["eve@bob".into(), "eve@cy".into()];
    let ambiguous = FindError::AmbiguousAgent { text: "eve".into(), addresses };
    for node in [&ada, &bob] {
        assert_eq!(node.resolve("eve").await, Err(SendError::Node(ambiguous.clone())));
    }
    drop(eve);
    sleep(SECOND / 2).await;
    means(&ada, "eve", &cy, "eve").await;
    cy.close().await;
    sleep(2 * SECOND).await;
    means(&ada, "eve", &second, "eve").await;
}

#[tokio::test(start_paused = true)]
async fn an_agent_among_thousands_is_found_and_its_node_is_not_asked_each_time() {
    let nodes = swarm(&MemoryHub::new(), 2).await;
    let attach = |number| nodes[1].attach(Agent::new(format!("a{number}"), &[])).unwrap();
    let _agents = Vec::from_iter((0..2_000).map(attach));
    sleep(SECOND).await;
    agree(&nodes).await;
    means(&nodes[0], "a1999", &nodes[1], "a1999").await;
    let sent = async || nodes[0].links().await.unwrap()[0].traffic;
    let before = sent().await;
    for _ in 0..100 {
        means(&nodes[0], "a1999", &nodes[1], "a1999").await;
    }
    assert_eq!(sent().await, before);
}
