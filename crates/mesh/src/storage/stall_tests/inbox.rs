//! Questions and removals while the disk stalls.

use tokio::task::JoinSet;

use super::*;

const MINUTE: Duration = Duration::from_secs(60);

async fn until_unread(node: &Mesh, count: usize) -> Vec<crate::DirectMessage> {
    loop {
        match node.unread().await.unwrap() {
            (page, 0) if page.len() == count => return page,
            _ => tokio::time::sleep(Duration::from_millis(1)).await,
        }
    }
}

#[tokio::test]
async fn a_question_overtakes_a_message_that_is_written_and_removing_up_to_it_loses_nothing() {
    let (disk, folder) = (FakeDisk::default(), TempDir::new().unwrap());
    let node = node_on(&disk, &folder).await;
    node.set("ready", "").await.unwrap();
    let mut inbox = node.inbox();
    disk.with(|disk| disk.stalled = true);
    let sender = node.clone();
    let sending = tokio::spawn(async move { sender.send(sender.name(), "slow").await });
    while node.sent().await.unwrap().is_empty() {}
    let answering = async {
        let question = inbox.next().await.unwrap();
        node.reply(question.id, "yes").await.unwrap();
        question.id
    };
    let (answer, question) = tokio::join!(node.ask(node.name(), "quick?", MINUTE), answering);
    assert_eq!(answer.unwrap().payload, "yes");

    disk.with(|disk| disk.stalled = false);
    sending.await.unwrap().unwrap();
    until_unread(&node, 1).await;
    node.remove_read(question).await.unwrap();
    let message = inbox.next().await.unwrap();
    assert!(message.payload == "slow" && message.id > question);
}

#[tokio::test]
async fn removals_share_a_commit_and_none_is_acknowledged_before_it() {
    let (disk, folder) = (FakeDisk::default(), TempDir::new().unwrap());
    let node = node_on(&disk, &folder).await;
    for _ in 0..100 {
        node.send(node.name(), "").await.unwrap();
    }
    let messages = until_unread(&node, 100).await;
    disk.with(|disk| (disk.stalled, disk.syncs) = (true, 0));
    // Each is removed twice, as by a client that repeats its request.
    let mut removals = JoinSet::from_iter(messages.iter().chain(&messages).map(|message| {
        let (node, id) = (node.clone(), message.id);
        async move { node.remove_message(id).await }
    }));
    until_unread(&node, 0).await;
    for _ in 0..200 {
        node.status().await.unwrap();
    }
    assert!(removals.try_join_next().is_none());
    disk.with(|disk| disk.stalled = false);
    assert!(removals.join_all().await.iter().all(Result::is_ok));
    assert!(disk.with(|disk| disk.syncs) <= 10);
}
