//! What `status` and the health of a node say about claims and tasks. Nothing here changes a group.

pub(crate) mod check;
pub(crate) mod copies;

use std::sync::Arc;

use super::client::Client;
use super::context::Context;
use super::group::voters::Voters;
use super::recovery::Recoveries;
use crate::protocol::tasks::Counts;

/// The most queues of a group that are listed by name.
const MAX_NAMED: usize = 64;

/// Reports on the groups of this node's scopes.
pub(crate) struct Diagnostics {
    pub(crate) context: Arc<Context>,
    pub(crate) client: Arc<Client>,
    pub(crate) voters: Arc<Voters>,
    pub(crate) recoveries: Arc<Recoveries>,
}

impl Diagnostics {
    /// The queues and their counts. Further ones are added up under an empty name.
    pub(crate) fn led_queues(&self) -> Vec<(String, Counts)> {
        let own = self.context.led_scopes().filter(|(_, leader)| leader.0 == self.context.me);
        let mut all = Vec::new();
        for voter in own.filter_map(|(scope, _)| self.voters.voter(scope)) {
            let state = voter.log.state();
            // Queues that have ended must not take the names of those with work.
            let mut queues = Vec::from_iter(state.table.queues());
            queues.sort_by_key(|(_, counts)| counts.waiting == 0 && counts.held == 0);
            let mut queues = queues.into_iter();
            all.extend(queues.by_ref().take(MAX_NAMED).map(|(name, counts)| (name.into(), counts)));
            let mut rest = None;
            for (_, counts) in queues {
                let sum = rest.get_or_insert_with(Counts::default);
                sum.waiting += counts.waiting;
                sum.ready += counts.ready;
                sum.held += counts.held;
                sum.done += counts.done;
                sum.failed += counts.failed;
                sum.cancelled += counts.cancelled;
            }
            all.extend(rest.map(|counts| (String::new(), counts)));
        }
        all
    }
}
