//! Formats addresses, ages, counts and values for commands and MCP tools.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use knhk_mesh_gateway::Data;

use super::terminal::{escaped, escaped_lines};

pub(crate) const ELLIPSIS: &str = "...";
/// The length of the short ids, as `dev` prints them.
const SHORT_ID: usize = 8;

/// The whole characters within the first `count` bytes.
pub(crate) fn first_bytes(text: &str, count: usize) -> &str {
    &text[..text.floor_char_boundary(count)]
}

/// The whole characters within the last `count` bytes.
pub(crate) fn last_bytes(text: &str, count: usize) -> &str {
    &text[text.ceil_char_boundary(text.len().saturating_sub(count))..]
}

/// Cuts `text` to `max_chars` characters, which include an ellipsis.
pub(crate) fn keep_start(text: &str, max_chars: usize) -> String {
    if text.chars().count() <= max_chars {
        return text.into();
    }
    text.chars().take(max_chars.saturating_sub(ELLIPSIS.len())).chain(ELLIPSIS.chars()).collect()
}

/// The last `count` characters.
pub(crate) fn end_of(text: &str, count: usize) -> String {
    match text.char_indices().rev().nth(count) {
        Some((at, _)) => format!("...{}", &text[at..]),
        None => text.into(),
    }
}

/// The start of an id, which is enough to name a node.
pub(crate) fn short(id: &str) -> &str {
    id.get(..SHORT_ID).unwrap_or(id)
}

/// `agent@node`, or the node alone. A node without a known name goes by the start of its `id`.
pub(crate) fn address(agent: Option<&str>, name: Option<&str>, id: &str) -> String {
    let node = name.unwrap_or_else(|| short(id));
    agent.map_or_else(|| node.into(), |agent| format!("{agent}@{node}"))
}

/// The time since `at_ms`, which is in milliseconds since 1970.
pub(crate) fn age(at_ms: u64) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    match now.saturating_sub(Duration::from_millis(at_ms)).as_secs() {
        s @ 0..60 => format!("{s} s"),
        s @ 60..3_600 => format!("{} min", s / 60),
        s @ 3_600..172_800 => format!("{} h", s / 3_600),
        s => format!("{} days", s / 86_400),
    }
}

/// The whole seconds from now until a time in milliseconds since 1970.
pub(crate) fn seconds_until(at_ms: u64) -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Duration::from_millis(at_ms).saturating_sub(now).as_secs()
}

/// `1 record`, `2 records`.
pub(crate) fn counted(count: usize, thing: &str) -> String {
    format!("{count} {thing}{}", if count == 1 { "" } else { "s" })
}

/// The bytes of a value or message.
pub(crate) fn bytes(data: &Data) -> Vec<u8> {
    data.bytes().unwrap_or_default()
}

/// A value as the only output of a command. Its lines remain lines, and a text gets a newline at
/// the end if it has none. Other bytes stay exactly as they are, unless they go to a terminal.
pub(crate) fn standalone_value(data: &Data, on_terminal: bool) -> Vec<u8> {
    let mut out = match data {
        _ if on_terminal => escaped_lines(&String::from_utf8_lossy(&bytes(data))).into_bytes(),
        Data::Binary { .. } => return bytes(data),
        Data::Text(_) => bytes(data),
    };
    if !out.ends_with(b"\n") {
        out.push(b'\n');
    }
    out
}

/// The text, escaped for a terminal.
pub(crate) fn shown(data: &Data) -> String {
    escaped(&String::from_utf8_lossy(&bytes(data)))
}

/// A message in one line, without the newline that `echo` adds.
pub(crate) fn line_of(message: &Data) -> String {
    let text = bytes(message);
    escaped(&String::from_utf8_lossy(text.strip_suffix(b"\n").unwrap_or(&text)))
}

/// A list of rights in one line.
pub(crate) fn rights_in_words(rights: &[String]) -> String {
    if rights.is_empty() {
        "read only".into()
    } else {
        super::terminal::escaped(&rights.join(", "))
    }
}

/// The state of a task for people. Its name in JSON differs for one state.
pub(crate) fn task_state(name: &str) -> &str {
    if name == "held" { "running" } else { name }
}

/// The same for the state of a member.
pub(crate) fn member_state(name: &str) -> &str {
    if name == "asleep" { "offline" } else { name }
}

/// A length of time, such as `2 min 5 s`.
pub(crate) fn length(ms: u64) -> String {
    match ms / 1_000 {
        0 => format!("{ms} ms"),
        1..60 => format!("{:.1} s", ms as f64 / 1_000.0),
        s @ 60..3_600 => format!("{} min {} s", s / 60, s % 60),
        s => format!("{} h {} min", s / 3_600, s / 60 % 60),
    }
}
