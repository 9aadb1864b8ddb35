//! A voter's timers: heartbeats while it leads, and elections when the leader is silent.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_base::future::boxed;
use openraft::{LogId, Vote};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::confirmations::SentHeartbeat;
use super::{LAGS_PER_HEARTBEAT, Voter};
use crate::lease::Deadline;
use crate::protocol::{Rpc, VoterId, typed};
use crate::raft::remote::Remote;
use crate::refusal::RefusalCause;
use crate::timeouts::{OVERLOAD_LAG, own_lag};

/// How often the election timeout doubles while elections bring no leader.
const MAX_DOUBLINGS: u32 = 3;

impl Voter {
    /// For how long the leader has to be silent before it is replaced. If none is known, or it
    /// is deposed, the slowest link within the nearest majority decides.
    pub(super) async fn election_timeout(&self) -> Duration {
        let (leader, vote) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow();
            (metrics.current_leader, metrics.vote)
        };
        let is_deposed = self.timers.lock().deposed == Some(vote);
        let needed = self.members().voter_ids().count() / 2;
        let mut rtts = Vec::new();
        for (id, node) in self.seats() {
            if is_deposed || leader.is_none_or(|leader| leader == id) {
                rtts.push(self.context.handle.rtt(node).await);
            }
        }
        // This voter, and one without a link, have no round trip.
        rtts.retain(|rtt| !rtt.is_zero());
        rtts.sort_unstable();
        rtts.truncate(needed.max(1));
        self.context.settings.silence_at(rtts.pop().unwrap_or_default())
    }

    /// Whether the leader has been silent for longer than the lag of this node can explain.
    pub(super) async fn misses_leader(&self, election_timeout: Duration) -> bool {
        let lag = own_lag(&self.context.handle).await;
        self.silence_of_leader() >= election_timeout + LAGS_PER_HEARTBEAT * lag
    }

    /// Gives an election `time` to end before the next one, and more if earlier ones have failed.
    /// Slow disks would otherwise never finish one.
    pub(super) fn await_election(&self, time: Duration) {
        let mut timers = self.timers.lock();
        let doublings = timers.elections.min(MAX_DOUBLINGS);
        timers.elections = doublings + 1;
        drop(timers);
        self.postpone_campaign(time * (1 << doublings));
    }

    /// Sends heartbeats as the leader, and campaigns if there is no leader.
    pub(crate) async fn run_timers(self: Arc<Self>) {
        let mut changes = self.raft.server_metrics();
        let mut heartbeats = JoinSet::new();
        let mut applied = None;
        loop {
            while heartbeats.try_join_next().is_some() {}
            if let Some(vote) = self.leads() {
                let others = self.others();
                let is_member = |id: &VoterId| others.iter().any(|other| other.id == *id);
                self.timers.lock().answered.retain(|id, _| is_member(id));
                self.timers.lock().rtts.retain(|id, _| is_member(id));
                self.confirmations.retain(is_member);
                let is_alone = others.is_empty();
                // The followers hear of the latest commits with a delay.
                let told =
                    std::mem::replace(&mut applied, self.raft.metrics().borrow().last_applied);
                for other in others {
                    heartbeats.spawn(boxed(Arc::clone(&self).send_heartbeat(other, vote, told)));
                }
                if self.has_quorum() {
                    self.timers.lock().elections = 0;
                    self.hear_leader();
                }
                if !is_alone || changes.changed().await.is_err() {
                    sleep_until(Instant::now() + self.context.settings.heartbeat).await;
                }
                continue;
            }
            self.timers.lock().answered.clear();
            self.confirmations.retain(|_| false);
            let campaign_at = self.timers.lock().campaign_at;
            tokio::select! {
                biased;
                changed = changes.changed() => {
                    if changed.is_err() {
                        // The disk has failed. A new voter goes on with the same log.
                        return;
                    }
                }
                () = self.postponed.notified() => {}
                () = sleep_until(campaign_at) => self.campaign().await,
            }
        }
    }

    /// `told` is an entry that the receiver should have applied by now.
    async fn send_heartbeat(
        self: Arc<Self>,
        to: Remote,
        own: Vote<VoterId>,
        told: Option<LogId<VoterId>>,
    ) {
        self.timers.lock().answered.entry(to.id).or_insert_with(Instant::now);
        let sent = SentHeartbeat {
            stamp: self.confirmations.stamp(own),
            // The follower may measure a shorter round trip, so only its least wait is certain.
            lease: Deadline::after(self.context.settings.silence(), self.context.clock.clone()),
            has_quorum: self.has_quorum(),
        };
        let heartbeat = typed::heartbeat(own, sent.has_quorum);
        let measure = async {
            let rtt = self.context.handle.rtt(to.node).await;
            self.timers.lock().rtts.insert(to.id, rtt);
            own_lag(&self.context.handle).await.min(OVERLOAD_LAG)
        };
        let margin = LAGS_PER_HEARTBEAT * self.timers.lock().lag;
        let limit = 2 * self.context.settings.failover + margin;
        let (answer, lag) = tokio::join!(to.ask(heartbeat, limit), measure);
        let Ok(typed::HeartbeatReply { vote, applied }) = answer else { return };
        if vote <= own {
            self.timers.lock().lag = lag;
            // A new entry for a learner that gets no more heartbeats would later look like silence.
            self.timers.lock().answered.entry(to.id).and_modify(|at| *at = Instant::now());
            self.confirmations.note_heartbeat(to.id, sent);
        }
        if vote != own || applied < told {
            // openraft brings the other voter up to date, or learns of the newer leader.
            let _ = self.raft.trigger().heartbeat().await;
        }
    }

    /// Pre-vote: starts an election only if a majority would vote for this voter. So a voter that
    /// was cut off does not depose the leader when it returns.
    async fn campaign(&self) {
        let settings = self.context.settings;
        let is_held_back = self.has_resigned() || self.is_stalled() || self.comparison.is_asking();
        if !self.is_voter() || is_held_back {
            return self.postpone_campaign(settings.failover);
        }
        let election_timeout = self.election_timeout().await;
        if let Some(left) = election_timeout.checked_sub(self.silence_of_leader()) {
            return self.postpone_campaign(left);
        }
        if !self.misses_leader(election_timeout).await {
            return self.postpone_campaign(Duration::ZERO);
        }
        let last = self.log.state().last_log_id();
        let mut answers = JoinSet::new();
        for to in self.others() {
            let pre_vote = typed::yes_or_no(Rpc::PreVote { last });
            answers.spawn(async move { (to.id, to.ask(pre_vote, settings.silence()).await) });
        }
        let mut agreeing = BTreeSet::new();
        while !self.is_majority(|id| agreeing.contains(&id)) {
            match answers.join_next().await {
                Some(Ok((id, Ok(())))) => drop(agreeing.insert(id)),
                Some(_) => {}
                None => return self.postpone_campaign(Duration::ZERO),
            }
        }
        // If a leader or a candidate was heard meanwhile, that has set the timer.
        if self.silence_of_leader() >= election_timeout {
            self.await_election(election_timeout);
            // An error also ends the loop that called this.
            let _ = self.raft.trigger().elect().await;
        }
    }

    /// Campaigns at once, because the leader with the vote `of_leader` has resigned.
    pub(super) async fn campaign_as_successor(
        &self,
        of_leader: Vote<VoterId>,
    ) -> Result<(), RefusalCause> {
        let settings = self.context.settings;
        // A far leader needs round trips to tell the next successor. A second campaign of this one
        // meanwhile would win against the one that the leader has chosen.
        let for_distance = self.election_timeout().await.saturating_sub(settings.silence());
        if self.raft.metrics().borrow().vote != of_leader {
            return Err(RefusalCause::OtherTerm);
        }
        self.context.begin_hand_over();
        // If this election fails, the next one need not wait for the silence.
        let long_ago = Instant::now().checked_sub(settings.silence());
        self.timers.lock().leader_heard = long_ago.unwrap_or_else(Instant::now);
        self.postpone_campaign(settings.failover / 4 + for_distance);
        self.raft.trigger().elect().await.map_err(|_| RefusalCause::VoterStopped)
    }
}
