//! A YAML file as an editable tree. Numbers and booleans keep their source text, because only the
//! key's type decides whether `007` or `no` is a string.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use serde_saphyr::{Location, Spanned};

use super::diagnostics::bytes;
use super::read;

#[derive(Clone, Debug)]
pub(super) enum Tree {
    Text(String),
    /// A number or boolean, with its location and source text.
    Scalar(Location, String),
    Null,
    List(Vec<Tree>),
    Map(Vec<(String, Tree)>),
}

/// What an empty file can be read as.
#[derive(serde::Deserialize)]
struct NoKeys {}

impl Tree {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut tree = match read::parse(text).ok()? {
            Tree::Map(entries) => Tree::Map(entries),
            _ if read::parse::<NoKeys>(text).is_ok() => Tree::Map(Vec::new()),
            _ => return None,
        };
        tree.fill_spellings(text);
        Some(tree)
    }

    fn fill_spellings(&mut self, text: &str) {
        match self {
            Tree::Scalar(place, spelling) => *spelling = text[bytes(text, place)].into(),
            Tree::List(items) => items.iter_mut().for_each(|item| item.fill_spellings(text)),
            Tree::Map(entries) => {
                entries.iter_mut().for_each(|(_, value)| value.fill_spellings(text));
            }
            Tree::Text(_) | Tree::Null => {}
        }
    }

    /// Calls `keep` with the path and value of each key, and removes the key if it returns false.
    pub(super) fn retain(&mut self, path: &str, keep: &mut impl FnMut(&str, &mut Tree) -> bool) {
        match self {
            Tree::Map(entries) => entries.retain_mut(|(name, value)| {
                let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
                let is_kept = keep(&path, value);
                if is_kept {
                    value.retain(&path, keep);
                }
                is_kept
            }),
            Tree::List(items) => {
                for (index, item) in items.iter_mut().enumerate() {
                    item.retain(&format!("{path}[{index}]"), keep);
                }
            }
            _ => {}
        }
    }

    pub(super) fn text(&self) -> Option<&str> {
        match self {
            Tree::Text(text) | Tree::Scalar(_, text) => Some(text),
            _ => None,
        }
    }

    /// A string or a list of strings; null for anything else.
    pub(super) fn to_json(&self) -> Value {
        match self {
            Tree::List(items) => items.iter().map(Tree::to_json).collect(),
            other => other.text().into(),
        }
    }

    fn of(value: Spanned<Tree>) -> Self {
        match value.value {
            Tree::Scalar(_, spelling) => Tree::Scalar(value.defined, spelling),
            other => other,
        }
    }
}

/// Writes it on one line, in the flow style of YAML.
impl fmt::Display for Tree {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let quoted = |text: &str| Value::from(text);
        match self {
            Tree::Text(text) => write!(f, "{}", quoted(text)),
            Tree::Scalar(_, spelling) => f.write_str(spelling),
            Tree::Null => f.write_str("null"),
            Tree::List(items) => {
                let items: Vec<String> = items.iter().map(Tree::to_string).collect();
                write!(f, "[{}]", items.join(", "))
            }
            Tree::Map(entries) => {
                let entry = |(name, value): &(String, Tree)| format!("{}: {value}", quoted(name));
                write!(f, "{{{}}}", entries.iter().map(entry).collect::<Vec<_>>().join(", "))
            }
        }
    }
}

impl<'de> Deserialize<'de> for Tree {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(TreeVisitor)
    }
}

struct TreeVisitor;

macro_rules! visit_scalars {
    ($($visit:ident($value:ty)),*) => {
        $(fn $visit<E>(self, _: $value) -> Result<Tree, E> {
            Ok(Tree::Scalar(Location::UNKNOWN, String::new()))
        })*
    };
}

impl<'de> Visitor<'de> for TreeVisitor {
    type Value = Tree;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    visit_scalars!(
        visit_bool(bool),
        visit_i64(i64),
        visit_u64(u64),
        visit_i128(i128),
        visit_u128(u128)
    );
    visit_scalars!(visit_f64(f64));

    fn visit_str<E>(self, text: &str) -> Result<Tree, E> {
        Ok(Tree::Text(text.into()))
    }

    fn visit_unit<E>(self) -> Result<Tree, E> {
        Ok(Tree::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Tree, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element()? {
            list.push(Tree::of(item));
        }
        Ok(Tree::List(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Tree, A::Error> {
        let mut map = Vec::new();
        while let Some((name, value)) = entries.next_entry()? {
            map.push((name, Tree::of(value)));
        }
        Ok(Tree::Map(map))
    }
}
