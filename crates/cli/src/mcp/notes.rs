//! The tools for notes, which are the keys of `get`, `set` and `list`.

use knhk_mesh_gateway::Item;
use knhk_mesh_gateway::operations::{DeleteKey, GetKey, GetNode, ListKeys, SetKey};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value as Json, json};

use super::access::Needs;
use super::answer::{Answer, Page, WARNING, refuse_pattern};
use super::seen::{self, LOCK_TIMEOUT, MAX_TRIES, Shared, UNCHECKED};
use super::session::Session;
use super::tool::{Call, Tool};
use crate::control::link::Precondition;
use crate::failure::{Code, Failure};
use crate::output::formatting::{address, age};

/// The maximum number of characters of a value in a list.
const PREVIEW: usize = 200;
/// The version of a note that does not exist.
const ABSENT: &str = "none";

pub(super) fn tools() -> Vec<Tool> {
    let get = "Returns a shared note and its version. Use it to read a plan in full.";
    let set = "Writes a persistent note for all agents. Use it for plans and findings. Read one \
               before you replace it.";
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
    /// The one to replace; by default, the one that you have read.
    #[serde(default)]
    version: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NoteList {
    /// Only keys that begin with this, such as plan/.
    #[serde(default)]
    prefix: String,
}

/// How an attempt to write a note has ended.
enum Outcome {
    Written {
        has_changed: bool,
        /// Whether it was checked in the whole mesh.
        was_locked: bool,
    },
    /// The note is not in the state that the caller knows.
    Refused(Box<Current>),
}

fn hash_of(value: &Json) -> String {
    blake3::hash(value.to_string().as_bytes()).to_string()
}

/// A note as the node has it.
struct Current {
    item: Option<Item>,
    version: String,
}

impl Current {
    async fn read(session: &Session, key: &str) -> Result<Current, Failure> {
        match session.link.json(GetKey::new(key)).await {
            Err(why) if why.is(Code::NotFound) => {
                Ok(Current { item: None, version: ABSENT.into() })
            }
            Err(why) => Err(why),
            Ok(answer) => {
                let version = answer.etag().unwrap_or_default().trim_matches('"').into();
                Ok(Current { item: Some(answer.parse()?), version })
            }
        }
    }

    fn value(&self) -> Json {
        json!(self.item.as_ref().and_then(|item| item.value.as_ref()))
    }

    /// The note for the model, with the name of its author.
    async fn describe(self, session: &Session) -> Json {
        let Some(mut item) = self.item else { return Json::Null };
        if item.author == item.node {
            item.author_name = item.node_name.take();
        } else if let Some(author) = &item.author {
            let row = session.link.call(GetNode::new(author)).await;
            item.author_name = row.ok().map(|row| row.name);
        }
        describe(&item)
    }
}

/// The answer that shows a note to the caller.
async fn show(call: &Call, key: String, current: Current) -> Json {
    seen::show(call, vec![(Shared::Note(key), hash_of(&current.value()))]);

    let mut answer = json!({ "version": current.version });
    if current.item.is_some() {
        answer["warning"] = WARNING.into();
    }
    answer["note"] = current.describe(&call.session).await;
    answer
}

async fn note_get(call: Call, NoteGet { key }: NoteGet) -> Answer {
    let current = Current::read(&call.session, &key).await?;
    Ok(show(&call, key, current).await)
}

async fn note_set(call: Call, wanted: NoteSet) -> Answer {
    call.session.access.require_write(&wanted.key)?;

    let (has_changed, was_locked) = match replace(&call, &wanted).await? {
        Outcome::Written { has_changed, was_locked } => (has_changed, was_locked),
        Outcome::Refused(current) => {
            let message = "the note has a text that you had not read, so nothing was written";
            let help = "apply your edit to the text in `note`, and pass this `version`";
            let mut answer = show(&call, wanted.key, *current).await;
            answer["error"] = Failure::new(Code::PreconditionFailed, &message, help).to_json();
            return Ok(answer);
        }
    };

    let NoteSet { key, value, version } = wanted;
    let result = if value.is_empty() { "deleted" } else { "saved" };
    let mut answer = json!({ result: has_changed });
    if !was_locked {
        answer["help"] = UNCHECKED.into();
    }

    let written = if value.is_empty() { Json::Null } else { value.into() };
    seen::show(&call, vec![(Shared::Note(key.clone()), hash_of(&written))]);

    // A version that is read after somebody else's write would let the caller replace that unseen.
    if !version.is_empty()
        && let Ok(current) = Current::read(&call.session, &key).await
        && current.value() == written
    {
        answer["version"] = json!(current.version);
    }
    Ok(answer)
}

/// Whether writing `wanted` over `current` destroys nothing that the caller does not know.
fn may_replace(call: &Call, wanted: &NoteSet, current: &Current) -> bool {
    if !wanted.version.is_empty() {
        return wanted.version == current.version;
    }
    if current.item.is_none() || current.value() == wanted.value.as_str() {
        return true;
    }

    let note = Shared::Note(wanted.key.clone());
    seen::was_known(call, note, &hash_of(&current.value()))
}

/// Writes or deletes a note.
async fn replace(call: &Call, wanted: &NoteSet) -> Result<Outcome, Failure> {
    let session = &call.session;
    let (key, value) = (wanted.key.as_str(), wanted.value.as_str());
    let mut is_local = !seen::has_voters(session).await?;
    let mut may_have_written = false;
    let mut has_waited = is_local;
    let mut tries = 0;
    loop {
        let current = Current::read(session, key).await?;
        let written = if value.is_empty() { Json::Null } else { value.into() };
        if may_have_written && current.value() == written {
            return Ok(Outcome::Written { has_changed: true, was_locked: false });
        }

        let version = if may_replace(call, wanted, &current) {
            current.version
        } else if !has_waited && wanted.version.parse::<knhk_mesh::Version>().is_ok() {
            // That may be the version of another node, for whose write this one waits under the
            // lock.
            wanted.version.clone()
        } else {
            return Ok(Outcome::Refused(Box::new(current)));
        };
        has_waited = true;

        // The condition ensures that this version is what the write replaces.
        let condition = match version.as_str() {
            ABSENT => Precondition::Absent,
            _ => Precondition::Version(version),
        };
        let link = session.link.with_condition(condition).with_extra_timeout(LOCK_TIMEOUT);
        let result = match value {
            "" => link.call(DeleteKey::new(key).local(is_local)).await,
            _ => link.call(SetKey::new(key, value.to_owned()).local(is_local)).await,
        };

        tries += 1;
        match result {
            Err(why) if seen::lacks_voters(&why) && !is_local => {
                is_local = true;
                may_have_written = true;
            }
            Err(why)
                if why.is_any(&[Code::PreconditionFailed, Code::Busy]) && tries < MAX_TRIES => {}
            Err(why) if !why.is(Code::NotFound) => return Err(why),
            result => {
                return Ok(Outcome::Written { has_changed: result.is_ok(), was_locked: !is_local });
            }
        }
    }
}

async fn note_list(call: Call, NoteList { prefix }: NoteList) -> Answer {
    refuse_pattern(&prefix)?;
    let items = call.session.link.call(ListKeys::new().prefix(prefix)).await?;

    let mut page = Page::default();
    let mut shown_whole = Vec::new();
    for mut note in items.iter().map(describe) {
        let Json::Object(whole) = note["untrusted"].clone() else { continue };
        let value = &mut note["untrusted"]["value"];
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let cut = text.char_indices().nth(PREVIEW);
        if let Some((end, _)) = cut {
            *value = text[..end].into();
            note["cut"] = true.into();
        }
        if !page.add(note) {
            break;
        }

        if let (None, Some(key)) = (cut, whole["key"].as_str()) {
            shown_whole.push((Shared::Note(key.into()), hash_of(&whole["value"])));
        }
    }

    seen::show(&call, shown_whole);
    Ok(page.into_answer("notes"))
}

fn describe(item: &Item) -> Json {
    let Item { key, value, agent, author, author_name, at_ms, .. } = item;
    let from = author.as_ref().map(|id| address(agent.as_deref(), author_name.as_deref(), id));
    json!({ "from": from, "age": at_ms.map(age), "untrusted": { "key": key, "value": value } })
}
