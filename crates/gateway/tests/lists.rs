//! The JSON of `/v1/lists`.

use knhk_mesh::tasks::NewTask;
use knhk_mesh_gateway::{Code, Method, Request};
use serde_json::{Value, json};

use crate::{Node, ask};

fn exchange(body: &Value) -> Request {
    Request::new(Method::POST, "/v1/lists/q").json(body)
}

#[tokio::test]
async fn each_result_of_a_list_has_its_own_answer() {
    let node = Node::founder().await;
    let queue = node.mesh.queue("q");
    queue.add_all(vec![NewTask::new("x").id("a"), NewTask::new("x").id("b")]).await.unwrap();
    let mut client = node.client().await;

    let too_many = Vec::from_iter(0..257);
    for wrong in [json!({ "take": [1, 1] }), json!({ "take": too_many })] {
        assert_eq!(ask(&mut client, exchange(&wrong)).await.unwrap_err().kind(), Code::Usage);
    }

    let taken = ask(&mut client, exchange(&json!({ "take": [1, 2, 3] }))).await.unwrap();
    assert_eq!(taken["tasks"].as_array().unwrap().len(), 2);
    let fence = &taken["tasks"][0]["fence"];
    let finish = ["a", "b"].map(|id| json!({ "id": id, "fence": fence, "result": "ok" }));
    let answer = ask(&mut client, exchange(&json!({ "finish": finish }))).await.unwrap();

    assert_eq!(answer["refused"][0]["index"], 1);
    assert_eq!(answer["refused"][0]["error"]["code"], "lost");
    assert_eq!(queue.get("a").await.unwrap().result, Some("ok".into()));
}
