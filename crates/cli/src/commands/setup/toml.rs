//! Edits the settings of Codex. `toml_edit` finds the lines of a setting, and only those are
//! replaced: its own writer would drop carriage returns, a byte order mark, and the comments above
//! a removed key. Each step is checked by parsing its result.

use std::ops::Range;

use knhk_mesh::storage::text_file;
use serde_json::{Value as Json, json};
use toml_edit::{Document, Item, Table};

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

/// The table at `path`, with the spans of its parts in `text`. It is empty if there is none, or
/// only an inline table.
fn find_table(text: &str, path: &[&str]) -> Table {
    let Ok(document) = Document::parse(text) else { return Table::new() };
    let item = path.iter().try_fold(document.as_item(), |item, name| item.get(name));
    item.and_then(Item::as_table).cloned().unwrap_or_default()
}

/// The offset after the byte order mark, if there is one.
fn content_start(text: &str) -> usize {
    text.len() - text_file::without_bom(text).len()
}

/// Widens `span` to whole lines, with the last line break.
fn whole_lines(text: &str, span: Range<usize>) -> Range<usize> {
    let start = text[..span.start].rfind('\n').map_or(content_start(text), |at| at + 1);
    let end = text[span.end..].find('\n').map_or(text.len(), |at| span.end + at + 1);
    start..end
}

/// The lines with `key` and its value.
fn lines_of_key(text: &str, table: &Table, key: &str) -> Option<Range<usize>> {
    Some(whole_lines(text, table.get(key)?.as_value()?.span()?))
}

/// The lines of the header of `table`, with an empty line before it, and those of each value.
fn lines_of_table(text: &str, table: &Table) -> Vec<Range<usize>> {
    let mut lines = Vec::new();
    // The span of the root table is empty.
    if !table.is_implicit()
        && let Some(span) = table.span()
        && !span.is_empty()
    {
        let mut header = whole_lines(text, span);
        if text[..header.start].ends_with("\n\n") {
            header.start -= 1;
        }
        lines.push(header);
    }

    for (_, value) in table.get_values() {
        if let Some(span) = value.span() {
            lines.push(whole_lines(text, span));
        }
    }
    lines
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
    let mut text = edit.text.clone();
    let found = find_table(&text, table);
    let end = lines_of_table(&text, &found).iter().map(|lines| lines.end).max();
    let end = end.unwrap_or(content_start(&text));
    let replaced = lines_of_key(&text, &found, key).unwrap_or(end..end);

    let mut line = String::new();
    if let Some(new) = new {
        if replaced.start > content_start(&text) && !text[..replaced.start].ends_with('\n') {
            line.push('\n');
        }
        // A number, a string or a list of strings in JSON is one in TOML too.
        line += &format!("{key} = {new}{comment}\n");
    }
    text.replace_range(replaced, &line);
    commit(edit, text, (table, key), new)
}

/// Adds a marked setting, or removes the setting if it is marked.
fn set_marked(edit: &mut Edit, at: (&[&str], &str), new: Option<&Json>) -> Result<(), String> {
    let (table, key) = at;
    let old = get(&parse(&edit.text)?, table).and_then(|table| table.get(key)).cloned();
    let lines = lines_of_key(&edit.text, &find_table(&edit.text, table), key);
    let is_marked = lines.is_some_and(|lines| edit.text[lines].trim_end().ends_with(MARK));
    if old.as_ref() == new || (new.is_none() && !is_marked) {
        return Ok(());
    }
    edit.removed.extend(old.map(|old| format!("{key} = {old}")));
    edit.added.extend(new.iter().map(|new| format!("{key} = {new}")));
    set(edit, at, new, MARK)
}

/// Removes the server with all its tables.
fn remove_server(edit: &mut Edit) -> Result<(), String> {
    let server = find_table(&edit.text, OWN);
    let mut tables = vec![&server];
    let mut removed = Vec::new();
    while let Some(table) = tables.pop() {
        removed.extend(lines_of_table(&edit.text, table));
        for (_, item) in table {
            tables.extend(item.as_table());
            if let Some(array) = item.as_array_of_tables() {
                tables.extend(array);
            }
        }
    }
    removed.sort_by_key(|lines| lines.start);
    // The line of a dotted key is found in each table that the key names.
    removed.dedup();

    let mut text = edit.text.clone();
    for lines in removed.into_iter().rev() {
        text.replace_range(lines, "");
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
            "{UNLOAD_DELAY} stays {delay}: for that many seconds, messages can start turns in a \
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

#[cfg(test)]
mod tests {
    use super::*;

    fn edited(text: &str, is_wanted: bool) -> String {
        let mut edit = Edit { text: text.into(), ..Edit::default() };
        let new = json!({ "command": "knhk-mesh", "args": ["mcp"] });
        server(&mut edit, is_wanted.then_some(&new)).unwrap();
        waking(&mut edit, is_wanted, true).unwrap();
        approval(&mut edit, is_wanted).unwrap();
        edit.text
    }

    #[test]
    fn comments_line_endings_and_a_byte_order_mark_survive() {
        for before in [
            "",
            "# mine\r\na.x = 1 # kept\r\nb = [\r\n1,\r\n]\na.y = 2\r\n\r\n# end\r\n",
            "\u{feff}model = \"m\"\r\n",
            "\u{feff}[mcp_servers.other]\ncommand = '''\n[mcp_servers.mesh]\n'''\n",
        ] {
            let after = edited(before, true);
            assert!(is_approved(&after), "{after}");
            assert_eq!(edited(&after, false), before);
        }
    }

    #[test]
    fn removing_the_server_keeps_the_comments_around_its_keys() {
        let text = "# above\n[mcp_servers.mesh]\ncommand = 'knhk-mesh'\n# between\n\
                    args = ['mcp']\ntools.inbox.approval_mode = 'approve'\n";
        assert_eq!(edited(text, false), "# above\n# between\n");
    }
}
