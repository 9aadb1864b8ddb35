//! Puts the log of the nodes into the timeline: warnings, and with `EXPLORE_LOG=TARGET` also the
//! debug events whose target begins so.

use std::fmt::{Debug, Write};

use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use crate::timeline;

/// A node does further work for the events of this target, which changes the run.
const TASKS_TARGET: &str = "knhk_mesh::tasks";

struct TimelineLog {
    verbose_target: Option<String>,
}

pub(crate) fn install() {
    let log = TimelineLog { verbose_target: std::env::var("EXPLORE_LOG").ok() };
    // A process has one simulation, so there is no other subscriber.
    let _ = tracing::subscriber::set_global_default(log);
}

impl Subscriber for TimelineLog {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let target = metadata.target();
        let level = match &self.verbose_target {
            Some(verbose) if target == TASKS_TARGET && verbose != TASKS_TARGET => return false,
            Some(verbose) if target.starts_with(verbose) => Level::DEBUG,
            _ if target == "knhk_mesh" => Level::INFO,
            _ => return false,
        };
        metadata.is_event() && *metadata.level() <= level
    }

    fn event(&self, event: &Event<'_>) {
        let mut text = event.metadata().level().to_string();
        event.record(&mut |field: &Field, value: &dyn Debug| {
            let _ = match field.name() {
                "message" => write!(text, " {value:?}"),
                name => write!(text, " {name}={value:?}"),
            };
        });
        timeline::print(&text);
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}
