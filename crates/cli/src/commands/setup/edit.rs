//! Adds or removes one entry in the settings of a client, and leaves the text of all others as it
//! is. Each function returns `None` if nothing has to change.

use std::fmt;

use serde::Deserializer as _;
use serde::de::{MapAccess, Visitor};
use serde_json::value::RawValue;
use serde_json::{Value as Json, json};

const SERVER: &str = "mesh";

/// The new text of a file, and what differs.
pub(super) struct Edit {
    pub(super) text: String,
    pub(super) removed: Vec<String>,
    pub(super) added: Vec<String>,
}

type Edited = Result<Option<Edit>, String>;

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

/// Whether the entry `old` has to be replaced by `new`. An entry that the user has customised, for
/// example with a name or skills, is kept.
fn has_to_change(old: Option<&Json>, new: Option<&Json>) -> Result<bool, String> {
    let is_ours = |server: &Json| {
        server["command"].as_str().is_some_and(|command| command.contains("knhk-mesh"))
            || server["args"].to_string().contains("knhk-mesh")
    };
    match (old, new) {
        (Some(old), Some(_)) if !is_ours(old) => {
            Err(format!("it has another server that is called {SERVER}"))
        }
        (Some(old), Some(new)) => {
            let is_plain = |server: &Json| {
                server["args"] == json!(["mcp"]) || server["args"][1] == "--data-dir"
            };
            let has_more = old["args"].as_array().is_some_and(|args| args.len() > 3)
                || old
                    .as_object()
                    .is_some_and(|object| object.keys().any(|key| new.get(key).is_none()));
            Ok(is_plain(old) && !has_more && old != new)
        }
        (Some(old), None) => {
            let is_usual = |key: &String| ["command", "args", "type"].contains(&key.as_str());
            let args = old["args"].as_array().map_or(0, Vec::len);
            Ok(is_ours(old)
                && old.as_object().is_some_and(|object| object.keys().all(is_usual))
                && (args == 1 || (args == 3 && old["args"][1] == "--data-dir")))
        }
        (None, new) => Ok(new.is_some()),
    }
}

fn about_server(text: String, old: Option<&Json>, new: Option<&Json>) -> Edit {
    // The variables of a server may be secrets.
    let line = |server: &Json| format!("server {SERVER}: {} {}", server["command"], server["args"]);
    let [removed, added] = [old, new].map(|server| Vec::from_iter(server.map(line)));
    Edit { text, removed, added }
}

pub(super) fn server_in_json(text: &str, new: Option<&Json>) -> Edited {
    let path = ["mcpServers", SERVER];
    let old = find(text, &path)?.as_deref().map(parse).transpose()?;
    if !has_to_change(old.as_ref(), new)? {
        return Ok(None);
    }
    let text = file_with(text, &path, new.map(|server| pretty(server, 2)))?;
    Ok(Some(about_server(text, old.as_ref(), new)))
}

/// Removes the server from the settings, and returns it.
fn split_off(toml: &str) -> Result<(Json, Option<Json>), String> {
    let all = toml::from_str::<Json>(toml)
        .map_err(|error| format!("it is not valid: {}", error.message()));
    let mut all = all?;
    let servers = all.as_object_mut().and_then(|all| all.remove("mcp_servers"));
    let mut servers = servers.and_then(|servers| servers.as_object().cloned()).unwrap_or_default();
    let own = servers.remove(SERVER);
    Ok((json!([all, servers]), own))
}

pub(super) fn server_in_toml(text: &str, new: Option<&Json>) -> Edited {
    let (others, old) = split_off(text)?;
    if !has_to_change(old.as_ref(), new)? {
        return Ok(None);
    }
    let (mut edited, mut is_own) = (String::new(), false);
    for line in text.split_inclusive('\n') {
        if line.trim_start().starts_with('[') {
            let rest = line.trim_start().strip_prefix(&format!("[mcp_servers.{SERVER}"));
            is_own = rest.is_some_and(|rest| rest.starts_with([']', '.']));
            if is_own && edited.ends_with("\n\n") {
                edited.pop();
            }
        }
        if !is_own || line.trim().is_empty() || line.trim_start().starts_with('#') {
            edited.push_str(line);
        }
    }
    if let Some(server) = new {
        let gap = if edited.is_empty() {
            ""
        } else if edited.ends_with('\n') {
            "\n"
        } else {
            "\n\n"
        };
        // A string or a list of strings in JSON is one in TOML too.
        let (command, args) = (&server["command"], &server["args"]);
        edited += &format!("{gap}[mcp_servers.{SERVER}]\ncommand = {command}\nargs = {args}\n");
    }
    if split_off(&edited) != Ok((others, new.cloned())) {
        return Err("its servers are not written as tables such as [mcp_servers.NAME]".into());
    }
    Ok(Some(about_server(edited, old.as_ref(), new)))
}

/// Both clients keep their hooks in the same form.
pub(super) fn hook(text: &str, client: &str, new: Option<&Json>) -> Edited {
    let path = ["hooks", "Stop"];
    let list = find(text, &path)?.unwrap_or_else(|| "[]".into());
    let groups =
        serde_json::from_str::<Vec<&RawValue>>(&list).map_err(|error| error.to_string())?;
    let is_ours = |hook: &Json| {
        let line = hook["command"].as_str().unwrap_or_default();
        line.contains("knhk-mesh") && line.contains(&format!(" hook {client}"))
    };
    let (mut lines, mut old) = (Vec::new(), Vec::new());
    for text in groups {
        let mut group = parse(text.get())?;
        let hooks = group["hooks"].as_array().cloned().unwrap_or_default();
        let (ours, others): (Vec<Json>, Vec<Json>) = hooks.into_iter().partition(is_ours);
        if ours.is_empty() {
            lines.push(text.get().to_owned());
        } else if !others.is_empty() {
            group["hooks"] = others.into();
            lines.push(pretty(&group, 3));
        }
        old.extend(ours);
    }
    if old.iter().eq(new) {
        return Ok(None);
    }
    lines.extend(new.map(|hook| pretty(&json!({ "hooks": [hook] }), 3)));
    let list = (!lines.is_empty()).then(|| enclosed(['[', ']'], &lines, 2));
    let line = |hook: &Json| format!("hook Stop: {hook}");
    let (removed, added) = (old.iter().map(line).collect(), Vec::from_iter(new.map(line)));
    Ok(Some(Edit { text: file_with(text, &path, list)?, removed, added }))
}
