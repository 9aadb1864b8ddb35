//! Logs a line when a warning of the node begins, and one when it ends. Both have the level `info`,
//! because each orderly stop of a voter causes a warning at the others.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use knhk_mesh::Warning;

use crate::node::log::{Log, text};

/// A warning is logged when it has lasted this long. Those of a join or an election end sooner.
const MIN_DURATION: Duration = Duration::from_secs(5);

/// The warnings at the last check, by name and subject.
#[derive(Default)]
pub(super) struct Warnings(BTreeMap<(&'static str, String), Open>);

struct Open {
    began: Instant,
    is_logged: bool,
}

impl Warnings {
    pub(super) fn log(&mut self, log: Log, now: &[Warning]) {
        let mut before = std::mem::take(&mut self.0);
        for warning in now {
            let key = (warning.name(), warning.subject().to_owned());
            let new = Open { began: Instant::now(), is_logged: false };
            let mut open = before.remove(&key).unwrap_or(new);

            if !open.is_logged && open.began.elapsed() >= MIN_DURATION {
                log.info("warning", &[("code", key.0.into()), ("message", text(warning))]);
                open.is_logged = true;
            }
            self.0.insert(key, open);
        }

        for ((code, subject), open) in before {
            if !open.is_logged {
                continue;
            }
            let mut fields = vec![("code", code.into())];
            fields.extend((!subject.is_empty()).then(|| ("of", subject.into())));
            fields.push(("lasted_s", open.began.elapsed().as_secs().into()));
            log.info("warning ended", &fields);
        }
    }
}
