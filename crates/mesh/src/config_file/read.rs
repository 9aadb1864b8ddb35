//! Reads the file into a [`NodeConfig`], and applies the environment variables and the flags.
//!
//! The file is read twice: once for the locations of its values, which messages and `config show
//! --origin` need, and once for the values themselves.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use serde_saphyr::options::NonFiniteFloatPolicy;
use serde_saphyr::{Error, Location, MessageFormatter, Spanned, UserMessageFormatter};
use serde_saphyr::{alias_limits, options};

use super::FlagValue;
use super::diagnostics::{Diagnostic, Origin, bytes, unknown_key, wrong_value};
use super::keys::{self, Key, PREFIX};
use super::reach::OtherHosts;
use super::sections::NodeConfig;

/// Variables that the command line reads.
const NOT_KEYS: [&str; 4] =
    ["KNHK_MESH_CONFIG", "KNHK_MESH_CONTROL_SOCKET", "KNHK_MESH_INVITATION", "KNHK_MESH_LOG"];
/// At most this many problems of a file are reported.
const MAX_PROBLEMS: usize = 32;
/// Limit on alias expansion, against the "billion laughs" attack.
const MAX_ALIAS_EVENTS: usize = 10_000;

/// The configuration as far as it has been read, and the problems so far.
#[derive(Default)]
pub(super) struct Reader {
    pub(super) config: NodeConfig,
    pub(super) problems: Vec<Diagnostic>,
}

impl Reader {
    /// The deserializers of all sections have over a megabyte if they are optimised for speed.
    /// With `#[inline]` on each function up to the public ones, the caller's crate compiles them.
    #[inline]
    pub(super) fn file(&mut self, text: &str) {
        let places = match places(text) {
            Ok(places) => places,
            Err(error) => return self.syntax(&error),
        };
        let (rest, times) = normalise(text, &places);
        self.values(text, rest, &places);
        for (path, time) in times {
            if let Some(config) = self.config.with(path, time.into()) {
                self.config = config;
            }
        }
        let origins = places.into_iter().map(|(path, place)| (path, Origin::File(place)));
        self.config.origins.extend(origins);
        for row in self.config.rows() {
            if row.origin != Origin::Default && !row.key.allows(&row.value) {
                let found = row.value.as_str().unwrap_or_default();
                self.problems.push(wrong_value(&row.path, found, row.origin));
            }
        }
    }

    /// Reads the values. Serde stops at the first problem, so its lines are blanked and the rest is
    /// read again, until every problem is reported.
    #[inline]
    fn values(&mut self, text: &str, mut rest: String, places: &[(String, Location)]) {
        while self.problems.len() < MAX_PROBLEMS {
            let error = match parse::<NodeConfig>(&rest) {
                Ok(config) => {
                    let other_hosts = OtherHosts::in_text(&rest);
                    return self.config = NodeConfig { other_hosts, ..config };
                }
                Err(error) => error,
            };
            let place = error.location().unwrap_or(Location::UNKNOWN);
            let known = places.iter().find(|(_, known)| *known == place);
            let origin = Origin::File(place);
            let problem = match (&error, known) {
                (Error::SerdeUnknownField { field, expected, .. }, _) => {
                    unknown_key(field, expected, origin)
                }
                (_, Some((path, _))) => wrong_value(path, &text[bytes(text, &place)], origin),
                _ if self.problems.is_empty() => return self.syntax(&error),
                // Blanking an earlier problem may have caused this error, so it is not reported.
                _ => return,
            };
            self.problems.push(problem);
            rest = blank_entry(&rest, place.line());
        }
    }

    fn syntax(&mut self, error: &Error) {
        let help = match error {
            Error::DuplicateMappingKey { .. } => {
                "remove one of the two; if they are sections, write the keys of both below one"
            }
            _ => {
                "write one `key: value` a line, with a space after the colon, and indent the keys \
                 of a section by two spaces; the mistake may be in the line above"
            }
        };
        self.problems.push(Diagnostic {
            code: "syntax",
            origin: error.location().map_or(Origin::Default, Origin::File),
            message: UserMessageFormatter.format_message(error).into_owned(),
            help: help.into(),
        });
    }

    pub(super) fn environment(&mut self, variables: impl IntoIterator<Item = (String, String)>) {
        let names: Vec<String> = keys::all().iter().filter_map(Key::variable).collect();
        for (name, text) in variables {
            let key = keys::all().iter().find(|key| key.variable().as_ref() == Some(&name));
            if name == "KNHK_MESH_ZONE" && text.is_empty() {
                // Kubernetes sets this for a label that the pod does not have.
            } else if let Some(key) = key {
                self.set(key, &text, Origin::Environment(name));
            } else if !name.starts_with(PREFIX) || NOT_KEYS.contains(&name.as_str()) {
                // It belongs to another program, or the command line reads it.
            } else if name.contains("__") {
                let origin = Origin::Environment(name.clone());
                self.problems.push(unknown_key(&name, &names, origin));
            } else {
                // Container platforms set such names for a service called knhk-mesh.
                self.config.unused_variables.push(name);
            }
        }
    }

    #[inline]
    pub(super) fn flags(&mut self, flags: &[FlagValue]) {
        for flag in flags {
            let key = keys::find(flag.key);
            assert!(key.is_some(), "the flag {} matches no configuration key", flag.flag);
            if let Some(key) = key {
                self.set(key, &flag.text, Origin::Flag(flag.flag.clone()));
            }
        }
    }

    /// Sets `key` to the first reading of `text` that it accepts: a string, a JSON number or
    /// boolean, a comma-separated list, or a duration.
    #[inline]
    fn set(&mut self, key: &Key, text: &str, origin: Origin) {
        let usual = |text: &str| key.spelling(text).unwrap_or_else(|| text.into());
        let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
        let readings = [
            Some(Value::from(usual(text))),
            serde_json::from_str(&usual(text)).ok().filter(|value: &Value| !value.is_null()),
            Some(items.map(usual).collect()),
            key.time(text).map(Value::from),
        ];
        let allowed = readings.into_iter().flatten().filter(|value| key.allows(value));
        match allowed.into_iter().find_map(|value| self.config.with(&key.path, value)) {
            Some(config) => {
                self.config = config;
                self.config.origins.insert(key.path.clone(), origin);
            }
            None => self.problems.push(wrong_value(&key.path, text, origin)),
        }
    }
}

impl NodeConfig {
    /// This configuration with `value` for the key at `path`, if `value` has the right type.
    #[inline]
    pub(super) fn with(&self, path: &str, value: Value) -> Option<Self> {
        let mut tree = self.values();
        *tree.pointer_mut(&format!("/{}", path.replace('.', "/")))? = value;
        let other_hosts = OtherHosts::in_values(&tree);
        let config: NodeConfig = serde_json::from_value(tree).ok()?;
        let origins = self.origins.clone();
        let unused_variables = self.unused_variables.clone();
        Some(NodeConfig { origins, unused_variables, other_hosts, ..config })
    }
}

/// Gives fixed words their usual letter case, takes numbers out of quotes, and replaces each
/// duration such as `1.5s` by 0. Padding keeps all locations valid. Also returns each key of a
/// duration with its real value.
fn normalise<'a>(text: &str, places: &'a [(String, Location)]) -> (String, Vec<(&'a str, u64)>) {
    let mut rest = text.to_owned();
    let mut times = Vec::new();
    for (path, place) in places {
        let Some(key) = keys::find(path) else { continue };
        let at = bytes(text, place);
        let written = &text[at.clone()];
        let bare = written.trim_matches(['"', '\'']);
        if let Some(usual) = key.spelling(bare) {
            rest.replace_range(at, &format!("{usual:<0$}", written.len()));
        } else if written.is_ascii()
            && let Some(time) = key.time(bare)
        {
            rest.replace_range(at, &format!("{:<1$}", 0, written.len()));
            times.push((path.as_str(), time));
        }
    }
    (rest, times)
}

/// Replaces the entry that begins in `line` by spaces, so that all locations stay valid.
fn blank_entry(text: &str, line: u64) -> String {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let blank = |c: char| if c.is_control() { c } else { ' ' };
    let mut rest = String::new();
    let mut depth = None;
    for (number, content) in (1..).zip(text.split_inclusive('\n')) {
        if number == line {
            depth = Some(indent(content));
        } else if !content.trim().is_empty() && depth.is_some_and(|depth| indent(content) <= depth)
        {
            depth = None;
        }
        match depth {
            Some(_) => rest.extend(content.chars().map(blank)),
            None => rest.push_str(content),
        }
    }
    rest
}

pub(super) fn parse<'de, T: Deserialize<'de>>(text: &'de str) -> Result<T, Error> {
    let options = options! {
        with_snippet: false,
        // A section without keys is empty, not an error.
        null_as_string: true,
        alias_limits: alias_limits! { max_total_replayed_events: MAX_ALIAS_EVENTS },
        non_finite_float_policy: NonFiniteFloatPolicy::RejectAlways,
    };
    serde_saphyr::from_str_with_options(text, options)
}

/// The location of each value with its key path, in file order.
pub(super) fn places(text: &str) -> Result<Vec<(String, Location)>, Error> {
    parse::<Places>(text).map(|places| places.0)
}

#[derive(Default)]
struct Places(Vec<(String, Location)>);

impl Places {
    fn add(&mut self, name: &str, value: Spanned<Places>) {
        self.0.push((name.to_owned(), value.referenced));
        for (path, place) in value.value.0 {
            let dot = if path.starts_with('[') { "" } else { "." };
            self.0.push((format!("{name}{dot}{path}"), place));
        }
    }
}

impl<'de> Deserialize<'de> for Places {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(PlacesVisitor)
    }
}

struct PlacesVisitor;

/// Visitor methods for scalars, which contain no further locations.
macro_rules! visit_scalars {
    ($($visit:ident($value:ty)),*) => {
        $(fn $visit<E>(self, _: $value) -> Result<Places, E> {
            Ok(Places::default())
        })*
    };
}

impl<'de> Visitor<'de> for PlacesVisitor {
    type Value = Places;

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
    visit_scalars!(visit_f64(f64), visit_str(&str));

    fn visit_unit<E>(self) -> Result<Places, E> {
        Ok(Places::default())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Places, A::Error> {
        let mut places = Places::default();
        let mut index = 0;
        while let Some(item) = items.next_element()? {
            places.add(&format!("[{index}]"), item);
            index += 1;
        }
        Ok(places)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Places, A::Error> {
        let mut places = Places::default();
        while let Some((name, value)) = entries.next_entry::<String, _>()? {
            places.add(&name, value);
        }
        Ok(places)
    }
}
