//! `/v1/subtasks`, and subtasks whose ids the worker chooses.

use std::time::Duration;

use knhk_mesh::tasks::TaskAction;
use knhk_mesh_gateway::{Code, Request};
use knhk_mesh_testkit::MINUTE;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{Api, Attempt, each, fields, get, post, start};
use crate::Node;

const LEFT_OUT: &str = "this start has left out calls of `subtasks`";
const STALE: &str = "the task pauses again in the same way";

/// The call `number` of an attempt, with one item for the queue `tools`, and further `options`.
fn call(attempt: &Attempt, number: u64, item: &str, mut options: Value) -> Request {
    options["queue"] = "tools".into();
    options["call"] = number.into();
    options["tasks"] = json!([{ "body": item }]);
    attempt.post("subtasks", options)
}

async fn find(api: &Api, attempt: &Attempt, number: u64, item: &str) -> Value {
    api.ask(call(attempt, number, item, json!({}))).await
}

/// Ends an attempt with a call for the new `item`, and finishes that subtask with its own body.
async fn run_subtask(api: &Api, attempt: &Attempt, number: u64, item: &str) {
    assert_eq!(find(api, attempt, number, item).await["finished"], json!([]));
    let added = api.ask(call(attempt, number, item, json!({ "add": true }))).await;
    api.act(attempt, added["ending"].clone()).await;
    api.finish(&api.take("tools").await, item).await;
}

/// The second start of `q/p`. The first has taken a minute, and has asked for `a`.
async fn after_one_round(api: &Api) -> Attempt {
    api.add(&["p"]).await;
    let first = api.take("q").await;
    sleep(MINUTE).await;
    run_subtask(api, &first, 0, "a").await;
    api.take("q").await
}

/// The third start of `q/p`. The second has asked for `b` too.
async fn after_two_rounds(api: &Api) -> Attempt {
    let second = after_one_round(api).await;
    find(api, &second, 0, "a").await;
    run_subtask(api, &second, 1, "b").await;
    api.take("q").await
}

async fn assert_failed(api: &Api, cause: &str) {
    let task = api.task("q/p").await;
    assert_eq!(fields(&task, &["state", "result"]), json!(["failed", null]));
    assert!(task["error"].as_str().unwrap().starts_with(cause), "{task}");
}

#[tokio::test(start_paused = true)]
async fn a_call_adds_its_subtasks_once_and_gets_their_results_in_the_next_start() {
    let (_node, api) = start().await;
    api.add(&["p"]).await;
    let page = |attempt: &Attempt, add: bool| {
        let items = json!([{ "body": "test" }, { "body": "read" }]);
        attempt.post("subtasks", json!({ "queue": "tools", "tasks": items, "add": add }))
    };

    let first = api.take("q").await;
    assert_eq!(api.ask(page(&first, false)).await, json!({ "finished": [] }));
    assert_eq!(api.ask(get("/v1/queues/tools")).await["waiting"], 0);

    let added = api.ask(page(&first, true)).await;
    assert_eq!(added["ending"]["action"], "await_subtasks");
    assert_eq!(api.ask(page(&first, true)).await, added);
    api.act(&first, added["ending"].clone()).await;

    let parent = api.task("q/p").await;
    assert_eq!(fields(&parent, &["state", "waits_for"]), json!(["waiting", "subtasks"]));
    assert_eq!(each(&parent["tree"], "queue"), json!(["q", "tools", "tools"]));
    assert_eq!(parent["tree"][0]["unfinished"], 2);

    let (test, read) = (api.take("tools").await, api.take("tools").await);
    api.finish(&read, "two pages").await;
    api.finish(&test, "passed").await;

    let second = api.take("q").await;
    let found = api.ask(page(&second, false)).await;
    assert_eq!(each(&found["finished"], "result"), json!(["passed", "two pages"]));
    assert_eq!(each(&found["finished"], "parent"), json!(["q/p", "q/p"]));
    assert_eq!(fields(&found, &["ending", "confirm"]), json!([null, null]));

    api.finish(&second, "all good").await;
    assert_eq!(fields(&api.task("q/p").await, &["state", "attempts"]), json!(["done", 1]));
}

#[tokio::test(start_paused = true)]
async fn only_the_holder_of_a_running_attempt_can_call() {
    let (node, api) = start().await;
    let eve = Api::with_token(&node, "eve", &["work:q", "add:tools"]).await;
    let adam = Api::with_token(&node, "adam", &["work:q", "add:tools"]).await;
    api.add(&["p"]).await;
    let attempt = eve.take("q").await;

    assert_eq!(find(&eve, &attempt, 0, "a").await, json!({ "finished": [] }));
    assert_eq!(adam.refusal(call(&attempt, 0, "a", json!({}))).await, Code::Lost);

    let other_fence = Attempt { task: attempt.task.clone(), fence: attempt.fence + 1 };
    let other_task = Attempt { task: "q/unknown".into(), fence: attempt.fence };
    eve.finish(&attempt, "").await;
    for wrong in [other_fence, other_task, attempt] {
        assert_eq!(api.refusal(call(&wrong, 0, "a", json!({}))).await, Code::Lost);
    }
}

#[tokio::test(start_paused = true)]
async fn items_with_ids_and_pages_out_of_order_are_refused() {
    let (_node, api) = start().await;
    api.add(&["p"]).await;
    let attempt = api.take("q").await;

    let with_id = json!({ "queue": "tools", "tasks": [{ "id": "own", "body": "a" }] });
    assert_eq!(api.refusal(attempt.post("subtasks", with_id)).await, Code::Usage);
    for too_early in [json!({ "offset": 1 }), json!({ "add": true })] {
        assert_eq!(api.refusal(call(&attempt, 0, "a", too_early)).await, Code::Usage);
    }
    assert_eq!(api.ask(get("/v1/queues/tools")).await["waiting"], 0);
}

#[tokio::test(start_paused = true)]
async fn a_server_that_does_not_know_the_earlier_calls_lets_the_function_start_again() {
    let (node, api) = start().await;
    api.add(&["p"]).await;
    let attempt = api.take("q").await;
    find(&api, &attempt, 0, "a").await;
    let next = call(&attempt, 1, "b", json!({ "resumes": true }));
    assert_eq!(api.ask(next.clone()).await, json!({ "finished": [] }));

    let restarted = Node::of(node.mesh.clone());
    let answer = Api(restarted.long_client().await).ask(next).await;
    assert_eq!(answer, json!({ "finished": [], "ending": { "action": "release" } }));
}

#[tokio::test(start_paused = true)]
async fn the_calls_of_an_attempt_are_forgotten_when_its_task_ends_elsewhere() {
    let (node, api) = start().await;
    api.add(&["p"]).await;
    let attempt = api.take("q").await;
    find(&api, &attempt, 0, "a").await;

    node.mesh.queue("q").act("p", TaskAction::Cancel).await.unwrap();
    sleep(Duration::from_secs(10)).await;
    assert_eq!(api.refusal(call(&attempt, 0, "a", json!({}))).await, Code::Lost);
}

#[tokio::test(start_paused = true)]
async fn a_changed_item_waits_for_other_branches_and_then_fails_the_task() {
    let (_node, api) = start().await;
    let second = after_one_round(&api).await;
    find(&api, &second, 0, "changed").await;

    let add = call(&second, 0, "changed", json!({ "add": true }));
    assert_eq!(api.ask(add.clone()).await, json!({ "finished": [], "repeat": true }));

    // Branches get twice the time of the longest start, and two seconds.
    sleep(2 * MINUTE + Duration::from_secs(5)).await;
    let ending = api.ask(add).await["ending"].take();
    assert_eq!(ending["action"], "give_up");
    api.act(&second, ending).await;

    assert_failed(&api, "this start would add subtasks in place of finished ones (1 in tools)")
        .await;
    assert_eq!(api.ask(get("/v1/queues/tools")).await["waiting"], 0);
}

#[tokio::test(start_paused = true)]
async fn without_stop_if_changed_a_new_subtask_replaces_the_old_one() {
    let (_node, api) = start().await;
    let second = after_one_round(&api).await;
    find(&api, &second, 0, "changed").await;
    sleep(2 * MINUTE + Duration::from_secs(5)).await;

    let add = call(&second, 0, "changed", json!({ "add": true, "stop_if_changed": false }));
    let ending = api.ask(add).await["ending"].take();
    let expected = json!(["await_subtasks", 1, 1]);
    assert_eq!(fields(&ending, &["action", "skipped", "replaced"]), expected);
    api.act(&second, ending).await;

    assert_eq!(each(&api.task("q/p").await["history"], "replaced_subtasks"), json!([null, 1]));
    assert_eq!(api.task(&api.take("tools").await.task).await["body"], "changed");
}

#[tokio::test(start_paused = true)]
async fn a_call_that_overtakes_an_older_one_is_confirmed_when_another_branch_has_made_that() {
    let (_node, api) = start().await;
    let third = after_two_rounds(&api).await;

    let found = find(&api, &third, 0, "b").await;
    assert_eq!(
        (each(&found["finished"], "result"), &found["confirm"]),
        (json!(["b"]), &json!(true))
    );
    let confirm = third.post("subtasks", json!({ "queue": "tools", "tasks": [], "confirm": true }));
    assert_eq!(api.ask(confirm.clone()).await["repeat"], true);

    let other_branch = api.ask(call(&third, 1, "a", json!({ "after": 0 }))).await;
    assert_eq!(each(&other_branch["finished"], "result"), json!(["a"]));
    assert_eq!(api.ask(confirm).await, json!({ "finished": [] }));
}

#[tokio::test(start_paused = true)]
async fn the_result_of_a_start_that_has_left_out_the_last_round_fails_the_task() {
    let (_node, api) = start().await;
    let third = after_two_rounds(&api).await;
    find(&api, &third, 0, "a").await;

    api.finish(&third, "too early").await;
    assert_failed(&api, LEFT_OUT).await;
}

#[tokio::test(start_paused = true)]
async fn a_list_refuses_the_result_of_a_start_that_has_left_out_the_last_round() {
    let (_node, api) = start().await;
    let third = after_two_rounds(&api).await;
    find(&api, &third, 0, "a").await;

    let finish = json!([{ "id": "p", "fence": third.fence, "result": "too early" }]);
    let answer = api.ask(post("/v1/lists/q", json!({ "finish": finish }))).await;
    assert_eq!(answer["refused"][0]["error"]["code"], "lost");
    assert_failed(&api, LEFT_OUT).await;
}

#[tokio::test(start_paused = true)]
async fn a_task_that_postpones_itself_twice_with_the_same_results_fails() {
    let (_node, api) = start().await;
    let postpone = json!({ "action": "retry_later", "delay_ms": 1_000 });

    let second = after_one_round(&api).await;
    find(&api, &second, 0, "a").await;
    api.act(&second, postpone.clone()).await;

    let third = api.take("q").await;
    find(&api, &third, 0, "a").await;
    api.act(&third, postpone).await;
    assert_failed(&api, STALE).await;
}

#[tokio::test(start_paused = true)]
async fn a_task_that_repeats_its_question_with_the_same_results_fails() {
    let (_node, api) = start().await;
    let question = json!({ "action": "needs_input", "question": "good enough?" });

    let second = after_one_round(&api).await;
    find(&api, &second, 0, "a").await;
    api.act(&second, question.clone()).await;
    api.ask(post("/v1/replies/q/p", json!({ "text": "no" }))).await;

    let third = api.take("q").await;
    find(&api, &third, 0, "a").await;
    api.act(&third, question).await;
    assert_failed(&api, STALE).await;
}

/// Adds `tools/ID` as a subtask of `parent`, under the hash 77.
fn add_with_id(parent: &Attempt, id: &str) -> Request {
    let (queue, parent_id) = parent.task.split_once('/').unwrap();
    let parent = json!({ "queue": queue, "id": parent_id, "fence": parent.fence, "call": 77 });
    post("/v1/queues/tools", json!({ "tasks": [{ "id": id }], "parent": parent }))
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_chooses_the_ids_learns_what_earlier_starts_have_added() {
    let (_node, api) = start().await;
    api.add(&["p"]).await;
    let first = api.take("q").await;
    assert_eq!(api.ask(add_with_id(&first, "c")).await, json!([{ "id": "c", "new": true }]));
    api.act(&first, json!({ "action": "await_subtasks", "call": 77 })).await;

    let child = api.task("tools/c").await;
    assert_eq!(
        fields(&child, &["parent", "parent_fence", "call"]),
        json!(["q/p", first.fence, 77])
    );
    api.finish(&api.take("tools").await, "").await;

    let second = api.take("q").await;
    let starts = api.ask(get("/v1/starts/q/p")).await;
    let expected = json!([{ "tools": 1 }, 77, 0, false]);
    assert_eq!(fields(&starts, &["subtasks", "last_call", "skipped", "may_replace"]), expected);

    let since_checkpoint = api.ask(get("/v1/starts/q/p").with("since", second.fence)).await;
    assert_eq!(since_checkpoint["subtasks"], json!({ "tools": 0 }));
}

#[tokio::test(start_paused = true)]
async fn a_subtask_of_the_sixteenth_level_can_have_none() {
    let (_node, api) = start().await;
    api.add(&["p"]).await;
    let mut attempt = api.take("q").await;
    for level in 1..=16 {
        api.ask(add_with_id(&attempt, &format!("level{level}"))).await;
        api.act(&attempt, json!({ "action": "await_subtasks", "call": 77 })).await;
        attempt = api.take("tools").await;
    }

    assert_eq!(api.refusal(add_with_id(&attempt, "level17")).await, Code::TooLarge);
}

#[tokio::test(start_paused = true)]
async fn the_question_of_a_subtask_reaches_those_who_may_read_both_queues() {
    let (node, api) = start().await;
    api.add(&["p"]).await;
    let parent = api.take("q").await;
    api.ask(add_with_id(&parent, "c")).await;
    api.act(&parent, json!({ "action": "await_subtasks", "call": 77 })).await;
    let child = api.take("tools").await;

    let before = api.ask(get("/v1/waits/questions/q")).await;
    assert_eq!(before["questions"], json!([]));
    let wait = get("/v1/waits/questions/q").with("after", before["next"].as_str().unwrap());
    assert_eq!(api.ask(wait.clone().with("wait_ms", 1_000)).await, before);

    let ask = api.act(&child, json!({ "action": "needs_input", "question": "which?" }));
    let (after, ()) = tokio::join!(api.ask(wait), ask);
    let expected = json!([
        { "ancestor": "p", "queue": "tools", "id": "c", "fence": child.fence, "question": "which?" }
    ]);
    assert_eq!(after["questions"], expected);
    assert_eq!(api.task("q/p").await["subtask_questions"], expected);

    let eve = Api::with_token(&node, "eve", &["work:q"]).await;
    assert_eq!(eve.ask(get("/v1/waits/questions/q")).await["questions"], json!([]));
}
