//! The exceptions to the rules: what the manual allows a disaster to cost.

use std::ops::RangeInclusive;
use std::time::Duration;

use knhk_mesh_machine::now;
use parking_lot::Mutex;

use crate::timeline::note;

/// An answer that a node has sent before its end can arrive so much later on a bad line.
const IN_FLIGHT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Data {
    /// The values and set members that this node has written.
    Values(usize),
    /// Its share of counters.
    Counters(usize),
    /// The direct messages from and to this node.
    Messages(usize),
    /// Claims, tasks and throttles.
    Log,
    /// Files, and long bodies and results.
    Contents,
}

#[derive(Default)]
pub(crate) struct Losses(Mutex<State>);

#[derive(Default)]
struct State {
    allowed: Vec<(Data, RangeInclusive<Duration>)>,
    may_have_diverged: bool,
    /// How many tasks a damaged disk may have turned into placeholders.
    destroyed_tasks: u64,
}

impl Losses {
    /// Allows the loss of what was acknowledged from `since` until now.
    pub(crate) fn allow(&self, data: Data, since: Duration) {
        note!("exception: {data:?} acknowledged since {since:.3?} may be lost");
        let is_remote = matches!(data, Data::Log | Data::Contents);
        let until = if is_remote { now() + IN_FLIGHT } else { now() };
        self.0.lock().allowed.push((data, since..=until));
    }

    /// Whether something has to stay that was `acknowledged` at this time, if it was.
    pub(crate) fn must_keep(&self, data: Data, acknowledged: Option<Duration>) -> bool {
        let Some(time) = acknowledged else { return false };
        !self.0.lock().allowed.iter().any(|(kind, times)| *kind == data && times.contains(&time))
    }

    /// Whether a disaster may have cost any such data.
    pub(crate) fn affects(&self, data: Data) -> bool {
        self.0.lock().allowed.iter().any(|(kind, _)| *kind == data)
    }

    /// From now on, two copies of the log may grant the same claim or task. The final checks still
    /// demand all that either has acknowledged.
    pub(crate) fn allow_divergence(&self) {
        if !std::mem::replace(&mut self.0.lock().may_have_diverged, true) {
            note!("exception: the copies of the log may diverge");
        }
    }

    pub(crate) fn may_have_diverged(&self) -> bool {
        self.0.lock().may_have_diverged
    }

    pub(crate) fn allow_destroyed_tasks(&self, count: u64) {
        note!("exception: {count} task may be reported as lost");
        self.0.lock().destroyed_tasks = count;
    }

    pub(crate) fn destroyed_tasks(&self) -> u64 {
        self.0.lock().destroyed_tasks
    }
}
