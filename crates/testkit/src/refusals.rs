//! Captures the debug log of refused requests, the errors or warnings of the library, or all that a
//! program would log.

use std::cell::{Cell, RefCell};
use std::fmt::Debug;
use std::sync::Once;

use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::Interest;
use tracing::{Event, Level, Metadata, Subscriber};

/// What the tests put wherever a request can hold a secret.
pub const SECRET: &str = "s3cret";

thread_local! {
    /// The lines of this thread's test, if it captures them.
    static LINES: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
    /// The level of the events that this test wants in place of refusals.
    static WANTED_LEVEL: Cell<Option<Level>> = const { Cell::new(None) };
    /// Whether it wants the events of all crates from `info` up, each after its level.
    static WANTS_ALL_CRATES: Cell<bool> = const { Cell::new(false) };
}

/// The global subscriber, because `tracing` caches what is enabled across threads.
struct Capture;

impl Subscriber for Capture {
    fn register_callsite(&self, _: &Metadata<'_>) -> Interest {
        Interest::sometimes()
    }

    fn enabled(&self, of: &Metadata<'_>) -> bool {
        if WANTS_ALL_CRATES.get() {
            return !of.is_span() && *of.level() <= Level::INFO;
        }
        if let Some(level) = WANTED_LEVEL.get() {
            return of.target() == "knhk_mesh" && *of.level() == level;
        }
        of.target() == "knhk_mesh::refusals" && LINES.with_borrow(Option::is_some)
    }

    fn event(&self, event: &Event<'_>) {
        let mut values = Vec::new();
        values.extend(WANTS_ALL_CRATES.get().then(|| event.metadata().level().to_string()));
        event.record(&mut |_: &Field, value: &dyn Debug| values.push(format!("{value:?}")));
        let line = values.join(" | ").replace('"', "");
        LINES.with_borrow_mut(|lines| lines.as_mut().unwrap().push(line));
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

/// Enables the log for the nodes and servers that run on this thread.
pub fn capture() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| tracing::subscriber::set_global_default(Capture).unwrap());
    LINES.set(Some(Vec::new()));
}

/// Like [`capture`], for the events of the level `error`.
pub fn capture_errors() {
    capture();
    WANTED_LEVEL.set(Some(Level::ERROR));
}

/// Like [`capture`], for the events of the level `warn`.
pub fn capture_warnings() {
    capture();
    WANTED_LEVEL.set(Some(Level::WARN));
}

/// Like [`capture`], for what a program logs whose subscriber takes all crates at the level `info`.
pub fn capture_default_log() {
    capture();
    WANTS_ALL_CRATES.set(true);
}

/// The lines since the last call, with ` | ` between their fields.
pub fn take_lines() -> Vec<String> {
    LINES.replace(Some(Vec::new())).unwrap()
}

/// Checks that exactly one line is new, with all `parts` and without [`SECRET`], and returns it.
#[track_caller]
pub fn logged_once(parts: &[&str]) -> String {
    let [line] = take_lines().try_into().unwrap_or_else(|all| panic!("{parts:?}: {all:?}"));
    assert!(parts.iter().all(|part| line.contains(part)), "{parts:?}: {line}");
    assert!(!line.contains(SECRET), "{line}");
    line
}
