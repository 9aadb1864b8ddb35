//! The commands for values, counters and sets. A value is printed as it is, a text with a newline
//! at the end, and escaped on a terminal.

use std::fmt::Write as _;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use knhk_mesh_gateway::operations::{ChangeKey, DeleteKey, GetKey, ListKeys, SetKey, WatchKeys};
use knhk_mesh_gateway::{Change, Content, Data, Event, Item};

use super::{bytes_of, checked_prefix, follow, print_json, show, show_nothing};
use crate::control::link::Link;
use crate::control::{running, socket};
use crate::failure::Failure;
use crate::flags::{InScope, duration, millis};
use crate::output::formatting::{address, age, bytes, short, shown, standalone_value};
use crate::output::table::{Column, GAP, cut_end, display_width, in_columns};
use crate::output::terminal::escaped;
use crate::output::{eprint, stdout};

/// The widest column of keys. Longer keys move the rest of their row.
const MAX_KEY_WIDTH: usize = 40;
/// The minimum width of a long value, even on a terminal that is too narrow for it.
const MIN_VALUE_WIDTH: usize = 20;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Print the value of a key
    ///
    /// A counter is printed as an integer, and a set with one member a line.
    Get(Get),
    /// List the keys that begin with a prefix
    ///
    /// Each has its value, its last author and its age.
    List(List),
    /// Set a key to a value
    Set(Set),
    /// Delete a key, whatever its type
    Del(Del),
    /// Add to a counter
    Incr(Incr),
    /// Add a member to a set
    Add(Add),
    /// Remove a member from a set
    Remove(Member),
    /// Print each change of the keys with a prefix, until Ctrl-C
    ///
    /// With --timeout, the command ends after that time, with exit code 4.
    Watch(Watch),
}

#[derive(Debug, Args)]
pub(crate) struct Get {
    /// The key
    key: String,
    /// Type of the value [default: the first in this order that exists]
    #[arg(long = "type", value_enum)]
    kind: Option<Type>,
    #[command(flatten)]
    at: InScope,
}

/// The types of values.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Type {
    /// One value; the newest one wins
    Lww,
    /// Sum of increments
    Counter,
    /// Members of a set
    Set,
    /// All values that were written at the same time
    Multi,
    /// Greatest number offered
    Max,
    /// Least number offered
    Min,
}

impl Type {
    fn name(self) -> &'static str {
        match self {
            Type::Lww => "lww",
            Type::Counter => "counter",
            Type::Set => "set",
            Type::Multi => "multi",
            Type::Max => "max",
            Type::Min => "min",
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct List {
    /// Prefix of the keys [default: all keys]
    prefix: Option<String>,
    #[command(flatten)]
    at: InScope,
}

#[derive(Debug, Args)]
pub(crate) struct Set {
    /// The key
    key: String,
    /// The value; - reads standard input to its end
    #[arg(allow_hyphen_values = true)]
    value: String,
    /// Expire the value after this time, such as 30s
    #[arg(long, value_name = "D", value_parser = duration)]
    ttl: Option<Duration>,
    #[command(flatten)]
    at: InScope,
}

#[derive(Debug, Args)]
pub(crate) struct Del {
    /// The key
    key: String,
    #[command(flatten)]
    at: InScope,
}

#[derive(Debug, Args)]
pub(crate) struct Incr {
    /// The counter's key
    key: String,
    /// What to add; may be negative
    #[arg(default_value_t = 1, allow_negative_numbers = true, value_parser = whole_number)]
    by: i64,
    /// Expire all of this node's increments after this time, such as 30s
    #[arg(long, value_name = "D", value_parser = duration)]
    ttl: Option<Duration>,
    #[command(flatten)]
    at: InScope,
}

fn whole_number(text: &str) -> Result<i64, &'static str> {
    text.parse().map_err(|_| "must be a whole number, such as 5 or -2")
}

#[derive(Debug, Args)]
pub(crate) struct Add {
    /// Expire the member after this time, such as 30s
    #[arg(long, value_name = "D", value_parser = duration)]
    ttl: Option<Duration>,
    #[command(flatten)]
    member: Member,
}

#[derive(Debug, Args)]
#[group(skip)]
pub(crate) struct Member {
    /// The set's key
    key: String,
    /// The member; - reads standard input to its end
    #[arg(allow_hyphen_values = true)]
    member: String,
    #[command(flatten)]
    at: InScope,
}

#[derive(Debug, Args)]
#[command(mut_arg("timeout", |arg| arg.help("End after this time, such as 500ms or 2m")))]
pub(crate) struct Watch {
    /// Prefix of the keys [default: all keys]
    prefix: Option<String>,
    /// Begin with the keys that exist
    #[arg(long)]
    existing: bool,
    /// Exit after this many changes
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    #[command(flatten)]
    at: InScope,
}

pub(crate) async fn run(command: Command, json: bool) -> Result<(), Failure> {
    let data = |member: String| bytes_of(&member).map(|bytes| Data::from(&bytes[..]));
    let (key, change, ttl, at) = match command {
        Command::Get(options) => return get(options, json).await,
        Command::List(List { prefix, at }) => {
            let list = ListKeys::new().prefix(checked_prefix(prefix)?);
            let text = |items: Vec<Item>| rows(&items, stdout::columns());
            return show(&Link::in_scope(&at)?, list, json, text).await;
        }
        Command::Watch(Watch { prefix, existing, count, at }) => {
            let watch = WatchKeys::new().prefix(checked_prefix(prefix)?).existing(existing);
            return follow(&Link::in_scope(&at)?, watch, count, json, changed).await;
        }
        Command::Set(Set { key, value, ttl, at }) => {
            let set = SetKey::new(key, bytes_of(&value)?).ttl_ms(ttl.map(millis));
            return show_nothing(&Link::in_scope(&at)?, set, json).await;
        }
        Command::Del(Del { key, at }) => {
            return show_nothing(&Link::in_scope(&at)?, DeleteKey::new(key), json).await;
        }
        Command::Incr(Incr { key, by, ttl, at }) => (key, Change::Increment(by), ttl, at),
        Command::Add(Add { member: Member { key, member, at }, ttl }) => {
            (key, Change::Add(data(member)?), ttl, at)
        }
        Command::Remove(Member { key, member, at }) => {
            (key, Change::Remove(data(member)?), None, at)
        }
    };
    let change = ChangeKey::new(key, change).ttl_ms(ttl.map(millis));
    show_nothing(&Link::in_scope(&at)?, change, json).await
}

async fn get(Get { key, kind, at }: Get, json: bool) -> Result<(), Failure> {
    let link = Link::in_scope(&at)?;
    let get = GetKey::new(key).kind(kind.map(|kind| kind.name().into()));
    if json {
        return print_json(&link.json(get).await?);
    }
    let item = link.call(get).await?;
    if socket::named_by(&at.connection).is_none() {
        report_answering_node(&item);
    }
    stdout::write(&whole_value(&item, stdout::is_terminal())).map(drop)
}

/// Names the node on standard error if another one might have been meant.
fn report_answering_node(item: &Item) {
    let several_run = running::all().is_ok_and(|running| running.len() > 1);
    if let (Some(name), Some(id), true) = (&item.node_name, &item.node, several_run) {
        // Nodes on one machine mostly have the same name.
        eprint(&format!("(answered by {name}~{})\n", short(id)));
    }
}

/// What `get` prints. The lines of a single value remain lines, and a text gets a newline at the
/// end if it has none. Other bytes stay exactly as they are. A set has one member a line.
fn whole_value(item: &Item, on_terminal: bool) -> Vec<u8> {
    let mut out = Vec::new();
    match &item.value {
        Some(Content::Many(all)) => {
            for one in all {
                let one = if on_terminal { shown(one).into_bytes() } else { bytes(one) };
                out.extend([&one[..], b"\n"].concat());
            }
            return out;
        }
        Some(Content::One(one)) => return standalone_value(one, on_terminal),
        Some(Content::Integer(number)) => out.extend(number.to_string().into_bytes()),
        None => {}
    }
    if !out.ends_with(b"\n") {
        out.push(b'\n');
    }
    out
}

/// The value, escaped, so that it is one line.
fn in_one_line(item: &Item) -> String {
    match &item.value {
        Some(Content::Many(all)) => all.iter().map(shown).collect::<Vec<_>>().join(", "),
        Some(Content::One(one)) => shown(one),
        Some(Content::Integer(number)) => number.to_string(),
        None => String::new(),
    }
}

/// The line of `watch` for an event, or the remark about those that were missed.
fn changed(event: Event) -> Result<String, String> {
    match event {
        Event::Changed(item) if item.value.is_none() => Ok(format!("{} deleted", shown(&item.key))),
        Event::Changed(item) => Ok(format!("{} = {}", shown(&item.key), in_one_line(&item))),
        Event::Lagged { lagged } => {
            Err(format!("{lagged} changes were missed: list the keys again"))
        }
    }
}

/// The rows of `list`. On a terminal, which has `columns`, they have a title, and long values are
/// cut.
fn rows(items: &[Item], columns: Option<usize>) -> String {
    let mut rows = Vec::new();
    let mut values = Vec::new();
    if columns.is_some() && !items.is_empty() {
        rows.push(["key", "author", "age"].map(String::from));
        values.push("value".to_owned());
    }
    for item in items {
        let id = item.author.as_deref().unwrap_or("-");
        let author = address(item.agent.as_deref(), item.author_name.as_deref(), id);
        rows.push([shown(&item.key), escaped(&author), item.at_ms.map_or("-".into(), age)]);
        values.push(in_one_line(item));
    }

    // A value is no cell: it keeps the spaces at its end, and gets the room that its row leaves.
    let layout = [Column::LEFT.at_most(MAX_KEY_WIDTH), Column::LEFT, Column::RIGHT];
    let mut out = String::new();
    for (row, mut value) in in_columns(layout, &rows).lines().zip(values) {
        if let Some(columns) = columns {
            let room = columns.saturating_sub(display_width(row) + GAP.len());
            value = cut_end(&value, room.max(MIN_VALUE_WIDTH));
        }
        let _ = writeln!(out, "{row}{GAP}{value}");
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value as Json, from_value, json};
    use std::time::{SystemTime, UNIX_EPOCH};

    fn item(value: &Json) -> Item {
        let item = json!({
            "key": "k", "type": "lww", "value": value, "author": null, "at_ms": null,
            "concurrent": false,
        });
        from_value(item).unwrap()
    }

    #[test]
    fn values_are_escaped_on_a_terminal_only() {
        let hostile = "\u{1b}[2J\nforged";
        let text = item(&json!(hostile));
        assert_eq!(whole_value(&text, false), format!("{hostile}\n").as_bytes());
        assert_eq!(whole_value(&text, true), b"\\u{1b}[2J\nforged\n");
        assert_eq!(in_one_line(&text), r"\u{1b}[2J\nforged");
        let set = item(&json!([hostile, { "base64": "/xs=" }]));
        assert_eq!(whole_value(&set, false), b"\x1b[2J\nforged\n\xff\x1b\n");
        assert_eq!(whole_value(&set, true), "\\u{1b}[2J\\nforged\n\u{fffd}\\u{1b}\n".as_bytes());
    }

    #[test]
    fn a_text_ends_with_one_newline_and_other_bytes_stay_as_they_are() {
        for (value, shown) in [("", "\n"), ("a\tb", "a\tb\n"), ("a\nb\n", "a\nb\n")] {
            let item = item(&json!(value));
            assert_eq!([true, false].map(|to| whole_value(&item, to)), [shown.as_bytes(); 2]);
        }
        assert_eq!(whole_value(&item(&json!({ "base64": "/w==" })), false), b"\xff");
    }

    #[test]
    fn a_row_has_the_key_its_last_author_its_age_and_its_value() {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64;
        let item = |key: &str, value, at_ms| -> Item {
            let author = "aebagbafaydqqcikbmga2dqpcaireeyuculbogazdinryhi6d4qa";
            from_value(json!({
                "key": key, "type": "lww", "value": value, "author": author, "at_ms": at_ms,
                "concurrent": false,
            }))
            .unwrap()
        };
        let items = [
            item("a", json!("two\nlines"), now - 125_000),
            item("team", json!(["ada", { "base64": "/w==" }]), now + 9_000),
            item("long", json!("x".repeat(300)), now),
        ];
        let piped = rows(&items, None);
        let lines: Vec<&str> = piped.lines().collect();
        assert_eq!(lines[0], "a     aebagbaf  2 min  two\\nlines");
        assert_eq!(lines[1], "team  aebagbaf    0 s  ada, \u{fffd}");
        assert!(lines[2].ends_with(&"x".repeat(300)));
        let seen = rows(&items, Some(80));
        assert!(seen.starts_with("key   author      age  value\na     "), "{seen}");
        assert!(seen.ends_with("xxx...\n"));
        assert_eq!(seen.lines().map(str::len).max(), Some(80));
        assert_eq!(rows(&[], Some(80)), "");
    }
}
