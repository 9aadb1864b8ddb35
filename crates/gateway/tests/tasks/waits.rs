//! Long polls for queues, tasks and results.

use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::sleep;

use super::{each, fields, get, post, start, start_in};

/// Returns the answer of `wait`. `event` happens a second after its start.
async fn woken_by<T>(wait: impl Future<Output = Value>, event: impl Future<Output = T>) -> Value {
    let later = async {
        sleep(Duration::from_secs(1)).await;
        event.await
    };
    tokio::join!(wait, later).0
}

#[tokio::test(start_paused = true)]
async fn a_wait_for_a_task_ends_with_its_time_a_new_attempt_or_the_result() {
    let (_node, api) = start().await;
    api.add(&["a"]).await;
    let wait = |wait_ms: u64| get("/v1/waits/tasks/q/a").with("wait_ms", wait_ms);
    assert_eq!(api.ask(wait(1_000)).await["state"], "waiting");

    let begun = woken_by(api.ask(wait(u64::from(u32::MAX)).with("fence", 0)), api.take("q")).await;
    assert_eq!(begun["state"], "held");

    let finish = json!({ "action": "finish", "fence": begun["fence"], "result": "42" });
    let finish = api.ask(post("/v1/tasks/q/a", finish));
    let done = woken_by(api.ask(wait(u64::from(u32::MAX))), finish).await;
    assert_eq!(fields(&done, &["state", "result"]), json!(["done", "42"]));
}

#[tokio::test(start_paused = true)]
async fn a_wait_for_a_queue_ends_when_a_task_asks() {
    let (_node, api) = start().await;
    api.add(&["a"]).await;
    let attempt = api.take("q").await;

    let wait = api.ask(get("/v1/waits/queues/q?questions=0").with("wait_ms", u32::MAX));
    let ask = api.act(&attempt, json!({ "action": "needs_input", "question": "which?" }));
    let queue = woken_by(wait, ask).await;
    assert_eq!(fields(&queue, &["waiting", "held", "questions"]), json!([1, 0, 1]));
}

#[tokio::test(start_paused = true)]
async fn a_wait_in_order_holds_results_back_until_the_first_is_there() {
    let (_node, api) = start().await;
    api.add(&["a", "b"]).await;
    let (a, b) = (api.take("q").await, api.take("q").await);
    api.finish(&b, "second").await;
    let wait =
        |wait_ms: u64| post("/v1/results/q", json!({ "ids": ["a", "b"], "wait_ms": wait_ms }));
    assert_eq!(each(&api.ask(wait(1_000)).await, "state"), json!(["held"]));

    let both = woken_by(api.ask(wait(60_000)), api.finish(&a, "first")).await;
    assert_eq!(each(&both, "result"), json!(["first", "second"]));
}

#[tokio::test(start_paused = true)]
async fn a_wait_for_output_returns_what_follows_its_position() {
    let (_node, api) = start().await;
    api.add(&["a"]).await;
    let attempt = api.take("q").await;
    let write = |offset: u64, data: &str| {
        attempt.post("logs", json!({ "stdout": { "offset": offset, "data": data } }))
    };
    api.ask(write(0, "one ")).await;

    let wait = get("/v1/waits/logs/q/a?stdout=4");
    let nothing = api.ask(wait.clone().with("wait_ms", 1_000)).await;
    assert_eq!(fields(&nothing, &["stdout", "ended"]), json!([{ "offset": 4, "data": "" }, false]));

    let more = woken_by(api.ask(wait.with("wait_ms", u32::MAX)), api.ask(write(4, "two"))).await;
    assert_eq!(more["stdout"], json!({ "offset": 4, "data": "two" }));
}

#[tokio::test]
async fn a_wait_for_a_task_has_long_payloads_only_if_they_are_preferred_inline() {
    let folder = TempDir::new().unwrap();
    let (_node, api) = start_in(&folder).await;
    let (body, result) = ("b".repeat(5_000), "r".repeat(5_000));
    api.ask(post("/v1/queues/q", json!({ "tasks": [{ "id": "a", "body": body }] }))).await;
    api.finish(&api.take("q").await, &result).await;

    let named = api.ask(get("/v1/waits/tasks/q/a")).await;
    assert_eq!(fields(&named, &["body", "result"]), json!([null, null]));

    let inline = api.ask(get("/v1/waits/tasks/q/a").header("prefer", "inline")).await;
    assert_eq!(fields(&inline, &["body", "result"]), json!([body, result]));
    assert_eq!(inline["result_file"].as_str().unwrap(), named["result_file"]);
}
