//! One member of a group. openraft replicates the log and counts votes. The timers are here,
//! because those of openraft lack a pre-vote, keep a leader that has lost its majority, and fail if
//! a round trip is longer than a heartbeat (ADR 0046). They follow the round-trip times of the
//! links (ADR 0092). Safety does not depend on them.

mod attachment_window;
mod confirmations;
mod elections;
mod outages;
pub mod positions;
mod proposals;
mod round_trips;
mod rpc;
mod version;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use knhk_mesh_base::background::{Background, Failure};
use knhk_mesh_base::future::boxed;
use knhk_mesh_core::rng::Rng;
use openraft::{Config, LogId, Raft, RaftMetrics, SnapshotPolicy, StoredMembership, Vote};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;

use super::comparison::Comparison;
use super::log::Log;
use super::remote::{Peers, Remote};
use crate::announcements::OwnLog;
use crate::context::Context;
use crate::protocol::raft_log_filter::RaftLogFilter;
use crate::protocol::raft_runtime::RAFT_TASKS;
use crate::protocol::{NodeKey, Types, VoterId};
use crate::refusal::RefusalCause;
use crate::timeouts::Progress;
use attachment_window::AttachmentWindow;
use confirmations::Confirmations;
use positions::ToldPositions;
use proposals::Proposal;

/// The most commands that wait for the log: about seven full commits of claims.
const MAX_PROPOSALS: usize = 16_384;
/// A time without a working leader stops the table's clock if it exceeds a failover by this much.
const MIN_OUTAGE: Duration = Duration::from_secs(2);
/// A node that is behind allows another voter so many times its own lag of further silence.
const LAGS_PER_HEARTBEAT: u32 = 4;

/// One replica of a group's log: a voter, or a learner.
pub struct Voter {
    /// The own node, and the announced groups.
    pub context: Arc<Context>,
    /// Watches its tasks, and those of openraft.
    pub(crate) background: Background,
    /// Its instance of openraft.
    pub raft: Raft<Types>,
    /// For the futures that call `raft`.
    pub(crate) log_filter: RaftLogFilter,
    /// Its log and table.
    pub log: Log,
    /// Its members, which the announcements of the group are checked against.
    own_log: Arc<OwnLog>,
    proposals: mpsc::Sender<Proposal>,
    /// The encoded length of the proposals that wait, without those that have attachments.
    proposed_bytes: AtomicUsize,
    attachments: Mutex<AttachmentWindow>,
    positions: ToldPositions,
    timers: Mutex<Timers>,
    confirmations: Confirmations,
    /// Notified when the election timer is reset, so that an idle follower wakes up only for
    /// heartbeats.
    postponed: Notify,
    /// What it knows of its learners.
    pub learners: LearnerState,
    /// The comparison of its log with the copies of other members.
    pub comparison: Arc<Comparison>,
    /// Advances whenever another member takes a part of a snapshot or of a backlog of entries.
    catch_up: Arc<Progress>,
    /// The node that has asked for this log, until the log names it as a voter.
    pub(crate) recruiter: Mutex<Option<NodeKey>>,
    /// Whether the members of the group, or its candidates, have been in several regions.
    pub(crate) spans_regions: AtomicBool,
    /// When the peers' clocks were last looked up, and their time in milliseconds since 1970.
    peer_time: Mutex<Option<(Instant, u64)>>,
    started: Instant,
}

/// What a leader knows about its learners.
#[derive(Default)]
pub struct LearnerState {
    /// Those that are not about to become voters. They get no heartbeats, so a laptop stays quiet.
    pub(crate) passive: Mutex<BTreeSet<VoterId>>,
    /// The learners that a commit waits for.
    pub in_sync: watch::Sender<BTreeSet<VoterId>>,
    /// Whether each of the other voters and learners has the long bodies and results.
    pub(crate) has_contents: Mutex<BTreeMap<VoterId, bool>>,
    /// The other voters whose logs lag too far to count as current.
    pub(crate) lagging_voters: Mutex<BTreeSet<VoterId>>,
    /// A member that is here and should have a copy, if none has been in sync for a while.
    pub(crate) overdue: Mutex<Option<NodeKey>>,
}

struct Timers {
    /// When a leader with a majority was last heard.
    leader_heard: Instant,
    campaign_at: Instant,
    /// When each of the others last answered, while this voter leads.
    answered: BTreeMap<VoterId, Instant>,
    /// The round-trip time to each of them.
    rtts: BTreeMap<VoterId, Duration>,
    /// The lag of this node when the last heartbeat was answered.
    lag: Duration,
    /// The elections in which this voter has taken part since it last heard a leader.
    elections: u32,
    /// The vote of a leader that a candidate with a later term is about to depose.
    deposed: Option<Vote<VoterId>>,
    /// The vote under which this process last committed a batch. Its table is current since then.
    committed: Option<Vote<VoterId>>,
    /// The vote under which it last began sequences of event ids.
    begun: Option<Vote<VoterId>>,
    /// The vote of the leader that is known to have the commits of this log. A silence clears it.
    compared: Option<Vote<VoterId>>,
    resigned: Option<Resignation>,
    rng: Rng,
}

#[derive(Clone, Copy)]
struct Resignation {
    /// The vote under which the voter has led.
    vote: Vote<VoterId>,
    /// When it leads again, if no other one has taken over.
    until: Instant,
    /// The voter that is to take over, if one was chosen.
    winner: Option<VoterId>,
}

/// Whether the voter `id` has the log up to `entry`, by the metrics of its leader.
pub(crate) fn has_entry(
    leader: &RaftMetrics<VoterId, NodeKey>,
    id: VoterId,
    entry: Option<LogId<VoterId>>,
) -> bool {
    id == leader.id || leader.replication.as_ref().and_then(|all| *all.get(&id)?) >= entry
}

fn raft_config(context: &Context) -> Config {
    let silence = context.settings.silence().as_millis() as u64;
    Config {
        enable_tick: false,
        // Without ticks, these are the timeouts of appends and votes. `remote.rs` has its own.
        heartbeat_interval: 3_600_000,
        election_timeout_min: 0,
        // For this long after an append, a follower refuses votes.
        election_timeout_max: silence + 1,
        // `log/snapshots.rs` decides.
        snapshot_policy: SnapshotPolicy::Never,
        // `compaction.rs` purges.
        max_in_snapshot_log_to_keep: u64::MAX,
        ..Config::default()
    }
}

impl Voter {
    /// The caller has to run [`Voter::run_timers`] and [`Voter::write_batches`].
    pub(crate) async fn new(
        context: Arc<Context>,
        log: Log,
    ) -> io::Result<(Arc<Voter>, mpsc::Receiver<Proposal>)> {
        let config = Arc::new(raft_config(&context));
        let catch_up = Arc::new(Progress::new());

        // No voter resumes its term as leader. If its disk went back in time, it would give the ids
        // of committed entries to new ones, and its followers would confirm those unread. A leader
        // that has removed itself must resume: if it alone has that entry, nobody can be elected.
        let is_voter = log.state().members().voter_ids().any(|id| id == log.owner.id);
        if is_voter && log.state().has_voted_for(log.owner.id) {
            log.state().end_term();
        }

        let comparison = Arc::new(Comparison::of(&log));
        let peers = Peers {
            handle: context.handle.clone(),
            settings: context.settings,
            log: log.clone(),
            catch_up: Arc::clone(&catch_up),
            comparison: Arc::clone(&comparison),
        };

        // A restart would lose a log that is only in memory. Such a voter keeps running, and its
        // failures are those of the node.
        let background = if log.has_file() {
            log.state().background.clone()
        } else {
            context.handle.background.clone()
        };
        let raft = Raft::new(log.owner.id, config, peers, log.clone(), log.clone());
        let log_filter = RaftLogFilter::new();
        let raft = log_filter.clone().apply_to(boxed(RAFT_TASKS.scope(background.clone(), raft)));
        let raft = raft.await.map_err(io::Error::other)?;

        let (proposals, proposed) = mpsc::channel(MAX_PROPOSALS);
        let timers = Mutex::new(Timers {
            leader_heard: Instant::now(),
            campaign_at: Instant::now(),
            answered: BTreeMap::new(),
            rtts: BTreeMap::new(),
            lag: Duration::ZERO,
            elections: 0,
            deposed: None,
            committed: None,
            begun: None,
            compared: None,
            resigned: None,
            rng: Rng::new(context.random()),
        });
        let group = log.owner.group.clone();
        let own_log = Arc::new(OwnLog { group, id: log.owner.id, metrics: raft.metrics() });
        context.announcements.trust(&own_log);
        let voter = Voter {
            context,
            background,
            raft,
            log_filter,
            log,
            own_log,
            proposals,
            proposed_bytes: AtomicUsize::new(0),
            attachments: Mutex::default(),
            positions: ToldPositions::default(),
            timers,
            confirmations: Confirmations::default(),
            postponed: Notify::new(),
            learners: LearnerState::default(),
            comparison,
            catch_up,
            recruiter: Mutex::default(),
            spans_regions: AtomicBool::new(false),
            peer_time: Mutex::default(),
            started: Instant::now(),
        };
        voter.postpone_campaign(voter.context.settings.silence());
        Ok((Arc::new(voter), proposed))
    }

    pub(crate) fn members(&self) -> Arc<StoredMembership<VoterId, NodeKey>> {
        Arc::clone(&self.raft.metrics().borrow().membership_config)
    }

    /// The voters; both the old and the new ones while they change.
    pub fn seats(&self) -> BTreeMap<VoterId, NodeKey> {
        self.own_log.seats()
    }

    /// Whether the last step of a change of the members has yet to be committed.
    pub(crate) fn is_changing_members(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let members = &metrics.membership_config;
        members.membership().get_joint_config().len() > 1
            || *members.log_id() > metrics.last_applied
    }

    /// Whether `node` is among [`Voter::seats`].
    pub(crate) fn is_seated(&self, node: NodeKey) -> bool {
        self.seats().values().any(|seated| *seated == node)
    }

    /// Whether the member with this id gets heartbeats.
    fn needs_heartbeats(&self, id: VoterId) -> bool {
        !self.learners.passive.lock().contains(&id)
            || self.members().voter_ids().any(|voter| voter == id)
    }

    pub(crate) fn is_voter(&self) -> bool {
        self.members().voter_ids().any(|id| id == self.log.owner.id)
    }

    /// Whether its log is newer than the announcement of its group, and gives it no seat.
    pub(crate) fn has_lost_seat(&self) -> bool {
        let index = self.members().log_id().map(|id| id.index);
        let known = self.context.announcements.of_group(&self.log.owner.group);
        !self.is_voter() && known.is_some_and(|known| Some(known.index) < index)
    }

    /// The first failure of one of its tasks, if it has to restart for that.
    pub(crate) fn failure(&self) -> Option<Failure> {
        if !self.log.has_file() {
            return None;
        }
        self.background.failures().into_iter().next()
    }

    /// Whether openraft runs. It stops after any error of the log.
    pub(crate) fn runs(&self) -> bool {
        let metrics = self.raft.metrics();
        metrics.has_changed().is_ok() && metrics.borrow().running_state.is_ok()
    }

    /// For how long the disk of the log has not answered, if that is a stall.
    pub(crate) fn stalled_for(&self) -> Option<Duration> {
        self.log.writes.stalled_for(self.context.settings.failover)
    }

    pub(crate) fn is_stalled(&self) -> bool {
        self.stalled_for().is_some()
    }

    /// Whether the disk of the log has the reserve without which a leader refuses new tasks.
    pub(crate) fn has_room_for_tasks(&self) -> bool {
        if self.log.writes.is_nearly_full.load(Relaxed) {
            return false;
        }
        self.log.blocks.as_ref().is_none_or(|blocks| blocks.has_room_for_tasks())
    }

    /// The time since another member has taken a part of a snapshot or of a backlog of entries.
    pub(crate) fn since_catch_up(&self) -> Duration {
        self.catch_up.idle_for()
    }

    /// Runs `work` with a timeout that restarts whenever another member takes such a part.
    pub(crate) async fn while_advancing<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::select! {
            biased;
            result = work => Some(result),
            () = self.catch_up.until_idle_for(limit) => None,
        }
    }

    fn others(&self) -> Vec<Remote> {
        let members = self.members();
        let others = members.nodes().filter(|(id, _)| **id != self.log.owner.id);
        let others = others.filter(|(id, _)| self.needs_heartbeats(**id));
        others.map(|(id, node)| Remote::new(&self.context.handle, *id, *node)).collect()
    }

    /// The vote with which this voter leads, if it does.
    pub(crate) fn leads(&self) -> Option<Vote<VoterId>> {
        let has_resigned = self.has_resigned();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let leads = metrics.state.is_leader() && metrics.running_state.is_ok();
        (leads && !has_resigned).then_some(metrics.vote)
    }

    /// Does not lead, and votes only for `winner`, until another voter leads or for two failovers.
    pub(crate) fn pause_leading(&self, vote: Vote<VoterId>, winner: Option<VoterId>) {
        let until = Instant::now() + 2 * self.context.settings.failover;
        self.hear_leader();
        self.timers.lock().resigned = Some(Resignation { vote, until, winner });
    }

    fn has_resigned(&self) -> bool {
        let resigned = self.timers.lock().resigned;
        let Some(Resignation { vote, until, .. }) = resigned else { return false };
        Instant::now() < until && self.raft.metrics().borrow().vote == vote
    }

    /// Whether the last resignation of this voter was in favour of the candidate with this vote.
    fn has_chosen(&self, candidate: Vote<VoterId>) -> bool {
        let winner = self.timers.lock().resigned.and_then(|resigned| resigned.winner);
        winner.is_some() && winner == candidate.leader_id.voted_for()
    }

    /// Whether this voter and those for which `agrees` holds are a majority, also of a joint
    /// configuration.
    fn is_majority(&self, agrees: impl Fn(VoterId) -> bool) -> bool {
        self.members().membership().get_joint_config().iter().all(|voters| {
            let agreeing = voters.iter().filter(|&&id| id == self.log.owner.id || agrees(id));
            2 * agreeing.count() > voters.len()
        })
    }

    /// How long another voter has not answered this leader.
    pub(crate) fn silence_of(&self, id: VoterId) -> Duration {
        self.timers.lock().answered.get(&id).map_or(Duration::ZERO, Instant::elapsed)
    }

    pub(crate) fn answers(&self, id: VoterId) -> bool {
        let lag = self.timers.lock().lag;
        self.answers_within(id, LAGS_PER_HEARTBEAT * lag)
    }

    fn answers_within(&self, id: VoterId, margin: Duration) -> bool {
        self.silence_of(id) < self.allowed_silence(id) + margin
    }

    /// After this silence, this leader and the voter `id` count each other as failed.
    fn allowed_silence(&self, id: VoterId) -> Duration {
        let rtt = self.timers.lock().rtts.get(&id).copied().unwrap_or_default();
        self.context.settings.silence_at(rtt)
    }

    pub(crate) fn silence_of_leader(&self) -> Duration {
        // A leader without followers has no timer that would renew the time.
        if self.has_quorum() { Duration::ZERO } else { self.timers.lock().leader_heard.elapsed() }
    }

    /// Whether this voter leads and can commit: a majority answers it, and so does its disk.
    pub fn has_quorum(&self) -> bool {
        self.leads().is_some() && self.is_majority(|id| self.answers(id)) && !self.is_stalled()
    }

    /// Whether this voter can commit, and has done so in its term, which completes its table.
    pub(crate) fn is_working_leader(&self) -> bool {
        let committed = self.timers.lock().committed;
        self.has_quorum() && committed.is_some() && self.leads() == committed && !self.has_slept()
    }

    /// Whether this voter leads, and its table has everything that earlier leaders committed.
    /// Only [`Voter::confirm_leadership`] rules out a successor that it has not noticed.
    pub(crate) fn is_current(&self) -> bool {
        let committed = self.timers.lock().committed;
        // Followers that keep up elect a successor after the usual silence, so a margin for the own
        // lag would allow stale reads.
        let is_followed = self.is_majority(|id| self.answers_within(id, Duration::ZERO));
        is_followed && committed.is_some() && self.leads() == committed && !self.is_stalled()
    }

    pub(crate) fn require_current(&self) -> Result<(), RefusalCause> {
        if self.is_current() { Ok(()) } else { Err(RefusalCause::NotLeader) }
    }

    fn postpone_campaign(&self, by: Duration) {
        let failover = self.context.settings.failover;
        let mut timers = self.timers.lock();
        // The margin lets the others notice the silence too, and the jitter avoids split votes.
        timers.campaign_at = Instant::now() + by + failover / 20 + timers.rng.part_of(failover / 8);
        self.postponed.notify_one();
    }

    /// The shortest time without a working leader that does not count on the table's clock.
    fn outage(&self) -> Duration {
        self.context.settings.failover + MIN_OUTAGE
    }

    /// Whether a leader could have been restarted and elected again during such a `silence`. A new
    /// process waits this long before it campaigns.
    fn could_restart_within(&self, silence: Duration) -> bool {
        silence >= self.context.settings.silence()
    }

    /// Notes that the group has a working leader. Nobody could renew a lease during an outage, so
    /// that time is taken off the table's clock.
    pub(crate) fn hear_leader(&self) {
        let mut state = self.log.state();
        let now = Instant::now();
        let silence = now - std::mem::replace(&mut self.timers.lock().leader_heard, now);
        if silence >= self.outage() {
            state.last_batch = state.last_batch.map(|at| now.min(at + silence));
        }
        drop(state);
        if self.could_restart_within(silence) {
            self.timers.lock().compared = None;
        }
        self.postpone_campaign(self.context.settings.silence());
    }
}
