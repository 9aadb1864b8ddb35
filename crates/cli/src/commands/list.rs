//! `list` as text: a row for each key.

use std::borrow::Cow;
use std::fmt::Write as _;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use knhk_mesh_gateway::Item;

use super::print::{in_one_line, shown};

/// The widest column of keys. Longer keys move the rest of their row.
const WIDEST_KEY: usize = 40;
/// The fewest characters of a long value on a terminal, even if it is too narrow for them.
const FEWEST_ON_TERMINAL: usize = 20;

/// The rows. On a terminal, which has `columns`, they have a title, and long values are cut.
pub(super) fn text(items: &[Item], columns: Option<usize>) -> String {
    let title = ["key", "author", "age", "value"].map(String::from);
    let mut rows = Vec::from_iter(Some(title).filter(|_| columns.is_some() && !items.is_empty()));
    rows.extend(items.iter().map(|item| {
        let id = item.author.as_deref().unwrap_or("-");
        let author = super::mail::address(item.agent.as_deref(), item.author_name.as_deref(), id);
        let age = item.at_ms.map_or("-".into(), age);
        [shown(&item.key), author, age, in_one_line(item)]
    }));
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
    let [keys, authors, ages] = [0, 1, 2].map(|column| width(column).unwrap_or_default());
    let keys = keys.min(WIDEST_KEY);
    let mut out = String::new();
    for [key, author, age, value] in &rows {
        let row = format!("{key:<keys$}  {author:<authors$}  {age:>ages$}  ");
        let room = columns.map(|columns| columns.saturating_sub(row.chars().count()));
        let _ = writeln!(out, "{row}{}", cut(value, room));
    }
    out
}

fn cut(value: &str, room: Option<usize>) -> Cow<'_, str> {
    let room = room.map_or(usize::MAX, |room| room.max(FEWEST_ON_TERMINAL));
    if value.chars().count() <= room {
        return value.into();
    }
    let kept: String = value.chars().take(room - 3).collect();
    format!("{kept}...").into()
}

/// The time since `at_ms`, milliseconds after 1970.
pub(super) fn age(at_ms: u64) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    match now.saturating_sub(Duration::from_millis(at_ms)).as_secs() {
        s @ 0..60 => format!("{s} s"),
        s @ 60..3_600 => format!("{} min", s / 60),
        s @ 3_600..172_800 => format!("{} h", s / 3_600),
        s => format!("{} days", s / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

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
        let piped = text(&items, None);
        let lines: Vec<&str> = piped.lines().collect();
        assert_eq!(lines[0], "a     aebagbaf  2 min  two\\nlines");
        assert_eq!(lines[1], "team  aebagbaf    0 s  ada, \u{fffd}");
        assert!(lines[2].ends_with(&"x".repeat(300)));
        let seen = text(&items, Some(80));
        assert!(seen.starts_with("key   author      age  value\na     "), "{seen}");
        assert!(seen.ends_with("xxx...\n"));
        assert_eq!(seen.lines().map(str::len).max(), Some(80));
        assert_eq!(text(&[], Some(80)), "");
    }
}
