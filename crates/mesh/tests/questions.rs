//! Questions and answers, in virtual time.

use std::time::Duration;

use knhk_mesh::config::Config;
use knhk_mesh::transport::memory::MemoryHub;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Agent, AgentState, AskError, DirectMessage, Mesh, MeshBuilder};
use knhk_mesh::{ReplyError, Unanswerable};
use knhk_mesh_testkit::{InTime, on, over, sized};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);

type Asking = JoinHandle<Result<DirectMessage, AskError>>;

async fn pair_of(node: impl Fn(u64) -> MeshBuilder) -> (Mesh, Mesh) {
    let ada = node(1).name("ada").join().await.unwrap();
    let bob = node(2).name("bob").seed(ada.local_addr()).join().await.unwrap();
    sleep(5 * SECOND).await;
    (ada, bob)
}

async fn pair() -> (Mesh, Mesh) {
    let hub = MemoryHub::new();
    pair_of(|random| on(&hub, random)).await
}

fn ask(node: &Mesh, address: &'static str, within: Duration) -> Asking {
    let node = node.clone();
    tokio::spawn(async move { node.ask(address, "why?", within).await })
}

/// Checks that the question fails for `cause` within `time`.
async fn fails(asking: Asking, cause: Unanswerable, time: Duration) {
    match tokio::time::timeout(time, asking).await.map(Result::unwrap) {
        Ok(Err(AskError::Unanswerable { cause: found, .. })) if found == cause => {}
        other => panic!("{other:?} instead of {cause:?}"),
    }
}

async fn unread(node: &Mesh) -> usize {
    sleep(SECOND / 10).await;
    node.unread_by_agent().await.unwrap().values().sum()
}

#[tokio::test(start_paused = true)]
async fn only_the_answer_of_the_asked_agent_ends_the_wait() {
    let (ada, bob) = pair().await;
    let (adam, eve) = (ada.named("adam"), bob.attach(Agent::new("eve", &[])).unwrap());
    adam.send("eve@bob", "first").await.unwrap();
    sleep(SECOND).await;
    let asking = ask(&adam, "eve", HOUR);
    eve.send("adam@ada", "no answer").await.unwrap();
    sleep(HOUR / 6).await;

    let mut inbox = eve.inbox();
    let (first, question) =
        (inbox.next().in_time().await.unwrap(), inbox.next().in_time().await.unwrap());
    assert_eq!((&*question.sender_agent, &question.payload[..]), ("adam", &b"why?"[..]));
    assert_eq!(eve.answer_by(question.id).unwrap().0, question.time.0 + 3_600_000);
    assert_eq!(eve.answer_by(first.id), None);
    assert_eq!(eve.reply(first.id, "").await, Err(ReplyError::Unknown(first.id)));
    assert_eq!(bob.reply(question.id, "").await, Err(ReplyError::Unknown(question.id)));
    assert!(matches!(eve.reply(question.id, [0; 64_001]).await, Err(ReplyError::TooLarge { .. })));
    eve.remove_read(question.id).await.unwrap();
    assert!(unread(&bob).await == 0 && !asking.is_finished());

    eve.reply(question.id, "because").await.unwrap();
    let answer = asking.await.unwrap().unwrap();
    assert_eq!((answer.sender, &*answer.sender_agent), (bob.node_id(), "eve"));
    assert_eq!(answer.payload, "because");
    assert_eq!(eve.reply(question.id, "again").await, Err(ReplyError::Answered));
    assert_eq!(adam.unread().await.unwrap().0.len(), 1, "the answer is in no inbox");
}

#[tokio::test(start_paused = true)]
async fn a_question_leaves_the_inbox_when_its_asker_gives_up() {
    let (ada, bob) = pair().await;
    let eve = bob.attach(Agent::new("eve", &[])).unwrap();
    let askers = [&ada, &bob].map(|node| [SECOND, HOUR].map(|time| ask(node, "eve@bob", time)));
    assert_eq!(unread(&bob).await, 4);
    let (questions, _) = eve.unread().await.unwrap();
    for [short, long] in askers {
        assert_eq!(short.await.unwrap(), Err(AskError::Timeout(SECOND)));
        long.abort();
    }
    assert_eq!(unread(&bob).await, 0);
    for question in questions {
        assert_eq!(eve.reply(question.id, "").await, Err(ReplyError::Late));
    }
}

#[tokio::test(start_paused = true)]
async fn a_question_fails_at_once_if_its_agent_is_not_there_or_goes() {
    let (ada, bob) = pair().await;
    let at_once = SECOND / 10;
    assert!(matches!(ada.ask("eve@cy", "", HOUR).await, Err(AskError::Address(_))));
    assert!(matches!(ada.ask("eve", "", HOUR).await, Err(AskError::Address(_))));
    assert!(matches!(ada.ask("bob", [0; 64_001], HOUR).await, Err(AskError::TooLarge { .. })));
    for address in ["eve@bob", "bob", "ada"] {
        fails(ask(&ada, address, HOUR), Unanswerable::NoReader, at_once).await;
    }
    let eve = bob.attach(Agent::new("eve", &[])).unwrap();
    let asking = ask(&ada, "eve@bob", HOUR);
    sleep(SECOND).await;
    eve.set_state(AgentState::Asleep, "").unwrap();
    fails(asking, Unanswerable::Asleep, at_once).await;
    fails(ask(&ada, "eve@bob", HOUR), Unanswerable::Asleep, at_once).await;

    eve.set_state(AgentState::Working, "").unwrap();
    let asking = ask(&ada, "eve@bob", HOUR);
    let question = eve.inbox().next().in_time().await.unwrap();
    drop(eve);
    fails(asking, Unanswerable::Detached, at_once).await;
    assert_eq!(bob.named("eve").reply(question.id, "").await, Err(ReplyError::Refused));
    fails(ask(&ada, "eve@bob", HOUR), Unanswerable::NoReader, at_once).await;
}

#[tokio::test(start_paused = true)]
async fn an_agent_that_is_not_attached_answers_what_it_has_read_and_no_more() {
    let (ada, bob) = pair().await;
    let eve = bob.named("eve");
    let mut reader = eve.consumer(1);
    let (read, unread) = (ask(&ada, "eve@bob", HOUR), ask(&ada, "eve@bob", HOUR));
    let question = reader.next().in_time().await.unwrap();
    eve.remove_message(question.id).await.unwrap();
    drop(reader);
    fails(unread, Unanswerable::NoReader, 2 * SECOND).await;
    sleep(60 * SECOND).await;
    eve.reply(question.id, "late").await.unwrap();
    assert_eq!(read.await.unwrap().unwrap().payload, "late");
}

#[tokio::test(start_paused = true)]
async fn a_question_fails_when_a_node_stops() {
    let (ada, bob) = pair().await;
    let _readers = (ada.inbox(), bob.inbox());
    let (there, back) = (ask(&ada, "bob", HOUR), ask(&bob, "ada", HOUR));
    assert_eq!(unread(&ada).await, 1);
    bob.close().await;
    fails(there, Unanswerable::NodeStopped, SECOND).await;
    assert!(matches!(back.await.unwrap(), Err(AskError::Stopped(_))));
    assert_eq!(unread(&ada).await, 0);
    fails(ask(&ada, "eve@bob", HOUR), Unanswerable::NodeAbsent, SECOND / 10).await;
}

#[tokio::test(start_paused = true)]
async fn a_question_fails_at_both_ends_soon_after_the_link_falls_silent() {
    let net = Network::in_memory(1);
    let (ada, bob) = pair_of(|random| over(&net, random)).await;
    let mut inbox = bob.inbox();
    let asking = ask(&ada, "bob", HOUR);
    let question = inbox.next().in_time().await.unwrap();
    net.cut([bob.local_addr()], false);
    fails(asking, Unanswerable::LinkLost, 10 * SECOND).await;
    sleep(2 * SECOND).await;
    assert_eq!(bob.reply(question.id, "").await, Err(ReplyError::LinkLost));
    fails(ask(&ada, "bob", HOUR), Unanswerable::NodeAbsent, SECOND / 10).await;
}

#[tokio::test(start_paused = true)]
async fn an_agent_that_does_not_read_gets_a_limited_room_and_leaves_some_for_others() {
    let (ada, bob) = pair().await;
    let _agents = ["eve", "cy"].map(|name| bob.attach(Agent::new(name, &[])).unwrap());
    let mut asking = JoinSet::from_iter((0..140).map(|_| {
        let ada = ada.clone();
        async move { ada.ask("eve@bob", vec![0; 64_000], HOUR).await }
    }));
    for _ in 0..11 {
        let refused = asking.join_next().await.unwrap().unwrap().unwrap_err();
        assert!(matches!(refused, AskError::Unanswerable { cause: Unanswerable::Full, .. }));
    }
    let _other = ask(&ada, "cy@bob", HOUR);
    assert_eq!(unread(&bob).await, 130);
}

#[tokio::test(start_paused = true)]
async fn the_default_limits_allow_20_000_questions_a_second() {
    let hub = MemoryHub::new();
    let (ada, bob) = pair_of(|random| on(&hub, random)).await;
    let (mut inbox, answerer) = (bob.inbox(), bob.clone());
    tokio::spawn(async move {
        while let Ok(question) = inbox.next().await {
            answerer.reply(question.id, "").await.unwrap();
        }
    });
    let began = Instant::now();
    let each = sized(15, 150);
    // Without the discount, the large size exceeds the bursts of the budget and of the read rate.
    let askers = (0..200).map(|_| {
        let ada = ada.clone();
        async move {
            for _ in 0..each {
                ada.ask("bob", "", HOUR).await.unwrap();
            }
        }
    });
    JoinSet::from_iter(askers).join_all().await;
    assert!(began.elapsed() < 200 * each * SECOND / 20_000, "{:?}", began.elapsed());
    assert_eq!(bob.status().await.unwrap().counters.refused_total(), 0);
}

#[tokio::test(start_paused = true)]
async fn more_questions_than_a_peer_accepts_are_slowed_down_and_none_is_lost() {
    let (hub, config) = (MemoryHub::new(), Config { rate_limit_per_peer: 10, ..Config::default() });
    let (ada, bob) =
        pair_of(|random| on(&hub, random).configure(|all| *all = config.clone())).await;
    let mut inbox = bob.inbox();
    let answerer = bob.clone();
    tokio::spawn(async move {
        while let Ok(question) = inbox.next().await {
            answerer.reply(question.id, question.payload).await.unwrap();
        }
    });
    let began = Instant::now();
    let askers = (0..32_u8).map(|number| {
        let ada = ada.clone();
        async move {
            for _ in 0..25 {
                let question = vec![number; 6_000];
                assert_eq!(ada.ask("bob", &question, HOUR).await.unwrap().payload, question);
            }
        }
    });
    JoinSet::from_iter(askers).join_all().await;
    assert!(began.elapsed() > 5 * SECOND, "4.8 MB are more than a peer accepts at once");
    for node in [ada, bob] {
        assert_eq!(node.status().await.unwrap().counters.refused_total(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn more_answers_than_the_asker_accepts_are_slowed_down_and_none_is_lost() {
    let (hub, config) = (MemoryHub::new(), Config { rate_limit_per_peer: 10, ..Config::default() });
    let (ada, bob) =
        pair_of(|random| on(&hub, random).configure(|all| *all = config.clone())).await;
    let (mut inbox, answerer) = (bob.inbox(), bob.clone());
    tokio::spawn(async move {
        while let Ok(question) = inbox.next().await {
            answerer.reply(question.id, question.payload.repeat(60_000)).await.unwrap();
        }
    });

    let began = Instant::now();
    for number in 0..80_u8 {
        assert_eq!(ada.ask("bob", [number], HOUR).await.unwrap().payload, vec![number; 60_000]);
    }
    assert!(began.elapsed() > 5 * SECOND, "4.8 MB are more than a peer accepts at once");
    assert_eq!(ada.status().await.unwrap().counters.refused_total(), 0);
}
