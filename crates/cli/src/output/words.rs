//! Addresses, ages, counts and values as commands and tools write them.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use knhk_mesh_gateway::Data;

use super::terminal::escaped;

/// The length of the short ids, as `dev` prints them.
const SHORT_ID: usize = 8;

/// The start of an id, which is enough to name a node.
pub(crate) fn short(id: &str) -> &str {
    id.get(..SHORT_ID).unwrap_or(id)
}

/// `agent@node`, or the node alone. A node without a known name goes by the start of its `id`.
pub(crate) fn address(agent: Option<&str>, name: Option<&str>, id: &str) -> String {
    let node = name.unwrap_or_else(|| short(id));
    agent.map_or_else(|| node.into(), |agent| format!("{agent}@{node}"))
}

/// The time since `at_ms`, milliseconds after 1970.
pub(crate) fn age(at_ms: u64) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    match now.saturating_sub(Duration::from_millis(at_ms)).as_secs() {
        s @ 0..60 => format!("{s} s"),
        s @ 60..3_600 => format!("{} min", s / 60),
        s @ 3_600..172_800 => format!("{} h", s / 3_600),
        s => format!("{} days", s / 86_400),
    }
}

/// `1 record`, `2 records`.
pub(crate) fn counted(count: usize, thing: &str) -> String {
    format!("{count} {thing}{}", if count == 1 { "" } else { "s" })
}

/// The bytes of a value or message.
pub(crate) fn bytes(data: &Data) -> Vec<u8> {
    data.bytes().unwrap_or_default()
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
