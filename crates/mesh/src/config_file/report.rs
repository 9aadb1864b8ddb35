//! The output of `config show`, `config check` and a reload.

use serde_json::Value;

use super::diagnostics::Origin;
use super::keys::{self, Key};
use super::read;
use super::sections::NodeConfig;

/// The column of the comments that name origins.
const ORIGIN_COLUMN: usize = 47;
/// A lower rate limit gets a note.
const LOW_RATE_LIMIT: u32 = 20;

/// One value of the effective configuration.
#[derive(Clone, Debug)]
pub struct Row {
    /// The path of its key, such as `gossip.fanout` or `regions[0].name`.
    pub path: String,
    /// Its key.
    pub key: &'static Key,
    /// The value.
    pub value: Value,
    /// Where it was set.
    pub origin: Origin,
}

/// A remark about a configuration without errors.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Note {
    /// The key, if the remark is about one.
    pub path: Option<String>,
    /// Where it was set.
    pub origin: Origin,
    /// The remark.
    pub message: String,
}

/// What happens to a changed configuration in a running node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Reload {
    /// The keys whose new value takes effect now.
    pub now: Vec<String>,
    /// The keys whose new value takes effect at the next start.
    pub restart: Vec<String>,
}

impl NodeConfig {
    /// Where the value of the key at `path` was set.
    #[must_use]
    pub fn origin(&self, path: &str) -> Origin {
        self.origins.get(path).cloned().unwrap_or(Origin::Default)
    }

    /// The name of the file that has set the key at `path`, if a file has. It differs from
    /// [`NodeConfig::file`] if that file extends another one.
    #[must_use]
    pub fn file_of(&self, path: &str) -> Option<&str> {
        self.origin(path).place()?;
        self.files.get(path).or(self.file.as_ref()).map(String::as_str)
    }

    pub(super) fn is_given(&self, path: &str) -> bool {
        self.origins.contains_key(path)
    }

    /// Every key that has a value and applies to this topology, in the order of the sections.
    #[must_use]
    pub fn rows(&self) -> Vec<Row> {
        let values = self.values();
        // The text has the order of the sections, and `values` is sorted by name.
        let text = serde_json::to_string(self).unwrap_or_default();
        // YAML refuses control characters that JSON allows, and only the paths are needed.
        let text = text.replace(char::is_control, "?");
        let paths = read::places(&text).unwrap_or_default().into_iter().map(|(path, _)| path);
        let row = |path: String| {
            let key = keys::find(&path).filter(|key| key.has_meaning_in(self.topology))?;
            let is_item = path.ends_with(']') || path.contains('[') != key.path.contains('[');
            let pointer = format!("/{path}").replace(['.', '['], "/").replace(']', "");
            let value = values.pointer(&pointer).filter(|value| !is_item && !is_unset(value))?;
            Some(Row { key, value: value.clone(), origin: self.origin(&path), path })
        };
        let mut rows = paths.filter_map(row).collect();
        self.former.show(&mut rows);
        rows
    }

    /// The configuration as a YAML file. If `with_origin` is set, a comment names the origin of
    /// each value.
    #[must_use]
    pub fn to_yaml(&self, with_origin: bool) -> String {
        let mut out = String::new();
        let mut open: Vec<String> = Vec::new();
        for row in self.rows() {
            let path = row.path.replace('[', ".[");
            let mut sections: Vec<String> = path.split('.').map(str::to_owned).collect();
            let name = sections.pop().unwrap_or_default();
            let same = open.iter().zip(&sections).take_while(|(a, b)| a == b).count();
            let mut indent = "  ".repeat(sections.len());
            for (depth, section) in sections.iter().enumerate().skip(same) {
                if section.starts_with('[') {
                    indent = format!("{}- ", "  ".repeat(depth));
                } else {
                    out.push_str(&format!("{}{section}:\n", "  ".repeat(depth)));
                }
            }
            let line = format!("{indent}{name}: {}", yaml(&row.value));
            out.push_str(&match with_origin {
                true => match self.files.get(&row.path).zip(row.origin.place()) {
                    Some((file, (at, _))) => {
                        format!("{line:ORIGIN_COLUMN$} # {}:{at}\n", file.escape_debug())
                    }
                    None => format!("{line:ORIGIN_COLUMN$} # {}\n", row.origin),
                },
                false => format!("{line}\n"),
            });
            open = sections;
        }
        out
    }

    /// Compares this configuration of a running node with `new`.
    #[must_use]
    pub fn compare(&self, new: &NodeConfig) -> Reload {
        let mut reload = Reload::default();
        let old = self.rows();
        let new = new.rows();
        for row in old.iter().chain(&new) {
            let [before, after] =
                [&old, &new].map(|rows| rows.iter().find(|other| other.path == row.path));
            let is_given = |row: Option<&Row>| row.is_some_and(|row| row.origin != Origin::Default);
            // A default that follows from another key is not a change of its own.
            let changed = before.map(|row| &row.value) != after.map(|row| &row.value)
                && (is_given(before) || is_given(after));
            let list = if row.key.reloads() { &mut reload.now } else { &mut reload.restart };
            if changed && !list.contains(&row.path) {
                list.push(row.path.clone());
            }
        }
        reload
    }

    /// Notes on settings that are replaced or have no effect.
    #[must_use]
    pub fn notes(&self) -> Vec<Note> {
        let mut notes = self.replaced();
        notes.extend(self.described());
        let mut note = |path: &str, message: String| {
            let origin = self.origin(path);
            if origin != Origin::Default {
                notes.push(Note { path: Some(path.into()), origin, message });
            }
        };
        for path in ["backup.interval_sec", "backup.keep"] {
            if self.backup.to.is_none() {
                note(path, "no backups are scheduled: set `backup.to`".into());
            }
        }
        if self.security.rate_limit_per_peer < LOW_RATE_LIMIT {
            let message = format!(
                "below {LOW_RATE_LIMIT}, heartbeats take most of it: values arrive late, and \
                 claims can fail"
            );
            note("security.rate_limit_per_peer", message);
        }
        let network = &self.network;
        let node = &self.node;
        if node.bind.is_some() {
            note("network.port", "not used: `node.bind` is set".into());
        }
        if node.bind.is_some() || network.port.is_some() {
            note("network.port_range", "not used: there is another port".into());
        }
        if network.global_accelerator && self.advertised().is_empty() {
            let message = "`run` needs the address of the accelerator: --advertise ip:port";
            note("network.global_accelerator", message.into());
        }
        for name in &self.unused_variables {
            let origin = Origin::Environment(name.clone());
            let message = format!("the environment variable {name} matches no configuration key");
            notes.push(Note { path: None, origin, message });
        }
        notes
    }
}

fn is_unset(value: &Value) -> bool {
    value.is_null() || value.as_array().is_some_and(Vec::is_empty)
}

/// Formats `value` on one line: as a plain YAML scalar where that is safe, else as JSON, which is
/// valid YAML.
fn yaml(value: &Value) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "-_./:".contains(c);
    match value {
        Value::String(text)
            if text.chars().all(is_plain)
                && text.starts_with(|c: char| c.is_alphanumeric() || c == '/')
                && !text.ends_with(':')
                && !text.eq_ignore_ascii_case("null") =>
        {
            text.clone()
        }
        other => other.to_string(),
    }
}
