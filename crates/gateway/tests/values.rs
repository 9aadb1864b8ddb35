//! Keys of every type, their bytes, and the one form of all errors.

use knhk_mesh_gateway::{Method, Request};
use serde_json::json;

use crate::{Node, ask};

fn key(method: Method, name: &str) -> Request {
    Request::named(method, "/v1/keys", name)
}

#[tokio::test]
async fn values_of_every_type_are_written_read_listed_and_deleted() {
    let node = Node::start().await;
    let mut client = node.client().await;
    let bytes = vec![0xff, 0, b'\n'];
    let writes = [
        key(Method::PUT, "a/text? 100%").body("ada"),
        key(Method::PUT, "bytes").body(bytes.clone()),
        key(Method::PUT, "both").with("type", "multi").body("one"),
        key(Method::POST, "count").body(r#"{"increment":-5}"#),
        key(Method::POST, "greatest").body(r#"{"max":7}"#),
        key(Method::POST, "least").body(r#"{"min":7}"#),
        key(Method::POST, "set").body(r#"{"add":"x"}"#),
        key(Method::POST, "set").body(r#"{"add":{"base64":"/w=="}}"#),
        key(Method::POST, "set").body(r#"{"add":"gone"}"#),
        key(Method::POST, "set").body(r#"{"remove":"gone"}"#),
    ];
    for write in writes {
        let written = ask(&mut client, write).await.unwrap();
        assert!(written["seq"].is_u64(), "{written}");
    }
    assert_eq!(node.mesh.get("bytes").await.unwrap().unwrap().value, bytes);

    let list = ask(&mut client, Request::new(Method::GET, "/v1/keys")).await.unwrap();
    let id = json!(node.mesh.node_id().to_string());
    for (found, (key, kind, value)) in list.as_array().unwrap().iter().zip([
        ("a/text? 100%", "lww", json!("ada")),
        ("both", "multi", json!(["one"])),
        ("bytes", "lww", json!({ "base64": "/wAK" })),
        ("count", "counter", json!(-5)),
        ("greatest", "max", json!(7)),
        ("least", "min", json!(7)),
        ("set", "set", json!(["x", { "base64": "/w==" }])),
    ]) {
        assert_eq!((&found["key"], &found["type"]), (&json!(key), &json!(kind)));
        assert_eq!((&found["value"], &found["author"]), (&value, &id));
        assert!(found["at_ms"].as_u64() > Some(1_700_000_000_000), "{found}");
        let mut alone = ask(&mut client, self::key(Method::GET, key)).await.unwrap();
        let fields = alone.as_object_mut().unwrap();
        assert_eq!(fields.remove("node"), Some(id.clone()));
        let name = fields.remove("node_name").unwrap();
        assert_eq!(name, node.mesh.name());
        fields.insert("author_name".into(), name);
        assert_eq!(&alone, found);
    }
    let some = Request::new(Method::GET, "/v1/keys").with("prefix", "a/text? ");
    assert_eq!(ask(&mut client, some).await.unwrap().as_array().unwrap().len(), 1);
    let region = key(Method::GET, "count").with("scope", "region");
    assert_eq!(ask(&mut client, region).await.unwrap_err().code, "not_found");
    // A write of another type would hide the value, so it needs a deletion first.
    for (name, kind, other) in [
        ("bytes", "a single value", key(Method::POST, "bytes").body(r#"{"increment":1}"#)),
        ("both", "the type multi", key(Method::PUT, "both").body("two")),
        ("set", "a set", key(Method::PUT, "set").body("one")),
    ] {
        let refused = ask(&mut client, other.clone()).await.unwrap_err();
        assert_eq!(refused.code, "conflict");
        assert!(refused.message.contains(kind), "{refused:?}");
        ask(&mut client, key(Method::DELETE, name)).await.unwrap();
        let gone = ask(&mut client, key(Method::GET, name)).await.unwrap_err();
        assert_eq!(gone.code, "not_found");
        ask(&mut client, other).await.unwrap();
    }
    let refused = ask(&mut client, key(Method::PUT, "count").body("7")).await.unwrap_err();
    assert!(refused.code == "conflict" && refused.help.contains("incr"), "{refused:?}");
}

#[tokio::test]
async fn every_error_has_a_code_a_message_and_help() {
    let node = Node::start().await;
    let mut client = node.client().await;
    let get = |path| Request::new(Method::GET, path);
    for (request, code) in [
        (get("/v2"), "no_such_path"),
        (Request::new(Method::PUT, "/v1/status"), "usage"),
        (get("/v1/status").with("verbose", true), "usage"),
        (get("/v1/status").with("node", 7), "not_found"),
        (get("/v1/keys/"), "key_length"),
        (get("/v1/keys/k").with("type", "blob"), "usage"),
        (get("/v1/keys/k").with("scope", "galaxy"), "usage"),
        (get("/v1/keys/nothing"), "not_found"),
        (get("/v1/nodes/"), "not_found"),
        (get("/v1/nodes/abcd"), "not_found"),
        (key(Method::PUT, &"k".repeat(256)).body("v"), "key_length"),
        (key(Method::PUT, "k").body(vec![0; 400_000]), "too_large"),
        (key(Method::PUT, "k").body(vec![0; 600_000]), "too_large"),
        (key(Method::PUT, "k").with("type", "set").body("v"), "usage"),
        (key(Method::POST, "k").body("5"), "usage"),
        (key(Method::POST, "k").body(r#"{"add":{"base64":"!"}}"#), "usage"),
        (key(Method::POST, "k").body(r#"{"remove":"x"}"#), "not_found"),
        (key(Method::DELETE, "k"), "not_found"),
        (Request::new(Method::POST, "/v1/denials").body("no"), "usage"),
        (Request::new(Method::POST, "/v1/backup").body(r#"{"file":"here"}"#), "usage"),
        (Request::new(Method::POST, "/v1/backup").body(r#"{"file":"/tmp/x"}"#), "no_store"),
        (get("/v1/faults"), "no_chaos"),
    ] {
        let what = format!("{request:?}");
        let error = ask(&mut client, request).await.unwrap_err();
        assert_eq!(error.code, code, "{what}: {error:?}");
        assert!(!error.message.is_empty() && !error.help.is_empty(), "{what}: {error:?}");
    }
}

#[tokio::test]
async fn a_batch_is_written_in_order_or_refused_whole() {
    let node = Node::start().await;
    let mut client = node.client().await;
    let batch =
        |entries| Request::new(Method::POST, "/v1/keys").json(&json!({ "entries": entries }));
    let entries = json!([["a", "old"], ["b", { "base64": "/w==" }], ["a", "new"]]);
    assert_eq!(ask(&mut client, batch(entries)).await.unwrap()["count"], 3);
    assert_eq!(node.mesh.get("a").await.unwrap().unwrap().value, "new");
    assert_eq!(node.mesh.get("b").await.unwrap().unwrap().value, vec![0xff]);

    ask(&mut client, key(Method::POST, "count").body(r#"{"increment":1}"#)).await.unwrap();
    let refused = ask(&mut client, batch(json!([["c", "1"], ["count", "2"]]))).await.unwrap_err();
    assert_eq!((&refused.details["index"], &refused.details["written"]), (&json!(1), &json!([])));
    let undecodable = json!([["c", "1"], ["d", { "base64": "?" }]]);
    assert_eq!(ask(&mut client, batch(undecodable)).await.unwrap_err().code, "usage");
    assert!(node.mesh.get("c").await.unwrap().is_none());
}
