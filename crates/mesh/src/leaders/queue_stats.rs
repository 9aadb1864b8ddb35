//! The queues of the groups that this node leads, for its telemetry.

use super::Leaders;
use crate::protocol::tasks::Counts;

/// The most queues of a group that are listed by name.
const MAX_NAMED: usize = 64;

impl Leaders {
    /// The queues and their counts. Further ones are added up under an empty name.
    pub(crate) fn led_queues(&self) -> Vec<(String, Counts)> {
        let own = self.led_scopes().filter(|(_, leader)| leader.0 == self.context.me);
        let mut all = Vec::new();
        for voter in own.filter_map(|(scope, _)| self.voter(scope)) {
            let state = voter.log.state();
            let mut queues = state.table.queues();
            all.extend(queues.by_ref().take(MAX_NAMED).map(|(name, counts)| (name.into(), counts)));
            let rest = queues.map(|(_, counts)| counts).reduce(|mut sum, counts| {
                sum.waiting += counts.waiting;
                sum.ready += counts.ready;
                sum.held += counts.held;
                sum.done += counts.done;
                sum.failed += counts.failed;
                sum.cancelled += counts.cancelled;
                sum
            });
            all.extend(rest.map(|counts| (String::new(), counts)));
        }
        all
    }
}
