//! Writes under an idempotency key, and writes with a condition.

use knhk_mesh::transport::memory::MemoryHub;
use knhk_mesh::{BatchError, Condition, Mesh, SendError, Update, UpdateError, WriteError};
use knhk_mesh_testkit::{InTime, eventually, on};
use tempfile::TempDir;
use tokio::task::JoinSet;

fn set(value: &'static str) -> Update {
    Update::Set { value: value.into(), ttl: None }
}

/// Makes one write of each kind, and returns their answers.
async fn write_all(node: &Mesh) -> String {
    let answers = (
        node.once("a").incr("n", 1).await.unwrap(),
        node.once("b").update("k", set("first")).await.unwrap(),
        node.once("c").update("team", Update::Remove("ada".into())).await.unwrap(),
        node.once("d").delete_if("old", Condition::default()).await.unwrap(),
        node.once("e").delete("large").await.unwrap(),
        node.once("f").set_many([("x", "1"), ("y", "2")], None).await.unwrap(),
        node.once("g").send(node.name(), "hello").await.unwrap(),
        node.once("h").update_if("new", set("v"), Condition::default().absent()).await.unwrap(),
    );
    format!("{answers:?}")
}

#[tokio::test]
async fn a_repetition_gets_the_same_answer_and_changes_nothing_also_after_a_restart() {
    let (hub, folder) = (MemoryHub::new(), TempDir::new().unwrap());
    let start = |random| on(&hub, random).data_dir(folder.path()).join();
    let node = start(1).await.unwrap();
    node.add("team", "ada").await.unwrap();
    node.set("old", "v").await.unwrap();
    for member in 0..300 {
        node.add("large", member.to_string()).await.unwrap();
    }
    let first = write_all(&node).await;
    assert!(node.members("large").await.unwrap().is_empty());
    node.set_many([("k", "later"), ("old", "later"), ("y", "later")], None).await.unwrap();
    node.add("team", "ada").await.unwrap();
    node.add("large", "later").await.unwrap();
    let before = node.list("").await.unwrap();
    assert_eq!(write_all(&node).await, first);
    node.close().await;

    let node = start(2).await.unwrap();
    assert_eq!(write_all(&node).await, first);
    assert_eq!(node.list("").await.unwrap(), before);
    node.send(node.name(), "last").await.unwrap();
    let mut inbox = node.inbox();
    assert_eq!(inbox.next().in_time().await.unwrap().payload, "hello");
    assert_eq!(inbox.next().in_time().await.unwrap().payload, "last");
}

#[tokio::test]
async fn repetitions_wait_for_a_write_that_still_runs_although_its_caller_has_gone() {
    let folder = TempDir::new().unwrap();
    let node = on(&MemoryHub::new(), 1).data_dir(folder.path()).join().await.unwrap();
    let once = node.once("key");
    tokio::select! {
        biased;
        _ = once.incr("n", 1) => panic!("the node's task has not run yet"),
        () = std::future::ready(()) => {}
    }
    let repeat = |once: Mesh| async move { once.incr("n", 1).await.unwrap() };
    let receipts = JoinSet::from_iter((0..20).map(|_| repeat(once.clone()))).join_all().await;
    assert!(receipts.iter().all(|receipt| *receipt == receipts[0]));
    assert_eq!(node.counter("n").await.unwrap(), Some(1));
}

#[tokio::test(start_paused = true)]
async fn a_key_belongs_to_one_request_and_only_if_that_succeeded() {
    let node = on(&MemoryHub::new(), 1).join().await.unwrap();
    let once = node.once("key");
    let deleted = once.delete_if("n", Condition::default()).await;
    assert!(matches!(deleted, Err(UpdateError::NoValue(_))));
    assert!(matches!(once.send("nobody", "hi").await, Err(SendError::Node(_))));
    assert!(matches!(once.set("n", [0; 70_000]).await, Err(WriteError::TooLarge { .. })));
    once.incr("n", 1).await.unwrap();
    let reused = Err(WriteError::KeyReused);
    assert_eq!(once.incr("n", 2).await, reused);
    assert_eq!(once.incr("m", 1).await, reused);
    assert_eq!(once.region().incr("n", 1).await, reused);
    assert_eq!(once.named("ada").incr("n", 1).await, reused);
    assert_eq!(once.publish("n", "").await, reused);
    let many = once.set_many([("a", "1"), ("b", "2")], None).await;
    assert!(matches!(many, Err(BatchError::Entry { written, .. }) if written.is_empty()));
    assert_eq!(node.list("").await.unwrap().len(), 1);
    assert_eq!(node.counter("n").await.unwrap(), Some(1));
}

#[tokio::test(start_paused = true)]
async fn a_message_is_published_once_and_mail_is_answered_when_its_receiver_has_left() {
    let hub = MemoryHub::new();
    let ada = on(&hub, 1).join().await.unwrap();
    let bob = on(&hub, 2).name("bob").seed(ada.local_addr()).join().await.unwrap();
    let mut messages = ada.subscribe("t").await.unwrap();
    for key in ["one", "one", "two"] {
        ada.once(key).publish("t", key).await.unwrap();
    }
    for wanted in ["one", "two"] {
        assert_eq!(messages.next().in_time().await.unwrap().unwrap().payload, wanted);
    }
    eventually(|| async { ada.find_node("bob").await.is_ok() }).await;
    let id = ada.once("mail").send("bob", "hello").await.unwrap();
    bob.leave().await;
    eventually(|| async { ada.send("bob", "there?").await.is_err() }).await;
    assert_eq!(ada.once("mail").send("bob", "hello").await, Ok(id));
}

#[tokio::test]
async fn of_many_writes_under_one_condition_only_one_is_made() {
    let folder = TempDir::new().unwrap();
    let hub = MemoryHub::new();
    for builder in [on(&hub, 1), on(&hub, 2).data_dir(folder.path())] {
        let node = builder.join().await.unwrap();
        let mut condition = Condition::default().absent();
        for round in 1..=5 {
            let write = |(node, condition): (Mesh, Condition)| async move {
                node.update_if("n", Update::Increment(1), condition).await
            };
            let all = (0..20).map(|_| write((node.clone(), condition.clone())));
            let results = JoinSet::from_iter(all).join_all().await;
            let is_unmet = |result: &&_| matches!(result, Err(UpdateError::Unmet { .. }));
            assert_eq!(results.iter().filter(is_unmet).count(), 19);
            assert_eq!(node.counter("n").await.unwrap(), Some(round));
            let version = node.shown("n").await.unwrap().unwrap().version();
            condition = Condition::default().one_of([version]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_tells_apart_all_kinds_of_update_and_their_values() {
    let node = on(&MemoryHub::new(), 1).join().await.unwrap();
    let mut updates = Vec::new();
    for number in [1_i64, 2] {
        let bytes = || number.to_le_bytes().to_vec().into();
        updates.extend([Update::Put(bytes()), Update::Add(bytes())]);
        updates.extend([Update::Increment(number), Update::Max(number), Update::Min(number)]);
    }

    for (at, update) in updates.iter().enumerate() {
        let name = format!("k{at}");
        let once = node.once(&name);
        let first = once.update(&name, update.clone()).await.unwrap();
        assert_eq!(once.update(&name, update.clone()).await, Ok(first));

        for other in updates.iter().filter(|other| *other != update) {
            let reused = once.update(&name, other.clone()).await;
            assert_eq!(reused, Err(WriteError::KeyReused.into()), "{other:?} after {update:?}");
        }
    }
}
