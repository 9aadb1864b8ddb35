//! `/v1/streams`: the output of all attempts of a task as events.

use knhk_mesh_gateway::{Events, Request};
use knhk_mesh_testkit::InTime;
use serde_json::{Value, json};

use super::{Api, Attempt, fields, get, start};

async fn follow(api: &Api, request: Request) -> Events {
    api.0.share().unwrap().events(request).await.unwrap()
}

/// The fields `names` of the next event.
async fn next(events: &mut Events, names: &[&str]) -> Value {
    let event: Value = serde_json::from_str(&events.next().in_time().await.unwrap()).unwrap();
    assert_eq!(event["cursor"].as_str(), events.last_id());
    fields(&event, names)
}

async fn write(api: &Api, attempt: &Attempt, stream: &str, offset: u64, data: &str) {
    api.ask(attempt.post("logs", json!({ stream: { "offset": offset, "data": data } }))).await;
}

#[tokio::test(start_paused = true)]
async fn a_stream_has_the_output_of_each_attempt_with_its_gaps_and_then_the_end() {
    let (_node, api) = start().await;
    api.add(&["a"]).await;
    let mut events = follow(&api, get("/v1/streams/q/a")).await;
    let output = ["kind", "attempt", "stream", "data"];

    let first = api.take("q").await;
    write(&api, &first, "stdout", 0, "trying").await;
    assert_eq!(next(&mut events, &output).await, json!(["output", 1, "stdout", "trying"]));
    api.act(&first, json!({ "action": "fail", "error": "no luck" })).await;

    let second = api.take("q").await;
    let begun = next(&mut events, &["kind", "fence", "reason"]).await;
    assert_eq!(begun, json!(["attempt", second.fence, "failed"]));

    write(&api, &second, "stderr", 10, "rest").await;
    let gap = next(&mut events, &["kind", "stream", "skipped"]).await;
    assert_eq!(gap, json!(["gap", "stderr", 10]));
    assert_eq!(next(&mut events, &output).await, json!(["output", 2, "stderr", "rest"]));

    api.finish(&second, "").await;
    assert_eq!(next(&mut events, &["kind", "state"]).await, json!(["end", "done"]));
    assert!(events.next().in_time().await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_stream_goes_on_after_a_cursor_and_the_header_overrides_the_parameter() {
    let (_node, api) = start().await;
    api.add(&["a"]).await;
    let attempt = api.take("q").await;
    let mut events = follow(&api, get("/v1/streams/q/a")).await;

    let mut cursors = Vec::new();
    for (offset, data) in [(0, "one"), (3, "two"), (6, "three")] {
        write(&api, &attempt, "stdout", offset, data).await;
        assert_eq!(next(&mut events, &["data"]).await, json!([data]));
        cursors.push(events.last_id().unwrap().to_owned());
    }

    let resumed = get("/v1/streams/q/a").with("after", &cursors[0]);
    let mut by_parameter = follow(&api, resumed.clone()).await;
    assert_eq!(next(&mut by_parameter, &["data"]).await, json!(["twothree"]));
    let mut by_header = follow(&api, resumed.header("last-event-id", &cursors[1])).await;
    assert_eq!(next(&mut by_header, &["data"]).await, json!(["three"]));
}
