//! What a worker learns from `/v1/attempts`, and what it reports.

use knhk_mesh_gateway::{Code, Method, Request};
use serde_json::json;

use super::{each, fields, get, post, start};

#[tokio::test(start_paused = true)]
async fn a_worker_that_fails_alone_is_told_of_its_pause() {
    let (_node, api) = start().await;
    api.add(&["long", "a", "b", "c", "d"]).await;
    api.take_as(1, "q").await;
    for _ in 0..3 {
        let attempt = api.take_as(2, "q").await;
        api.act(&attempt, json!({ "action": "fail", "error": "no model" })).await;
    }

    let taken = api.ask(post("/v1/attempts/q", json!({ "nonce": 1, "worker": 2 }))).await;
    assert_eq!(fields(&taken, &["task", "empty"]), json!([null, false]));
    assert_eq!(fields(&taken["paused"], &["failures", "others_succeed"]), json!([3, null]));
    assert!((1..=5_000).contains(&taken["paused"]["left_ms"].as_u64().unwrap()), "{taken}");

    let workers = api.ask(get("/v1/workers?queue=q")).await;
    let mut workers = workers.as_array().unwrap().clone();
    workers.sort_by_key(|worker| worker["failures"].as_u64());
    assert_eq!(each(&workers.clone().into(), "tasks"), json!([["long"], []]));
    assert!(workers[0]["paused_ms"].is_null() && workers[1]["paused_ms"].is_u64(), "{workers:?}");
}

#[tokio::test(start_paused = true)]
async fn the_report_of_a_crash_ends_the_attempts_of_that_worker_with_the_start_of_the_cause() {
    let (_node, api) = start().await;
    api.add(&["crashed", "other"]).await;
    api.take_as(1, "q").await;
    api.take_as(2, "q").await;

    // The limit of 960 bytes falls inside a character.
    let cause = format!("x{}", "é".repeat(600));
    let report = Request::new(Method::DELETE, "/v1/attempts/q?worker=1").with("cause", &cause);
    api.ask(report).await;

    let error = format!("the process of the worker has ended: {}", &cause[..959]);
    let attempt = &api.task("q/crashed").await["history"][0];
    assert_eq!(fields(attempt, &["end", "error"]), json!(["lost", error]));
    assert_eq!(api.task("q/other").await["state"], "held");
}

#[tokio::test(start_paused = true)]
async fn a_task_that_the_only_worker_declines_fails() {
    let (_node, api) = start().await;
    api.add(&["a"]).await;
    let attempt = api.take_as(1, "q").await;

    api.act(&attempt, json!({ "action": "decline", "error": "no GPU" })).await;
    assert_eq!(fields(&api.task("q/a").await, &["state", "error"]), json!(["failed", "no GPU"]));
}

#[tokio::test(start_paused = true)]
async fn a_take_with_malformed_processes_or_authors_takes_nothing() {
    let (_node, api) = start().await;
    api.add(&["a"]).await;

    for query in ["ends_with=0", "ends_with=me", "ends_with=1,2,3,4,5,6,7,8,9", "authors=ada,"] {
        let take = post(&format!("/v1/attempts/q?{query}"), json!({ "nonce": 1 }));
        assert_eq!(api.refusal(take).await, Code::Usage, "{query}");
    }
    assert_eq!(api.task("q/a").await["attempts"], 0);
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_leaves_an_empty_queue_learns_of_the_questions_of_tasks_and_waits() {
    let (_node, api) = start().await;
    api.add(&["asks", "waits"]).await;
    let (asks, waits) = (api.take("q").await, api.take("q").await);
    api.act(&asks, json!({ "action": "needs_input", "question": "which?" })).await;
    api.ask(waits.post("signal-waits", json!({ "name": "ok", "question": "send it?" }))).await;
    api.act(&waits, json!({ "action": "await_signals" })).await;

    let taken = api.ask(post("/v1/attempts/q", json!({ "nonce": 1, "until_empty": true }))).await;
    let questions = json!([
        { "queue": "q", "id": "asks", "fence": asks.fence, "question": "which?" },
        { "queue": "q", "id": "waits", "fence": 0, "question": "send it?", "signal": "ok" },
    ]);
    assert_eq!(taken, json!({ "task": null, "empty": true, "questions": questions }));
}
