//! Before a recovery, a node asks the members whether the group still works for any of them. Its
//! own view does not show that: it may have missed an election, or lack a link with the leader.

use std::collections::BTreeSet;
use std::sync::Arc;

use knhk_mesh_core::identity::Scope;
use openraft::{CommittedLeaderId, LogId, Vote};
use tokio::task::JoinSet;

use crate::leaders::context::Context;
use crate::leaders::members::{reaches, reads_version_2};
use crate::leaders::raft::remote::Remote;
use crate::protocol::{NodeKey, RequestError, Rpc, VoterId, typed};

/// The most members without a link that are dialled for the question, besides the voters.
const MAX_DIALLED: usize = 64;

/// A member for which the group of `scope` works. It may be this node.
pub(super) async fn member_with_leader(context: &Arc<Context>, scope: Scope) -> Option<NodeKey> {
    let region = context.region_of(scope).to_owned();
    let voters = context.announced(&region).map(|known| known.voters).unwrap_or_default();
    let mut nodes = BTreeSet::from_iter(voters.iter().map(|voter| voter.node));
    let nodes = context.handle.read(move |view| {
        let registry = view.node.registry();
        let members = registry.all().filter_map(|peer| Some(registry.get(peer)?.id.0));
        let (here, others): (Vec<NodeKey>, Vec<NodeKey>) =
            members.partition(|node| reaches(view, *node) == Some(true));
        nodes.extend(here.into_iter().chain(others.into_iter().take(MAX_DIALLED)));
        nodes.insert(view.node.id().0);
        nodes.into_iter().map(|node| (node, reads_version_2(view.node, node))).collect::<Vec<_>>()
    });
    let mut asked = JoinSet::new();
    for (node, reads_version_2) in nodes.await? {
        let context = Arc::clone(context);
        let region = region.clone();
        let seat = voters.iter().find(|voter| voter.node == node).map(|voter| voter.id);
        asked.spawn(async move {
            let has_leader = if reads_version_2 {
                let limit = context.settings.failover * 3 / 2;
                context.handle.ask(node, typed::has_leader(region), limit).await.is_ok()
            } else {
                outdated_has_leader(&context, node, region, seat).await
            };
            has_leader.then_some(node)
        });
    }
    while let Some(answer) = asked.join_next().await {
        if let Ok(Some(node)) = answer {
            return Some(node);
        }
    }
    None
}

/// The same check for a node of protocol version 1, which only shows whether it leads or hears
/// a leader as a voter.
async fn outdated_has_leader(
    context: &Context,
    node: NodeKey,
    region: String,
    seat: Option<VoterId>,
) -> bool {
    let limit = context.settings.failover;
    match context.handle.ask(node, typed::silent_voters().for_group(region), limit).await {
        Ok(_) => return true,
        Err(RequestError::Refused) => {}
        Err(_) => return false,
    }
    let Some(id) = seat else { return false };
    let voter = Remote::new(&context.handle, id, node);
    // Neither request changes anything. A voter that exists answers the first, and refuses the
    // longest possible log only while it hears a leader.
    let longest = LogId::new(CommittedLeaderId::new(u64::MAX, VoterId::MAX), u64::MAX);
    let pre_vote = typed::yes_or_no(Rpc::PreVote { last: Some(longest) });
    voter.ask(typed::heartbeat(Vote::default(), false), limit).await.is_ok()
        && voter.ask(pre_vote, limit).await == Err(RequestError::Refused)
}
