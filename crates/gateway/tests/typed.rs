//! The typed client, and the parameters that follow from the declaration of an operation.

use knhk_mesh_gateway::agents::Agent;
use knhk_mesh_gateway::operations::{
    ChangeKey, DeleteKey, GetKey, GetOpenApi, GetStatus, ListKeys, PublishMany, SetKey, SetKeys,
    WatchKeys,
};
use knhk_mesh_gateway::{
    AGENT_TOKEN_PREFIX, Change, Client, Code, Content, Data, Event, Method, Request, Scope,
};
use knhk_mesh_testkit::InTime;
use serde_json::json;

use crate::{Node, ask};

fn text(text: &str) -> Data {
    Data::Text(text.into())
}

#[tokio::test]
async fn a_typed_call_carries_its_name_parameters_body_and_caller() {
    let node = Node::start().await;
    let mut client = node.client().await.in_scope(Scope::Region).as_agent(Some("ada"));
    let key = b"a/?& \xff".to_vec();
    let watch = node.client().await.in_scope(Scope::Region);
    let mut changes = watch.stream(WatchKeys::new().prefix("a/?& ").existing(true)).await.unwrap();
    client.call(SetKey::new(key.clone(), "one").kind("multi".to_owned())).await.unwrap();
    client.call(SetKey::new("other", "two")).await.unwrap();

    let item = client.call(GetKey::new(key.clone())).await.unwrap();
    assert_eq!((item.kind.as_str(), item.agent.as_deref()), ("multi", Some("ada")));
    assert_eq!(item.value, Some(Content::Many(vec![text("one")])));
    assert_eq!(client.call(ListKeys::new().prefix("a/?& ")).await.unwrap().len(), 1);
    let event = changes.next().in_time().await.unwrap().parse().unwrap();
    assert!(matches!(event, Event::Changed(changed) if changed.key == key[..].into()));
    let in_mesh = node.client().await.call(GetKey::new(key)).await;
    assert_eq!(in_mesh.unwrap_err().kind(), Code::NotFound);
    let elsewhere = node.client().await.at_node(1).call(GetStatus::new()).await;
    assert_eq!(elsewhere.unwrap_err().message, "this process has no node 1");
}

#[tokio::test]
async fn both_kinds_of_connection_tell_the_release_and_stay_usable() {
    let node = Node::start().await;
    let wrong_token = format!("{AGENT_TOKEN_PREFIX}x");
    let mut stranger = Client::connect_with(&node.socket, Some(&wrong_token)).await.unwrap();
    let release = stranger.release().await.unwrap();
    assert_eq!(release.as_deref(), Some(knhk_mesh::RELEASE), "an error names it too");

    for mut client in [node.client().await, node.long_client().await] {
        let release = client.release().await.unwrap();
        assert_eq!(release, Some(client.call(GetStatus::new()).await.unwrap().versions.release));
    }
}

#[test]
fn an_agent_in_an_unknown_state_is_read() {
    let agent = json!({
        "address": "eve@ada", "node": "id", "region": "local", "skills": [], "state": "dreaming",
        "note": "",
    });
    assert_eq!(serde_json::from_value::<Agent>(agent).unwrap().state, "dreaming");
}

#[tokio::test]
async fn a_time_to_live_is_refused_where_it_has_no_effect() {
    let node = Node::start().await;
    let mut client = node.client().await;
    let increment = Request::new(Method::POST, "/v1/keys/n").body(r#"{"increment":1}"#);
    let removal = increment.clone().body(r#"{"remove":"m"}"#).with("ttl_ms", 1_000);
    assert_eq!(ask(&mut client, removal).await.unwrap_err().kind(), Code::Conflict);
    for (name, value) in [("ttl", "1000"), ("prefx", "a"), ("node", "one")] {
        let refused = ask(&mut client, increment.clone().with(name, value)).await.unwrap_err();
        assert!(refused.kind() == Code::Usage && refused.message.contains(name), "{refused:?}");
    }
    let twice = increment.clone().with("agent", "a").with("agent", "b");
    assert_eq!(ask(&mut client, twice).await.unwrap_err().kind(), Code::Usage);
    assert_eq!(node.mesh.counter("n").await.unwrap(), None);

    // A client adds its agent and its scope to any request, but a filter has to have an effect.
    let status = Request::new(Method::GET, "/v1/status").with("agent", "a").with("scope", "mesh");
    ask(&mut client, status.clone()).await.unwrap();
    for name in ["prefix", "limit"] {
        let refused = ask(&mut client, status.clone().with(name, 5)).await.unwrap_err();
        assert!(refused.kind() == Code::Usage && refused.message.contains(name), "{refused:?}");
    }
}

#[tokio::test]
async fn a_large_set_is_deleted_whole() {
    let node = Node::start().await;
    let mut client = node.client().await;
    for member in 0..600 {
        node.mesh.add("set", member.to_string()).await.unwrap();
    }
    client.call(DeleteKey::new("set")).await.unwrap();
    assert_eq!(node.mesh.members("set").await.unwrap().len(), 0);
    assert_eq!(client.call(DeleteKey::new("set")).await.unwrap_err().kind(), Code::NotFound);
}

#[tokio::test]
async fn a_key_with_two_types_takes_writes_of_the_one_that_it_shows() {
    let node = Node::start().await;
    let mut client = node.client().await;
    node.mesh.add("k", "member").await.unwrap();
    node.mesh.incr("k", 1).await.unwrap();
    client.call(ChangeKey::new("k", Change::Increment(1))).await.unwrap();
    for hidden in [Change::Add(text("another")), Change::Max(3)] {
        let refused = client.call(ChangeKey::new("k", hidden)).await.unwrap_err();
        assert_eq!((refused.kind(), &*refused.message), (Code::Conflict, "\"k\" is a counter"));
    }
    assert_eq!(client.call(GetKey::new("k")).await.unwrap().value, Some(Content::Integer(2)));
}

#[tokio::test]
async fn the_document_has_the_parameters_and_errors_of_each_operation() {
    let node = Node::start().await;
    let document = node.client().await.call(GetOpenApi::new()).await.unwrap();
    let set = &document["paths"]["/v1/keys/{key}"]["put"];
    let names = set["parameters"].as_array().unwrap().iter().filter(|one| one["in"] != "header");
    let names = names.map(|one| one["name"].clone());
    assert_eq!(Vec::from_iter(names), ["key", "type", "ttl_ms", "local", "node", "scope", "agent"]);
    let codes = set["x-error-codes"].as_array().unwrap();
    assert!(codes.contains(&json!("partitioned")) && !codes.contains(&json!("no_store")));
    for code in Code::ALL {
        assert_eq!(Code::named(code.name()), Some(*code), "two codes have one name");
    }
}

#[tokio::test]
async fn a_batch_is_written_in_order_or_refused_whole() {
    let node = Node::start().await;
    let mut client = node.client().await;
    let entry = |name: &str, content: &str| (text(name), text(content));
    let mut messages = node.mesh.subscribe("t").await.unwrap();
    let numbered = |name| Vec::from_iter((0..256).map(|i| entry(name, &i.to_string())));
    assert_eq!(client.call(PublishMany::new(numbered("t"))).await.unwrap().count, 256);
    for i in 0..256 {
        assert_eq!(messages.next().in_time().await.unwrap().unwrap().payload, i.to_string());
    }
    client.call(SetKeys::new(numbered("k"))).await.unwrap();
    assert_eq!(node.mesh.get("k").await.unwrap().unwrap().value, "255");

    node.mesh.incr("n", 1).await.unwrap();
    let long = "v".repeat(64_001);
    for (wrong, code) in [
        (entry("n", "v"), Code::Conflict),
        (entry("", "v"), Code::KeyLength),
        (entry("b", &long), Code::TooLarge),
    ] {
        let refused = client.call(SetKeys::new(vec![entry("a", "v"), wrong])).await.unwrap_err();
        assert_eq!((refused.kind(), &refused.details["index"]), (code, &json!(1)));
        assert_eq!(refused.details["written"], json!([]));
    }
    assert_eq!(node.mesh.get("a").await.unwrap(), None);
    let too_many = client.call(SetKeys::new(vec![entry("a", "v"); 257])).await;
    assert_eq!(too_many.unwrap_err().kind(), Code::Usage);
}
