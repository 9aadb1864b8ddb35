//! Lists, a page at a time.

use knhk_mesh_gateway::operations::{AttachAgent, FindAgents, ListKeys, ListSent};
use knhk_mesh_gateway::{Client, Operation, agents};
use serde::Serialize;
use serde_json::Value;

use crate::Node;

/// Follows the links from the first page to the last.
async fn pages<O>(client: &mut Client, page: impl Fn(String) -> O) -> Vec<Value>
where
    O: Operation<Answer: Serialize>,
{
    let (mut pages, mut next) = (Vec::new(), Some(String::new()));
    while let Some(after) = next {
        let answer = client.call_json(page(after)).await.unwrap();
        pages.push(answer.text().parse().unwrap());
        next = answer.next_page();
    }
    pages
}

fn items(page: &Value) -> Vec<Value> {
    page.get("agents").unwrap_or(page).as_array().unwrap().clone()
}

#[tokio::test]
async fn the_pages_of_keys_have_each_value_once() {
    let node = Node::start().await;
    let keys: [&[u8]; 8] =
        [b"k/%41", b"k/0", b"k/A", b"k/a b&c=d>", "k/é".as_bytes(), b"k/\xfe", b"k/\xff", b"other"];
    node.mesh.set_many(keys.map(|key| (key, "v")), None).await.unwrap();
    node.mesh.incr("k/A", 1).await.unwrap();
    node.mesh.delete("k/0").await.unwrap();
    for mut client in [node.client().await, node.long_client().await] {
        let list = || ListKeys::new().prefix("k/");
        let all = client.call_json(list()).await.unwrap();
        assert_eq!(all.next_page(), None);
        let all = items(&all.text().parse().unwrap());
        for (limit, sizes) in [(1_usize, &[1, 2, 1, 1, 1, 1][..]), (4, &[4, 3]), (7, &[7])] {
            let pages = pages(&mut client, |after| list().limit(limit).after(after)).await;
            assert_eq!(Vec::from_iter(pages.iter().map(|page| items(page).len())), sizes);
            assert_eq!(Vec::from_iter(pages.iter().flat_map(items)), all);
        }
    }
}

#[tokio::test]
async fn mail_and_agents_have_pages() {
    let node = Node::start().await;
    let mut client = node.client().await;
    for n in 0..12 {
        node.mesh.send(node.mesh.name(), "hello").await.unwrap();
        client.call(AttachAgent::new(format!("a{n:02}"), agents::Attach::default())).await.unwrap();
    }
    let mail = pages(&mut client, |after| ListSent::new().limit(5_usize).after(after)).await;
    let ids = Vec::from_iter(mail.iter().flat_map(items).map(|it| it["id"].clone()));
    let sent = node.mesh.sent().await.unwrap();
    assert_eq!((mail.len(), ids), (3, sent.iter().map(|it| it.id.to_string().into()).collect()));

    let found = pages(&mut client, |after| FindAgents::new().limit(5).after(after)).await;
    let addresses = Vec::from_iter(found.iter().flat_map(items).map(|it| it["address"].clone()));
    let wanted = (0..12).map(|n| format!("a{n:02}@{}", node.mesh.name()).into());
    assert_eq!((found.len(), addresses), (3, wanted.collect()));
}
