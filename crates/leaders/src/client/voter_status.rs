//! While a request waits for a leader, the node polls the status of the voters. Their answers say
//! why claims do not work, and name a new leader before gossip does.

use std::collections::BTreeMap;
use std::sync::Arc;

use knhk_mesh_core::identity::{NodeId, Scope};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::Client;
use crate::context::Context;
use crate::protocol::{NodeKey, Seat, SeatState, VoterAddress, VoterId, typed};
use crate::timeouts::grace_period;

/// The most voters of a group, during a change of all five. An announcement could name more.
pub(crate) const MAX_VOTERS: usize = 10;

/// Polls the status of the voters while requests miss their leader, at most four times per
/// failover time.
pub(crate) async fn ask_voters(client: &Client) {
    let mut asked = JoinSet::new();
    loop {
        client.leader_missed.notified().await;
        while asked.try_join_next().is_some() {}
        let mut voters = BTreeMap::new();
        for known in
            Scope::ALL.iter().filter_map(|s| client.context.announced(client.context.region_of(*s)))
        {
            // A leader that hands over may have given up its seat already.
            let leader = VoterAddress { id: known.term.winner, node: known.leader };
            let of_group = known.voters.into_iter().take(MAX_VOTERS).chain([leader]);
            voters.extend(
                of_group.map(|VoterAddress { id, node }| (id, (known.group.region.clone(), node))),
            );
        }
        client.context.announcements.seats.lock().retain(|id, _| voters.contains_key(id));
        for (id, (region, node)) in voters {
            let context = Arc::clone(&client.context);
            asked.spawn(async move {
                let state = ask_voter(&context, region, id, node).await;
                let before = match state {
                    Some(state) => context.announcements.seats.lock().insert(id, state),
                    None => context.announcements.seats.lock().remove(&id),
                };
                // An announcement may have waited for this voter to vouch for it.
                if state != before && matches!(state, Some(SeatState::Lost | SeatState::Copy)) {
                    context.announcements.read().await;
                }
            });
        }
        sleep(client.context.settings.failover / 4).await;
        client.back_off().await;
    }
}

async fn ask_voter(
    context: &Context,
    region: String,
    id: VoterId,
    node: NodeKey,
) -> Option<SeatState> {
    let is_trusted = context.handle.read(move |view| view.node.may_lead(&NodeId(node)));
    if node == context.me || !is_trusted.await? {
        return None;
    }
    let failover = context.settings.failover;
    let limit = failover / 2 + grace_period(&context.handle).await / 2;
    let answer = context.handle.ask(node, typed::seat(region, id), limit).await;
    let Seat { state, is_handing_over, announced } = answer.ok()?;
    if is_handing_over {
        context.deadlines.lock().requests_wait_until = Instant::now() + failover;
    }
    if let Some(announced) = announced {
        context.announcements.learn_from(node, announced).await;
    }
    Some(state)
}
