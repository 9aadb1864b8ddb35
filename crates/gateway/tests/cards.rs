//! What the node of an exposed server says if it cannot use the server's card.

use knhk_mesh::Agent;
use knhk_mesh_gateway::exposed::{Exposed, Server};
use knhk_mesh_gateway::operations::{Expose, ListExposed};
use knhk_mesh_gateway::{Code, EventStream, PoolOptions};
use knhk_mesh_testkit::InTime;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};

use crate::Node;
use crate::exposed::{forwarder, ok, reach, read_until, rest, send, write};

/// Exposes a new server as `web`. Returns its states, its port, and the request for its card.
async fn expose(node: &Node) -> (EventStream<Exposed>, TcpListener, TcpStream) {
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", server.local_addr().unwrap());
    let states = node.client().await.stream(Expose::new("web", url)).await.unwrap();

    let (mut request, _) = server.accept().in_time().await.unwrap();
    read_until(&mut request, "\r\n\r\n").await;
    (states, server, request)
}

/// The state of a server that has answered the request for its card with `response`.
async fn state_after(node: &Node, response: &str) -> Exposed {
    let (mut states, _server, mut request) = expose(node).await;
    write(&mut request, response).await;
    states.next().in_time().await.unwrap().parse().unwrap()
}

fn card_with(ids: &[String]) -> String {
    ok(&json!({ "skills": Vec::from_iter(ids.iter().map(|id| json!({ "id": id }))) }))
}

fn skills(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|n| format!("{prefix}-{n:02}")).collect()
}

#[tokio::test]
async fn an_error_or_a_part_in_place_of_the_card_is_the_problem_of_the_server() {
    for (response, problem) in [
        ("HTTP/1.1 500 X\r\ncontent-length: 0\r\n\r\n", "answers 500 Internal Server Error"),
        ("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\nnot a chunk", "cannot be read"),
    ] {
        let state = state_after(&Node::start().await, response).await;
        assert!(state.problem.as_ref().unwrap().contains(problem), "{state:?}");
    }
}

#[tokio::test]
async fn the_index_gets_the_first_fifteen_skills_of_a_card_once_each() {
    let wanted = skills("plan", 16);
    let with_repetition = [&wanted[..1], &wanted].concat();

    let state = state_after(&Node::start().await, &card_with(&with_repetition)).await;
    assert_eq!(state.skills, wanted[..15]);
    assert!(state.problem.unwrap().contains("only the first 15"));
}

#[tokio::test]
async fn a_server_stays_exposed_if_its_node_has_no_capacity_for_its_skills() {
    let node = Node::start().await;
    let mut others = Vec::new();
    for name in skills("agent", 8) {
        let skills = skills(&name, 15);
        others.push(node.mesh.attach(Agent { name, skills, ..Agent::default() }).unwrap());
    }

    let (mut states, _server, mut request) = expose(&node).await;
    write(&mut request, &card_with(&skills("plan", 10))).await;
    let state = states.next().in_time().await.unwrap().parse().unwrap();

    assert!(state.skills.is_empty(), "{state:?}");
    assert!(state.problem.unwrap().starts_with("the skills of the card are not in the index"));
    let listed = node.client().await.call(ListExposed::new()).await.unwrap();
    assert_eq!(listed[0].address, state.address);
}

#[tokio::test]
async fn a_server_that_accepts_and_never_answers_is_listed_as_frozen_and_stays_in_its_pool() {
    let node = Node::start().await;
    let (mut states, server, _request) = expose(&node).await;

    tokio::time::pause();
    let state = states.next().in_time().await.unwrap().parse().unwrap();
    tokio::time::resume();
    assert!(state.problem.unwrap().ends_with("has not sent its card within 3s"));

    let listed = node.client().await.call(ListExposed::new()).await.unwrap();
    let suspicion = listed[0].load.unwrap().suspect.unwrap();
    assert!(suspicion.frozen && !suspicion.trial_due);
    assert_eq!(suspicion.to_string(), "it answers nothing, not even for its card");

    // A pool without a better server still calls it.
    let mut pool = forwarder(&node, None);
    pool.pool = Some(PoolOptions::default());
    let (host, base) = reach(pool).await;
    let client = send(&host, &format!("POST {base}/"), "content-length: 0\r\n").await;
    let mut unanswered = Vec::new();
    let mut call = loop {
        let (mut socket, _) = server.accept().in_time().await.unwrap();
        if read_until(&mut socket, "\r\n\r\n").await.starts_with("POST") {
            break socket;
        }
        unanswered.push(socket);
    };
    write(&mut call, &ok(&json!(7))).await;
    assert!(rest(client).await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn a_server_without_a_slot_is_not_exposed() {
    let node = Node::start().await;
    let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut server = Server::from(format!("http://{}", port.local_addr().unwrap()));
    server.concurrency = Some(0);

    let refused = node.client().await.stream(Expose::new("web", server)).await.unwrap_err();
    assert_eq!(refused.kind(), Code::Usage);
    assert_eq!(node.client().await.call(ListExposed::new()).await.unwrap(), []);
}
