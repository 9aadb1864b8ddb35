//! Edits settings in JSON, and leaves the text of all other entries as it is.

use std::fmt;

use serde::Deserializer as _;
use serde::de::{MapAccess, Visitor};
use serde_json::value::RawValue;
use serde_json::{Value as Json, json};

use super::Client;
use super::edit::{Edit, SERVER};

/// The rule of Claude Code that `setup` adds to approve all tools.
const APPROVAL: &str = "mcp__mesh__*";
/// Another spelling of it, which is the user's own.
const SHORT_APPROVAL: &str = "mcp__mesh";
const APPROVALS: [&str; 2] = ["permissions", "allow"];

/// The names of a JSON object in their order, each with the text of its value.
struct Members;

impl<'de> Visitor<'de> for Members {
    type Value = Vec<(String, String)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut all = Vec::new();
        while let Some((name, value)) = map.next_entry::<String, &RawValue>()? {
            all.push((name, value.get().to_owned()));
        }
        Ok(all)
    }
}

/// Joins the lines of an object or a list that is `depth` levels deep.
fn enclosed([open, close]: [char; 2], lines: &[String], depth: usize) -> String {
    let indent = "  ".repeat(depth);
    format!("{open}\n{indent}  {}\n{indent}{close}", lines.join(&format!(",\n{indent}  ")))
}

fn pretty(value: &Json, depth: usize) -> String {
    format!("{value:#}").replace('\n', &format!("\n{}", "  ".repeat(depth)))
}

/// Returns the object `text` with `new` at `path`. An object that becomes empty is left out.
fn with(
    text: &str,
    path: &[&str],
    new: Option<String>,
    depth: usize,
) -> Result<Option<String>, String> {
    let [name, rest @ ..] = path else { return Ok(new) };
    let members = serde_json::Deserializer::from_str(text).deserialize_map(Members);
    let mut members = members.map_err(|error| error.to_string())?;
    let at = members.iter().position(|member| member.0 == *name);
    match (at, with(at.map_or("{}", |at| &members[at].1), rest, new, depth + 1)?) {
        (Some(at), Some(value)) => members[at].1 = value,
        (Some(at), None) => drop(members.remove(at)),
        (None, value) => members.extend(value.map(|value| ((*name).to_owned(), value))),
    }
    let lines: Vec<_> =
        members.iter().map(|(name, value)| format!("{}: {value}", json!(name))).collect();
    Ok((!lines.is_empty()).then(|| enclosed(['{', '}'], &lines, depth)))
}

/// Like [`with`] for a whole file, which may be empty.
fn file_with(text: &str, path: &[&str], new: Option<String>) -> Result<String, String> {
    let object = with(if text.trim().is_empty() { "{}" } else { text }, path, new, 0)?;
    let end = if text.ends_with('}') { "" } else { "\n" };
    Ok(format!("{}{end}", object.as_deref().unwrap_or("{}")))
}

/// The text of the value at `path`.
fn find(text: &str, path: &[&str]) -> Result<Option<String>, String> {
    let [name, rest @ ..] = path else { return Ok(Some(text.into())) };
    if text.trim().is_empty() {
        return Ok(None);
    }
    let mut reader = serde_json::Deserializer::from_str(text);
    let members = reader.deserialize_map(Members).and_then(|all| reader.end().map(|()| all));
    let members = members.map_err(|error| format!("it is not the expected JSON: {error}"))?;
    members.iter().find(|member| member.0 == *name).map_or(Ok(None), |member| find(&member.1, rest))
}

fn parse(text: &str) -> Result<Json, String> {
    serde_json::from_str(text).map_err(|error| error.to_string())
}

/// The texts of the items of the list at `path`.
fn items(text: &str, path: &[&str]) -> Result<Vec<String>, String> {
    let list = find(text, path)?.unwrap_or_else(|| "[]".into());
    let items = serde_json::from_str::<Vec<&RawValue>>(&list);
    let items = items.map_err(|_| format!("{} is not a list", path.join(".")))?;
    Ok(items.iter().map(|item| item.get().to_owned()).collect())
}

fn set_items(edit: &mut Edit, path: &[&str], items: &[String]) -> Result<(), String> {
    let list = (!items.is_empty()).then(|| enclosed(['[', ']'], items, path.len()));
    edit.text = file_with(&edit.text, path, list)?;
    Ok(())
}

/// Sets or removes the server of Claude Code.
pub(super) fn server(edit: &mut Edit, new: Option<&Json>) -> Result<(), String> {
    let path = ["mcpServers", SERVER];
    let old = find(&edit.text, &path)?.as_deref().map(parse).transpose()?;
    if edit.decide_server(Client::Claude, old.as_ref(), new)? {
        edit.text = file_with(&edit.text, &path, new.map(|server| pretty(server, 2)))?;
    }
    Ok(())
}

fn is_rule(item: &str, rule: &str) -> bool {
    parse(item).is_ok_and(|item| item == rule)
}

pub(super) fn is_approved(text: &str) -> bool {
    let is_approval = |item: &String| is_rule(item, APPROVAL) || is_rule(item, SHORT_APPROVAL);
    items(text, &APPROVALS).is_ok_and(|rules| rules.iter().any(is_approval))
}

/// Adds or removes the rule that approves the tools.
pub(super) fn approval(edit: &mut Edit, is_wanted: bool) -> Result<(), String> {
    let mut rules = items(&edit.text, &APPROVALS)?;
    let line = format!("approval of the tools: {APPROVAL}");
    if is_wanted && !is_approved(&edit.text) {
        rules.push(json!(APPROVAL).to_string());
        edit.added.push(line);
    } else if !is_wanted && rules.iter().any(|item| is_rule(item, APPROVAL)) {
        rules.retain(|item| !is_rule(item, APPROVAL));
        edit.removed.push(line);
    } else {
        return Ok(());
    }
    set_items(edit, &APPROVALS, &rules)
}

/// Makes `new`, a group with one hook, the only hook of the mesh for `event`. Both clients keep
/// their hooks in the same form.
pub(super) fn hook(
    edit: &mut Edit,
    client: Client,
    event: &str,
    new: Option<&Json>,
) -> Result<(), String> {
    let path = ["hooks", event];
    let (mut groups, mut old, mut place) = (Vec::new(), Vec::new(), None);
    for text in items(&edit.text, &path)? {
        let mut group = parse(&text)?;
        let hooks = group["hooks"].as_array().cloned().unwrap_or_default();
        let (ours, others): (Vec<Json>, Vec<Json>) =
            hooks.into_iter().partition(|hook| client.owns_hook(hook));
        if ours.is_empty() {
            groups.push(text);
            continue;
        }
        if others.is_empty() {
            // Codex records its trust in the hooks that follow by their position.
            place.get_or_insert(groups.len());
        } else {
            group["hooks"] = others.into();
            groups.push(pretty(&group, 3));
        }
        group["hooks"] = ours.into();
        old.push(group);
    }
    if old.iter().eq(new) {
        return Ok(());
    }
    if let Some(new) = new {
        groups.insert(place.unwrap_or(groups.len()), pretty(new, 3));
    }
    let line = |group: &Json| {
        let tools = group["matcher"].as_str().map(|tools| format!(" for {tools}"));
        format!("hook {event}{}: {}", tools.unwrap_or_default(), group["hooks"][0])
    };
    edit.removed.extend(old.iter().map(line));
    edit.added.extend(new.map(line));
    set_items(edit, &path, &groups)
}
