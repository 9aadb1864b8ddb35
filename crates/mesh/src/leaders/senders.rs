//! From whom a node takes the messages of Raft, and the request to keep a log (ADR 0098). Raft
//! believes every message, so a member that is no voter could otherwise replace a log.

use super::voter::Voter;
use super::{Context, Leaders, lock};
use crate::protocol::{GroupId, NodeKey, Rpc};

/// After so many failover times without a leader, a voter hears candidates that it does not know.
const OUTAGE_FAILOVERS: u32 = 10;

impl Context {
    /// Whether the announcement of `group` names `node`; `None` if there is none.
    fn is_announced_in(&self, group: &GroupId, node: NodeKey) -> Option<bool> {
        let groups = self.groups.borrow();
        groups.get(&group.region).filter(|known| known.group == *group).map(|it| it.names(node))
    }
}

impl Voter {
    /// Whether `node` is a voter or the leader according to this log.
    fn knows(&self, node: NodeKey) -> bool {
        let leader = self.raft.metrics().borrow().current_leader;
        let members = self.members();
        members
            .voter_ids()
            .chain(leader)
            .any(|id| members.membership().get_node(&id) == Some(&node))
    }

    pub(super) fn takes(&self, from: NodeKey, rpc: &Rpc) -> bool {
        let (context, group) = (&self.context, &self.log.owner.group);
        if matches!(rpc, Rpc::FoundGroup(_) | Rpc::FoundWith(_)) {
            let is_mesh_voter = context.announced("").is_some_and(|mesh| mesh.names(from));
            return is_mesh_voter && !group.region.is_empty();
        }
        let mut recruiter = lock(&self.recruiter);
        if self.knows(from) {
            recruiter.take_if(|recruiter| *recruiter == from);
            return true;
        }
        if *recruiter == Some(from) || context.is_announced_in(group, from) == Some(true) {
            return true;
        }
        // A leader may crash before it announces a change of the voters that this log lacks. The
        // new voter then needs this vote.
        let may_be_new_voter = matches!(rpc, Rpc::PreVote(_))
            && self.is_voter()
            && self.silence_of_leader() >= OUTAGE_FAILOVERS * context.settings.failover;
        if may_be_new_voter {
            *recruiter = Some(from);
        }
        may_be_new_voter
    }
}

impl Leaders {
    /// Whether `from` may ask this node to keep a log for `group`. A new group has not announced
    /// its voters yet.
    pub(super) fn may_recruit(&self, from: NodeKey, group: &GroupId) -> bool {
        let own = self.voter(group.scope()).filter(|voter| voter.log.owner.group == *group);
        let own = own.filter(|voter| voter.members().voter_ids().next().is_some());
        own.as_ref().is_some_and(|voter| voter.knows(from))
            || self.context.is_announced_in(group, from).unwrap_or(own.is_none())
    }
}
