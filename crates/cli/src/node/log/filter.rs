//! Reads `RUST_LOG`, which adds events to the log and removes none of the default ones.
//!
//! A level without a target applies only to this project. Dependencies log a great deal, and their
//! events can quote the data of users, so each has to be named.

use tracing::level_filters::LevelFilter;

/// How the targets of this project's crates begin.
const PROJECT: &str = "knhk_mesh";

pub(super) fn is_of_project(target: &str) -> bool {
    target.starts_with(PROJECT)
}

pub(super) struct Filter {
    /// The events of this project that are always logged.
    default: LevelFilter,
    directives: Vec<Directive>,
    /// The parts whose level is unknown.
    pub(super) skipped: Vec<String>,
}

struct Directive {
    /// How the targets begin; empty for all of this project.
    prefix: String,
    level: LevelFilter,
}

impl Filter {
    pub(super) fn from_environment(default: LevelFilter) -> Self {
        Filter::parse(&std::env::var("RUST_LOG").unwrap_or_default(), default)
    }

    /// Reads `LEVEL`, `TARGET=LEVEL` or `TARGET`, separated by commas. Anything else is skipped,
    /// because the variable may be meant for another program.
    pub(super) fn parse(text: &str, default: LevelFilter) -> Self {
        let mut directives = Vec::new();
        let mut skipped = Vec::new();
        for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
            let (target, level) = match part.split_once('=') {
                Some(both) => both,
                None if part.parse::<LevelFilter>().is_ok() => ("", part),
                None => (part, "debug"),
            };
            if let Ok(level) = level.trim().parse() {
                // The crate `quinn-proto` logs as `quinn_proto`.
                directives.push(Directive { prefix: target.trim().replace('-', "_"), level });
            } else {
                skipped.push(part.to_owned());
            }
        }
        Filter { default, directives, skipped }
    }

    /// The finest level that is logged for `target`. The directive with the longest prefix decides.
    pub(super) fn level(&self, target: &str) -> LevelFilter {
        let matching = self.directives.iter().filter(|it| target.starts_with(&it.prefix));
        let (prefix, level) = match matching.max_by_key(|it| it.prefix.len()) {
            Some(directive) => (directive.prefix.as_str(), directive.level),
            None => ("", LevelFilter::OFF),
        };

        if is_of_project(target) {
            return if level >= LevelFilter::DEBUG { level } else { self.default };
        }
        if prefix.is_empty() { LevelFilter::OFF } else { level }
    }

    /// No target is logged at a finer level than this.
    pub(super) fn finest_level(&self) -> LevelFilter {
        self.directives.iter().map(|it| it.level).fold(self.default, LevelFilter::max)
    }

    /// Whether it selects any `debug` event of this project.
    pub(super) fn is_verbose(&self) -> bool {
        let mut targets = self.directives.iter().map(|it| it.prefix.as_str()).chain([PROJECT]);
        targets.any(|target| is_of_project(target) && self.level(target) >= LevelFilter::DEBUG)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rust_log_selects_events_of_this_project_and_of_the_dependencies_that_it_names() {
        let targets = ["knhk_mesh", "knhk_mesh::refusals", "quinn_proto::endpoint", "openraft"];
        let default = "info info off off";
        for (text, expected) in [
            ("", default),
            ("info", default),
            ("off", default),
            ("myapp=debug", default),
            ("debug,knhk_mesh=warn", default),
            ("quinn=loud", default),
            ("DEBUG", "debug debug off off"),
            ("trace", "trace trace off off"),
            ("knhk_mesh", "debug debug off off"),
            ("quinn=off, knhk_mesh=debug", "debug debug off off"),
            ("info,knhk_mesh::refusals=debug", "info debug off off"),
            ("knhk_mesh::refusals=off,debug", "debug info off off"),
            ("quinn", "info info debug off"),
            ("quinn-proto=debug,openraft=warn", "info info debug warn"),
            ("quinn=debug,quinn_proto::endpoint=off,openraft=info", "info info off info"),
        ] {
            let filter = Filter::parse(text, LevelFilter::INFO);
            let levels = targets.map(|target| filter.level(target));
            assert_eq!(levels.map(|level| level.to_string()).join(" "), expected, "{text}");
            assert_eq!(filter.is_verbose(), !expected.starts_with("info info"), "{text}");
            assert_eq!(filter.skipped.is_empty(), text != "quinn=loud", "{text}");
            assert!(levels.iter().all(|level| *level <= filter.finest_level()), "{text}");
        }
    }
}
