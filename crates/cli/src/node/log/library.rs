//! Adds the `tracing` events of the library to the log: what happens in the mesh, and the errors
//! that the library cannot return.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use serde_json::Value as Json;
use tracing::field::{self, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use super::filter::{Filter, is_of_project};
use super::{Field, Log, text};

/// How many events may wait for standard error. Further ones are dropped and counted.
const QUEUE_CAPACITY: usize = 4_096;
/// This many of those places are kept for errors, so that a flood of details displaces none.
const RESERVED_FOR_ERRORS: usize = 256;
/// How long the end of a command waits for standard error to take the last events.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The events of the library that are not in the log yet. Dropping this writes the last ones.
pub(crate) struct LibraryEvents {
    queue: Arc<Queue>,
    log: Log,
    is_writing: bool,
}

impl LibraryEvents {
    /// Collects the events from now on. `RUST_LOG=debug` adds refused requests and the errors that
    /// peers can cause, of which there may be many.
    pub(crate) fn collect(log: Log) -> Self {
        LibraryEvents::subscribe(log, Filter::from_environment(LevelFilter::INFO))
    }

    /// For commands that have no log of their own: writes only errors, unless `RUST_LOG` asks.
    pub(crate) fn write_errors(log: Log) -> Self {
        let mut filter = Filter::from_environment(LevelFilter::INFO);
        if !filter.is_verbose() {
            filter = Filter::from_environment(LevelFilter::ERROR);
        }

        let mut events = LibraryEvents::subscribe(log, filter);
        events.begin_writing();
        events
    }

    fn subscribe(log: Log, filter: Filter) -> Self {
        let queue = Arc::<Queue>::default();
        let skipped = filter.skipped.join(",");
        let forwarder = Forwarder { queue: Arc::clone(&queue), filter };
        // A process runs one command, so it has no subscriber yet.
        let _ = tracing::subscriber::set_global_default(forwarder);

        if !skipped.is_empty() {
            let help = "the levels are off, error, warn, info, debug and trace";
            tracing::warn!(target: "knhk_mesh", skipped, help, "RUST_LOG has an unknown level");
        }
        LibraryEvents { queue, log, is_writing: false }
    }

    /// Writes the collected events and all later ones to the log.
    pub(crate) fn begin_writing(&mut self) {
        let queue = Arc::clone(&self.queue);
        let log = self.log;
        // Standard error may block, and the task of the node must not.
        match std::thread::Builder::new().spawn(move || queue.write_for_ever(log)) {
            Ok(_) => self.is_writing = true,
            Err(why) => {
                log.warn("the errors of the library are not logged", &[("why", text(&why))]);
            }
        }
    }
}

impl Drop for LibraryEvents {
    fn drop(&mut self) {
        // A start that fails prints only its error, unless the events may explain it.
        if !self.is_writing && self.queue.has_error_or_requested_event() {
            self.begin_writing();
        }

        if self.is_writing {
            let mut state = self.queue.state.lock();
            self.queue.written.wait_while_for(&mut state, |state| state.is_busy, FLUSH_TIMEOUT);
        }
    }
}

#[derive(Default)]
struct Queue {
    state: Mutex<QueueState>,
    added: Condvar,
    written: Condvar,
}

#[derive(Default)]
struct QueueState {
    entries: VecDeque<Entry>,
    /// The events that were dropped since the log last said so.
    dropped: u64,
    /// Whether an entry waits, or is being written.
    is_busy: bool,
}

impl Queue {
    fn push(&self, entry: Entry) {
        let reserved = if entry.level == Level::ERROR { 0 } else { RESERVED_FOR_ERRORS };
        let mut state = self.state.lock();
        if state.entries.len() + reserved >= QUEUE_CAPACITY {
            state.dropped += 1;
            return;
        }

        state.entries.push_back(entry);
        state.is_busy = true;
        self.added.notify_one();
    }

    fn has_error_or_requested_event(&self) -> bool {
        self.state
            .lock()
            .entries
            .iter()
            .any(|entry| entry.level == Level::ERROR || entry.is_requested)
    }

    fn write_for_ever(&self, log: Log) {
        let mut state = self.state.lock();
        loop {
            while state.entries.is_empty() {
                state.is_busy = false;
                self.written.notify_all();
                self.added.wait(&mut state);
            }

            let entries = std::mem::take(&mut state.entries);
            let dropped = std::mem::take(&mut state.dropped);
            MutexGuard::unlocked(&mut state, || {
                for Entry { level, message, fields, is_requested } in entries {
                    match level {
                        Level::ERROR | Level::WARN => log.warn(&message, &fields),
                        // These also appear on a terminal.
                        Level::INFO if is_requested => log.write("info", &message, &fields),
                        Level::INFO => log.info(&message, &fields),
                        _ => log.write("debug", &message, &fields),
                    }
                }
                if dropped > 0 {
                    log.warn("events were dropped from the log", &[("count", dropped.into())]);
                }
            });
        }
    }
}

#[derive(PartialEq, Debug)]
struct Entry {
    level: Level,
    message: String,
    fields: Vec<Field<'static>>,
    /// Whether it is logged only because `RUST_LOG` asks for it.
    is_requested: bool,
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

    fn record_bool(&mut self, field: &field::Field, value: bool) {
        self.add(field, value);
    }

    fn record_i64(&mut self, field: &field::Field, value: i64) {
        self.add(field, value);
    }
}

/// Takes the events that the filter selects, and ignores spans.
struct Forwarder {
    queue: Arc<Queue>,
    filter: Filter,
}

impl Subscriber for Forwarder {
    fn enabled(&self, of: &Metadata<'_>) -> bool {
        of.is_event() && *of.level() <= self.filter.level(of.target())
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(self.filter.finest_level())
    }

    fn event(&self, event: &Event<'_>) {
        let of = event.metadata();
        let level = *of.level();
        let is_requested = level >= Level::DEBUG || !is_of_project(of.target());
        let mut entry = Entry { level, message: String::new(), fields: Vec::new(), is_requested };
        event.record(&mut entry);

        if !is_of_project(of.target()) {
            // In JSON, a field of a dependency must not replace one that every line has.
            for (name, _) in &mut entry.fields {
                match *name {
                    "time" => *name = "time_",
                    "level" => *name = "level_",
                    "event" => *name = "event_",
                    _ => {}
                }
            }
            entry.fields.push(("module", of.target().into()));
        }
        self.queue.push(entry);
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

    fn collect(rust_log: &str, emit: impl FnOnce()) -> QueueState {
        let queue = Arc::<Queue>::default();
        let filter = Filter::parse(rust_log, LevelFilter::INFO);
        tracing::subscriber::with_default(Forwarder { queue: Arc::clone(&queue), filter }, emit);
        std::mem::take(&mut *queue.state.lock())
    }

    #[test]
    fn a_flood_from_a_dependency_is_counted_and_displaces_no_error() {
        let queued = collect("quinn=debug", || {
            for _ in 0..QUEUE_CAPACITY {
                tracing::debug!(target: "quinn::endpoint", event = 7, "a detail");
            }
            tracing::error!(target: "knhk_mesh", "a failure");
        });
        assert_eq!(queued.dropped, RESERVED_FOR_ERRORS as u64);
        let fields: [Field<'_>; 2] = [("event_", 7.into()), ("module", "quinn::endpoint".into())];
        assert_eq!(queued.entries[0].fields, fields);
        assert_eq!(queued.entries.back().unwrap().message, "a failure");
    }

    #[test]
    fn only_events_of_the_library_are_logged_and_each_is_one_line() {
        let forged = "a\nwarn \u{1b}[2J";
        let queued = collect("", || {
            tracing::warn!(target: "quinn", "of a dependency");
            tracing::debug!(target: "knhk_mesh::leaders", "a detail");
            tracing::warn!(target: "knhk_mesh::leaders", why = %forged, tries = 3, "no {forged}");
            tracing::info!(target: "knhk_mesh", "news");
        });
        let [first, second] = Vec::from(queued.entries).try_into().unwrap();
        assert_eq!(
            second,
            Entry {
                level: Level::INFO,
                message: "news".into(),
                fields: vec![],
                is_requested: false
            }
        );
        assert_eq!(first.level, Level::WARN);
        let written =
            line(LogFormat::Text, jiff::Timestamp::MIN, "warn", &first.message, &first.fields);
        let end = r#" warn no a\nwarn \u{1b}[2J why="a\nwarn \u{1b}[2J" tries=3"#;
        assert!(written.ends_with(&format!("{end}\n")), "{written}");
    }
}
