//! What a leader tells a member about its shares of the group's capacity. Since version 4.

use serde::{Deserialize, Serialize};

use super::NodeKey;

/// How much of a quota is in use.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Use<T = u64> {
    /// It can exceed a limit that has fallen.
    pub used: T,
    /// Requests beyond it are refused.
    pub limit: T,
}

/// The quotas of one node in a group. The leader's own report has the fullest shares of all nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct GroupQuotas {
    /// The held or the done claims, whichever are closer to their limit.
    pub claims: Use<u32>,
    /// The bytes of unfinished tasks in the queue that is closest to its limit.
    pub tasks: Use,
    /// The name of that queue.
    pub fullest_queue: String,
    /// The node that added these tasks, if it is known.
    pub fullest_author: Option<NodeKey>,
    /// The queues in which the node has tasks.
    pub queues: Use,
    /// The bytes of all finished tasks; 0 for a node that has none.
    pub finished: Use,
}
