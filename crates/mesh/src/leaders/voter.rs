//! One member of a group. openraft replicates the log and counts votes. The timers are here,
//! because those of openraft lack a pre-vote, keep a leader that has lost its majority, and fail if
//! a round trip is longer than a heartbeat (ADR 0046). They follow the round-trip times of the
//! links (ADR 0092). Safety does not depend on them.

mod elections;

use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use knhk_mesh_core::rng::Rng;
use openraft::error::RaftError;
use openraft::{Config, LogId, Raft, RaftMetrics, SnapshotPolicy, StoredMembership, Vote};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};

use super::comparison::Comparison;
use super::learners::LearnerState;
use super::log::{BYTES_PER_REQUEST, Log};
use super::reconfigurer::Stop;
use super::remote::{Peers, Remote};
use super::timeouts::Progress;
use super::workers::Workers;
use super::{Context, lock};
use crate::dropped::Dropped;
use crate::protocol::{
    Action, Answer, Batch, Command, NodeKey, Outcome, PAGE, Query, Rpc, Types, VoterId,
};

/// The most commands that wait for the log.
const MAX_PROPOSALS: usize = 4_096;
/// A table with the most claims and tasks and the longest names is shorter.
const MAX_SNAPSHOT: u64 = 1 << 30;
/// A time without a working leader stops the table's clock if it exceeds a failover by this much.
const MIN_OUTAGE: Duration = Duration::from_secs(2);

pub(super) type Proposal = (Command, oneshot::Sender<Outcome>);

pub(super) struct Voter {
    pub(super) context: Arc<Context>,
    pub(super) raft: Raft<Types>,
    pub(super) log: Log,
    proposals: mpsc::Sender<Proposal>,
    pub(super) stops: mpsc::Sender<Stop>,
    timers: Mutex<Timers>,
    /// Notified when the election timer is reset, so that an idle follower wakes up only for
    /// heartbeats.
    postponed: Notify,
    pub(super) workers: Mutex<Workers>,
    pub(super) learners: LearnerState,
    pub(super) comparison: Arc<Comparison>,
    /// Advances whenever another member takes a part of a snapshot or of a backlog of entries.
    catch_up: Arc<Progress>,
    /// The node that has asked for this log, until the log names it as a voter.
    pub(super) recruiter: Mutex<Option<NodeKey>>,
    /// Whether the members of the group, or its candidates, have been in several regions.
    pub(super) spans_regions: AtomicBool,
    /// Held by a query that reads the whole table.
    pub(super) scanning: tokio::sync::Mutex<()>,
    /// When a member or the mesh was last found to lack protocol version 4.
    pub(super) lacks_version_4: Mutex<Option<Instant>>,
}

struct Timers {
    /// When a leader with a majority was last heard.
    leader_heard: Instant,
    campaign_at: Instant,
    /// When each of the others last answered, while this voter leads.
    answered: BTreeMap<VoterId, Instant>,
    /// The round-trip time to each of them.
    rtts: BTreeMap<VoterId, Duration>,
    /// The elections in which this voter has taken part since it last heard a leader.
    elections: u32,
    /// The vote under which this process last committed a batch. Its table is current since then.
    committed: Option<Vote<VoterId>>,
    /// The vote under which it last began sequences of event ids.
    begun: Option<Vote<VoterId>>,
    /// The vote under which this voter has resigned, and when it resumes if no other one takes
    /// over.
    resigned: Option<(Vote<VoterId>, Instant)>,
    rng: Rng,
}

/// Whether the voter `id` has the log up to `entry`, by the metrics of its leader.
pub(super) fn has_entry(
    leader: &RaftMetrics<VoterId, NodeKey>,
    id: VoterId,
    entry: Option<LogId<VoterId>>,
) -> bool {
    id == leader.id || leader.replication.as_ref().and_then(|all| *all.get(&id)?) >= entry
}

impl Voter {
    /// The caller has to run [`Voter::run_timers`] and [`Voter::write_batches`].
    pub(super) async fn new(
        context: Arc<Context>,
        log: Log,
        stops: mpsc::Sender<Stop>,
    ) -> io::Result<(Arc<Voter>, mpsc::Receiver<Proposal>)> {
        let silence = context.settings.silence().as_millis() as u64;
        let config = Arc::new(Config {
            enable_tick: false,
            // Without ticks, these are the timeouts of appends and votes. `remote.rs` has its own.
            heartbeat_interval: 3_600_000,
            election_timeout_min: 0,
            // For this long after an append, a follower refuses votes.
            election_timeout_max: silence + 1,
            // `snapshots.rs` decides.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: 200,
            ..Config::default()
        });
        let catch_up = Arc::new(Progress::new());
        let (handle, settings) = (context.handle.clone(), context.settings);
        let comparison = Arc::new(Comparison::of(&log));
        let peers = Peers {
            handle,
            settings,
            log: log.clone(),
            catch_up: Arc::clone(&catch_up),
            comparison: Arc::clone(&comparison),
        };
        let raft = Raft::new(log.owner.id, config, peers, log.clone(), log.clone());
        let raft = raft.await.map_err(io::Error::other)?;
        let (proposals, proposed) = mpsc::channel(MAX_PROPOSALS);
        let timers = Mutex::new(Timers {
            leader_heard: Instant::now(),
            campaign_at: Instant::now(),
            answered: BTreeMap::new(),
            rtts: BTreeMap::new(),
            elections: 0,
            committed: None,
            begun: None,
            resigned: None,
            rng: Rng::new(context.random()),
        });
        let (postponed, workers, learners, recruiter, spans_regions, scanning) = Default::default();
        let voter = Voter {
            context,
            raft,
            log,
            proposals,
            stops,
            timers,
            postponed,
            workers,
            learners,
            comparison,
            catch_up,
            recruiter,
            spans_regions,
            scanning,
            lacks_version_4: Mutex::default(),
        };
        voter.postpone_campaign(voter.context.settings.silence());
        Ok((Arc::new(voter), proposed))
    }

    pub(super) fn members(&self) -> Arc<StoredMembership<VoterId, NodeKey>> {
        Arc::clone(&self.raft.metrics().borrow().membership_config)
    }

    /// The voters; both the old and the new ones while they change.
    pub(super) fn seats(&self) -> BTreeMap<VoterId, NodeKey> {
        let members = self.members();
        let with_node = |id| Some((id, *members.membership().get_node(&id)?));
        members.voter_ids().filter_map(with_node).collect()
    }

    pub(super) fn is_voter(&self) -> bool {
        self.members().voter_ids().any(|id| id == self.log.owner.id)
    }

    /// Whether its log is newer than the announcement of its group, and gives it no seat.
    pub(super) fn has_lost_seat(&self) -> bool {
        let (group, index) = (&self.log.owner.group, self.members().log_id().map(|id| id.index));
        let known = self.context.announced(&group.region).filter(|known| known.group == *group);
        !self.is_voter() && known.is_some_and(|known| Some(known.index) < index)
    }

    /// Whether openraft runs. It stops after any error of the log.
    pub(super) fn runs(&self) -> bool {
        let metrics = self.raft.metrics();
        metrics.has_changed().is_ok() && metrics.borrow().running_state.is_ok()
    }

    /// For how long the disk of the log has not answered, if that is a stall.
    pub(super) fn stalled_for(&self) -> Option<Duration> {
        self.log.writes.stalled_for(self.context.settings.failover)
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.stalled_for().is_some()
    }

    /// The time since another member has taken a part of a snapshot or of a backlog of entries.
    pub(super) fn since_catch_up(&self) -> Duration {
        self.catch_up.idle_for()
    }

    /// Runs `work` with a timeout that restarts whenever another member takes such a part.
    pub(super) async fn while_advancing<T>(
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
    pub(super) fn leads(&self) -> Option<Vote<VoterId>> {
        let has_resigned = self.has_resigned();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let leads = metrics.state.is_leader() && metrics.running_state.is_ok();
        (leads && !has_resigned).then_some(metrics.vote)
    }

    /// Neither leads nor votes until another voter leads, or for two failovers.
    pub(super) fn pause_leading(&self, vote: Vote<VoterId>) {
        let until = Instant::now() + 2 * self.context.settings.failover;
        self.hear_leader();
        lock(&self.timers).resigned = Some((vote, until));
    }

    fn has_resigned(&self) -> bool {
        let Some((vote, until)) = lock(&self.timers).resigned else { return false };
        Instant::now() < until && self.raft.metrics().borrow().vote == vote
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
    pub(super) fn silence_of(&self, id: VoterId) -> Duration {
        lock(&self.timers).answered.get(&id).map_or(Duration::ZERO, Instant::elapsed)
    }

    pub(super) fn answers(&self, id: VoterId) -> bool {
        let rtt = lock(&self.timers).rtts.get(&id).copied().unwrap_or_default();
        self.silence_of(id) < self.context.settings.silence_at(rtt)
    }

    pub(super) fn silence_of_leader(&self) -> Duration {
        // A leader without followers has no timer that would renew the time.
        if self.has_quorum() { Duration::ZERO } else { lock(&self.timers).leader_heard.elapsed() }
    }

    /// Whether this voter leads and can commit: a majority answers it, and so does its disk.
    pub(super) fn has_quorum(&self) -> bool {
        self.leads().is_some() && self.is_majority(|id| self.answers(id)) && !self.is_stalled()
    }

    /// Whether this voter leads, and its table has everything that earlier leaders committed.
    pub(super) fn is_current(&self) -> bool {
        let committed = lock(&self.timers).committed;
        self.has_quorum() && self.leads() == committed
    }

    fn postpone_campaign(&self, by: Duration) {
        let failover = self.context.settings.failover;
        let mut timers = lock(&self.timers);
        // The margin lets the others notice the silence too, and the jitter avoids split votes.
        timers.campaign_at = Instant::now() + by + failover / 20 + timers.rng.part_of(failover / 8);
        self.postponed.notify_one();
    }

    /// The shortest time without a working leader that does not count on the table's clock.
    fn outage(&self) -> Duration {
        self.context.settings.failover + MIN_OUTAGE
    }

    /// Notes that the group has a working leader. Nobody could renew a lease during an outage, so
    /// that time is taken off the table's clock.
    pub(super) fn hear_leader(&self) {
        let mut state = self.log.state();
        let now = Instant::now();
        let silence = now - std::mem::replace(&mut lock(&self.timers).leader_heard, now);
        if silence >= self.outage() {
            state.last_batch = state.last_batch.map(|at| now.min(at + silence));
        }
        drop(state);
        self.postpone_campaign(self.context.settings.silence());
    }

    /// Appends a command to the log, and returns its outcome.
    pub(super) async fn propose(&self, command: Command) -> Answer {
        self.propose_all(vec![Some(command)])
            .await
            .pop()
            .flatten()
            .map_or(Answer::No, Answer::Outcome)
    }

    /// Appends commands in their order, and returns the outcome of each if it is known.
    pub(super) async fn propose_all(&self, all: Vec<Option<Command>>) -> Vec<Option<Outcome>> {
        let has_quorum = self.has_quorum();
        let proposed: Vec<_> = all
            .into_iter()
            .map(|command| {
                let (reply, outcome) = oneshot::channel();
                (has_quorum && self.proposals.try_send((command?, reply)).is_ok())
                    .then_some(outcome)
            })
            .collect();
        let mut outcomes = vec![None; proposed.len()];
        let mut given_up = pin!(self.until_commit_is_overdue());
        for (known, outcome) in outcomes.iter_mut().zip(proposed) {
            let Some(outcome) = outcome else { continue };
            tokio::select! {
                biased;
                outcome = outcome => *known = outcome.ok(),
                () = &mut given_up => break,
            }
        }
        outcomes
    }

    /// A slow commit is awaited while this voter can commit. Then its client is told at once.
    async fn until_commit_is_overdue(&self) {
        let (began, settings) = (Instant::now(), self.context.settings);
        loop {
            sleep(settings.failover / 8).await;
            if !self.has_quorum() || began.elapsed() >= settings.longest_wait() {
                return;
            }
        }
    }

    /// Writes one batch at a time, with all commands that arrived during the last one.
    pub(super) async fn write_batches(self: Arc<Self>, mut proposed: mpsc::Receiver<Proposal>) {
        let mut waiting = Vec::new();
        while let Some(first) = proposed.recv().await {
            // Other requests of the same packets have not run yet, and can share this commit.
            yield_now().await;
            let mut bytes = first.0.weight();
            waiting.push(first);
            // An entry has to fit into a message.
            while waiting.len() < PAGE
                && bytes < BYTES_PER_REQUEST
                && let Ok(next) = proposed.try_recv()
            {
                bytes += next.0.weight();
                waiting.push(next);
            }
            let wanted = waiting.drain(..).filter(|(_, reply)| !reply.is_closed());
            let (commands, replies): (Vec<_>, Vec<_>) = wanted.unzip();
            let outcomes = self.write(commands).await.unwrap_or_default();
            for (reply, outcome) in replies.into_iter().zip(outcomes) {
                // The caller may have stopped waiting.
                let _ = reply.send(outcome);
            }
        }
    }

    /// Whether a batch with `commands` has to begin new sequences of event ids: each term does, and
    /// the first tasks or done claims of a mesh that has moved to version 4.
    async fn begins_events(&self, vote: Vote<VoterId>, commands: &[Command]) -> bool {
        let (version, is_open) = {
            let table = &self.log.state().table;
            (table.version(), table.is_open)
        };
        let is_event =
            |it: &Command| matches!(it, Command::TaskRequest(_) | Command::Claim(.., Action::Done));
        match version {
            4.. => lock(&self.timers).begun != Some(vote),
            _ => is_open && commands.iter().any(is_event) && self.may_use_version(4).await,
        }
    }

    async fn write(&self, mut commands: Vec<Command>) -> Option<Vec<Outcome>> {
        let vote = self.leads().filter(|_| self.has_quorum())?;
        // The table shows its version only once the entries of earlier terms are applied.
        self.until_applied(vote).await?;
        let begins = self.begins_events(vote, &commands).await;
        commands.splice(..0, begins.then(|| Command::Begin(self.context.unique_random())));
        self.hear_leader();
        let (after, last_batch) = {
            let state = self.log.state();
            (state.table.batches, state.last_batch)
        };
        let now = Instant::now();
        let elapsed = now - last_batch.unwrap_or(now);
        let written = self.raft.client_write(Batch { after, elapsed, commands: commands.into() });
        let written = timeout(self.context.settings.longest_wait(), written).await;
        let what = "a batch of claims was not committed";
        let written = written.or_debug(what)?.or_debug(what)?;
        {
            let timers = &mut lock(&self.timers);
            timers.committed = Some(vote);
            timers.begun = if begins { Some(vote) } else { timers.begun };
        }
        let mut state = self.log.state();
        if state.table.batches == after + 1 && now.elapsed() < self.outage() {
            // Otherwise the clock of the table would stand still during each commit.
            state.last_batch = Some(now);
        }
        Some(written.data.into_iter().skip(begins.into()).collect())
    }

    async fn until_applied(&self, vote: Vote<VoterId>) -> Option<()> {
        if lock(&self.timers).committed == Some(vote) || self.seats().len() > 1 {
            return Some(());
        }
        let wait = self.raft.wait(Some(self.context.settings.longest_wait()));
        let applied =
            wait.metrics(|now| now.last_applied.map(|it| it.index) >= now.last_log_index, "");
        applied.await.ok().map(drop)
    }

    /// Makes this voter the only one of a new group, and commits a chunk of its initial table.
    pub(super) async fn found(&self, part: Command) -> Option<()> {
        // This fails from the second part on.
        let _ = self.raft.initialize(BTreeMap::from([(self.log.owner.id, self.context.me)])).await;
        let wait = self.raft.wait(Some(5 * self.context.settings.failover));
        wait.metrics(|metrics| metrics.state.is_leader(), "").await.ok()?;
        // An import is too long to share a batch.
        self.write(vec![part]).await.map(drop)
    }

    /// Answers another voter.
    pub(super) async fn on_rpc(&self, rpc: Rpc) -> Option<Answer> {
        Some(match rpc {
            Rpc::Heartbeat { vote: theirs, has_quorum } => {
                let metrics = self.raft.metrics().borrow().clone();
                metrics.running_state.ok()?;
                if has_quorum && theirs >= metrics.vote {
                    lock(&self.timers).elections = 0;
                    self.hear_leader();
                }
                // The leader must not count on a voter that stores nothing.
                if self.is_stalled() {
                    return None;
                }
                Answer::Heartbeat { vote: metrics.vote, applied: metrics.last_applied }
            }
            // Do not vote during a leadership transfer: that would elect the first successor, whom
            // the next one deposes at once.
            Rpc::PreVote(_) | Rpc::Vote(_) if self.has_resigned() => return None,
            Rpc::PreVote(_) if self.is_stalled() => return None,
            Rpc::Campaign(of_leader) => {
                self.campaign_as_successor(of_leader).await.map(|()| Answer::Yes)?
            }
            Rpc::PreVote(last) => {
                let has_no_leader = self.election_timeout().await <= self.silence_of_leader();
                (has_no_leader && last >= self.log.state().last_log_id()).then_some(Answer::Yes)?
            }
            Rpc::Vote(request) => {
                let answer = self.raft.vote(request).await.or_debug("this voter cannot vote")?;
                if answer.vote_granted {
                    self.hear_leader();
                    self.await_election(self.election_timeout().await);
                }
                Answer::Vote(answer)
            }
            Rpc::Append(request) => {
                let answer = self.raft.append_entries(request).await;
                let answer = answer.or_debug("this voter cannot take entries")?;
                if answer.is_success() {
                    self.comparison.end();
                }
                Answer::Append(answer)
            }
            Rpc::Snapshot(request) if request.offset > MAX_SNAPSHOT => return None,
            Rpc::Snapshot(request) => match self.raft.install_snapshot(request).await {
                Ok(answer) => Answer::Snapshot(Ok(answer)),
                Err(RaftError::APIError(error)) => Answer::Snapshot(Err(error)),
                Err(RaftError::Fatal(_)) => return None,
            },
            Rpc::FoundGroup(claims) => {
                self.found(Command::Import(claims)).await.map(|()| Answer::Yes)?
            }
            Rpc::FoundWith(tasks) => {
                self.found(Command::Tasks(tasks)).await.map(|()| Answer::Yes)?
            }
        })
    }

    /// Answers a member, if this voter leads.
    pub(super) async fn on_query(&self, query: Query) -> Answer {
        if let Query::Claim(name, holder, action) = query {
            return self.propose(Command::Claim(name, holder, action)).await;
        }
        if let Query::ReadQueue(name, task_query) = &query {
            return self.on_task_query(name, task_query).await.unwrap_or(Answer::No);
        }
        if !self.is_current() {
            return Answer::No;
        }
        let state = self.log.state();
        let table = &state.table;
        match query {
            Query::List(prefix, after) if table.decides(&prefix.region) => {
                let elapsed = state.last_batch.map_or(Duration::ZERO, |at| at.elapsed());
                Answer::Leases(table.list(&prefix, after.as_ref(), elapsed))
            }
            Query::Changes(prefix, position) if table.decides(&prefix.region) => {
                let group = self.log.owner.group.clone();
                let from = position.filter(|(of, _)| *of == group);
                let (page, next) = from.and_then(|(_, from)| table.changes(&prefix, from)).unzip();
                Answer::Changes(page, (group, next.unwrap_or_else(|| table.changed())))
            }
            Query::Quota(name, node) if table.decides(&name.region) => {
                let (used, limit) = table.quota_of(&node);
                Answer::Quota(used as u32, limit as u32)
            }
            Query::GroupQuotas(name, node) if table.decides(&name.region) => {
                let (used, limit) = table.quota_of(&node);
                let mut quotas = table.tasks.quotas(Some(node).filter(|it| *it != self.context.me));
                quotas.claims = (used as u32, limit as u32);
                Answer::GroupQuotas(Box::new(quotas))
            }
            Query::WorkerDisconnected(name, holder, worker) => {
                lock(&self.workers).on_disconnect(&table.tasks, (&name, &holder), worker);
                Answer::Yes
            }
            Query::Silent => {
                let silent = self.seats().into_iter().filter(|(id, _)| !self.answers(*id));
                Answer::Silent(silent.map(|(_, node)| node).collect())
            }
            _ => Answer::No,
        }
    }
}
