//! Lists, searches and summaries of the tasks of a queue.

use knhk_mesh_gateway::Code;
use serde_json::json;

use super::{each, fields, get, start};

#[tokio::test(start_paused = true)]
async fn a_list_selects_tasks_by_their_state_and_their_questions() {
    let (_node, api) = start().await;
    api.add(&["done", "asks", "ready"]).await;
    api.finish(&api.take("q").await, "").await;
    api.act(&api.take("q").await, json!({ "action": "needs_input", "question": "which?" })).await;

    for (query, ids) in [
        ("state=done", json!(["done"])),
        ("state=waiting", json!(["asks", "ready"])),
        ("questions=true", json!(["asks"])),
        ("questions=true&state=waiting", json!(["asks"])),
        ("questions=true&state=done", json!([])),
    ] {
        let listed = api.ask(get(&format!("/v1/tasks?queue=q&{query}"))).await;
        assert_eq!(each(&listed, "id"), ids, "{query}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_list_with_a_wrong_or_contradictory_filter_says_what_is_wrong() {
    let (_node, api) = start().await;

    for (query, message) in [
        ("queue=q&state=running", "the state must be waiting, held, done, failed or cancelled"),
        ("queue=q&after_key=k", "after_key needs key_prefix"),
        ("queue=q&key=k&batch=b", "give a batch or a key, and not both"),
        ("key=k", "give the queue of the key"),
        ("queue=a/b&questions=true&state=done", "the name of a queue must have 1 to 64"),
    ] {
        let error = api.send(get(&format!("/v1/tasks?{query}"))).await.unwrap_err();
        assert_eq!(error.kind(), Code::Usage, "{query}");
        assert!(error.message.starts_with(message), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn failures_are_grouped_by_a_cause_that_finds_their_tasks() {
    let (_node, api) = start().await;
    api.add(&["a", "b", "c"]).await;
    for error in ["status 500", "no model", "status 503"] {
        api.act(&api.take("q").await, json!({ "action": "give_up", "error": error })).await;
    }

    let groups = api.ask(get("/v1/failures/q")).await;
    assert_eq!(each(&groups, "cause"), json!(["status *", "no model"]));
    assert_eq!(each(&groups, "count"), json!([2, 1]));
    assert_eq!(fields(&groups[1], &["task", "example"]), json!(["b", "no model"]));

    let found = api.ask(get("/v1/search/q?state=failed").with("cause", "status *")).await;
    assert_eq!(each(&found["tasks"], "id"), json!(["a", "c"]));
}

#[tokio::test(start_paused = true)]
async fn the_activity_has_running_attempts_before_those_that_have_ended() {
    let (_node, api) = start().await;
    api.add(&["ended", "running"]).await;
    api.finish(&api.take("q").await, "").await;
    api.take("q").await;

    let attempts = &api.ask(get("/v1/activity/q")).await["attempts"];
    assert_eq!(each(attempts, "task"), json!(["running", "ended"]));
    assert_eq!(each(attempts, "end"), json!([null, "done"]));
    assert_eq!(each(attempts, "worker"), json!(["ada", "ada"]));
}
