//! Logs a line when a problem of the node begins, and one when it ends.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use knhk_mesh::Problem;
use knhk_mesh::leaders::ObstacleKind;

use crate::node::log::{LineLimit, Log, text};

/// A refusal does not always carry the denial that causes it.
pub(super) const IF_REFUSED: &str = "if `knhk-mesh denied` on a member lists this node, it was \
    removed: join with a new data folder and a new invitation";

/// A node with a new disk waits for its peers, and at a fleet's first start then for the first
/// election. The advice of both problems is for nodes that never come, so it waits this long.
pub(super) const RECOVERY_GRACE: Duration = Duration::from_secs(30);

/// The name of a problem and its subject.
type Key = (&'static str, String);

#[derive(Default)]
pub(super) struct Problems {
    /// The problems at the last check, each with its start time and whether it was logged.
    open: BTreeMap<Key, (Instant, bool)>,
    /// The last check at which the node waited for its own records.
    recovering_at: Option<Instant>,
    /// Why the voters did not work at the last line about them.
    logged_obstacle: Option<ObstacleKind>,
    obstacle_limit: LineLimit,
}

impl Problems {
    /// Logs only problems that persist for two checks, so that an election causes no warning.
    pub(super) fn log(&mut self, log: Log, now: &[Problem]) {
        let mut before = std::mem::take(&mut self.open);
        if now.iter().any(|problem| matches!(problem, Problem::Recovering { .. })) {
            self.recovering_at = Some(Instant::now());
        }
        let is_new = self.recovering_at.is_some_and(|at| at.elapsed() < RECOVERY_GRACE);

        for problem in now {
            let key = (problem.name(), problem.subject().to_owned());
            let known = before.remove(&key);
            if let Some((begun, false)) = known
                && is_new
                && matches!(key.0, "recovering" | "no_majority")
                && begun.elapsed() < RECOVERY_GRACE
            {
                self.open.insert(key, (begun, false));
                continue;
            }

            let is_due = match known {
                Some((_, true)) => self.has_new_cause(problem) && self.obstacle_limit.admit(),
                Some((_, false)) => true,
                None => false,
            };
            if is_due {
                write(log, problem);
                if key.0 == "no_majority" {
                    self.logged_obstacle = obstacle_of(problem);
                }
            }
            let begun = known.map_or_else(Instant::now, |(begun, _)| begun);
            self.open.entry(key).or_insert((begun, known.is_some()));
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

    /// Voters that were offline may return without their logs, which needs another remedy.
    fn has_new_cause(&self, problem: &Problem) -> bool {
        problem.name() == "no_majority" && obstacle_of(problem) != self.logged_obstacle
    }
}

fn obstacle_of(problem: &Problem) -> Option<ObstacleKind> {
    match problem {
        Problem::Voters(obstacle) => Some(obstacle.kind),
        _ => None,
    }
}

fn write(log: Log, problem: &Problem) {
    let help = matches!(problem, Problem::Refused(_)).then_some(IF_REFUSED);
    if log.is_interactive() {
        let help = help.map(|help| format!("; {help}")).unwrap_or_default();
        return log.say(&format!("PROBLEM: {problem}{help}"));
    }

    let mut fields = vec![("code", problem.name().into()), ("message", text(problem))];
    fields.extend(help.map(|help| ("help", help.into())));
    log.warn("problem", &fields);
}
