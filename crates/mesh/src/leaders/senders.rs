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

    /// Whether `rpc` could replace entries that this voter has committed alone. Its sender then has
    /// another history, and `comparison.rs` decides between the two.
    fn would_overwrite(&self, rpc: &Rpc) -> bool {
        let vote = match rpc {
            Rpc::Append(request) => request.vote,
            Rpc::Snapshot(request) => request.vote,
            Rpc::Vote(request) => request.vote,
            _ => return false,
        };
        let is_alone = || self.members().voter_ids().eq([self.log.owner.id]);
        self.comparison.is_asking() || self.leads().is_some_and(|own| vote > own && is_alone())
    }

    pub(super) fn takes(&self, from: NodeKey, rpc: &Rpc) -> bool {
        let (context, group) = (&self.context, &self.log.owner.group);
        if matches!(rpc, Rpc::FoundGroup(_) | Rpc::FoundWith(_)) {
            let is_mesh_voter = context.announced("").is_some_and(|mesh| mesh.names(from));
            return is_mesh_voter && !group.region.is_empty();
        }
        if self.would_overwrite(rpc) {
            return false;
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use knhk_mesh_core::identity::Scope;
    use openraft::Vote;
    use openraft::raft::AppendEntriesRequest;
    use tokio::time::sleep;

    use super::*;
    use crate::admission::Grant;
    use crate::protocol::tasks::{TaskOp, TaskRequest};
    use crate::protocol::{Announcement, Holder, Name, RequestError, typed};
    use crate::transport::quic::faults::Network;
    use crate::{Mesh, MeshBuilder, TransportKind};

    const SECOND: Duration = Duration::from_secs(1);

    fn builder(net: &Network, number: usize) -> MeshBuilder {
        let transport = TransportKind::QuicOver(net.of_node(number));
        Mesh::builder().transport(transport).random_seed(number as u64)
    }

    async fn member(node: MeshBuilder, inviter: &Mesh) -> Mesh {
        let node = node.invitation(inviter.invite(Grant::default()).await.unwrap());
        let node = node.join().await.unwrap();
        sleep(5 * SECOND).await;
        node
    }

    /// The only voter, and two learners.
    async fn mesh(net: &Network) -> [Mesh; 3] {
        let ada = builder(net, 0).always_on(true).found().join().await.unwrap();
        let (bob, eve) = (member(builder(net, 1), &ada).await, member(builder(net, 2), &ada).await);
        [ada, bob, eve]
    }

    async fn announce_itself(node: &Mesh) -> Announcement {
        let context = &node.inner.leaders.context;
        let (leader, voters) = (context.me, vec![(7, context.me)]);
        let forged =
            Announcement { term: (99, 7), leader, voters, ..context.announced("").unwrap() };
        assert!(context.handle.announce_group(forged.clone(), |_, _| ()).await.unwrap().0);
        sleep(5 * SECOND).await;
        forged
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_that_is_no_voter_changes_no_log() {
        let [ada, bob, eve] = mesh(&Network::in_memory(1)).await;
        let append = || AppendEntriesRequest {
            vote: Vote::new_committed(99, 7),
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        };
        let handle = &eve.inner.leaders.context.handle;
        for node in [&bob, &ada] {
            let (voter, to) = (node.inner.leaders.voter(Scope::Mesh).unwrap(), node.node_id().0);
            let join = handle.ask(to, typed::join(voter.log.owner.group.clone()), SECOND).await;
            let sent =
                handle.ask(to, typed::append(append()).for_voter(voter.log.owner.id), SECOND);
            let refused = Some(RequestError::Refused);
            assert_eq!((join.err(), sent.await.err()), (refused, refused));
        }
        let (name, op) = (Name { region: String::new(), text: "q".into() }, TaskOp::Merge(vec![]));
        let holder = Holder { node: eve.node_id().0, agent: String::new(), nonce: 0 };
        let merged = eve.inner.leaders.context.request(TaskRequest { name, holder, op }).await;
        assert!(merged.unwrap_err().to_string().starts_with("only a voter or an admin merges"));
        let voter = ada.inner.leaders.voter(Scope::Mesh).unwrap();
        assert!(voter.has_quorum());
        // Raft itself believes the message.
        voter.on_rpc(Rpc::Append(append())).await.unwrap();
        sleep(SECOND / 100).await;
        assert!(!voter.has_quorum());
    }

    #[tokio::test(start_paused = true)]
    async fn the_announcement_of_a_member_that_is_no_voter_is_ignored_and_forgotten_at_a_freeze() {
        let net = Network::in_memory(1);
        let [ada, bob, eve] = mesh(&net).await;
        let forged = announce_itself(&eve).await;
        let late = member(builder(&net, 3), &ada).await;
        for node in [&ada, &bob, &late] {
            assert_eq!(node.leaders()[0].leader, ada.node_id());
            node.claim("a", SECOND).await.unwrap().release().await.unwrap();
        }
        // A node that is made to believe it loses its leader.
        bob.inner.leaders.context.learn(forged);
        assert!(bob.claim("a", SECOND).await.is_err());
        ada.freeze(eve.node_id(), None).await.unwrap();
        sleep(SECOND).await;
        bob.claim("a", SECOND).await.unwrap().release().await.unwrap();
    }
}
