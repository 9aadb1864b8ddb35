//! Questions, and streams that share an inbox.

use knhk_mesh::Agent;
use knhk_mesh_gateway::operations::{
    Answer, Ask, BorrowLetters, GetAgent, GetInbox, RemoveRead, SendMail,
};
use knhk_mesh_gateway::{Client, Code, Data, EventStream, Lent, Letter};
use knhk_mesh_testkit::{InTime, eventually};

use crate::Node;

async fn next(stream: &mut EventStream<Lent>) -> Option<Letter> {
    match stream.next().in_time().await.unwrap().parse().unwrap() {
        Lent::Letter(letter) => Some(*letter),
        _ => None,
    }
}

fn text(text: &str) -> Data {
    Data::Text(text.into())
}

async fn of_eve(node: &Node) -> Client {
    node.long_client().await.as_agent(Some("eve"))
}

#[tokio::test]
async fn a_client_that_removes_up_to_an_id_sees_a_question_once_and_can_answer_it() {
    let node = Node::start().await;
    let (mut adam, mut eve) = (node.client().await.as_agent(Some("adam")), of_eve(&node).await);
    let nobody = adam.call(Ask::new("eve@node", "")).await.unwrap_err();
    assert_eq!(
        (nobody.kind(), &nobody.details["cause"]),
        (Code::Unanswerable, &"no_reader".into())
    );
    assert_eq!(adam.call(Ask::new("eve", "")).await.unwrap_err().kind(), Code::NotFound);

    let _attached = node.mesh.attach(Agent::new("eve", &[])).unwrap();
    assert_eq!(adam.call(GetAgent::new("eve")).await.unwrap().address, "eve@node");
    let answering = async {
        let question = eve.call(GetInbox::new().wait(true)).await.unwrap().messages.remove(0);
        assert_eq!(question.answer_by_ms, Some(question.at_ms + 30_000));
        let id = question.id;
        eve.call(RemoveRead::new(&id)).await.unwrap();
        assert!(eve.call(GetInbox::new()).await.unwrap().messages.is_empty());
        eve.call(Answer::new(&id, "because")).await.unwrap();
        assert_eq!(eve.call(Answer::new(&id, "")).await.unwrap_err().kind(), Code::Conflict);
    };
    let (answer, ()) = tokio::join!(adam.call(Ask::new("eve", "why?")), answering);
    let answer = answer.unwrap();
    assert_eq!((answer.message, answer.sender_agent), (text("because"), Some("eve".into())));
    let late = adam.call(Ask::new("eve", "").timeout_ms(1)).await.unwrap_err();
    assert_eq!(late.kind(), Code::Timeout);
}

#[tokio::test]
async fn a_question_is_withdrawn_when_its_client_goes() {
    let node = Node::start().await;
    let mut stream = of_eve(&node).await.stream(BorrowLetters::new().once(true)).await.unwrap();
    let mut adam = node.client().await;
    let asking =
        tokio::spawn(async move { adam.call(Ask::new("eve", "").timeout_ms(1 << 30)).await });
    let id = next(&mut stream).await.unwrap().id;
    asking.abort();
    eventually(|| async { node.mesh.unread_by_agent().await.unwrap().is_empty() }).await;
    let late = of_eve(&node).await.call(Answer::new(&id, "")).await.unwrap_err();
    assert_eq!(late.kind(), Code::TooLate);
    of_eve(&node).await.call(RemoveRead::new(id).only(true)).await.unwrap();
    assert!(
        stream.next().in_time().await.is_err(),
        "the stream ends when its one letter is removed"
    );
}

#[tokio::test]
async fn streams_get_different_letters_and_what_one_has_not_removed_goes_to_the_next() {
    let node = Node::start().await;
    let mut eve = of_eve(&node).await;
    let over_http = node.client().await.as_agent(Some("eve"));
    let mut first = over_http.stream(BorrowLetters::new()).await.unwrap();
    let sent = eve.call(SendMail::new("eve", "a")).await.unwrap();
    assert_eq!(sent.address.as_deref(), Some("eve@node"));
    assert_eq!(next(&mut first).await.unwrap().message, text("a"));
    let mut second = of_eve(&node).await.stream(BorrowLetters::new()).await.unwrap();
    eve.call(SendMail::new("eve", "b")).await.unwrap();
    let b = next(&mut second).await.unwrap();
    assert_eq!(b.message, text("b"));

    let mut idle = of_eve(&node).await.stream(BorrowLetters::new().idle_ms(0)).await.unwrap();
    assert!(next(&mut idle).await.is_none() && idle.next().in_time().await.is_err());
    for _ in 0..2 {
        eve.call(RemoveRead::new(&b.id).only(true)).await.unwrap();
    }
    drop(first);
    assert_eq!(next(&mut second).await.unwrap().message, text("a"));
    let wrong = eve.stream(BorrowLetters::new().limit(0)).await.unwrap_err();
    assert_eq!(wrong.kind(), Code::Usage);
}

#[tokio::test]
async fn a_question_or_an_answer_that_is_too_large_is_refused_and_the_asker_still_waits() {
    let node = Node::start().await;
    let (mut adam, mut eve) = (node.client().await, of_eve(&node).await);
    let mut stream = of_eve(&node).await.stream(BorrowLetters::new()).await.unwrap();
    let large = vec![0; 100_000];
    let refused = adam.call(Ask::new("eve", large.clone())).await.unwrap_err();
    assert_eq!(refused.kind(), Code::TooLarge);

    let answering = async {
        let question = next(&mut stream).await.unwrap();
        assert_eq!(question.message, text("why?"));
        let refused = eve.call(Answer::new(&question.id, large)).await.unwrap_err();
        assert_eq!(refused.kind(), Code::TooLarge);
        eve.call(Answer::new(&question.id, "in short")).await.unwrap();
    };
    let (answer, ()) = tokio::join!(adam.call(Ask::new("eve", "why?")), answering);
    assert_eq!(answer.unwrap().message, text("in short"));
}
