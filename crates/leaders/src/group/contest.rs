//! Asks the voters of rival groups whether those work, while a group of a delegate and an earlier
//! one that has not yielded to it are both announced (ADR 0180).

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::announcements::Verdict;
use crate::client::voter_status::MAX_VOTERS;
use crate::context::Context;
use crate::members::{is_gone, reaches};
use crate::protocol::{Announcement, SeatState, VoterAddress, typed};

/// The longest pause between two rounds, in failover times. A stale record can stay for ever.
const MAX_PAUSE: u32 = 16;

/// Notifies `decided` after each round. No record shows that a majority has begun or ceased to
/// work, so the rounds repeat, with a backoff while their verdicts stay the same.
pub(super) async fn ask_rivals(context: &Arc<Context>, decided: &Notify) {
    let failover = context.settings.failover;
    let mut contested = context.announcements.contested();
    let mut pause = failover;
    loop {
        let rivals = contested.borrow_and_update().clone();
        let mut asked = JoinSet::new();
        for rival in rivals {
            let context = Arc::clone(context);
            asked.spawn(async move { (verdict_on(&context, &rival).await, rival) });
        }
        let verdicts = asked.join_all().await.into_iter().map(|(verdict, rival)| (rival, verdict));
        let verdicts = BTreeMap::from_iter(verdicts);

        let is_idle = verdicts.is_empty();
        let has_changed = context.announcements.set_verdicts(verdicts);
        // The sender is a part of `context`, so `changed` does not fail.
        if is_idle {
            let _ = contested.changed().await;
            continue;
        }

        decided.notify_one();
        pause = if has_changed { failover } else { (2 * pause).min(MAX_PAUSE * failover) };
        sleep(failover / 4).await;
        let _ = timeout(pause, contested.changed()).await;
    }
}

async fn verdict_on(context: &Arc<Context>, rival: &Announcement) -> Verdict {
    let region = &rival.group.region;
    let limit = 2 * context.settings.failover;
    let mut voters = Vec::from_iter(rival.voters.iter().copied().take(MAX_VOTERS));
    let within_reach = context.handle.read(move |view| {
        voters.retain(|it| reaches(view, it.node) != Some(false) && !is_gone(view.node, it.node));
        voters
    });

    let mut asked = JoinSet::new();
    for voter in within_reach.await.unwrap_or_default() {
        let (handle, request) = (context.handle.clone(), typed::seat(region.clone(), voter.id));
        asked.spawn(async move { (voter, handle.ask(voter.node, request, limit).await) });
    }
    let mut verdict = Verdict::default();
    let mut voting = Vec::new();
    for (VoterAddress { id, node }, seat) in asked.join_all().await {
        match seat.map(|seat| seat.state) {
            Ok(SeatState::Votes) => voting.push(node),
            Ok(SeatState::Lost | SeatState::Copy) => verdict.lost.push(id),
            Ok(SeatState::Disk) | Err(_) => {}
        }
    }
    verdict.lost.sort_unstable();

    // One node could name itself as several voters.
    voting.sort_unstable();
    voting.dedup();
    // Former voters that have missed their replacement say that they vote, but have no leader.
    if 2 * voting.len() > rival.voters.len() && voting.contains(&rival.leader) {
        let request = typed::silent_voters().for_group(region.clone());
        verdict.works = context.handle.ask(rival.leader, request, limit).await.is_ok();
    }
    verdict
}
