//! The tools for notes, which are the keys of `get`, `set` and `list`.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::time::Duration;

use knhk_mesh_gateway::operations::updates::BegunUpdate;
use knhk_mesh_gateway::operations::{
    BeginUpdate, CommitUpdate, DeleteKey, GetKey, GetNode, ListKeys, SetKey,
};
use knhk_mesh_gateway::{EventStream, Item};
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value as Json, json};

use super::access::Needs;
use super::answer::{Answer, Page, WARNING};
use super::caller::Owner;
use super::session::Session;
use super::tool::{Call, Tool};
use crate::control::link::Precondition;
use crate::failure::{Code, Failure};
use crate::output::formatting::{address, age};

/// The maximum number of characters of a value in a list.
const PREVIEW: usize = 200;
/// The version of a note that does not exist.
const ABSENT: &str = "none";
/// A session that has seen so many notes forgets them. It then reports more of what it replaces.
const MAX_SEEN: usize = 4_096;
/// A note that changes this often between a read and a write is then written without a condition.
const MAX_TRIES: usize = 8;
/// The node asks the voters for 10 s, and waits 15 s for the last write of another node.
const LOCK_TIMEOUT: Duration = Duration::from_secs(20);
const UNCHECKED: &str = "The voters do not answer, so the version was checked at this node only. \
                         Read the note again later, to check that your text was kept.";

pub(super) fn tools() -> Vec<Tool> {
    let get = "Returns a shared note and its version. Use it to read a plan in full.";
    let set = "Writes a persistent note for all agents. Use it for plans and findings. To edit \
               one, pass its version.";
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
    /// From `note_get`. If the note has changed since, nothing is written.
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

/// The texts that the callers of a session have read or written, as hashes.
#[derive(Default)]
pub(super) struct SeenNotes(Mutex<HashMap<(Owner, String), u64>>);

impl SeenNotes {
    fn add(&self, owner: &Owner, key: &str, value: &Json) {
        let mut seen = self.0.lock();
        if seen.len() >= MAX_SEEN {
            seen.clear();
        }
        let hash = seen.hasher().hash_one(value);
        seen.insert((owner.clone(), key.into()), hash);
    }

    fn has(&self, owner: &Owner, key: &str, value: &Json) -> bool {
        let seen = self.0.lock();
        seen.get(&(owner.clone(), key.into())) == Some(&seen.hasher().hash_one(value))
    }
}

/// The lock of a note, which ends with its stream.
struct Lock {
    id: String,
    _stream: EventStream<BegunUpdate>,
}

/// What a write has replaced.
struct Replaced {
    former: Current,
    has_changed: bool,
    /// Whether the writes of other nodes had to wait for it.
    was_locked: bool,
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

async fn note_get(Call { session, owner, .. }: Call, NoteGet { key }: NoteGet) -> Answer {
    let current = Current::read(&session, &key).await?;
    session.notes.add(&owner, &key, &current.value());

    let mut answer = json!({ "version": current.version });
    if current.item.is_some() {
        answer["warning"] = WARNING.into();
    }
    answer["note"] = current.describe(&session).await;
    Ok(answer)
}

async fn note_set(Call { session, owner, .. }: Call, wanted: NoteSet) -> Answer {
    let NoteSet { key, value, version } = wanted;
    let demanded = Some(version).filter(|version| !version.is_empty());
    let Replaced { former: replaced, has_changed, was_locked } =
        replace(&session, &key, &value, demanded.as_deref()).await?;

    let result = if value.is_empty() { "deleted" } else { "saved" };
    let mut answer = json!({ result: has_changed });
    let old = replaced.value();
    if !old.is_null() && old != value.as_str() && !session.notes.has(&owner, &key, &old) {
        answer["replaced"] = replaced.describe(&session).await;
        answer["warning"] = WARNING.into();
        answer["help"] =
            "You had not read this text. Write back the parts that should be kept.".into();
    }

    if demanded.is_some() && !was_locked {
        answer["help"] = UNCHECKED.into();
    }

    // A version that is read after somebody else's write would let the caller replace that unseen.
    let written = if value.is_empty() { Json::Null } else { value.into() };
    session.notes.add(&owner, &key, &written);
    if demanded.is_some()
        && let Ok(current) = Current::read(&session, &key).await
        && current.value() == written
    {
        answer["version"] = json!(current.version);
    }
    Ok(answer)
}

/// Gets the lock of [`BeginUpdate`], whose holder has the last versioned write of any node. Returns
/// its stream and its id, or `None` if there are no voters to grant it.
async fn lock(session: &Session, key: &str) -> Result<Option<Lock>, Failure> {
    let link = session.link.with_extra_timeout(LOCK_TIMEOUT);
    match link.stream(BeginUpdate::new(key)).await {
        Ok(mut stream) => {
            let id = stream.next().await?.parse()?.id;
            Ok(Some(Lock { id, _stream: stream }))
        }
        Err(why) if why.is_any(&[Code::NoLeaders, Code::NoMajority]) => Ok(None),
        Err(why) => Err(why),
    }
}

/// Writes or deletes a note.
async fn replace(
    session: &Session,
    key: &str,
    value: &str,
    demanded: Option<&str>,
) -> Result<Replaced, Failure> {
    let mut tries = 0;
    loop {
        let lock = if demanded.is_some() { lock(session, key).await? } else { None };
        let current = Current::read(session, key).await?;
        if demanded.is_some_and(|version| version != current.version) {
            let message = "the note has changed since that version, so nothing was written";
            let help = "read it with note_get, apply your edit to that text, and pass its version";
            return Err(Failure::new(Code::PreconditionFailed, &message, help));
        }

        // The condition ensures that `current` is what the write replaces.
        tries += 1;
        let link = match current.version.as_str() {
            _ if tries > MAX_TRIES && demanded.is_none() => session.link.clone(),
            ABSENT => session.link.with_condition(Precondition::Absent),
            version => session.link.with_condition(Precondition::Version(version.into())),
        };
        let written = match (value, &lock) {
            ("", _) => link.call(DeleteKey::new(key)).await,
            (_, Some(lock)) => {
                let commit = CommitUpdate::new(key, value.to_owned()).id(lock.id.clone());
                session.link.with_extra_timeout(LOCK_TIMEOUT).call(commit).await
            }
            (_, None) => link.call(SetKey::new(key, value.to_owned())).await,
        };

        match written {
            Err(why) if why.is(Code::PreconditionFailed) => {}
            // A plain write has arrived, or the node is catching up.
            Err(why) if why.is_any(&[Code::Lost, Code::Busy]) && tries <= MAX_TRIES => {}
            Err(why) if !why.is(Code::NotFound) => return Err(why),
            written => {
                let (has_changed, was_locked) = (written.is_ok(), lock.is_some());
                return Ok(Replaced { former: current, has_changed, was_locked });
            }
        }
    }
}

async fn note_list(Call { session, owner, .. }: Call, NoteList { prefix }: NoteList) -> Answer {
    let items = session.link.call(ListKeys::new().prefix(prefix.clone())).await?;
    let mut page = Page::default();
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
            session.notes.add(&owner, key, &whole["value"]);
        }
    }

    let mut answer = page.into_answer("notes");
    if items.is_empty() && prefix.ends_with('*') {
        answer["help"] = "A prefix is not a pattern: leave out the final *.".into();
    }
    Ok(answer)
}

fn describe(item: &Item) -> Json {
    let Item { key, value, agent, author, author_name, at_ms, .. } = item;
    let from = author.as_ref().map(|id| address(agent.as_deref(), author_name.as_deref(), id));
    json!({ "from": from, "age": at_ms.map(age), "untrusted": { "key": key, "value": value } })
}
