//! Edits one key of a YAML file, and preserves the comments and formatting of the rest.
//!
//! The key's lines are edited in place, and the result is parsed to verify it. If that fails, as it
//! can with flow style or anchors, the section (or else the whole text) is commented out and
//! rewritten below. So nothing that the user wrote is lost.
//!
//! ```
//! use knhk_mesh::config_file::edit;
//! let text = "node:\n  name: ada  # at home\n";
//! assert_eq!(edit::set(text, "node.name", &"bob".into()), "node:\n  name: \"bob\"  # at home\n");
//! ```

use std::collections::BTreeMap;
use std::ops::Range;

use serde_json::Value;

use super::tree::Tree;

/// Marks a value that a program chose, not the user. It does not override a value in the file that
/// this file extends.
const AUTOMATIC: &str = "# automatic";

/// The values of a file as flow-style YAML, by key path.
type Values = BTreeMap<String, String>;

/// Returns `text` with `value` for the key at `path`. Invalid YAML is returned unchanged.
#[must_use]
pub fn set(text: &str, path: &str, value: &Value) -> String {
    change(text, path, Some(value), false)
}

/// Does the same as [`set`], and marks the value with the comment `# automatic`.
#[must_use]
pub fn set_automatic(text: &str, path: &str, value: &Value) -> String {
    change(text, path, Some(value), true)
}

/// Returns `text` with the key at `path` turned into a comment.
#[must_use]
pub fn unset(text: &str, path: &str) -> String {
    change(text, path, None, false)
}

/// The value that `text` itself gives to the key at `path`: a string or a list of strings.
#[must_use]
pub fn get(text: &str, path: &str) -> Option<Value> {
    let mut found = None;
    Tree::parse(text)?.retain("", &mut |at, value| {
        if at == path && !matches!(value, Tree::Null) {
            found = Some(value.to_json());
        }
        true
    });
    found
}

/// Whether the key at `path` has the mark of [`set_automatic`].
#[must_use]
pub fn is_automatic(text: &str, path: &str) -> bool {
    let lines = lines_of(text);
    matches!(find(&lines, path), Ok(at) if comment(&lines[at.start]).trim() == AUTOMATIC)
}

/// Merges duplicate sections, which YAML does not allow. They arise when a user appends to a
/// generated file. The later value of a key wins, and the earlier one is commented out.
#[must_use]
pub fn join_sections(text: &str) -> String {
    let mut text = text.to_owned();
    while let Some(joined) = join_one(&text) {
        text = joined;
    }
    text
}

fn join_one(text: &str) -> Option<String> {
    let mut lines = lines_of(text);
    let names = lines.iter().filter_map(|line| Some(line.split_once(':')?.0));
    let mut names = names.filter(|name| name.starts_with(|c: char| c.is_ascii_lowercase()));
    let (first, later) = names.find_map(|name| {
        let first = find(&lines, name).ok()?;
        let later = find(&lines[first.end..], name).ok()?;
        Some((first.clone(), first.end + later.start..first.end + later.end))
    })?;
    let added = values(&lines[later.clone()].join("\n"))?;
    let mut section = lines[first.clone()].join("\n");
    for (path, value) in &added {
        let without = unset(&section, path);
        section = with(&without, path, Some(value), false);
        values(&section).filter(|all| all.get(path) == Some(value))?;
    }
    comment_out(&mut lines[later]);
    lines.splice(first, lines_of(&section));
    Some(lines.join("\n") + "\n")
}

fn change(text: &str, path: &str, value: Option<&Value>, is_automatic: bool) -> String {
    // JSON is valid YAML, so parsing it gives the form that `values` uses.
    let new = value.and_then(|value| values(&format!("value: {value}"))?.remove("value"));
    with(text, path, new.as_ref(), is_automatic)
}

/// Sets the key at `path` to `new`, or unsets it. Returns the first attempt that parses to the
/// wanted values, or else `text` unchanged.
fn with(text: &str, path: &str, new: Option<&String>, is_automatic: bool) -> String {
    let Some(mut wanted) = values(text) else { return text.into() };
    let old = match new {
        Some(new) => wanted.insert(path.into(), new.clone()),
        None => wanted.remove(path),
    };
    if old.as_ref() == new && is_automatic == self::is_automatic(text, path) {
        return text.into();
    }
    let lines = lines_of(text);
    let in_place = |lines| in_place(lines, path, new.map(String::as_str), is_automatic);
    let rewrite = |at: Range<usize>, section: &str| {
        let is_inside =
            |other: &str| section.is_empty() || other.split('.').next() == Some(section);
        let rest = wanted.iter().filter(|(other, _)| *other != path && is_inside(other));
        let written = rest.fold(Vec::new(), |lines, (path, value)| {
            self::in_place(lines, path, Some(value), false)
        });
        let mut lines = lines.clone();
        comment_out(&mut lines[at.clone()]);
        lines.splice(at.end..at.end, written);
        in_place(lines)
    };
    let section = path.split('.').next().unwrap_or_default();
    let of_section = find(&lines, section).ok().map(|at| rewrite(at, section));
    let attempts = [Some(in_place(lines.clone())), of_section, Some(rewrite(0..lines.len(), ""))];
    let end = if text.contains("\r\n") { "\r\n" } else { "\n" };
    let mut texts = attempts.into_iter().flatten().map(|lines| lines.join(end) + end);
    texts.find(|text| values(text).as_ref() == Some(&wanted)).unwrap_or_else(|| text.into())
}

fn in_place(
    mut lines: Vec<String>,
    path: &str,
    value: Option<&str>,
    is_automatic: bool,
) -> Vec<String> {
    let mark = if is_automatic { format!("  {AUTOMATIC}") } else { String::new() };
    match (find(&lines, path), value) {
        (Ok(at), Some(value)) => {
            let first = &lines[at.start];
            let key = first.split(':').next().unwrap_or_default();
            let own =
                Some(comment(first)).filter(|text| !text.is_empty() && text.trim() != AUTOMATIC);
            lines[at.start] = format!("{key}: {value}{}", own.unwrap_or(&mark));
            comment_out(&mut lines[at.start + 1..at.end]);
        }
        (Ok(at), None) => comment_out(&mut lines[at]),
        (Err(Missing { at, mut indent, path }), Some(value)) => {
            let mut new = Vec::new();
            for name in path.split('.') {
                new.push(format!("{:indent$}{name}:", ""));
                indent += 2;
            }
            new.last_mut().into_iter().for_each(|last| last.push_str(&format!(" {value}{mark}")));
            lines.splice(at..at, new);
        }
        (Err(_), None) => {}
    }
    lines
}

/// Where to insert a missing key.
struct Missing<'a> {
    at: usize,
    indent: usize,
    /// The rest of its path, below the deepest section that exists.
    path: &'a str,
}

/// The lines of the key at `path` and of its value.
fn find<'a>(lines: &[String], mut path: &'a str) -> Result<Range<usize>, Missing<'a>> {
    let indent_of = |at: usize| lines[at].len() - lines[at].trim_start().len();
    let has_content = |at: &usize| {
        let line = lines[*at].trim();
        !line.is_empty() && !line.starts_with('#') && line != "---"
    };
    let mut section = 0..lines.len();
    let mut default_indent = 0;
    loop {
        let (name, inner) = path.split_once('.').unwrap_or((path, ""));
        let mut used = section.clone().filter(has_content).peekable();
        let indent = used.peek().map_or(default_indent, |at| indent_of(*at));
        let is_key = |at: &usize| {
            let key =
                lines[*at].split_once(':').map(|(key, _)| key.trim().trim_matches(['"', '\'']));
            indent_of(*at) == indent && key == Some(name)
        };
        let start = used.find(is_key).ok_or(Missing { at: section.end, indent, path })?;
        // YAML allows list items at the indentation of their key.
        let is_inside =
            |at: &usize| indent_of(*at) > indent || lines[*at].trim_start().starts_with("- ");
        let end = used.take_while(is_inside).last().unwrap_or(start) + 1;
        if inner.is_empty() {
            return Ok(start..end);
        }
        (section, default_indent, path) = (start + 1..end, indent + 2, inner);
    }
}

/// The comment at the end of `line`, with the space in front of it.
fn comment(line: &str) -> &str {
    // A # inside quotes does not start a comment. In that case the text before it does not parse.
    let is_complete = |start: &str| super::read::places(start.trim_start()).is_ok();
    let starts = line.match_indices('#').map(|(at, _)| &line[..at]);
    let mut starts = starts.filter(|start| start.ends_with([' ', '\t']));
    let start = starts.clone().find(|start| is_complete(start)).or_else(|| starts.next());
    start.map_or("", |start| &line[start.trim_end().len()..])
}

fn comment_out(lines: &mut [String]) {
    let has_yaml = |line: &&mut String| !line.trim().is_empty() && !line.trim().starts_with('#');
    lines.iter_mut().filter(has_yaml).for_each(|line| line.insert_str(0, "# "));
}

fn lines_of(text: &str) -> Vec<String> {
    text.lines().map(Into::into).collect()
}

fn values(text: &str) -> Option<Values> {
    let mut values = Values::new();
    Tree::parse(text)?.retain("", &mut |path, value| {
        if !matches!(value, Tree::Map(_) | Tree::Null) {
            values.insert(path.into(), value.to_string());
        }
        matches!(value, Tree::Map(_))
    });
    Some(values)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_lines_of_the_key_change() {
        let text = "# mine\nnode:\n    # who\n    name: 'a #1' # why\n\n# next\nlog: json";
        let with = |path, value| set(text, path, &value);
        assert_eq!(with("node.name", json!("a #1")), text);
        assert_eq!(with("node.name", json!("b")), text.replace("'a #1'", "\"b\"") + "\n");
        let zone = text.replace("why\n", "why\n    zone: \"z\"\n");
        assert_eq!(with("node.zone", json!("z")), zone + "\n");
        assert_eq!(with("network.port", json!(1)), format!("{text}\nnetwork:\n  port: 1\n"));
        assert_eq!(unset(text, "node.name"), text.replace("    name", "#     name") + "\n");
        assert_eq!(set("a: 1\r\n", "always_on", &json!(true)), "a: 1\r\nalways_on: true\r\n");
        assert_eq!(set("", "always_on", &json!(true)), "always_on: true\n");
    }

    #[test]
    fn every_style_keeps_its_other_values_and_its_comments() {
        for text in [
            "bootstrap:\n  seeds:\n  - a:1 # mine\n  - b:1\nlog: json\n",
            "bootstrap:\n  seeds: [ # mine\n    'a:1',\n  ]\nlog: json\n",
            "bootstrap: {seeds: ['a:1']} # mine\nlog: json\n",
            "bootstrap: ~ # mine\nlog: json\n",
            "---\n  log: json # mine\n...\n",
            "{\"log\": \"json\", \"bootstrap\": {}} # mine",
            "bootstrap:\n  seeds: &all ['a:1'] # mine\n  global_seeds: *all\nlog: json\n",
        ] {
            let changed = set(text, "bootstrap.seeds", &json!(["c:1"]));
            let mut wanted = values(text).unwrap();
            wanted.insert("bootstrap.seeds".into(), "[\"c:1\"]".into());
            assert_eq!(values(&changed), Some(wanted), "{changed}");
            assert!(changed.contains(" # mine"), "{changed}");
            assert_eq!(get(&unset(&changed, "log"), "log"), None, "{changed}");
        }
    }

    #[test]
    fn an_appended_section_joins_the_first_one() {
        let first = "node:\n  name: a\n  zone: x\nlog: json\n";
        let joined = join_sections(&format!("{first}node:\n    name: b # mine\nlog: text\n"));
        let wanted = values("{node: {name: b, zone: x}, log: text}");
        assert_eq!(values(&joined), wanted, "{joined}");
        assert!(["name: a", "b # mine", "log: json"].iter().all(|old| joined.contains(old)));
        assert_eq!(join_sections(first), first);
    }

    #[test]
    fn a_value_is_automatic_until_somebody_gives_it() {
        let chosen = set_automatic("", "network.port", &json!(9000));
        assert_eq!(chosen, "network:\n  port: 9000  # automatic\n");
        assert!(is_automatic(&chosen, "network.port"));
        assert_eq!(set(&chosen, "network.port", &json!(9000)), "network:\n  port: 9000\n");
    }
}
