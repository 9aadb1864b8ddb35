//! Adds the `tracing` events of the library to the log. They report errors that it cannot return.

use std::fmt::Debug;
use std::sync::mpsc::{SyncSender, sync_channel};

use serde_json::Value as Json;
use tracing::field::{self, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use super::{Field, Log};

/// How many events may wait for standard error. Further ones are dropped.
const WAITING: usize = 256;

/// Writes the events of the library to `log` from now on.
pub(crate) fn include_library(log: Log) {
    let (events, waiting) = sync_channel::<Entry>(WAITING);
    // Standard error may block, and the task of the node must not.
    let writer = std::thread::Builder::new().spawn(move || {
        for Entry { is_warning, message, fields } in waiting {
            let write = if is_warning { Log::warn } else { Log::info };
            write(log, &message, &fields);
        }
    });
    if writer.is_err() || tracing::subscriber::set_global_default(Forwarder(events)).is_err() {
        log.warn("the errors that the library drops are not logged", &[]);
    }
}

#[derive(Default, PartialEq, Debug)]
struct Entry {
    is_warning: bool,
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
struct Forwarder(SyncSender<Entry>);

impl Subscriber for Forwarder {
    fn enabled(&self, of: &Metadata<'_>) -> bool {
        of.is_event() && *of.level() <= Level::INFO && of.target().starts_with("knhk_mesh")
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn event(&self, event: &Event<'_>) {
        let is_warning = *event.metadata().level() <= Level::WARN;
        let mut entry = Entry { is_warning, ..Entry::default() };
        event.record(&mut entry);
        let _ = self.0.try_send(entry);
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
    use super::super::{Form, line};
    use super::*;

    #[test]
    fn only_events_of_the_library_are_logged_and_each_is_one_line() {
        let (events, waiting) = sync_channel(2);
        let forged = "a\nwarn \u{1b}[2J";
        tracing::subscriber::with_default(Forwarder(events), || {
            tracing::warn!(target: "quinn", "of a dependency");
            tracing::debug!(target: "knhk_mesh::leaders", "a detail");
            tracing::warn!(target: "knhk_mesh::leaders", why = %forged, tries = 3, "no {forged}");
            tracing::info!(target: "knhk_mesh", "news");
            tracing::error!(target: "knhk_mesh", "dropped, because the queue is full");
        });
        let [first, second] = Vec::from_iter(waiting).try_into().unwrap();
        assert_eq!(second, Entry { message: "news".into(), ..Entry::default() });
        assert!(first.is_warning);
        let text = line(Form::Text, jiff::Timestamp::MIN, "warn", &first.message, &first.fields);
        let end = r#" warn no a\nwarn \u{1b}[2J why="a\nwarn \u{1b}[2J" tries=3"#;
        assert!(text.ends_with(&format!("{end}\n")), "{text}");
    }
}
