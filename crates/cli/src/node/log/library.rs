//! Adds the `tracing` events of the library to the log. They report errors that it cannot return.

use std::fmt::Debug;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use serde_json::Value as Json;
use tracing::field::{self, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use super::{Field, Log, text};

/// How many events may wait for standard error. Further ones are dropped.
const QUEUE_CAPACITY: usize = 256;
/// How the targets of this project's crates begin.
const PROJECT: &str = "knhk_mesh";

/// The events of the library that are not in the log yet.
pub(crate) struct LibraryEvents(Receiver<Entry>);

impl LibraryEvents {
    /// Collects the events from now on. `RUST_LOG=debug` adds refused requests and the errors that
    /// peers can cause, of which there may be many.
    pub(crate) fn collect() -> Self {
        let (events, waiting) = sync_channel(QUEUE_CAPACITY);
        let filter = Filter::from_environment();
        // A process runs one command, so it has no subscriber yet.
        let _ = tracing::subscriber::set_global_default(Forwarder { events, filter });
        LibraryEvents(waiting)
    }

    /// For commands that have no log of their own: writes the events only if `RUST_LOG` asks.
    pub(crate) fn write_on_request(log: Log) {
        if Filter::from_environment().has_verbose_target() {
            LibraryEvents::collect().write_to(log);
        }
    }

    /// Writes the collected events and all later ones to `log`.
    pub(crate) fn write_to(self, log: Log) {
        // Standard error may block, and the task of the node must not.
        let writer = std::thread::Builder::new().spawn(move || {
            for Entry { level, message, fields } in self.0 {
                match level {
                    Level::ERROR | Level::WARN => log.warn(&message, &fields),
                    Level::INFO => log.info(&message, &fields),
                    _ => log.write("debug", &message, &fields),
                }
            }
        });
        if let Err(why) = writer {
            log.warn("the errors of the library are not logged", &[("why", text(&why))]);
        }
    }
}

/// What `RUST_LOG` says about the `debug` events of this project.
#[derive(Default)]
struct Filter(Vec<Directive>);

struct Directive {
    /// How the targets begin; empty for all.
    prefix: String,
    is_verbose: bool,
}

impl Filter {
    fn from_environment() -> Self {
        Filter::parse(&std::env::var("RUST_LOG").unwrap_or_default())
    }

    /// Reads `LEVEL`, `TARGET=LEVEL` or `TARGET`, separated by commas.
    fn parse(text: &str) -> Self {
        let directive = |text: &str| {
            let (prefix, level) = match text.split_once('=') {
                Some(both) => both,
                None if text.starts_with(PROJECT) => (text, "debug"),
                None => ("", text),
            };
            let is_verbose = level.parse::<LevelFilter>().ok()? >= LevelFilter::DEBUG;
            let is_ours = prefix.is_empty() || prefix.starts_with(PROJECT);
            is_ours.then(|| Directive { prefix: prefix.into(), is_verbose })
        };
        let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
        Filter(parts.filter_map(directive).collect())
    }

    /// The directive with the longest prefix decides.
    fn is_verbose(&self, target: &str) -> bool {
        let matching = self.0.iter().filter(|directive| target.starts_with(&directive.prefix));
        matching.max_by_key(|directive| directive.prefix.len()).is_some_and(|it| it.is_verbose)
    }

    fn has_verbose_target(&self) -> bool {
        self.is_verbose(PROJECT) || self.0.iter().any(|it| it.is_verbose && !it.prefix.is_empty())
    }
}

#[derive(PartialEq, Debug)]
struct Entry {
    level: Level,
    message: String,
    fields: Vec<Field<'static>>,
}

impl Entry {
    fn add(&mut self, field: &field::Field, value: impl Into<Json>) {
        self.fields.push((field.name(), value.into()));
    }
}

impl Visit for Entry {
    fn record_debug(&mut self, field: &field::Field, value: &dyn Debug) {
        self.record_str(field, &format!("{value:?}"));
    }

    fn record_str(&mut self, field: &field::Field, value: &str) {
        if field.name() == "message" { self.message = value.into() } else { self.add(field, value) }
    }

    fn record_u64(&mut self, field: &field::Field, value: u64) {
        self.add(field, value);
    }

    fn record_i64(&mut self, field: &field::Field, value: i64) {
        self.add(field, value);
    }
}

/// Takes the events of this project's crates, and ignores spans.
struct Forwarder {
    events: SyncSender<Entry>,
    filter: Filter,
}

impl Subscriber for Forwarder {
    fn enabled(&self, of: &Metadata<'_>) -> bool {
        let is_verbose = self.filter.is_verbose(of.target());
        let finest = if is_verbose { Level::DEBUG } else { Level::INFO };
        of.is_event() && *of.level() <= finest && of.target().starts_with(PROJECT)
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(if self.filter.has_verbose_target() { LevelFilter::DEBUG } else { LevelFilter::INFO })
    }

    fn event(&self, event: &Event<'_>) {
        let level = *event.metadata().level();
        let mut entry = Entry { level, message: String::new(), fields: Vec::new() };
        event.record(&mut entry);
        let _ = self.events.try_send(entry);
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

#[cfg(test)]
mod tests {
    use super::super::{LogFormat, line};
    use super::*;

    #[test]
    fn rust_log_selects_the_debug_events_of_this_project() {
        let selects = |text: &str| {
            let filter = Filter::parse(text);
            let selected = ["knhk_mesh", "knhk_mesh::refusals"].map(|it| filter.is_verbose(it));
            assert_eq!(filter.has_verbose_target(), selected.contains(&true), "{text}");
            selected
        };
        for text in ["debug", "DEBUG", "trace", "knhk_mesh", "quinn=off, knhk_mesh=debug"] {
            assert_eq!(selects(text), [true, true], "{text}");
        }
        assert_eq!(selects("info,knhk_mesh::refusals=debug"), [false, true]);
        assert_eq!(selects("knhk_mesh::refusals=off,debug"), [true, false]);
        for text in ["", "info", "quinn", "quinn=debug", "debug,knhk_mesh=warn"] {
            assert_eq!(selects(text), [false, false], "{text}");
        }
    }

    #[test]
    fn only_events_of_the_library_are_logged_and_each_is_one_line() {
        let (events, waiting) = sync_channel(2);
        let forged = "a\nwarn \u{1b}[2J";
        tracing::subscriber::with_default(Forwarder { events, filter: Filter::default() }, || {
            tracing::warn!(target: "quinn", "of a dependency");
            tracing::debug!(target: "knhk_mesh::leaders", "a detail");
            tracing::warn!(target: "knhk_mesh::leaders", why = %forged, tries = 3, "no {forged}");
            tracing::info!(target: "knhk_mesh", "news");
            tracing::error!(target: "knhk_mesh", "dropped, because the queue is full");
        });
        let [first, second] = Vec::from_iter(waiting).try_into().unwrap();
        assert_eq!(second, Entry { level: Level::INFO, message: "news".into(), fields: vec![] });
        assert_eq!(first.level, Level::WARN);
        let written =
            line(LogFormat::Text, jiff::Timestamp::MIN, "warn", &first.message, &first.fields);
        let end = r#" warn no a\nwarn \u{1b}[2J why="a\nwarn \u{1b}[2J" tries=3"#;
        assert!(written.ends_with(&format!("{end}\n")), "{written}");
    }
}
