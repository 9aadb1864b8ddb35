//! How many requests one peer may have open at this node.

use knhk_mesh_base::permits::Permits;
use knhk_mesh_core::identity::NodeId;
use tokio::sync::OwnedSemaphorePermit;

use crate::protocol::tasks::{TaskOp, TaskQuery, TaskRequest};
use crate::protocol::{
    MAX_ACTIONS, PAGE, Query, Request, count_actions, count_renewals, max_actions,
};

/// The queues on which one peer may wait with a long poll. It polls further ones.
const MAX_SUBSCRIPTIONS: usize = 1_024;
/// The same for the attempts and the output that it follows.
const MAX_LOG_FOLLOWERS: usize = 1_024;

/// The permits of all peers.
#[derive(Default)]
pub(super) struct OpenRequests {
    permits: Permits<(NodeId, Class)>,
}

impl OpenRequests {
    /// Takes the permits for `request`. Returns `None` if `peer` has too many of its class open.
    pub(super) fn try_open(
        &mut self,
        peer: NodeId,
        request: &Request,
    ) -> Option<OwnedSemaphorePermit> {
        let class = Class::of(request);
        let capacity = class.capacity();
        let semaphore = self.permits.of((peer, class), capacity);
        semaphore.try_acquire_many_owned(permits_for(request)).ok()
    }
}

/// A peer has its own permits in each class, so that no class displaces another.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    /// Between voters.
    Raft,
    /// A node also sends these on behalf of others.
    Relayed,
    /// The answer comes when a task is ready.
    Waiting,
    /// The answer comes when a task has finished. A node has one for each queue that it waits on.
    Subscription,
    /// The answer comes when an attempt has begun, ended or written output.
    LogFollower,
    /// Scans of a queue run one at a time, so many of them can be open.
    Scan,
    /// They wait for a commit.
    Actions,
    Other,
}

impl Class {
    /// The permits of one peer.
    fn capacity(&self) -> usize {
        match self {
            Class::Actions => max_actions(),
            Class::Subscription => MAX_SUBSCRIPTIONS,
            Class::LogFollower => MAX_LOG_FOLLOWERS,
            _ => PAGE,
        }
    }

    fn of(request: &Request) -> Self {
        match request {
            Request::Voter { .. } | Request::Join(_) | Request::Stop { .. } => Class::Raft,
            Request::Survey { .. } | Request::HasLeader { .. } => Class::Relayed,
            Request::WaitForLog { .. } => Class::LogFollower,
            Request::Leader { query, .. } => Class::of_query(query),
            _ => Class::Other,
        }
    }

    fn of_query(query: &Query) -> Self {
        match query {
            Query::ReadQueue { query, .. } => Class::of_task_query(query),
            Query::TaskRequests(requests) => match requests[..] {
                // A prefetch that comes alone is a long poll.
                [TaskRequest { op: TaskOp::Prefetch(_), .. }] => Class::Waiting,
                _ => Class::Actions,
            },
            Query::Claim { .. } | Query::Claims(_) | Query::Renew(_) => Class::Actions,
            _ => Class::Other,
        }
    }

    fn of_task_query(query: &TaskQuery) -> Self {
        match query {
            TaskQuery::Wait { .. } | TaskQuery::QuestionDigest { known: Some(_) } => Class::Waiting,
            TaskQuery::Finished { after: Some(_) } => Class::Subscription,
            TaskQuery::Attempt { .. } => Class::LogFollower,
            TaskQuery::TreeAttempts(query) if query.waits => Class::LogFollower,
            _ if query.is_scan() => Class::Scan,
            _ => Class::Other,
        }
    }
}

/// Each action on a claim or a task takes a permit, however many share a request.
fn permits_for(request: &Request) -> u32 {
    let Request::Leader { query, .. } = request else { return 1 };

    let permits = match query {
        Query::Claims(claims) => permits_for_batch(claims.len()),
        Query::TaskRequests(requests) => {
            permits_for_batch(requests.len()).max(count_actions(requests))
        }
        Query::Renew(renewals) => count_renewals(renewals),
        _ => 1,
    };
    permits.max(1) as u32
}

fn permits_for_batch(len: usize) -> usize {
    // The answer to a longer batch might not fit into a message. It needs more permits than
    // exist, so it is refused.
    if len > PAGE { MAX_ACTIONS + 1 } else { len }
}
