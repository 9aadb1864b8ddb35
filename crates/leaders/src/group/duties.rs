//! The background work of a leader: it announces its group, advances the table's clock so that
//! claims expire, and tells the table who is excluded and how long an outage was.

use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_core::config::Level;
use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::node::Node;
use tokio::time::sleep;

use super::delegating::Delegator;
use super::exclusion::{apply_exclusions, excluded_nodes, exclusion_changes};
use crate::error::Stopped;
use crate::protocol::{Announcement, Command, Term, VoterAddress};
use crate::raft::learners::{VoterLag, trailer};
use crate::raft::rollback::campaign_above;
use crate::raft::voter::Voter;
use crate::timeouts::CHECK_EVERY;

/// While there are claims, the clock is written at least this often, because a restart loses the
/// time since the last batch.
const TICK_EVERY: Duration = Duration::from_secs(30);

/// Waits until `voter` leads a majority. Fails if it has stopped.
pub(super) async fn until_leading(voter: &Voter) -> Result<(), Stopped> {
    while !voter.has_quorum() {
        if voter.raft.metrics().borrow().state.is_leader() && voter.runs() {
            sleep(voter.context.settings.heartbeat).await;
        } else {
            // Unlike `metrics()`, this does not wake the task for each log entry.
            voter
                .raft
                .server_metrics()
                .wait_for(|now| now.state.is_leader())
                .await
                .map_err(|_| Stopped)?;
            voter.raft.is_initialized().await.map_err(|_| Stopped)?;
        }
    }
    Ok(())
}

/// Announces the group whenever it changes, and advances the clock of its table.
pub(super) async fn announce_and_tick(voter: Arc<Voter>) {
    let mut announced = None;
    // After a restart, only the last announcement has the origin of the group.
    voter.context.announcements.read().await;
    let Some(mut exclusions) = exclusion_changes(&voter.context).await else { return };
    let mut excluded = None;
    let mut lag = VoterLag::default();
    while until_leading(&voter).await.is_ok() {
        // A leader without followers sends no heartbeats, which would do this.
        voter.hear_leader();
        voter.context.note_majority(voter.log.owner.group.scope());
        if !voter.is_current() || needs_tick(&voter) {
            voter.propose_best_effort(Command::Tick).await;
        }
        overtake_lost_announcement(&voter).await;
        lag.check(&voter);
        if is_announcement_due(&voter, announced.as_ref()).await {
            announced = announce(&voter).await;
        }
        if excluded.is_none() || exclusions.has_changed().unwrap_or(false) {
            exclusions.mark_unchanged();
            excluded = excluded_nodes(&voter.context).await;
        }
        if let Some(excluded) = &excluded {
            apply_exclusions(&voter, excluded).await;
        }
        voter.count_outages().await;
        let exceeds_budget = || voter.log.state().table.tasks.exceeds_budget();
        while exceeds_budget() && voter.propose(Command::Tick).await.is_ok() {}
        let pause = if announced.is_some() { CHECK_EVERY } else { CHECK_EVERY / 20 };
        tokio::select! {
            biased;
            () = voter.context.handle.sleep_coalesced(pause) => {}
            Ok(()) = exclusions.changed() => excluded = None,
        }
    }
}

/// Whether the group differs from what this voter has `announced` last.
async fn is_announcement_due(voter: &Voter, announced: Option<&Announcement>) -> bool {
    let Some(new) = announcement_with_delegates(voter).await else { return false };
    match announced {
        // Until a change of the voters is committed, the group still needs the old ones. Who saw
        // three voters by then could stop the first, and with it the group. A new leader cannot
        // wait, because the members have to find it.
        Some(old) if old.term == new.term => *old != new && !voter.is_changing_members(),
        _ => true,
    }
}

/// Announces the group now. Returns `None` if the voter does not lead or its node cannot write.
pub(crate) async fn announce(voter: &Voter) -> Option<Announcement> {
    let new = announcement_with_delegates(voter).await?;
    let announcing =
        voter.context.handle.announce_group(new.group.scope(), new.clone(), order_voters);
    let (is_written, told) = announcing.await?;
    // Nodes that ask this one find the leader even while it cannot write.
    voter.context.announcements.learn(told);
    is_written.then_some(new)
}

/// Puts the members that are configured as coordinators first, and spreads them over the regions
/// and zones.
fn order_voters(node: &Node, announcement: &mut Announcement) {
    let member = |voter: &VoterAddress| node.member(&NodeId(voter.node)).unwrap_or_default();
    announcement.voters.sort_by_key(|voter| member(voter).level != Level::Coordinator);
    spread(&mut announcement.voters, |voter| {
        let member = member(voter);
        (member.region, member.zone)
    });
}

/// Orders `voters` so that each is from the region, and then the zone, with the fewest before it.
/// The first few compute the totals, and the loss of a region or zone must leave most of them.
fn spread<V, P: Eq>(voters: &mut Vec<V>, region_and_zone: impl Fn(&V) -> (P, P)) {
    let mut rest: Vec<_> = voters.drain(..).map(|it| (region_and_zone(&it), it)).collect();
    let mut taken: Vec<(P, P)> = Vec::new();
    loop {
        let next = rest.iter().enumerate().min_by_key(|(_, (place, _))| {
            let in_region = taken.iter().filter(|other| other.0 == place.0).count();
            let in_zone = taken.iter().filter(|other| *other == place).count();
            (in_region, in_zone)
        });
        let Some((index, _)) = next else { return };

        let (place, voter) = rest.remove(index);
        taken.push(place);
        voters.push(voter);
    }
}

fn needs_tick(voter: &Voter) -> bool {
    let state = voter.log.state();
    let times = state.table.next_expiry().zip(state.last_batch);
    times.is_some_and(|(expiry, last)| last.elapsed() >= expiry.min(TICK_EVERY))
}

/// The announcement of a leader, with links for those who are its delegates now.
async fn announcement_with_delegates(voter: &Voter) -> Option<Announcement> {
    let context = &voter.context;
    let delegator = Delegator::read(context, &voter.log.owner.group.region).await;

    let mut new = announcement(voter)?;
    let delegations = delegator.map(|it| it.delegations(context, &new)).unwrap_or_default();
    if delegations != new.trailer.delegations {
        new.trailer.delegations = delegations;
        new.trailer.learners.revision = new.trailer.learners.revision.saturating_add(1);
    }
    Some(new)
}

/// The announcement of a leader, with the delegates of the last one.
pub(crate) fn announcement(voter: &Voter) -> Option<Announcement> {
    let vote = voter.leads()?;
    if !voter.log.state().table.is_open {
        return None;
    }

    let mut trailer = trailer(voter);
    // The learners of a lost voter stay delegates. One of them may have recovered the group too.
    if let Some(last) = voter.context.announced(&voter.log.owner.group.region)
        && last.voters.len() == 1
    {
        trailer.delegations = last.trailer.delegations;
    }

    let members = voter.members();
    let with_node = |id| Some(VoterAddress { id, node: *members.membership().get_node(&id)? });
    Some(Announcement {
        group: voter.log.owner.group.clone(),
        term: Term { number: vote.leader_id.term, winner: voter.log.owner.id },
        index: members.log_id().map_or(0, |id| id.index),
        leader: voter.context.me,
        voters: members.voter_ids().filter_map(with_node).collect(),
        trailer,
    })
}

/// A log that was lost may have announced a later term, which members would follow for ever.
async fn overtake_lost_announcement(voter: &Voter) {
    let Some(own) = announcement(voter) else { return };
    let Some(known) = voter.context.announcements.of_group(&own.group) else { return };
    let is_lost = (known.leader == own.leader && own.voters.len() == 1)
        || voter.context.announcements.lost_seats(&known).len() == known.voters.len();
    if is_lost && (known.term, known.index) > (own.term, own.index) {
        campaign_above(voter, known.term.number).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each voter is a region and a zone.
    fn ordered(voters: &str) -> String {
        let mut voters = Vec::from_iter(voters.split(' '));
        spread(&mut voters, |voter| (voter.as_bytes()[0], voter.as_bytes()[1]));
        voters.join(" ")
    }

    #[test]
    fn the_first_three_voters_are_in_three_regions_or_else_in_three_zones() {
        assert_eq!(ordered("a1 a2 b1 b2 c1"), "a1 b1 c1 a2 b2");
        assert_eq!(ordered("a1 a1 a2 a2 a3"), "a1 a2 a3 a1 a2");
        assert_eq!(ordered("a1 a1 b1 b1 a2"), "a1 b1 a2 b1 a1");
    }
}
