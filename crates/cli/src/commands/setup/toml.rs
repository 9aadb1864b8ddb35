//! Edits the settings of Codex line by line, so that comments and layout stay. Each step is checked
//! by parsing its result.

use serde_json::{Value as Json, json};

use super::Client;
use super::edit::{Edit, SERVER};

/// Ends a line that `setup` has added among those of the user.
const MARK: &str = " # added by knhk-mesh setup";
const APPROVAL: &str = "default_tools_approval_mode";
/// For so long, the daemon keeps a conversation whose window has closed.
const UNLOAD_DELAY: &str = "thread_unload_delay_secs";
const ROOT: &[&str] = &[];
const OWN: &[&str] = &["mcp_servers", SERVER];

fn parse(text: &str) -> Result<Json, String> {
    ::toml::from_str(text).map_err(|error| format!("it is not valid: {}", error.message()))
}

fn get<'a>(all: &'a Json, path: &[&str]) -> Option<&'a Json> {
    path.iter().try_fold(all, |table, name| table.get(name))
}

/// A header, a key with its value, a comment or an empty line.
struct Item<'a> {
    text: &'a str,
    /// The path of the table that it belongs to or begins.
    table: Vec<String>,
    key: Option<String>,
    is_header: bool,
}

/// Splits valid TOML. An item ends with the first line with which it can be parsed.
fn items(text: &str) -> Vec<Item<'_>> {
    let (mut all, mut table, mut start, mut end) = (Vec::new(), Vec::new(), 0, 0);
    for line in text.split_inclusive('\n') {
        end += line.len();
        let text = &text[start..end];
        let Ok(value) = parse(text) else { continue };
        let entries = std::iter::successors(first(&value), |(_, inner)| first(inner));
        let mut names = entries.map(|(name, _)| name.clone());
        let is_header = text.trim_start().starts_with('[');
        if is_header {
            table = names.by_ref().collect();
        }
        all.push(Item { text, table: table.clone(), key: names.next(), is_header });
        start = end;
    }
    all
}

fn first(table: &Json) -> Option<(&String, &Json)> {
    table.as_object()?.iter().next()
}

/// Replaces the text, if that changes no more than the entry `key` of `table` to `new`.
fn commit(
    edit: &mut Edit,
    text: String,
    (table, key): (&[&str], &str),
    new: Option<&Json>,
) -> Result<(), String> {
    let split = |text: &str| {
        let mut all = parse(text).ok()?;
        let table = table.iter().fold(&mut all, |table, name| &mut table[name]);
        let entry = table.as_object_mut().and_then(|table| table.remove(key));
        if table.is_null() {
            *table = json!({});
        }
        Some((all, entry))
    };
    if split(&text) != split(&edit.text).map(|(others, _)| (others, new.cloned())) {
        return Err("its servers are not written as tables such as [mcp_servers.NAME]".into());
    }
    edit.text = text;
    Ok(())
}

/// Sets or removes `key` in `table`. A new key follows the others of its table.
fn set(
    edit: &mut Edit,
    (table, key): (&[&str], &str),
    new: Option<&Json>,
    comment: &str,
) -> Result<(), String> {
    let items = items(&edit.text);
    let old = items.iter().position(|it| it.table == table && it.key.as_deref() == Some(key));
    let last = items.iter().rposition(|it| it.table == table && (it.is_header || it.key.is_some()));
    let at = old.or(last.map(|last| last + 1)).unwrap_or(0);
    let mut text: String = items[..at].iter().map(|item| item.text).collect();
    if let Some(new) = new {
        let gap = if text.is_empty() || text.ends_with('\n') { "" } else { "\n" };
        // A number, a string or a list of strings in JSON is one in TOML too.
        text += &format!("{gap}{key} = {new}{comment}\n");
    }
    text.extend(items[at + usize::from(old.is_some())..].iter().map(|item| item.text));
    commit(edit, text, (table, key), new)
}

/// Adds a marked setting, or removes the setting if it is marked.
fn set_marked(edit: &mut Edit, at: (&[&str], &str), new: Option<&Json>) -> Result<(), String> {
    let (table, key) = at;
    let old = get(&parse(&edit.text)?, table).and_then(|table| table.get(key)).cloned();
    let is_marked = items(&edit.text).iter().any(|it| {
        it.table == table && it.key.as_deref() == Some(key) && it.text.trim_end().ends_with(MARK)
    });
    if old.as_ref() == new || (new.is_none() && !is_marked) {
        return Ok(());
    }
    edit.removed.extend(old.map(|old| format!("{key} = {old}")));
    edit.added.extend(new.iter().map(|new| format!("{key} = {new}")));
    set(edit, at, new, MARK)
}

/// Removes the server with all its tables.
fn remove_server(edit: &mut Edit) -> Result<(), String> {
    let mut text = String::new();
    for item in items(&edit.text) {
        if item.table.get(..OWN.len()).is_none_or(|start| start != OWN) {
            text += item.text;
        } else if item.is_header && text.ends_with("\n\n") {
            text.pop();
        } else if !item.is_header && item.key.is_none() {
            text += item.text;
        }
    }
    commit(edit, text, (&OWN[..1], SERVER), None)
}

/// Sets or removes the server.
pub(super) fn server(edit: &mut Edit, new: Option<&Json>) -> Result<(), String> {
    let all = parse(&edit.text)?;
    if all.get("mcp_servers").is_some_and(|servers| !servers.is_object()) {
        return Err("mcp_servers is not a table".into());
    }
    let old = get(&all, OWN);
    if !edit.decide_server(Client::Codex, old, new)? {
        return Ok(());
    }
    let Some(new) = new else { return remove_server(edit) };
    if old.is_none() {
        let gap = match edit.text.chars().last() {
            None => "",
            Some('\n') => "\n",
            Some(_) => "\n\n",
        };
        let text = format!("{}{gap}[mcp_servers.{SERVER}]\n", edit.text);
        commit(edit, text, (&OWN[..1], SERVER), Some(&json!({})))?;
    }
    ["command", "args"].into_iter().try_for_each(|key| set(edit, (OWN, key), new.get(key), ""))
}

pub(super) fn is_approved(text: &str) -> bool {
    parse(text).is_ok_and(|all| get(&all, OWN).is_some_and(|server| server[APPROVAL] == "approve"))
}

/// Adds or removes the approval of the tools.
pub(super) fn approval(edit: &mut Edit, is_wanted: bool) -> Result<(), String> {
    set_marked(edit, (OWN, APPROVAL), is_wanted.then_some(&json!("approve")))
}

/// Adds or removes what waking needs: the daemon ends a conversation with its window, and `mcp`
/// finds the daemon of a Codex that has its own home folder.
pub(super) fn waking(edit: &mut Edit, is_wanted: bool, has_own_home: bool) -> Result<(), String> {
    let all = parse(&edit.text)?;
    if !is_wanted {
        set_marked(edit, (OWN, "env_vars"), None)?;
        return set_marked(edit, (ROOT, UNLOAD_DELAY), None);
    }
    match all.get(UNLOAD_DELAY) {
        None => set_marked(edit, (ROOT, UNLOAD_DELAY), Some(&json!(0)))?,
        Some(delay) if *delay == 0 => {}
        Some(delay) => edit.notes.push(format!(
            "{UNLOAD_DELAY} stays {delay}: for so many seconds, messages can start turns in a \
             window that you have closed, unless you set it to 0"
        )),
    }
    match get(&all, OWN).and_then(|server| server.get("env_vars")) {
        None if has_own_home => set_marked(edit, (OWN, "env_vars"), Some(&json!(["CODEX_HOME"])))?,
        Some(names) if has_own_home && !names.to_string().contains("\"CODEX_HOME\"") => {
            let note = "add CODEX_HOME to env_vars of the server mesh, or an agent is woken only \
                        after its first turn";
            edit.notes.push(note.into());
        }
        _ => {}
    }
    Ok(())
}
