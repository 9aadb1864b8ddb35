//! The tools for notes, which are the keys of `get`, `set` and `list`.

use knhk_mesh_gateway::peers::Peer;
use knhk_mesh_gateway::{Item, Method, Request, Written};
use serde_json::{Value as Json, json};

use super::Answer;
use super::session::Session;
use super::tools::{Page, WARNING};
use crate::commands::list::age;
use crate::commands::mail::address;
use crate::exit;

/// The most characters of a value in a list.
const PREVIEW: usize = 200;

fn describe(item: &Item) -> Json {
    let Item { key, value, agent, author, author_name, at_ms, .. } = item;
    let from = author.as_ref().map(|id| address(agent.as_deref(), author_name.as_deref(), id));
    json!({ "from": from, "age": at_ms.map(age), "untrusted": { "key": key, "value": value } })
}

impl Session {
    pub(super) async fn note_get(&self, key: &str) -> Answer {
        let get = Request::named(Method::GET, "/v1/keys", key);
        let mut item: Item = match self.link.ask(get).await {
            Err(why) if why.exit_code == exit::NOT_FOUND => return Ok(json!({ "note": null })),
            result => result?,
        };
        if item.author == item.node {
            item.author_name = item.node_name.take();
        } else if let Some(author) = &item.author {
            let peer = self.link.ask::<Peer>(Request::named(Method::GET, "/v1/nodes", author));
            item.author_name = peer.await.ok().map(|peer| peer.name);
        }
        Ok(json!({ "note": describe(&item), "warning": WARNING }))
    }

    pub(super) async fn note_set(&self, key: &str, value: String) -> Answer {
        let (method, result) =
            if value.is_empty() { (Method::DELETE, "deleted") } else { (Method::PUT, "saved") };
        match self.link.act::<Written>(Request::named(method, "/v1/keys", key).body(value)).await {
            Err(why) if why.exit_code != exit::NOT_FOUND => Err(why),
            written => Ok(json!({ result: written.is_ok() })),
        }
    }

    pub(super) async fn note_list(&self, prefix: &str) -> Answer {
        let list = Request::new(Method::GET, "/v1/keys").with("prefix", prefix);
        let items: Vec<Item> = self.link.ask(list).await?;
        let mut page = Page::default();
        for mut note in items.iter().map(describe) {
            let value = &mut note["untrusted"]["value"];
            let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            if let Some((end, _)) = text.char_indices().nth(PREVIEW) {
                *value = text[..end].into();
                note["cut"] = true.into();
            }
            if !page.add(note) {
                break;
            }
        }
        Ok(page.into_answer("notes"))
    }
}
