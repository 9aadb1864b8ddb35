//! The JSON of the requests about the tasks of a key.

use knhk_mesh::tasks::NewTask;
use knhk_mesh_gateway::{Client, Code, Method, Request};
use serde_json::{Value, json};

use crate::{Node, ask};

fn post(target: &str, body: &Value) -> Request {
    Request::new(Method::POST, target).json(body)
}

async fn with_tasks(tasks: &[(&str, &str)]) -> Node {
    let node = Node::founder().await;
    for (id, key) in tasks {
        node.mesh.queue("q").add(NewTask::new("x").id(*id).key(*key)).await.unwrap();
    }
    node
}

#[tokio::test]
async fn a_worker_reads_the_last_result_of_its_key() {
    let node = with_tasks(&[("a", "k"), ("b", "k")]).await;
    let mut client = node.client().await;

    for (nonce, id, last) in [(1, "a", Value::Null), (2, "b", json!("a"))] {
        let take = post("/v1/attempts/q", &json!({ "nonce": nonce, "wait_ms": 30_000 }));
        let fence = ask(&mut client, take).await.unwrap()["task"]["fence"].take();
        let read = post(&format!("/v1/previous/q/{id}"), &json!({ "fence": fence }));
        assert_eq!(
            ask(&mut client, read.clone().with("authors", "ada")).await.unwrap()["task"]["result"],
            last
        );

        let finish = json!({ "action": "finish", "fence": fence, "result": id });
        ask(&mut client, post(&format!("/v1/tasks/q/{id}"), &finish)).await.unwrap();
    }
}

#[tokio::test]
async fn a_prefix_has_pages_and_an_ambiguous_selection_is_refused() {
    let node = with_tasks(&[("c", "t/b"), ("a", "t/a &"), ("other", "u"), ("b", "t/a &")]).await;
    let mut client = node.client().await;
    let list = |query: &str| Request::new(Method::GET, &format!("/v1/tasks?queue=q&{query}"));

    for (query, ids) in [
        ("key_prefix=t/&limit=2", &["a", "b"][..]),
        ("key_prefix=t/&after=4&after_key=t/a+%26", &["c"]),
        ("key=t/a+%26&after=2", &["b"]),
    ] {
        let page = ask(&mut client, list(query)).await.unwrap();
        assert_eq!(Vec::from_iter(page.as_array().unwrap().iter().map(|it| it["id"].clone())), ids);
    }

    let withdrawal = |body| post("/v1/withdrawals/q", &body);
    for request in [
        list("key_prefix="),
        list("key=a&key_prefix=a"),
        list("key_prefix=t/&after=4"),
        Request::new(Method::POST, "/v1/cancellations/q?key_prefix="),
        Request::new(Method::POST, "/v1/cancellations/q?key=u&batch=b"),
        withdrawal(json!({ "key_prefix": "", "forget": true })),
        withdrawal(json!({ "key": "u" })),
        withdrawal(json!({ "forget": true })),
    ] {
        let error = ask(&mut client, request.clone()).await.unwrap_err();
        assert_eq!(error.kind(), Code::Usage, "{request:?}");
    }
    assert_eq!(node.mesh.queue("q").counts().await.unwrap().waiting, 4);
}

#[tokio::test]
async fn only_a_token_that_may_manage_forgets_the_tasks_of_others() {
    let node = with_tasks(&[("a", "k")]).await;
    let forget = post("/v1/withdrawals/q", &json!({ "ids": ["a"], "forget": true }));

    for (right, answer) in [
        ("add:q", json!({ "forgotten": 0, "skipped": [{ "id": "a", "reason": "not_own" }] })),
        ("manage:q", json!({ "forgotten": 1, "skipped": [] })),
    ] {
        let token = node.token("eve", &[right]).await;
        let mut client = Client::connect_with(&node.socket, Some(&token)).await.unwrap();
        assert_eq!(ask(&mut client, forget.clone()).await.unwrap(), answer);
    }
}
