//! Every operation declares a right, and refuses a token or a pass that lacks it.

use knhk_mesh::admission::Grant;
use knhk_mesh::{Rights, Verb};
use knhk_mesh_gateway::{Client, Code, Error, Method, Request};
use knhk_mesh_testkit::{InTime, await_members, on_loopback, started};
use serde_json::{Value, json};

use crate::{Node, ask};

/// The operations of the socket that need nothing of the node's pass: they concern only the node
/// itself, or carry the operator's signature.
const LOCAL: [&str; 9] = [
    "add_contacts",
    "back_up",
    "deny",
    "expose",
    "get_page",
    "get_page_as",
    "leave",
    "list_tokens",
    "revoke_token",
];

/// An operation, the end of its target, its body, and the right that this request needs.
type Sample = (&'static str, &'static str, Value, &'static str);

fn samples() -> Vec<Sample> {
    let batch = json!({ "entries": [["other", "1"], ["x", "2"]] });
    let take = json!({ "action": "take", "nonce": 1, "ttl_ms": 1_000 });
    let paths = json!({ "action": "take", "nonce": 1, "paths": ["other/../X"] });
    let act = |action| json!({ "action": action, "fence": 1 });
    let none = || Value::Null;
    vec![
        ("set_key", "x", none(), "write:x"),
        ("change_key", "x", json!({ "increment": 1 }), "write:x"),
        ("delete_key", "x", none(), "write:x"),
        ("set_keys", "", batch.clone(), "write:x"),
        ("begin_update", "x", none(), "write:x"),
        ("commit_update", "x?id=1", none(), "write:x"),
        ("put_file", "x", none(), "write:x"),
        ("delete_file", "x", none(), "write:x"),
        ("publish", "x", none(), "pub:x"),
        ("publish_many", "", batch, "pub:x"),
        ("send", "x@ada", none(), "send:x"),
        ("send", "x", none(), "send:x"),
        ("send", "ADA", none(), "send:ada"),
        ("ask", "x@ada?timeout_ms=1", none(), "send:x"),
        ("ask", "ada?timeout_ms=1", none(), "send:ada"),
        ("report", "x", json!({ "value": 1 }), "report:x"),
        ("act_on_claim", "x", take, "claim:x"),
        ("reopen_claim", "x", none(), "claim:x"),
        ("act_on_paths", "Shop", paths, "claim:path:shop/x"),
        ("add_tasks", "x", json!({ "tasks": [{ "id": "mine" }] }), "add:x"),
        ("call_subtasks", "q/t", json!({ "fence": 1, "queue": "x", "tasks": [] }), "add:x"),
        ("put_payload", "x", none(), "add:x"),
        ("put_payload", "x?purpose=result", none(), "work:x"),
        ("take_task", "x", json!({ "nonce": 1 }), "work:x"),
        ("exchange_tasks", "x", json!({ "take": [2] }), "work:x"),
        ("give_back_task", "x", none(), "work:x"),
        ("append_log", "x/t", json!({ "fence": 1 }), "work:x"),
        ("act_on_task", "x/t", act("renew"), "work:x"),
        ("act_on_task", "x/t", act("finish"), "work:x"),
        ("act_on_task", "x/t", act("fail"), "work:x"),
        ("act_on_task", "x/t", act("release"), "work:x"),
        ("act_on_task", "x/t", act("cancel"), "manage:x"),
        ("act_on_task", "x/t", act("retry"), "manage:x"),
        ("act_on_task", "x/t", act("retry_later"), "work:x"),
        ("act_on_task", "x/t", act("give_up"), "work:x"),
        ("act_on_task", "x/t", act("needs_input"), "work:x"),
        ("save_checkpoint", "x/t", json!({ "fence": 1, "checkpoint": "a" }), "work:x"),
        ("reply_to_task", "x/t", json!({ "text": "a" }), "manage:x"),
        ("save_step", "x/t", json!({ "fence": 1, "name": "a" }), "work:x"),
        ("open_wait", "x/t", json!({ "fence": 1, "name": "a" }), "work:x"),
        ("act_on_task", "x/t", act("await_signals"), "work:x"),
        ("send_signal", "x/t", json!({ "name": "a", "value": "yes" }), "manage:x"),
        ("set_throttle", "x", json!({ "concurrency": "off" }), "manage:x"),
        ("withdraw_tasks", "x", json!({ "ids": ["mine"] }), "add:x"),
        ("withdraw_tasks", "x", json!({ "key": "k", "forget": true }), "manage:x"),
        ("read_previous", "x/t", json!({ "fence": 1 }), "work:x"),
        ("clear_queue", "x", none(), "manage:x"),
        ("cancel_tasks", "x?batch=none", none(), "manage:x"),
    ]
}

pub(crate) struct Declared {
    pub(crate) id: String,
    method: Method,
    path: String,
    pub(crate) right: String,
    /// Whether it is a long poll.
    waits: bool,
}

impl Declared {
    pub(crate) fn request(&self, end: &str, body: &Value) -> Request {
        let target = match self.path.split_once('{') {
            Some((start, _)) => format!("{start}{end}"),
            None => self.path.clone(),
        };
        let mut request = Request::new(self.method.clone(), &target);
        if self.waits {
            request = request.with("wait_ms", "0");
        }
        if body.is_null() { request } else { request.json(body) }
    }
}

/// All operations, from the OpenAPI document.
pub(crate) async fn declared(node: &Node) -> Vec<Declared> {
    let request = Request::new(Method::GET, "/v1/openapi.json");
    let document = ask(&mut node.client().await, request).await.unwrap();
    let mut all = Vec::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, about) in methods.as_object().unwrap() {
            let id = about["operationId"].as_str().unwrap().to_owned();
            let right = about["x-right"].as_str().filter(|right| !right.is_empty());
            let right = right.unwrap_or_else(|| panic!("{id} declares no right")).into();
            let method = method.to_uppercase().parse().unwrap();
            let mut parameters = about["parameters"].as_array().into_iter().flatten();
            let waits = parameters.any(|parameter| parameter["name"] == "wait_ms");
            all.push(Declared { id, method, path: path.clone(), right, waits });
        }
    }
    all
}

fn every_verb(name: &str) -> Vec<String> {
    Verb::ALL.iter().map(|verb| format!("{verb}:{name}")).collect()
}

/// A member whose pass has only these rights.
async fn limited(inviter: &Node, rights: &[String]) -> Node {
    let rights = Rights::parse(rights, &[]).unwrap();
    let invitation = inviter.mesh.invite_limited(Grant::default(), rights).await.unwrap();
    let joined = on_loopback().name("ci").invitation(invitation).join().await.unwrap();
    await_members(&joined, 2).await;
    Node::of(started(joined).await)
}

/// Returns the error of a request, which is the same over HTTP and the long connection.
async fn refusal(node: &Node, token: Option<&str>, request: &Request) -> Error {
    let mut http = Client::connect_with(&node.socket, token).await.unwrap();
    let mut long = Client::connect_long_with(&node.socket, token).await.unwrap();
    let mut errors = Vec::new();
    for client in [&mut http, &mut long] {
        let answer = client.events(request.clone()).in_time().await;
        errors.push(answer.err().unwrap_or_else(|| panic!("{request:?} was allowed")));
    }
    assert_eq!(errors[0], errors[1]);
    assert_eq!(errors[0].kind(), Code::Denied, "{request:?}: {}", errors[0]);
    errors.remove(0)
}

async fn assert_allowed(node: &Node, token: &str, request: &Request) {
    let mut client = Client::connect_long_with(&node.socket, Some(token)).await.unwrap();
    if let Err(error) = client.events(request.clone()).in_time().await {
        assert!(
            ![Code::Denied, Code::Unauthorized].contains(&error.kind()),
            "{request:?}: {error}"
        );
    }
}

/// Sends a request with tokens and a pass that have nearly the right, and with one that has it.
async fn check_sample(ada: &Node, limited: &Node, request: &Request, right: &str) {
    let (verb, _) = right.split_once(':').unwrap();
    let mut other_verbs = every_verb("*");
    other_verbs.retain(|other| !other.starts_with(verb));
    other_verbs.push(format!("{verb}:other"));
    for rights in [other_verbs, every_verb("other")] {
        let error = refusal(ada, Some(&ada.token("eve", &rights).await), request).await;
        assert_eq!(error.details["right"], right, "{request:?}");
        assert!(error.message.contains(right) && error.message.contains("token"), "{error}");
    }
    refusal(ada, Some(&ada.token("eve", &[] as &[&str]).await), request).await;
    let error = refusal(limited, None, request).await;
    assert_eq!(error.details["right"], right, "{request:?}");
    assert!(error.message.contains(right) && error.message.contains("pass"), "{error}");
    assert_allowed(ada, &ada.token("eve", &[right, &format!("{verb}:other")]).await, request).await;
}

/// A body with which an operation of the socket would act on the member `ada`, or on the mesh.
fn admin_body(id: &str) -> Value {
    match id {
        "freeze" => json!({ "frozen": true }),
        "retire" => json!({ "node": "ada" }),
        "create_token" => json!({ "agent": "eve", "allow": ["write:x"] }),
        "merge_unmerged" => json!({ "path": "/unmerged.jsonl" }),
        "start_leaders" => json!({ "recover": true }),
        _ => json!({}),
    }
}

#[tokio::test]
async fn every_operation_refuses_a_token_and_a_pass_without_its_right() {
    let ada = Node::founder().await;
    let limited = limited(&ada, &every_verb("other")).await;
    let mut task = knhk_mesh::tasks::NewTask::new("of another author");
    task.id = Some("t".into());
    ada.mesh.queue("x").add_all(vec![task]).await.unwrap();
    let (looks, widest) = (ada.token("eve", &[] as &[&str]).await, every_verb("*"));
    let widest = ada.token("eve", &widest).await;

    for operation in declared(&ada).await {
        let id = operation.id.as_str();
        match operation.right.as_str() {
            // Its ids are too many for a query.
            "look" if id == "wait_in_order" => {
                assert_allowed(&ada, &looks, &operation.request("x", &json!({ "ids": [] }))).await;
            }
            "look" => {
                assert_eq!(operation.method, Method::GET, "{id} may change something");
                assert_allowed(&ada, &looks, &operation.request("x", &Value::Null)).await;
            }
            "own" => {
                let request = operation.request("eve", &json!({}));
                refusal(&ada, Some(&looks), &request).await;
                refusal(&ada, Some(&widest), &request.clone().with("agent", "bob")).await;
                assert_allowed(&ada, &widest, &request).await;
            }
            "node" => drop(refusal(&ada, Some(&widest), &operation.request("x", &json!({}))).await),
            "socket" | "freeze" => {
                let request = operation.request("ada", &admin_body(id));
                refusal(&ada, Some(&widest), &request).await;
                if !LOCAL.contains(&id) {
                    refusal(&limited, None, &request).await;
                }
            }
            right => {
                let mut samples = samples();
                samples.retain(|sample| sample.0 == id);
                assert!(!samples.is_empty(), "add a sample for {id}, which needs {right}");
                for (_, end, body, needed) in samples {
                    let (verb, _) = needed.split_once(':').unwrap();
                    assert!(right.contains(&format!("{verb}:")), "{id} declares {right}");
                    check_sample(&ada, &limited, &operation.request(end, &body), needed).await;
                }
            }
        }
    }
}

#[tokio::test]
async fn a_refused_batch_writes_nothing() {
    let node = Node::start().await;
    let batch = json!({ "entries": [["allowed", "1"], ["other", "2"]] });
    let request = Request::new(Method::POST, "/v1/keys").json(&batch);
    let error = refusal(&node, Some(&node.token("eve", &["write:allowed"]).await), &request).await;
    assert_eq!((&error.details["index"], &error.details["written"]), (&json!(1), &json!([])));
    assert_eq!(node.mesh.get("allowed").await.unwrap(), None);
}

#[tokio::test]
async fn a_node_that_may_only_add_cancels_and_clears_its_own_tasks() {
    let ada = Node::founder().await;
    let ci = limited(&ada, &["add:q".into()]).await;
    let mut client = ci.client().await;
    let post = |path, body: Value| Request::new(Method::POST, path).json(&body);
    ask(&mut client, post("/v1/queues/q", json!({ "tasks": [{ "id": "t" }] }))).await.unwrap();
    ask(&mut client, post("/v1/tasks/q/t", json!({ "action": "cancel" }))).await.unwrap();
    let clear = Request::new(Method::DELETE, "/v1/queues/q");
    refusal(&ci, Some(&ci.token("eve", &["add:q"]).await), &clear).await;
    assert_eq!(ask(&mut client, clear).await.unwrap()["removed"], 1);
}
