//! Steps, waits and signals.

use std::time::Duration;

use knhk_mesh_gateway::{Code, Method};
use serde_json::json;
use tempfile::TempDir;
use tokio::time::sleep;

use super::{Api, each, fields, get, post, start, start_in};

#[tokio::test(start_paused = true)]
async fn the_first_result_of_a_step_stays() {
    let (_node, api) = start().await;
    api.add(&["a"]).await;
    let attempt = api.take("q").await;
    let save = |result: &str| {
        attempt.request(Method::PUT, "steps", json!({ "name": "plan", "result": result }))
    };

    for _ in 0..2 {
        assert_eq!(api.ask(save("first")).await, json!({ "earlier": null, "end_order": 1 }));
    }
    let earlier = &api.ask(save("second")).await["earlier"];
    assert_eq!(fields(earlier, &["name", "result", "by"]), json!(["plan", "first", "ada"]));
    assert_eq!(each(&api.ask(get("/v1/steps/q/a")).await["steps"], "result"), json!(["first"]));
}

#[tokio::test]
async fn a_worker_with_a_token_gets_the_long_result_of_a_step_inline_or_by_its_name() {
    let folder = TempDir::new().unwrap();
    let (node, api) = start_in(&folder).await;
    api.add(&["a"]).await;
    let eve = Api::with_token(&node, "eve", &["work:q"]).await;
    let attempt = eve.take("q").await;
    let long = "x".repeat(5_000);
    eve.ask(attempt.request(Method::PUT, "steps", json!({ "name": "plan", "result": long }))).await;

    let named = &eve.ask(get("/v1/steps/q/a")).await["steps"][0];
    assert!(named["result"].is_null() && named["result_file"].is_string(), "{named}");

    let inline = &eve.ask(get("/v1/steps/q/a").header("prefer", "inline")).await["steps"][0];
    assert_eq!(fields(inline, &["result", "result_file"]), json!([long, named["result_file"]]));
}

#[tokio::test(start_paused = true)]
async fn a_signal_needs_a_value_and_has_to_come_before_the_deadline() {
    let (_node, api) = start().await;
    api.add(&["a"]).await;
    let attempt = api.take("q").await;
    api.ask(attempt.post("signal-waits", json!({ "name": "ok", "timeout_ms": 5_000 }))).await;
    api.act(&attempt, json!({ "action": "await_signals" })).await;
    assert_eq!(api.refusal(post("/v1/signals/q/a", json!({ "name": "ok" }))).await, Code::Usage);

    sleep(Duration::from_secs(10)).await;
    let late = post("/v1/signals/q/a", json!({ "name": "ok", "value": "yes" }));
    assert_eq!(api.refusal(late).await, Code::TooLate);

    let wait = &api.ask(get("/v1/steps/q/a")).await["steps"][0];
    assert_eq!(fields(wait, &["state", "timed_out", "result"]), json!(["done", true, null]));
}
