//! The keys with their meaning, limits and defaults, from the JSON schema of
//! [`sections`](super::sections).

use std::sync::LazyLock;
use std::time::Duration;

use schemars::generate::SchemaSettings;
use serde_json::Value;

use super::sections::NodeConfig;
use super::values::Topology;

/// The prefix of every environment variable.
pub(super) const PREFIX: &str = "KNHK_MESH_";
/// Schema extensions that the keys of a section inherit from it.
const INHERITED_MARKS: [&str; 2] = ["x-only-in", "x-reloads"];

static KEYS: LazyLock<Vec<Key>> = LazyLock::new(|| {
    let mut keys = Vec::new();
    collect(String::new(), schema(), &mut keys);
    keys
});

/// One key.
#[derive(Clone, Debug)]
pub struct Key {
    /// Its path, such as `gossip.fanout`, or `regions[].name` inside a list.
    pub path: String,
    schema: Value,
}

/// Every key, sorted by its path.
#[must_use]
pub fn all() -> &'static [Key] {
    &KEYS
}

/// The JSON schema of a configuration file.
#[must_use]
pub fn schema() -> Value {
    let settings =
        SchemaSettings::draft2020_12().with(|settings| settings.inline_subschemas = true);
    let mut schema = settings.into_generator().into_root_schema_for::<NodeConfig>().to_value();
    allow_durations(&mut schema);
    schema
}

/// The time unit that the suffix of a key's name gives, if any.
fn unit_of(name: &str) -> Option<Duration> {
    match name.rsplit_once('_')?.1 {
        "ms" => Some(Duration::from_millis(1)),
        "sec" => Some(Duration::from_secs(1)),
        "hours" => Some(Duration::from_secs(3_600)),
        _ => None,
    }
}

/// Allows strings such as `1.5s` for duration keys, so that editors do not flag them.
fn allow_durations(schema: &mut Value) {
    let properties = schema.get_mut("properties").and_then(Value::as_object_mut);
    for (name, inner) in properties.into_iter().flatten() {
        if unit_of(name).is_some() {
            let types = inner["type"].as_array().cloned();
            let types = types.unwrap_or_else(|| vec![inner["type"].clone()]);
            inner["type"] = types.into_iter().chain(["string".into()]).collect();
        }
        allow_durations(inner);
    }
}

fn collect(mut path: String, mut schema: Value, keys: &mut Vec<Key>) {
    if schema["items"]["properties"].is_object() {
        path.push_str("[]");
        schema = schema["items"].take();
    }
    let Some(properties) = schema["properties"].as_object() else {
        return keys.push(Key { path, schema });
    };
    for (name, inner) in properties {
        let mut inner = inner.clone();
        for mark in INHERITED_MARKS.iter().filter(|mark| schema.get(mark).is_some()) {
            inner[mark] = schema[mark].clone();
        }
        let dot = if path.is_empty() { "" } else { "." };
        collect(format!("{path}{dot}{name}"), inner, keys);
    }
}

/// Looks up a key. `path` may have list indices, as in `regions[2].name` or `bootstrap.seeds[0]`.
pub(super) fn find(path: &str) -> Option<&'static Key> {
    let (list, inside) = path.split_once('[').unwrap_or((path, ""));
    let field = inside.split(['.', '[']).nth(1).unwrap_or_default();
    let field = format!("{list}[].{field}");
    KEYS.iter().find(|key| key.path == list || key.path == field)
}

impl Key {
    /// A key of release 5034089, which is not part of the schema.
    pub(super) fn removed(path: &str, meaning: &str) -> Self {
        Key { path: path.into(), schema: serde_json::json!({ "description": meaning }) }
    }

    /// Its description.
    #[must_use]
    pub fn meaning(&self) -> String {
        self.schema["description"].as_str().unwrap_or_default().replace('\n', " ")
    }

    /// Its value if nothing sets it; null if that depends on other keys.
    #[must_use]
    pub fn default(&self) -> &Value {
        &self.schema["default"]
    }

    /// Whether a running node takes a new value without a restart.
    #[must_use]
    pub fn reloads(&self) -> bool {
        self.schema["x-reloads"] == true
    }

    /// The topologies to which it applies; empty for all of them.
    #[must_use]
    pub fn only_in(&self) -> Vec<&str> {
        let topologies = self.schema["x-only-in"].as_array();
        topologies.into_iter().flatten().filter_map(Value::as_str).collect()
    }

    pub(super) fn has_meaning_in(&self, topology: Topology) -> bool {
        let only_in = self.only_in();
        only_in.is_empty() || only_in.contains(&topology.to_string().as_str())
    }

    /// The environment variable that sets it. Those inside lists have none, nor has `extends`. The
    /// command line itself reads the variables for `control_socket` and `log`.
    #[must_use]
    pub fn variable(&self) -> Option<String> {
        let path = self.path.strip_prefix("node.").unwrap_or(&self.path);
        let name = path.replace('.', "__").to_ascii_uppercase();
        let has_one = !path.contains("[]") && !matches!(path, "extends" | "control_socket" | "log");
        has_one.then(|| format!("{PREFIX}{name}"))
    }

    /// Converts a duration such as `1.5s` to this key's unit. `None` if the key takes no duration,
    /// or if the result is not a whole number.
    pub(super) fn time(&self, text: &str) -> Option<u64> {
        let ns = crate::parse_duration(text).ok()?.as_nanos();
        let unit = unit_of(&self.path)?.as_nanos();
        if !ns.is_multiple_of(unit) {
            return None;
        }
        u64::try_from(ns / unit).ok()
    }

    /// A description of the allowed values.
    #[must_use]
    pub fn allowed(&self) -> String {
        allowed(&self.schema)
    }

    /// Its allowed values if it is an enum, else nothing.
    pub(super) fn words(&self) -> Vec<String> {
        words(&self.schema)
    }

    /// The usual spelling of `text`, if it is one of the key's words in any letter case, or a
    /// number or boolean that the key takes. For a list, `text` is one item.
    pub(super) fn spelling(&self, text: &str) -> Option<String> {
        let schema =
            if self.schema["items"].is_object() { &self.schema["items"] } else { &self.schema };
        let words = match schema["type"].as_str().or_else(|| schema["type"][0].as_str()) {
            Some("boolean") => vec!["true".into(), "false".into()],
            Some("integer" | "number") => {
                return serde_json::from_str::<f64>(text).is_ok().then(|| text.trim().into());
            }
            _ => words(schema),
        };
        words.into_iter().find(|word| word != "null" && word.eq_ignore_ascii_case(text))
    }

    /// Whether `value`, whose type is right, is within the limits.
    pub(super) fn allows(&self, value: &Value) -> bool {
        let size = match value {
            Value::String(text) => text.len() as f64,
            Value::Array(items) => items.len() as f64,
            other => other.as_f64().unwrap_or_default(),
        };
        let limit = |names: [&str; 3]| names.iter().find_map(|name| self.schema[name].as_f64());
        let min = limit(["minimum", "minLength", "minItems"]);
        let max = limit(["maximum", "maxLength", "maxItems"]);
        let listed = self.schema["enum"].as_array();
        min.is_none_or(|min| min <= size)
            && max.is_none_or(|max| size <= max)
            && listed.is_none_or(|listed| listed.contains(value))
    }
}

fn allowed(schema: &Value) -> String {
    if let Some((last, others)) = words(schema).split_last() {
        let or = if others.is_empty() { "" } else { " or " };
        return format!("{}{or}{last}", others.join(", "));
    }
    let limits = |min: &str, max: &str| format!("from {} to {}", schema[min], schema[max]);
    match schema["type"].as_str().or_else(|| schema["type"][0].as_str()) {
        Some("boolean") => "true or false".into(),
        Some("integer") => format!("a whole number {}", limits("minimum", "maximum")),
        Some("number") => format!("a number {}", limits("minimum", "maximum")),
        Some("array") => {
            let max = schema["maxItems"].as_u64().map(|max| format!(" of at most {max}"));
            format!("a list{}, each item {}", max.unwrap_or_default(), allowed(&schema["items"]))
        }
        Some("object") => "a mapping".into(),
        _ if schema["maxLength"].is_u64() => format!("text of 1 to {} bytes", schema["maxLength"]),
        _ => schema["format"].as_str().unwrap_or("text").into(),
    }
}

fn words(schema: &Value) -> Vec<String> {
    let lists = ["enum", "oneOf", "anyOf"].map(|list| schema[list].as_array());
    let inner = lists.into_iter().flatten().flatten().flat_map(|inner| match inner {
        Value::Object(_) => words(inner),
        word => vec![word.as_str().map_or_else(|| word.to_string(), str::to_owned)],
    });
    schema["const"].as_str().map(str::to_owned).into_iter().chain(inner).collect()
}
