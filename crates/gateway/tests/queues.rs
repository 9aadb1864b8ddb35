//! The JSON of adding tasks.

use knhk_mesh_gateway::{Code, Method, Request};
use serde_json::{Value, json};

use crate::{Node, ask};

fn add(body: &Value) -> Request {
    Request::new(Method::POST, "/v1/queues/q").json(body)
}

#[tokio::test]
async fn a_used_id_with_another_body_is_a_conflict_for_one_task_and_for_several() {
    let node = Node::founder().await;
    let mut client = node.client().await;
    let first = json!({ "tasks": [{ "id": "a", "body": "first" }] });
    ask(&mut client, add(&first)).await.unwrap();
    assert_eq!(ask(&mut client, add(&first)).await.unwrap(), json!([{ "id": "a", "new": false }]));

    let other = json!({ "id": "a", "body": "other" });
    for tasks in [json!([other]), json!([{ "id": "b" }, other])] {
        let error = ask(&mut client, add(&json!({ "tasks": tasks }))).await.unwrap_err();
        assert_eq!((error.kind(), &error.details["ids"]), (Code::Conflict, &json!(["a"])));
    }

    let checked = ask(&mut client, add(&json!({ "tasks": [other], "check": true }))).await.unwrap();
    assert_eq!(checked[0]["differs"], true);
    assert_eq!(node.mesh.queue("q").counts().await.unwrap().total(), 1);
}

#[tokio::test]
async fn only_a_task_that_was_added_as_a_line_is_taken_as_one() {
    let node = Node::founder().await;
    let mut client = node.client().await;
    let tasks = json!({ "tasks": [{ "body": "one", "line": true }, { "body": "two" }] });
    ask(&mut client, add(&tasks)).await.unwrap();

    for (nonce, body, line) in [(1, "one", json!(true)), (2, "two", Value::Null)] {
        let take = Request::new(Method::POST, "/v1/attempts/q").json(&json!({ "nonce": nonce }));
        let task = &ask(&mut client, take).await.unwrap()["task"];
        assert_eq!((&task["body"], &task["line"]), (&json!(body), &line));
    }
}
