//! Messages and questions whose readers end without finishing them.

use std::time::Duration;

use knhk_mesh::transport::memory::MemoryHub;
use knhk_mesh::{Agent, AskError, Consumer, DirectMessage, Mesh, Unanswerable};
use knhk_mesh_testkit::{InTime, agree, await_members, on};
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);

/// Two nodes. The second one has these messages of the first one in its inbox.
async fn pair_with(messages: &[&str]) -> (Mesh, Mesh) {
    let hub = MemoryHub::new();
    let ada = on(&hub, 1).name("ada").join().await.unwrap();
    let bob = on(&hub, 2).name("bob").seed(ada.local_addr()).join().await.unwrap();
    await_members(&ada, 2).await;
    agree(&[ada.clone(), bob.clone()]).await;

    for text in messages {
        ada.send("bob", text).await.unwrap();
    }
    sleep(SECOND).await;
    (ada, bob)
}

fn consumer(node: &Mesh, max_deliveries: u32) -> Consumer {
    let mut consumer = node.consumer(10);
    consumer.set_max_deliveries(max_deliveries);
    consumer
}

async fn expect(consumer: &mut Consumer, text: &str) -> DirectMessage {
    let message = timeout(SECOND, consumer.next()).await.expect(text).unwrap();
    assert_eq!(message.payload, text);
    message
}

async fn gets_nothing(consumer: &mut Consumer) -> bool {
    timeout(SECOND, consumer.next()).await.is_err()
}

async fn unread(node: &Mesh) -> Vec<String> {
    let (messages, _) = node.unread().await.unwrap();
    messages.iter().map(|it| String::from_utf8(it.payload.to_vec()).unwrap()).collect()
}

#[tokio::test(start_paused = true)]
async fn a_message_that_fails_too_often_returns_to_its_sender_and_the_next_one_is_read() {
    let (ada, bob) = pair_with(&["poison", "fine"]).await;
    for delivery in 1..=2 {
        let mut inbox = bob.inbox().max_deliveries(2);
        let message = inbox.next().in_time().await.unwrap();
        assert_eq!((&message.payload[..], bob.deliveries(message.id)), (&b"poison"[..], delivery));
    }

    expect(&mut consumer(&bob, 2), "fine").await;
    let notice = ada.inbox().next().in_time().await.unwrap();
    let text = String::from_utf8_lossy(&notice.payload);
    assert!(text.ends_with("bob, which did not finish it in 2 deliveries: poison"), "{text}");

    assert_eq!(unread(&bob).await, ["fine"]);
    expect(&mut bob.consumer(1), "fine").await;
}

#[tokio::test(start_paused = true)]
async fn a_notice_that_fails_is_skipped_and_stays_for_a_reader_without_a_limit() {
    let (ada, bob) = pair_with(&["poison"]).await;
    expect(&mut consumer(&bob, 1), "poison").await;
    assert!(gets_nothing(&mut consumer(&bob, 1)).await);

    let notice = consumer(&ada, 1).next().in_time().await.unwrap();
    bob.send("ada", "later").await.unwrap();
    let mut skipping = consumer(&ada, 1);
    expect(&mut skipping, "later").await;
    assert!(gets_nothing(&mut skipping).await);

    assert_eq!(unread(&bob).await, [""; 0], "a notice does not return");
    assert_eq!(ada.consumer(1).next().in_time().await.unwrap().id, notice.id);
}

#[tokio::test(start_paused = true)]
async fn the_last_delivery_is_made_alone_so_that_only_the_message_at_fault_returns() {
    let (ada, bob) = pair_with(&["fine", "poison"]).await;
    for _ in 0..2 {
        let mut crashing = consumer(&bob, 3);
        expect(&mut crashing, "fine").await;
        expect(&mut crashing, "poison").await;
    }
    ada.send("bob", "new").await.unwrap();

    let (mut first, mut second) = (consumer(&bob, 3), consumer(&bob, 3));
    let fine = expect(&mut first, "fine").await;
    assert!(gets_nothing(&mut first).await && gets_nothing(&mut second).await);

    let (_, removed) = tokio::join!(expect(&mut second, "poison"), bob.remove_message(fine.id));
    removed.unwrap();
    assert!(gets_nothing(&mut first).await);

    drop(second);
    expect(&mut first, "new").await;
    sleep(SECOND).await;
    let [notice] = &unread(&ada).await[..] else { panic!("not one notice") };
    assert!(notice.ends_with("in 3 deliveries: poison"), "{notice}");
}

#[tokio::test(start_paused = true)]
async fn a_program_that_closes_its_readers_one_after_another_fails_a_message_once() {
    let (ada, bob) = pair_with(&["fine"]).await;
    let mut readers = Vec::from_iter((0..4).map(|_| consumer(&bob, 3)));
    let fine = expect(&mut readers[0], "fine").await;

    // The node goes on serving each reader until it learns of its end.
    for mut reader in readers {
        assert!(timeout(SECOND / 10, reader.next()).await.is_err());
    }
    assert_eq!(bob.deliveries(fine.id), 1);

    let mut restarted = consumer(&bob, 3);
    let at_once = timeout(SECOND / 10, restarted.next()).await;
    assert_eq!(at_once.unwrap().unwrap().id, fine.id);
    assert_eq!(unread(&ada).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_question_that_fails_too_often_fails_at_its_asker() {
    let (ada, bob) = pair_with(&[]).await;
    let eve = bob.attach(Agent::new("eve", &[])).unwrap();
    let reading = async {
        sleep(SECOND).await;
        for _ in 0..2 {
            expect(&mut consumer(&eve, 2), "why?").await;
        }
        assert!(gets_nothing(&mut consumer(&eve, 2)).await);
    };

    let (answer, ()) = tokio::join!(ada.ask("eve@bob", "why?", HOUR), reading);
    let Err(AskError::Unanswerable { cause, .. }) = answer else { panic!("{answer:?}") };
    assert_eq!((cause, cause.name()), (Unanswerable::Failed, "failed"));
    assert_eq!(unread(&eve).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_message_that_is_taken_over_stays_lent_and_the_others_count_as_not_delivered() {
    let (_ada, bob) = pair_with(&["kept", "left"]).await;
    let mut former = consumer(&bob, 1);
    let kept = expect(&mut former, "kept").await;
    let left = expect(&mut former, "left").await;

    let mut keeper = bob.consumer(1);
    keeper.take_over(kept.id);
    drop(former);
    assert_eq!((bob.deliveries(kept.id), bob.deliveries(left.id)), (1, 0));
    assert!(gets_nothing(&mut keeper).await, "it is at its limit");

    let mut other = bob.consumer(10);
    expect(&mut other, "left").await;
    assert!(gets_nothing(&mut other).await);

    drop(keeper);
    expect(&mut other, "kept").await;
    assert_eq!(bob.deliveries(kept.id), 2);
}

#[tokio::test(start_paused = true)]
async fn a_reader_that_names_its_last_message_gets_no_more_and_fails_none() {
    let (_ada, bob) = pair_with(&["last", "fetched", "waiting"]).await;
    let mut ending = consumer(&bob, 1);
    let last = expect(&mut ending, "last").await;
    expect(&mut ending, "fetched").await;

    bob.note_last_message(last.id);
    bob.remove_message(last.id).await.unwrap();
    assert!(gets_nothing(&mut ending).await);
    drop(ending);

    let mut next = consumer(&bob, 1);
    for text in ["fetched", "waiting"] {
        let message = expect(&mut next, text).await;
        assert_eq!(bob.deliveries(message.id), 1);
    }
}
