//! The picture of a mesh whose nodes are not all linked with each other.

use std::time::Duration;

use knhk_mesh::config::{Config, Detect};
use knhk_mesh::survey::MAX_HOPS;
use knhk_mesh_gateway::{Method, Request};
use knhk_mesh_testkit::on_loopback;
use serde_json::{Value, json};

use crate::{Node, ask};

async fn picture_with(node: &Node, is_wanted: impl Fn(&Value) -> bool) -> Value {
    let mut client = node.client().await;
    let mut picture = Value::Null;
    for _ in 0..300 {
        picture = ask(&mut client, Request::new(Method::GET, "/v1/picture")).await.unwrap();
        if is_wanted(&picture) {
            return picture;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("{picture}");
}

#[tokio::test]
async fn a_node_without_a_link_is_asked_through_another_and_tells_the_way_of_a_message() {
    let node = Node::start().await;
    let middle = on_loopback().name("middle").seed(node.mesh.local_addr()).join().await.unwrap();
    let config = Config { max_links: 1, detect: Detect::Off, ..Config::default() };
    let far = on_loopback().configure(|all| *all = config).name("far").seed(middle.local_addr());
    let far = far.join().await.unwrap();
    picture_with(&node, |all| all["regions"][0]["nodes"] == json!({ "converged": 3 })).await;

    node.mesh.publish("news", "hello").await.unwrap();
    let is_everywhere = |update: &&Value| update["is_message"] == true && update["reached"] == 2;
    let find = |all: &Value| all["updates"].as_array()?.iter().find(is_everywhere).cloned();
    let picture = picture_with(&node, |all| find(all).is_some()).await;
    let nodes = picture["nodes"].as_array().unwrap();
    let place = |name| nodes.iter().position(|node| node["name"] == name).unwrap();
    assert_eq!(find(&picture).unwrap()["came_from"][place("far").to_string()], place("middle"));
    assert_eq!(picture["links"].as_array().unwrap().len(), 2);

    let to_and_fro = [middle.node_id(), far.node_id()].repeat(MAX_HOPS);
    assert!(node.mesh.survey(&to_and_fro[..MAX_HOPS]).await.is_some());
    assert!(node.mesh.survey(&to_and_fro[..=MAX_HOPS]).await.is_none());
}
