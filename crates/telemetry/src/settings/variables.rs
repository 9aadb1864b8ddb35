//! Reads `OTEL_*` variables by the rules of OpenTelemetry: an empty one is not set, and a wrong one
//! is ignored with a warning. No warning repeats a value, because that may be a secret.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use percent_encoding::percent_decode_str;

pub(super) struct Variables {
    all: BTreeMap<String, String>,
    unread: BTreeSet<String>,
    /// The name of a variable, and what is wrong with it.
    pub(super) warnings: Vec<(String, String)>,
}

impl Variables {
    pub(super) fn new(environment: impl IntoIterator<Item = (String, String)>) -> Self {
        let all = environment.into_iter().map(|(name, value)| (name, value.trim().to_owned()));
        let all = all.filter(|(name, value)| name.starts_with("OTEL_") && !value.is_empty());
        let all = BTreeMap::from_iter(all);
        Variables { unread: all.keys().cloned().collect(), all, warnings: Vec::new() }
    }

    pub(super) fn warn(&mut self, name: &str, why: &str) {
        let warning = (name.to_owned(), why.to_owned());
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }

    pub(super) fn warn_of_unread(&mut self) {
        for name in std::mem::take(&mut self.unread) {
            self.warn(&name, "a node does not use it");
        }
    }

    pub(super) fn text(&mut self, name: &str) -> Option<String> {
        self.unread.remove(name);
        self.all.get(name).cloned()
    }

    /// Parses a variable. If that fails, adds a warning that says what is `expected`.
    pub(super) fn get<T>(
        &mut self,
        name: &str,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Option<T> {
        let value = parse(&self.text(name)?);
        if value.is_none() {
            self.warn(name, &format!("it is ignored, because it takes {expected}"));
        }
        value
    }

    /// Like [`Variables::get`] for an exporter option. The variable for `signal` takes precedence
    /// over the general one.
    pub(super) fn option<T>(
        &mut self,
        (signal, option): (&str, &str),
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Option<T> {
        let own = self.get(&format!("OTEL_EXPORTER_OTLP_{signal}_{option}"), expected, &parse);
        own.or(self.get(&format!("OTEL_EXPORTER_OTLP_{option}"), expected, &parse))
    }

    /// The name and raw value of an exporter option. Unlike with [`Variables::option`], an invalid
    /// value must not fall back to the general variable.
    pub(super) fn strict(&mut self, signal: &str, option: &str) -> Option<(String, String)> {
        let names = [format!("{signal}_{option}"), option.into()];
        let [own, general] = names.map(|name| format!("OTEL_EXPORTER_OTLP_{name}")).map(|name| {
            let text = self.text(&name)?;
            Some((name, text))
        });
        own.or(general)
    }
}

pub(super) const BOOLEAN: &str = "true or false";
pub(super) const MILLISECONDS: &str = "a whole number of milliseconds";

pub(super) fn boolean(text: &str) -> Option<bool> {
    text.to_ascii_lowercase().parse().ok()
}

pub(super) fn milliseconds(text: &str) -> Option<Duration> {
    text.parse::<u32>().ok().map(|ms| Duration::from_millis(ms.into()))
}

/// Reads `name=value,name=value` with percent-encoding.
pub(super) fn pairs(text: &str) -> Option<Vec<(String, String)>> {
    let decoded = |text: &str| percent_decode_str(text.trim()).decode_utf8().ok().map(String::from);
    let pair = |item: &str| {
        let (name, value) = item.split_once('=').filter(|(name, _)| !name.trim().is_empty())?;
        Some((decoded(name)?, decoded(value)?))
    };
    text.split(',').filter(|item| !item.trim().is_empty()).map(pair).collect()
}
