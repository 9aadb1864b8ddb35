//! The codes with which requests about tasks are refused, and the ways out.

use knhk_mesh_gateway::{Code, Method, Request};
use serde_json::{Value, json};

use super::{fields, get, post, put, start};

fn empty_tasks(count: usize) -> Value {
    json!({ "tasks": vec![json!({}); count] })
}

#[tokio::test(start_paused = true)]
async fn tasks_beyond_the_budget_are_refused_until_it_is_raised() {
    let (_node, api) = start().await;
    assert_eq!(api.ask(put("/v1/budget", json!({ "tasks": 600 }))).await["tasks"], 600);

    // One node has a sixth of it in one queue.
    let add = post("/v1/queues/q", empty_tasks(101));
    assert_eq!(api.refusal(add.clone()).await, Code::QuotaExceeded);
    assert_eq!(api.ask(get("/v1/queues/q")).await["waiting"], 0);

    api.ask(put("/v1/budget", json!({ "tasks": 1_200 }))).await;
    api.ask(add).await;
    assert_eq!(api.ask(get("/v1/budget")).await["used_tasks"], 101);
}

#[tokio::test(start_paused = true)]
async fn a_budget_that_would_forget_tasks_needs_force() {
    let (_node, api) = start().await;
    api.ask(post("/v1/queues/q", empty_tasks(601))).await;
    api.ask(Request::new(Method::POST, "/v1/cancellations/q")).await;
    let before = api.ask(get("/v1/budget")).await;

    assert_eq!(api.refusal(put("/v1/budget", json!({ "tasks": 600 }))).await, Code::Conflict);
    assert_eq!(api.ask(get("/v1/budget")).await, before);

    let after = api.ask(put("/v1/budget", json!({ "tasks": 600, "force": true }))).await;
    assert_eq!(fields(&after, &["tasks", "bytes"]), json!([600, before["bytes"]]));
    assert!(after["used_tasks"].as_u64().unwrap() <= 600, "{after}");
}

#[tokio::test(start_paused = true)]
async fn a_burst_needs_a_rate_and_off_removes_both() {
    let (_node, api) = start().await;
    assert_eq!(api.refusal(put("/v1/throttles/q", json!({ "burst": 5 }))).await, Code::Conflict);

    let queue = api.ask(put("/v1/throttles/q", json!({ "rate": "60/m", "burst": 5 }))).await;
    assert_eq!(queue["throttle"], json!({ "rate": "60/m", "burst": 5, "concurrency": null }));
    let queue = api.ask(put("/v1/throttles/q", json!({ "rate": "off" }))).await;
    assert_eq!(queue["throttle"], Value::Null);
}

#[tokio::test(start_paused = true)]
async fn a_queue_that_a_worker_holds_back_goes_on_when_the_hold_is_lifted() {
    let (_node, api) = start().await;
    api.add(&["a", "b"]).await;
    let hold = json!({ "action": "retry_later", "delay_ms": 300_000, "hold_queue": true });
    api.act(&api.take("q").await, hold).await;
    let held = api.ask(get("/v1/queues/q")).await;
    assert_eq!((&held["ready"], &held["hold"]["worker"]), (&json!(0), &json!("ada")));

    let lifted = api.ask(put("/v1/throttles/q", json!({ "lift_hold": true }))).await;
    assert_eq!(lifted["hold"], Value::Null);
    assert_eq!(api.take("q").await.task, "q/b");
}

#[tokio::test(start_paused = true)]
async fn a_turn_whose_predecessor_was_forgotten_gets_a_conflict_and_no_older_result() {
    let (_node, api) = start().await;
    let turns = ["one", "two", "three"].map(|id| json!({ "id": id, "key": "chat" }));
    api.ask(post("/v1/queues/q", json!({ "tasks": turns }))).await;
    for _ in 0..2 {
        let turn = api.take("q").await;
        api.ask(turn.post("previous", json!({}))).await;
        api.finish(&turn, "history").await;
    }

    api.ask(post("/v1/withdrawals/q", json!({ "ids": ["two"], "forget": true }))).await;
    let error = api.send(api.take("q").await.post("previous", json!({}))).await.unwrap_err();
    assert_eq!(error.kind(), Code::Conflict);
    assert!(error.help.contains("task clear QUEUE --key KEY --force"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_request_that_names_what_cannot_exist_changes_nothing() {
    let (_node, api) = start().await;
    api.add(&["a"]).await;
    let attempt = api.take("q").await;

    let unknown_attempt = get("/v1/logs/q/a").with("fence", attempt.fence + 1);
    assert_eq!(api.refusal(unknown_attempt).await, Code::Unavailable);
    let finish = json!({ "action": "finish", "result_file": "x".repeat(241) });
    assert_eq!(api.refusal(attempt.post("tasks", finish)).await, Code::NotFound);
    let both = json!({ "ids": ["a"], "key": "chat", "forget": true });
    assert_eq!(api.refusal(post("/v1/withdrawals/q", both)).await, Code::Usage);

    assert_eq!(api.task("q/a").await["state"], "held");
}
