//! A caller's trace leads through mail, questions and tasks to another node, and to its programs.

use std::process::Stdio;
use std::time::Duration;

use data_encoding::HEXLOWER;
use knhk_mesh::tasks::{NewTask, Next};
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh_gateway::{Method, Request};
use knhk_mesh_testkit::{Folder, Node, Run, TIMEOUT, command, json, over, text, until};
use opentelemetry_proto::tonic::trace::v1::Span;
use serde_json::Value;

use super::collector::{Collector, attribute};
use crate::common::Connection;

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const CALLER: &str = "00f067aa0ba902b7";

fn parent(flags: &str) -> String {
    format!("00-{TRACE}-{CALLER}-{flags}")
}

/// Two members, which export to `collector` if there is one.
fn pair(folder: &Folder, collector: Option<&Collector>) -> [Node; 2] {
    let member = |name: &str, how: &[&str]| {
        let mut command = command();
        command.env("OTEL_METRIC_EXPORT_INTERVAL", "500");
        let mut arguments = how.to_vec();
        arguments.extend(collector.iter().flat_map(|it| ["--otel", &it.url]));
        Node::named(&folder.path(name), name, &arguments, &mut command)
    };
    let (ada, _) = member("ada", &["up"]);
    let invitation = ada.json(&["invite"])["invitation"].as_str().unwrap().to_owned();
    let (bob, _) = member("bob", &["join", &invitation]);
    ada.await_members(2);
    [ada, bob]
}

fn in_trace(node: &Node, flags: &str, arguments: &[&str]) {
    let output = node.command(arguments).env("TRACEPARENT", parent(flags)).finish();
    assert!(output.status.success(), "{}", text(&output.stderr));
}

fn next_letter(node: &Node) -> Value {
    json(node.tell(&["inbox", "--wait", "-o", "json"]).as_bytes())
}

/// The spans from the one that `traceparent` names up to the caller's.
fn path(collector: &Collector, traceparent: &str) -> Vec<Span> {
    assert!(traceparent.starts_with(&format!("00-{TRACE}-")), "{traceparent}");
    until("the spans arrive", || {
        let received = collector.received.lock();
        let mut path = Vec::new();
        let mut id = traceparent[36..52].to_owned();
        while id != CALLER {
            let span = received.spans.iter().find(|span| HEXLOWER.encode(&span.span_id) == id)?;
            assert_eq!(HEXLOWER.encode(&span.trace_id), TRACE);
            id = HEXLOWER.encode(&span.parent_span_id);
            path.push(span.clone());
        }
        Some(path)
    })
}

fn names(path: &[Span]) -> Vec<&str> {
    path.iter().map(|span| &span.name[..]).collect()
}

#[test]
fn a_trace_follows_a_message_and_a_question() {
    let (collector, _runtime) = Collector::start();
    let folder = Folder::new();
    let [ada, bob] = pair(&folder, Some(&collector));
    in_trace(&ada, "01", &["send", "bob", "hello"]);
    let spans = path(&collector, next_letter(&bob)["traceparent"].as_str().unwrap());
    assert_eq!(names(&spans), ["mesh.mail.receive", "mesh.mail.send"]);
    let sender = attribute(&spans[1].attributes, "mesh.node.id");
    assert_eq!(attribute(&spans[0].attributes, "mesh.peer.id"), sender);

    bob.tell(&["attach", "oracle"]);
    let mut ask = ada.command(&["ask", "oracle@bob", "why?"]);
    let mut asker = ask.env("TRACEPARENT", parent("01")).stdout(Stdio::null()).start();
    let question = bob.json(&["inbox", "--as", "oracle", "--wait"]);
    bob.tell(&["reply", question["id"].as_str().unwrap(), "because", "--as", "oracle"]);
    assert!(asker.wait().success());
    let spans = path(&collector, question["traceparent"].as_str().unwrap());
    assert_eq!(names(&spans), ["mesh.question.receive", "mesh.question.ask"]);
    assert!(spans[1].status.is_none() && spans[1].end_time_unix_nano > spans[0].end_time_unix_nano);

    in_trace(&ada, "00", &["send", "bob", "not sampled"]);
    assert_eq!(next_letter(&bob)["traceparent"], parent("00"));
    let wrong = Request::named(Method::POST, "/v1/mail", "bob").header("traceparent", "00-x");
    Connection::open(&ada.data).unwrap().ask(wrong, TIMEOUT).unwrap();
    assert_eq!(next_letter(&bob).get("traceparent"), None);
}

#[test]
fn a_trace_follows_a_task_into_the_command_of_work_and_queues_and_files_are_counted() {
    let (collector, _runtime) = Collector::start();
    let folder = Folder::new();
    let [ada, bob] = pair(&folder, Some(&collector));
    in_trace(&ada, "01", &["task", "add", "review", "a", "--id", "one"]);
    let script = format!("echo $TRACEPARENT >>{}; test $KNHK_ATTEMPT = 2", folder.at("seen"));
    let mut work = command();
    work.args(["work", "review", "--until-empty", "--data-dir"]).arg(&bob.data);
    assert!(work.args(["--", "sh", "-c", &script]).finish().status.success());
    let seen = std::fs::read_to_string(folder.path("seen")).unwrap();
    let attempts = Vec::from_iter(seen.lines().map(|line| path(&collector, line)));
    let has_failed = Vec::from_iter(attempts.iter().map(|path| path[0].status.is_some()));
    assert_eq!(has_failed, [true, false]);
    assert_eq!(names(&attempts[1]), ["mesh.task.attempt", "mesh.task.add"]);
    assert_eq!(attribute(&attempts[1][0].attributes, "mesh.task.id"), "one");

    ada.tell(&["file", "put", "seen", &folder.at("seen")]);
    for (metric, label) in [
        ("mesh.task.count", "done"),
        ("mesh.task.actions", "failed"),
        ("mesh.file.actions", "put"),
        ("mesh.file.held", "enough"),
    ] {
        until(metric, || collector.received.lock().has_point(metric, label, 1.0).then_some(()));
    }
}

#[test]
fn nodes_without_a_collector_pass_the_context_on() {
    let folder = Folder::new();
    let [ada, bob] = pair(&folder, None);
    in_trace(&ada, "01", &["send", "bob", "hello"]);
    assert_eq!(next_letter(&bob)["traceparent"], parent("01"));
    in_trace(&ada, "01", &["task", "add", "review", "a"]);
    ada.tell(&["task", "add", "review", "b"]);
    let tasks = bob.json(&["task", "list", "review"]);
    assert_eq!(
        (&tasks[0]["traceparent"], tasks[1].get("traceparent")),
        (&parent("01").into(), None)
    );
}

#[test]
fn a_task_begins_a_trace_and_the_attempt_of_a_silent_worker_ends_with_its_lease() {
    let (collector, runtime) = Collector::start();
    let telemetry = runtime.block_on(super::start(&collector, "trace_sample_rate: 1", &[]));
    let mut paused = tokio::runtime::Builder::new_current_thread();
    paused.enable_time().start_paused(true).build().unwrap().block_on(async {
        let node = over(&Network::in_memory(1), 0).found().join().await.unwrap();
        telemetry.observe(&node).await.unwrap();
        let queue = node.queue("review");
        let lease = Duration::from_secs(5);
        queue.add(NewTask::new("a")).await.unwrap();
        // The second request is a repetition.
        let first = queue.take_as(1, lease, lease, false).await.unwrap();
        assert!(matches!(first, Next::Task(task) if task.trace.is_some()));
        queue.take_as(1, lease, lease, false).await.unwrap();
        tokio::time::sleep(4 * lease).await;
    });
    let named = |name: &str| {
        Vec::from_iter(collector.received.lock().spans.iter().filter(|it| it.name == name).cloned())
    };
    let attempts =
        until("it arrives", || Some(named("mesh.task.attempt")).filter(|it| !it.is_empty()));
    let ([add], [attempt]) = (&named("mesh.task.add")[..], &attempts[..]) else { panic!() };
    assert!(add.parent_span_id.is_empty() && attempt.parent_span_id == add.span_id);
    let seconds = (attempt.end_time_unix_nano - attempt.start_time_unix_nano) / 1_000_000_000;
    assert!(attempt.status.is_some() && (5..=6).contains(&seconds), "{attempt:?}");
}

#[test]
fn writes_that_wait_for_a_later_frame_keep_the_traces_of_their_callers() {
    // Together they exceed the burst of the rate limit.
    const WRITES: u128 = 600;
    let (collector, runtime) = Collector::start();
    let telemetry = runtime.block_on(super::start(&collector, "trace_sample_rate: 0.000001", &[]));
    let mut paused = tokio::runtime::Builder::new_current_thread();
    paused.enable_time().start_paused(true).build().unwrap().block_on(async {
        let node = over(&Network::in_memory(1), 0).found().join().await.unwrap();
        telemetry.observe(&node).await.unwrap();
        let writes = (1..=WRITES).map(|number| {
            let node = node.in_trace(format!("00-{number:032x}-{:016x}-01", 7).parse().unwrap());
            async move { node.set("key", vec![0; 60_000]).await.unwrap() }
        });
        tokio::task::JoinSet::from_iter(writes).join_all().await;
    });
    until("a span for each write", || {
        let spans = &collector.received.lock().spans;
        let has_span = |number: u128| spans.iter().any(|it| it.trace_id == number.to_be_bytes());
        (1..=WRITES).all(has_span).then_some(())
    });
}
