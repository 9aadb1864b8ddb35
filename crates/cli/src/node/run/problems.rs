//! Logs a line when a problem of the node begins, and one when it ends.

use std::collections::BTreeMap;
use std::time::Instant;

use knhk_mesh::Problem;

use crate::node::log::{Log, text};

/// The name of a problem and its subject.
type Key = (&'static str, String);

/// The problems at the last check, each with its start time and whether it was logged.
#[derive(Default)]
pub(super) struct Problems(BTreeMap<Key, (Instant, bool)>);

impl Problems {
    /// Logs only problems that persist for two checks, so that an election causes no warning.
    pub(super) fn log(&mut self, log: Log, now: &[Problem]) {
        let mut before = std::mem::take(&mut self.0);
        for problem in now {
            let key = (problem.name(), problem.subject().to_owned());
            let known = before.remove(&key);
            match known {
                Some((_, false)) if log.is_interactive() => {
                    log.say(&format!("PROBLEM: {problem}"));
                }
                Some((_, false)) => {
                    log.warn("problem", &[("code", key.0.into()), ("message", text(problem))]);
                }
                Some((_, true)) | None => {}
            }
            let begun = known.map_or_else(Instant::now, |(begun, _)| begun);
            self.0.entry(key).or_insert((begun, known.is_some()));
        }
        for ((code, subject), (begun, _)) in before.into_iter().filter(|(_, (_, logged))| *logged) {
            if log.is_interactive() {
                log.say(format!("a problem has ended: {code} {subject}").trim_end());
            }
            let mut fields = vec![("code", code.into())];
            fields.extend((!subject.is_empty()).then(|| ("of", subject.into())));
            fields.push(("lasted_s", begun.elapsed().as_secs().into()));
            log.info("problem ended", &fields);
        }
    }
}
