//! The output of a task and of its subtasks as server-sent events.

use knhk_mesh::tasks::{NewTask, Stop, Stream, SubtaskWait};
use knhk_mesh_gateway::logs::LogEvent;
use knhk_mesh_gateway::operations::FollowLogs;
use knhk_mesh_gateway::{Client, Code, EventStream};
use knhk_mesh_testkit::{InTime, eventually};
use serde_json::{Value, json};

use crate::Node;

/// A node whose task `q/turn` has written, waited for the subtask `tools/tool`, and written again.
async fn with_finished_tree() -> Node {
    let node = Node::founder().await;
    eventually(|| async { node.mesh.versions().await.unwrap().mesh >= 8 }).await;
    let (queue, tools) = (node.mesh.queue("q"), node.mesh.queue("tools"));
    queue.add(NewTask::new("x").id("turn")).await.unwrap();

    let mut turn = queue.take().in_time().await.unwrap();
    turn.write_log(Stream::Stdout, b"one").unwrap();
    let subtasks = vec![NewTask::new("y").id("tool")];
    tools.add_subtasks(&queue, "turn", turn.task().fence, subtasks).await.unwrap();
    turn.stop(Stop::AwaitSubtasks(SubtaskWait::new(1, &[]))).await.unwrap();

    tools.take().in_time().await.unwrap().finish("two").await.unwrap();

    let mut turn = queue.take().in_time().await.unwrap();
    turn.write_log(Stream::Stdout, b"three").unwrap();
    turn.finish("answer").await.unwrap();
    node
}

/// The next event, whose id has to be its cursor.
async fn next(stream: &mut EventStream<LogEvent>) -> LogEvent {
    let event = stream.next().in_time().await.unwrap().parse().unwrap();
    assert_eq!(stream.last_id(), Some(&*event.cursor));
    event
}

async fn read_to_end(client: Client, follow: FollowLogs) -> Vec<LogEvent> {
    let mut stream = client.stream(follow).await.unwrap();
    let mut events: Vec<LogEvent> = Vec::new();
    while events.last().is_none_or(|event| event.kind != "end") {
        events.push(next(&mut stream).await);
    }
    events
}

/// The JSON of `event`, without the fields that all kinds have.
fn details(event: &LogEvent) -> Value {
    let mut json = json!(event);
    let common = ["cursor", "queue", "id", "fence", "attempt"];
    json.as_object_mut().unwrap().retain(|name, _| !common.contains(&name.as_str()));
    json
}

fn output(text: &str) -> Value {
    json!({ "kind": "output", "stream": "stdout", "data": text })
}

#[tokio::test]
async fn a_tree_is_streamed_in_order_and_resumes_after_each_event() {
    let node = with_finished_tree().await;
    let tree = || FollowLogs::new("q/turn").tree(true);

    let events = read_to_end(node.client().await, tree()).await;
    let expected = [
        output("one"),
        output("two"),
        json!({ "kind": "attempt", "reason": "waited" }),
        output("three"),
        json!({ "kind": "end", "state": "done" }),
    ];
    assert_eq!(Vec::from_iter(events.iter().map(details)), expected);
    assert_eq!((&*events[1].queue, &*events[1].id), ("tools", "tool"));

    for (index, event) in events[..4].iter().enumerate() {
        let by_parameter = tree().after(event.cursor.clone());
        assert_eq!(read_to_end(node.client().await, by_parameter).await, events[index + 1..]);

        // A client that reconnects repeats its first URL, so the header has to win.
        let by_header = node.long_client().await.resume(&event.cursor);
        let first_url = tree().after(events[0].cursor.clone());
        assert_eq!(read_to_end(by_header, first_url).await, events[index + 1..]);
    }
}

#[tokio::test]
async fn a_token_gets_no_output_of_a_subtask_in_another_queue() {
    let node = with_finished_tree().await;
    let token = node.token("eve", &["work:q"]).await;
    let eve = Client::connect_with(&node.socket, Some(&token)).await.unwrap();

    let events = read_to_end(eve, FollowLogs::new("q/turn").tree(true)).await;
    let queues = Vec::from_iter(events.iter().map(|event| &*event.queue));
    assert_eq!(queues, ["q"; 4]);
}

#[tokio::test]
async fn an_unknown_task_and_a_wrong_cursor_open_no_stream() {
    let node = Node::founder().await;
    node.mesh.queue("q").add(NewTask::new("x").id("turn")).await.unwrap();

    for (follow, code) in [
        (FollowLogs::new("q/other"), Code::NotFound),
        (FollowLogs::new("q/turn").after("nonsense".to_owned()), Code::Usage),
    ] {
        assert_eq!(node.client().await.stream(follow).await.unwrap_err().kind(), code);
    }
}
