//! Configuration errors, each with its location and a remedy.

use std::borrow::Borrow;
use std::fmt;

use annotate_snippets::{AnnotationKind, Level, Origin as Source, Renderer, Snippet};
use serde_saphyr::Location;

use super::keys;

/// The minimum Jaro-Winkler similarity (0 to 1) for a "did you mean" suggestion.
const MIN_SIMILARITY: f64 = 0.85;

/// Where a value was set. A later layer overrides an earlier one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Origin {
    /// Nowhere: it is the default.
    Default,
    /// At this location in the file.
    File(Location),
    /// In the environment variable of this name.
    Environment(String),
    /// By the flag of this name, such as `--bind`.
    Flag(String),
}

impl Origin {
    /// The layer: `default`, `file`, `environment` or `flag`.
    #[must_use]
    pub fn layer(&self) -> &'static str {
        match self {
            Origin::Default => "default",
            Origin::File(_) => "file",
            Origin::Environment(_) => "environment",
            Origin::Flag(_) => "flag",
        }
    }

    /// Line and column in the file, both from 1.
    #[must_use]
    pub fn place(&self) -> Option<(u64, u64)> {
        match self {
            Origin::File(place) => Some((place.line(), place.column())),
            _ => None,
        }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Default => f.write_str("default"),
            Origin::File(place) => write!(f, "file:{}:{}", place.line(), place.column()),
            Origin::Environment(name) => write!(f, "environment {name}"),
            Origin::Flag(name) => write!(f, "flag {name}"),
        }
    }
}

/// One problem.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Diagnostic {
    /// A machine-readable code: `unreadable`, `syntax`, `unknown_key`, `wrong_value`, `conflict` or
    /// `not_runnable`.
    pub code: &'static str,
    /// Where it was written. [`Origin::Default`] stands for the file as a whole.
    pub origin: Origin,
    /// What is wrong, and why.
    pub message: String,
    /// What to do about it.
    pub help: String,
}

/// Why a configuration is refused: all of its problems, at least one. Nothing was changed.
#[derive(Clone, Debug)]
pub struct Diagnostics {
    /// The name of the file, or `-` without one.
    pub file: String,
    /// The text of the file.
    pub(super) text: String,
    /// The problems; those in the file are sorted by line.
    pub list: Vec<Diagnostic>,
}

impl std::error::Error for Diagnostics {}

impl fmt::Display for Diagnostics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, one) in self.list.iter().enumerate() {
            let title = Level::ERROR.primary_title(&one.message);
            let group = match &one.origin {
                Origin::File(place) => {
                    let place = AnnotationKind::Primary.span(bytes(&self.text, place));
                    title.element(Snippet::source(&self.text).path(&self.file).annotation(place))
                }
                Origin::Default => title.element(Source::path(&self.file)),
                other => title.element(Source::path(other.to_string())),
            };
            let report = [group.element(Level::HELP.message(&one.help))];
            let gap = if i > 0 { "\n" } else { "" };
            writeln!(f, "{gap}{}", Renderer::plain().render(&report))?;
        }
        Ok(())
    }
}

/// The diagnostic for an invalid value of the key at `path`.
pub(super) fn wrong_value(path: &str, found: &str, origin: Origin) -> Diagnostic {
    let (message, help) = match keys::find(path) {
        Some(key) => {
            let meant = similar(found, &key.words());
            let help =
                meant.map_or_else(|| key.meaning(), |words| format!("did you mean {words}?"));
            (format!("`{}` takes {}", key.path, key.allowed()), help)
        }
        None => {
            let help = "write each on a line of its own, indented by two spaces";
            (format!("`{path}` takes keys and their values"), help.into())
        }
    };
    Diagnostic { code: "wrong_value", origin, message, help }
}

/// The diagnostic for a name that is not one of the `known` keys.
pub(super) fn unknown_key<S: Borrow<str>>(name: &str, known: &[S], origin: Origin) -> Diagnostic {
    let elsewhere = keys::all().iter().find(|key| key.path.ends_with(&format!(".{name}")));
    let is_at_top = keys::all().iter().any(|key| key.path == name);
    let help = match (similar(name, known), elsewhere) {
        _ if is_at_top => format!("write `{name}` outside of all sections, without indentation"),
        (Some(names), _) => format!("did you mean {names}?"),
        (None, Some(key)) => format!("there is `{}`", key.path),
        (None, None) => format!("the keys here are {}", known.join(", ")),
    };
    let message = format!("there is no key `{name}` here");
    Diagnostic { code: "unknown_key", origin, message, help }
}

/// The words that `wrong` may be a misspelling of.
fn similar<S: Borrow<str>>(wrong: &str, words: &[S]) -> Option<String> {
    let normalize = |word: &str| word.to_lowercase().replace('-', "_");
    let similarity = |word: &S| strsim::jaro_winkler(&normalize(wrong), &normalize(word.borrow()));
    let best = words.iter().map(similarity).fold(MIN_SIMILARITY, f64::max);
    let near = words.iter().filter(|word| similarity(word) > best - 0.05);
    let near: Vec<String> = near.map(|word| format!("`{}`", word.borrow())).collect();
    (!near.is_empty()).then(|| near.join(" or "))
}

/// Converts `place`, which counts characters, to a byte range of `text`.
pub(super) fn bytes(text: &str, place: &Location) -> std::ops::Range<usize> {
    let span = place.span();
    let byte = |character: u64| {
        let mut characters = text.char_indices().map(|(byte, _)| byte);
        usize::try_from(character).ok().and_then(|n| characters.nth(n)).unwrap_or(text.len())
    };
    byte(span.offset())..byte(span.offset() + span.len())
}
