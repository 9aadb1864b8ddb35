//! Compares two descriptions of an interface, and finds what is more than an addition.
//!
//! The descriptions are JSON with the words of JSON Schema. What a program sends may be accepted
//! more widely than before, and what it receives may only be promised more narrowly. The exception
//! is an enumeration, which may grow on both sides: clients accept values that they do not know.

use serde_json::{Value, json};

/// Texts for people, which may change.
const PROSE: [&str; 4] = ["description", "summary", "title", "version"];
const UPPER_LIMITS: [&str; 4] = ["maximum", "exclusiveMaximum", "maxLength", "maxItems"];
const LOWER_LIMITS: [&str; 4] = ["minimum", "exclusiveMinimum", "minLength", "minItems"];
/// Other words that refuse some input.
const RESTRICTIONS: [&str; 5] = ["pattern", "enum", "const", "type", "additionalProperties"];

/// Formats of input, and the wider ones that have replaced them.
const WIDENED: [(&str, &str); 1] = [("ip:port", "host or host:port")];

/// Who makes the values that a part describes.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Side {
    /// The program sends them.
    Input,
    /// The program receives them.
    Output,
}

/// Returns each place at which `new` breaks a program that was written against `old`.
pub(super) fn breaks(old: &Value, new: &Value, side: Side) -> Vec<String> {
    Pair { old, new, open: Vec::new() }.compare("", old, new, side)
}

/// Two whole documents, in which references are looked up.
struct Pair<'a> {
    old: &'a Value,
    new: &'a Value,
    /// The references that are being followed, because a schema may contain itself.
    open: Vec<&'a str>,
}

impl<'a> Pair<'a> {
    fn compare(&mut self, at: &str, old: &'a Value, new: &'a Value, side: Side) -> Vec<String> {
        if side == Side::Output
            && let Some(old) = without_null(old)
            && new.get("anyOf").is_none()
        {
            return self.compare(at, old, new, side);
        }

        match (old, new) {
            (Value::Object(_), Value::Object(_)) => self.objects(at, old, new, side),
            (Value::Array(old), Value::Array(new)) => self.lists(at, old, new, side),
            _ if old == new => Vec::new(),
            _ => vec![format!("{at}: {old} became {new}")],
        }
    }

    /// Each old element has to be kept by some new one.
    fn lists(&mut self, at: &str, old: &'a [Value], new: &'a [Value], side: Side) -> Vec<String> {
        let mut found = Vec::new();
        for one in old {
            let at = format!("{at}/{}", one["name"].as_str().unwrap_or("*"));
            let named_alike = new.iter().filter(|other| other["name"] == one["name"]);
            let nearest = named_alike.map(|other| self.compare(&at, one, other, side));
            match nearest.min_by_key(Vec::len) {
                Some(breaks) if breaks.is_empty() || one.is_object() => found.extend(breaks),
                _ => found.push(format!("{at}: {one} was removed")),
            }
        }
        for added in new.iter().filter(|one| old.iter().all(|old| old["name"] != one["name"])) {
            if added["required"] == true {
                found.push(format!("{at}: {} is new and required", added["name"]));
            }
        }
        found
    }

    fn objects(&mut self, at: &str, old: &'a Value, new: &'a Value, side: Side) -> Vec<String> {
        let mut found = Vec::new();
        for (key, was) in old.as_object().unwrap() {
            let at = format!("{at}/{key}");
            let side = match key.as_str() {
                "requestBody" | "parameters" | "inputSchema" => Side::Input,
                "responses" | "outputSchema" => Side::Output,
                _ => side,
            };
            let is = new.get(key);
            // Shared schemas are compared where they are used, because the side is known there.
            let is_shared = ["/components/schemas", "/$defs"].contains(&at.as_str());
            if is_shared || was.is_string() && PROSE.contains(&key.as_str()) {
                continue;
            }
            let is_kept = match side {
                Side::Input => is_no_stricter(key, was, is),
                Side::Output => is_no_less_certain(key, was, new),
            };
            if is_kept {
                continue;
            }
            match is {
                None => found.push(format!("{at} was removed")),
                Some(is) if key == "$ref" && was == is => found.extend(self.follow(was, side)),
                Some(is) => found.extend(self.compare(&at, was, is, side)),
            }
        }
        if side == Side::Input {
            found.extend(new_demands(old, new).map(|demand| format!("{at}: {demand}")));
        }
        found
    }

    fn follow(&mut self, reference: &'a Value, side: Side) -> Vec<String> {
        let at = reference.as_str().unwrap().trim_start_matches('#');
        if self.open.contains(&at) {
            return Vec::new();
        }
        self.open.push(at);
        let [old, new] = [self.old, self.new].map(|all| all.pointer(at).unwrap_or(&Value::Null));
        let found = self.compare(at, old, new, side);
        self.open.pop();
        found
    }
}

/// Whether a rule for input was relaxed or dropped. [`new_demands`] judges `required`.
fn is_no_stricter(key: &str, was: &Value, is: Option<&Value>) -> bool {
    let limit = is.and_then(Value::as_f64);
    match was.as_f64() {
        Some(was) if UPPER_LIMITS.contains(&key) => limit.is_none_or(|is| is >= was),
        Some(was) if LOWER_LIMITS.contains(&key) => limit.is_none_or(|is| is <= was),
        _ if key == "format" => WIDENED.iter().any(|(a, b)| was == a && is == Some(&json!(b))),
        _ if key == "type" => is.and_then(Value::as_array).is_some_and(|all| all.contains(was)),
        _ => key == "required" && !was.is_object(),
    }
}

/// Whether a rule for output only allowed a field to be absent or null, which `new` rules out.
fn is_no_less_certain(key: &str, was: &Value, new: &Value) -> bool {
    match (key, was) {
        ("required", Value::Bool(false)) => true,
        // An object under this word is a property of that name.
        ("default", _) if was.get("type").is_none() => new.get(key).is_none(),
        ("type", Value::Array(types)) => *types == [new["type"].clone(), json!("null")],
        _ => false,
    }
}

/// The first alternative of a schema whose only other one is null.
fn without_null(schema: &Value) -> Option<&Value> {
    match schema["anyOf"].as_array()?.as_slice() {
        [value, null] if null["type"] == "null" => Some(value),
        _ => None,
    }
}

/// What `new` demands of input and `old` did not.
fn new_demands<'a>(old: &'a Value, new: &'a Value) -> impl Iterator<Item = String> + 'a {
    let required = |schema: &Value| match &schema["required"] {
        Value::Array(names) => names.clone(),
        Value::Bool(true) => vec![json!("it")],
        _ => Vec::new(),
    };
    let before = required(old);
    let names = required(new).into_iter().filter(move |name| !before.contains(name));
    let rules = UPPER_LIMITS.iter().chain(&LOWER_LIMITS).chain(&RESTRICTIONS);
    // An object under such a word is a property of that name.
    let is_rule = |key: &str| new.get(key).is_some_and(|rule| !rule.is_object());
    let rules = rules.filter(move |key| old.get(key).is_none() && is_rule(key));
    let names = names.map(|name| format!("{name} became required"));
    names.chain(rules.map(|key| format!("{key} is a new restriction")))
}

#[test]
fn additions_are_told_from_breaks() {
    let nullable = json!({ "anyOf": [{ "const": 1 }, { "type": "null" }] });
    // The old description, the new one, and whether that breaks input and output.
    let cases = [
        (json!({ "a": 1 }), json!({ "a": 1, "b": 2 }), false, false),
        (json!({ "a": 1, "b": 2 }), json!({ "a": 1 }), true, true),
        (json!({ "default": 1 }), json!({ "default": 2 }), true, true),
        (json!({ "description": "a" }), json!({ "description": "b" }), false, false),
        (json!({ "description": { "type": "string" } }), json!({}), true, true),
        (json!({ "enum": ["a"] }), json!({ "enum": ["b", "a"] }), false, false),
        (json!({ "enum": ["a", "b"] }), json!({ "enum": ["b"] }), true, true),
        (json!({ "required": ["a"] }), json!({ "required": ["a", "b"] }), true, false),
        (json!({ "required": ["a"] }), json!({}), false, true),
        (json!({ "required": false }), json!({ "required": true }), true, false),
        (json!({ "required": true }), json!({ "required": false }), false, true),
        (json!({ "type": ["string", "null"] }), json!({ "type": "string" }), true, false),
        (json!({ "type": ["string", "null"] }), json!({ "type": "integer" }), true, true),
        (json!({ "default": 0 }), json!({}), true, false),
        (json!({ "default": { "type": "string" } }), json!({}), true, true),
        (nullable.clone(), json!({ "const": 1 }), true, false),
        (nullable.clone(), json!({ "const": 2 }), true, true),
        (json!({ "const": 1 }), nullable, true, true),
        (json!({ "type": "string" }), json!({ "type": ["string", "null"] }), false, true),
        (json!({ "maximum": 5 }), json!({ "maximum": 6 }), false, true),
        (json!({ "minimum": 5 }), json!({ "minimum": 6 }), true, true),
        (json!({}), json!({ "maxLength": 6 }), true, false),
        (json!([{ "name": "a" }]), json!([{ "name": "b" }, { "name": "a" }]), false, false),
        (json!([{ "name": "a" }]), json!([{ "name": "b" }]), true, true),
        (json!([]), json!([{ "name": "b", "required": true }]), true, true),
    ];
    for (old, new, input, output) in cases {
        let behind_a_reference = |schema: &Value| {
            let reference = json!({ "$ref": "#/$defs/A" });
            json!({ "use": reference, "$defs": { "A": { "self": reference, "it": schema } } })
        };
        let [old, new] = [&old, &new].map(behind_a_reference);
        let found = [Side::Input, Side::Output].map(|side| !breaks(&old, &new, side).is_empty());
        assert_eq!(found, [input, output], "{old} and {new}");
    }
}
