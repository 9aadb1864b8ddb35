//! The transfer of the leadership, by a leader that stops, has no seat left, is far away, lacks
//! disk space or may sleep.

use tokio::time::timeout;

use crate::protocol::{Command, NodeKey, Rpc, VoterId, typed};
use crate::raft::remote::Remote;
use crate::raft::voter::{Voter, has_entry};

/// Stops leading, and waits until another voter leads, preferably not one of `absent`.
///
/// openraft cannot pass the lead on, and its followers refuse votes for a while after each
/// entry, unless they campaign themselves. So a majority campaigns, in the order of their ids,
/// and the last one gets the votes of those before it. A `winner` with a lower id goes last with a
/// higher term. It also gets the vote of this voter, so it needs one campaigner less.
pub(super) async fn resign(voter: &Voter, absent: &[NodeKey], winner: Option<VoterId>) {
    let context = &voter.context;
    let Some(vote) = voter.leads() else { return };
    let failover = context.settings.failover;
    let seats = voter.seats();
    let majority = seats.len() / 2 + 1;
    let is_successor =
        |(id, _): &(VoterId, NodeKey)| *id != voter.log.owner.id && voter.answers(*id);
    let mut successors: Vec<_> = seats.into_iter().filter(is_successor).collect();
    successors.sort_by_key(|(id, node)| (Some(*id) != winner, absent.contains(node)));
    let has_winner = successors.iter().any(|&(id, _)| Some(id) == winner);
    let needed = if has_winner { majority - 1 } else { majority };
    // With too few successors, the election follows when the heartbeats end, as after a crash.
    successors.truncate(if successors.len() < needed { 0 } else { majority });
    let greatest = successors.iter().map(|&(id, _)| id).max();
    successors.sort_unstable_by_key(|&(id, _)| (Some(id) == winner, id));
    context.begin_hand_over();
    // After this entry, only the last of the successors can win.
    voter.propose_best_effort(Command::Tick).await;
    voter.pause_leading(vote, winner);
    let wait = voter.raft.wait(Some(failover / 2));
    let last = || voter.log.state().last_log_id();
    let have_all =
        wait.metrics(|now| successors.iter().all(|(id, _)| has_entry(now, *id, last())), "");
    // A successor that lags only makes the election slower.
    let _ = have_all.await;
    for (id, node) in successors {
        let successor = Remote::new(&context.handle, id, node);
        let needs_higher_term = Some(id) == winner && winner != greatest;
        let campaign = if needs_higher_term { Rpc::TakeOver(vote) } else { Rpc::Campaign(vote) };
        // If it does not campaign, the election follows after the usual silence.
        let _ = successor.ask(typed::yes_or_no(campaign), failover / 2).await;
    }
    let mut groups = context.announcements.subscribe();
    let region = &voter.log.owner.group.region;
    let succeeded = groups
        .wait_for(|all| all.get(region).is_some_and(|new| new.term.number > vote.leader_id.term));
    // Without a successor by then, this voter leads again.
    let _ = timeout(2 * failover, succeeded).await;
}
