//! The tools for notes, which are the keys of `get`, `set` and `list`.

use knhk_mesh_gateway::Item;
use knhk_mesh_gateway::operations::{DeleteKey, GetKey, GetNode, ListKeys, SetKey};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value as Json, json};

use super::access::Needs;
use super::answer::{Answer, Page, WARNING};
use super::tool::{Call, Tool};
use crate::failure::Code;
use crate::output::formatting::{address, age};

/// The maximum number of characters of a value in a list.
const PREVIEW: usize = 200;

pub(super) fn tools() -> Vec<Tool> {
    let get = "Returns a shared note. Use it to read a plan in full.";
    let set = "Writes a lasting note for all agents. Use it for plans and findings. The last \
               write wins.";
    let list = "Lists shared notes with the start of each. If there are `more`, use a \
                longer prefix.";
    vec![
        Tool::new("note_get", get, note_get).read_only(),
        Tool::new("note_set", set, note_set)
            .needs(Needs::Right(knhk_mesh::Verb::Write))
            .idempotent(),
        Tool::new("note_list", list, note_list).read_only(),
    ]
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NoteGet {
    /// The key of the note.
    key: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NoteSet {
    /// Any name, such as plan/3.
    key: String,
    /// The text, up to 64,000 bytes. An empty one deletes the note.
    value: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NoteList {
    /// Only keys that begin with this, such as plan/.
    #[serde(default)]
    prefix: String,
}

async fn note_get(Call { session, .. }: Call, NoteGet { key }: NoteGet) -> Answer {
    let mut item = match session.link.call(GetKey::new(key)).await {
        Err(why) if why.is(Code::NotFound) => return Ok(json!({ "note": null })),
        result => result?,
    };
    if item.author == item.node {
        item.author_name = item.node_name.take();
    } else if let Some(author) = &item.author {
        let row = session.link.call(GetNode::new(author)).await;
        item.author_name = row.ok().map(|row| row.peer.name);
    }
    Ok(json!({ "note": describe(&item), "warning": WARNING }))
}

async fn note_set(Call { session, .. }: Call, NoteSet { key, value }: NoteSet) -> Answer {
    let (result, written) = match value.is_empty() {
        true => ("deleted", session.link.call(DeleteKey::new(key)).await),
        false => ("saved", session.link.call(SetKey::new(key, value)).await),
    };
    match written {
        Err(why) if !why.is(Code::NotFound) => Err(why),
        written => Ok(json!({ result: written.is_ok() })),
    }
}

async fn note_list(Call { session, .. }: Call, NoteList { prefix }: NoteList) -> Answer {
    let items = session.link.call(ListKeys::new().prefix(prefix)).await?;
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

fn describe(item: &Item) -> Json {
    let Item { key, value, agent, author, author_name, at_ms, .. } = item;
    let from = author.as_ref().map(|id| address(agent.as_deref(), author_name.as_deref(), id));
    json!({ "from": from, "age": at_ms.map(age), "untrusted": { "key": key, "value": value } })
}
