//! Waits for a change of the table at the node that leads. Other nodes have to poll, because the
//! protocol has a long poll only for workers.

use std::time::Duration;

use knhk_mesh_table::Table;
use tokio::time::{sleep, timeout};

use super::Leaders;
use crate::protocol::Name;

/// The shortest time between two checks, so that many waiters do not slow down each commit.
const MIN_INTERVAL: Duration = Duration::from_millis(20);

impl Leaders {
    /// Waits until `holds` is true of the table that decides for `region`. It is checked after each
    /// commit and heartbeat interval. Returns false as soon as this node does not lead that group.
    pub(super) async fn until_own_table(
        &self,
        region: &str,
        holds: &(dyn Fn(&Table) -> bool + Sync),
    ) -> bool {
        let context = &self.context;
        let led_group =
            || Some(context.deciding(region).filter(|of| of.leader == context.me)?.group);
        let Some(group) = led_group() else { return false };
        let Some(voter) = self.voter(group.scope()) else { return false };
        let mut commits = voter.raft.metrics();
        while voter.is_current() && led_group().as_ref() == Some(&voter.log.owner.group) {
            sleep(MIN_INTERVAL).await;
            commits.mark_unchanged();
            if holds(&voter.log.state().table) {
                return true;
            }
            // A leader loses its majority without any event.
            if matches!(timeout(context.settings.heartbeat, commits.changed()).await, Ok(Err(_))) {
                break;
            }
        }
        false
    }

    /// Waits until a task is finished or forgotten. Returns false as soon as this node does not
    /// lead the group of its queue.
    pub(crate) async fn until_finished(&self, queue: &Name, id: &str) -> bool {
        let is_finished = |table: &Table| {
            let task = table.tasks.queue(queue).and_then(|queue| queue.find_shown(id));
            task.is_none_or(|task| task.state.is_finished())
        };
        self.until_own_table(&queue.region, &is_finished).await
    }
}
