//! Answers the messages of Raft. Raft believes every message, so a voter checks their senders
//! first: a member that is no voter could otherwise replace a log (ADR 0098).

use std::sync::atomic::Ordering::Relaxed;

use knhk_mesh_base::future::boxed;
use openraft::Vote;
use openraft::error::RaftError;

use super::Voter;
use crate::dropped::Dropped;
use crate::protocol::copies::LogReport;
use crate::protocol::{Answer, Command, NodeKey, RequestError, Rpc, VoterId, typed};
use crate::refusal::RefusalCause;
use crate::timeouts::own_lag;

/// After so many failover times without a leader, a voter hears candidates that it does not know.
const OUTAGE_FAILOVERS: u32 = 10;

/// Whether a new group may get `command` beside its claims and tasks.
const fn carries_settings(command: &Command) -> bool {
    use Command::{Begin, Contents, ForgottenFailures, Settings, Throttles};
    matches!(
        command,
        Begin { .. } | Throttles(_) | Settings(_) | ForgottenFailures(_) | Contents(_)
    ) || matches!(command, Command::Version8 { is_on: true } | Command::ImportPositions(_))
}

impl Voter {
    /// Answers a message of the node `from`.
    pub(crate) async fn on_rpc(&self, from: NodeKey, rpc: Rpc) -> Result<Answer, RefusalCause> {
        self.check_sender(from, &rpc)?;

        // openraft would take the leader's entries for those that are applied already, and the two
        // tables would differ for good. It would delete those that are not applied yet.
        if self.has_diverged_from(&rpc) || self.would_lose_commits(from, &rpc).await? {
            self.give_up_log();
            return Err(RefusalCause::WouldOverwrite);
        }
        self.answer_rpc(rpc).await
    }

    fn has_diverged_from(&self, rpc: &Rpc) -> bool {
        match rpc {
            Rpc::Append(request) => {
                let entries = request.entries.iter().map(|entry| entry.log_id);
                self.log.state().has_diverged_from(request.vote, entries.chain(request.prev_log_id))
            }
            Rpc::Snapshot(request) => {
                let last = request.meta.last_log_id;
                self.log.state().has_diverged_from(request.vote, last.into_iter())
            }
            _ => false,
        }
    }

    /// Whether the sender of `rpc` lacks commits of this log. The ids of entries cannot always show
    /// that, so this asks the leader.
    async fn would_lose_commits(&self, from: NodeKey, rpc: &Rpc) -> Result<bool, RefusalCause> {
        match rpc {
            Rpc::Append(request) => self.compare_if_needed(from, request.vote).await,
            // The last entry of a snapshot may be beyond the end of this log.
            Rpc::Snapshot(request) if request.offset == 0 => {
                let last = self.log.state().last_log_id();
                let is_new_leader = last.is_some_and(|it| it.leader_id < request.vote.leader_id);
                if !is_new_leader {
                    return self.compare_if_needed(from, request.vote).await;
                }

                // The leader may have no majority without this voter. It retries after a refusal.
                let compared = boxed(self.compare_commits(from, false)).await;
                let compared = compared.or_debug("a snapshot waits for a comparison");
                compared.ok_or(RefusalCause::NotCompared)
            }
            _ => Ok(false),
        }
    }

    /// Whether the leader with this `vote` lacks commits of this log. It is asked once, and again
    /// after each silence: a leader whose disk has gone back in time can win a term for the second
    /// time, and then gives the ids of committed entries to new ones.
    async fn compare_if_needed(
        &self,
        leader: NodeKey,
        vote: Vote<VoterId>,
    ) -> Result<bool, RefusalCause> {
        if !self.needs_comparison(vote) {
            return Ok(false);
        }

        // The leader would not answer, and may need this voter for the change that replaces it.
        if !self.context.may_lead().await.map_err(|_| RefusalCause::Stopped)? {
            return Ok(false);
        }

        let report = boxed(self.ask_about_commits(leader)).await;
        match report.or_debug("entries wait for a comparison").ok_or(RefusalCause::NotCompared)? {
            Some(log) if !log.contains_other => {
                // A deposed leader lacks the commits of its successors, also without a rollback.
                let is_current = log.leads && log.term >= self.log.state().term();
                if is_current { Ok(true) } else { Err(RefusalCause::NotCompared) }
            }
            _ => {
                self.timers.lock().compared = Some(vote);
                Ok(false)
            }
        }
    }

    fn needs_comparison(&self, vote: Vote<VoterId>) -> bool {
        let (compared, silence) = {
            let timers = self.timers.lock();
            (timers.compared, timers.leader_heard.elapsed())
        };
        if compared == Some(vote) && !self.could_restart_within(silence) {
            return false;
        }

        // Raft refuses a deposed leader.
        let is_current = vote >= self.raft.metrics().borrow().vote;
        if !is_current {
            return false;
        }

        let voters = self.members().voter_ids().count();
        if self.is_voter() {
            return voters > 1;
        }

        // A single voter compares the logs of its learners, but its successor does not know that
        // one is left. That leader has another term.
        let last = self.log.state().last_log_id();
        voters == 1 && last.is_some_and(|last| last.leader_id != vote.leader_id)
    }

    /// Whether this log has committed entries that `leader` lacks. Raft rules that out, unless the
    /// disk of a voter has gone back in time.
    pub(crate) async fn has_other_history(&self, leader: NodeKey) -> Result<bool, RequestError> {
        self.compare_commits(leader, true).await
    }

    async fn compare_commits(
        &self,
        leader: NodeKey,
        needs_majority: bool,
    ) -> Result<bool, RequestError> {
        match self.ask_about_commits(leader).await? {
            Some(log) if needs_majority && !log.leads => Err(RequestError::Refused),
            report => Ok(report.is_some_and(|log| !log.contains_other)),
        }
    }

    /// Asks `leader` whether its log has the commits of this one. `None` if the table has no
    /// events yet, by which it could be compared.
    async fn ask_about_commits(&self, leader: NodeKey) -> Result<Option<LogReport>, RequestError> {
        let own = self.log.state().committed_end();
        if own.head == 0 {
            return Ok(None);
        }

        let request = typed::compare_log(self.log.owner.group.clone(), own);
        let limit = 2 * self.context.settings.failover;
        let answer = self.context.handle.ask(leader, request, limit).await?;
        answer.log.ok_or(RequestError::Refused).map(Some)
    }

    /// Has `group/repair.rs` stop this voter, and set its log aside for a merge.
    pub(crate) fn give_up_log(&self) {
        self.comparison.is_outdated.store(true, Relaxed);
        self.context.voter_failed.notify_one();
    }

    /// Whether `node` is a voter or the leader according to this log.
    pub(crate) fn knows(&self, node: NodeKey) -> bool {
        let leader = self.raft.metrics().borrow().current_leader;
        let members = self.members();
        members
            .voter_ids()
            .chain(leader)
            .any(|id| members.membership().get_node(&id) == Some(&node))
    }

    /// Whether `rpc` could replace entries that this voter has committed alone. Its sender then has
    /// another history, and `rollback.rs` decides between the two.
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

    fn check_sender(&self, from: NodeKey, rpc: &Rpc) -> Result<(), RefusalCause> {
        let context = &self.context;
        let group = &self.log.owner.group;
        if matches!(rpc, Rpc::FoundGroup(_) | Rpc::FoundWith(_) | Rpc::FoundWithSettings(_)) {
            let is_mesh_voter = context.announced("").is_some_and(|mesh| mesh.names(from));
            let may_found = is_mesh_voter && !group.region.is_empty();
            return if may_found { Ok(()) } else { Err(RefusalCause::MayNotFound) };
        }
        if self.would_overwrite(rpc) {
            return Err(match self.comparison.is_asking() {
                true => RefusalCause::Comparing,
                false => RefusalCause::WouldOverwrite,
            });
        }
        let mut recruiter = self.recruiter.lock();
        if self.knows(from) {
            recruiter.take_if(|recruiter| *recruiter == from);
            return Ok(());
        }
        if *recruiter == Some(from)
            || context.announcements.is_announced_in(group, from) == Some(true)
        {
            return Ok(());
        }
        // A leader may crash before it announces a change of the voters that this log lacks. The
        // new voter then needs this vote.
        let may_be_new_voter = matches!(rpc, Rpc::PreVote { .. })
            && self.is_voter()
            && self.silence_of_leader() >= OUTAGE_FAILOVERS * context.settings.failover;
        if !may_be_new_voter {
            return Err(RefusalCause::UnknownSender);
        }
        *recruiter = Some(from);
        Ok(())
    }

    async fn on_is_behind(&self) -> Result<Answer, RefusalCause> {
        let lag = own_lag(&self.context.handle).await;
        Ok(if lag.is_zero() { Answer::No } else { Answer::Yes })
    }

    /// Answers `rpc`, whose sender has been checked.
    pub async fn answer_rpc(&self, rpc: Rpc) -> Result<Answer, RefusalCause> {
        match rpc {
            Rpc::Heartbeat { vote, has_quorum } => self.on_heartbeat(vote, has_quorum),
            // Any other vote during a leadership transfer would elect the first successor, whom the
            // next one deposes at once.
            Rpc::Vote(request) if self.has_resigned() && !self.has_chosen(request.vote) => {
                Err(RefusalCause::Resigned)
            }
            Rpc::PreVote { .. } if self.has_resigned() => Err(RefusalCause::Resigned),
            Rpc::PreVote { .. } if self.is_stalled() => Err(RefusalCause::Stalled),
            Rpc::Campaign(of_leader) => {
                self.campaign_as_successor(of_leader).await?;
                Ok(Answer::Yes)
            }
            Rpc::TakeOver(of_leader) => {
                self.campaign_as_successor(of_leader).await?;
                self.raft.trigger().elect().await.map_err(|_| RefusalCause::VoterStopped)?;
                Ok(Answer::Yes)
            }
            Rpc::ReachesMajority { within } => self.on_reaches_majority(within).await,
            Rpc::IsBehind => self.on_is_behind().await,
            Rpc::PreVote { last } => {
                if !self.misses_leader(self.election_timeout().await).await {
                    Err(RefusalCause::HearsLeader)
                } else if last < self.log.state().last_log_id() {
                    Err(RefusalCause::CandidateBehind)
                } else {
                    Ok(Answer::Yes)
                }
            }
            Rpc::Vote(request) => {
                let term = request.vote.leader_id.term;
                let answer = self.raft.vote(request).await.or_debug("this voter cannot vote");
                let answer = answer.ok_or(RefusalCause::VoterStopped)?;
                if answer.vote_granted {
                    self.log.observe_vote(answer.vote);
                    self.hear_leader();
                    self.await_election(self.election_timeout().await);
                } else if term > answer.vote.leader_id.term {
                    // The leader steps down when it hears of that term, so nobody need wait for it.
                    self.timers.lock().deposed = Some(answer.vote);
                }
                Ok(Answer::Vote(answer))
            }
            Rpc::Append(request) => {
                let last = request.entries.last().map(|entry| entry.log_id);
                let answer = self.raft.append_entries(request).await;
                let answer = answer.or_debug("this voter cannot take entries");
                let answer = answer.ok_or(RefusalCause::VoterStopped)?;
                if answer.is_success() {
                    self.log.observe_acknowledgement(last);
                    self.comparison.end();
                }
                Ok(Answer::Append(answer))
            }
            Rpc::Snapshot(request) if !self.log.admits_chunk(request.offset) => {
                Err(RefusalCause::SnapshotTooLarge)
            }
            Rpc::Snapshot(request) => match self.raft.install_snapshot(request).await {
                Ok(answer) => Ok(Answer::Snapshot(Ok(answer))),
                Err(RaftError::APIError(error)) => Ok(Answer::Snapshot(Err(error))),
                Err(RaftError::Fatal(_)) => Err(RefusalCause::VoterStopped),
            },
            Rpc::FoundGroup(claims) => self.import(Command::Import(claims)).await,
            Rpc::FoundWith(tasks) => self.import(Command::Tasks(tasks)).await,
            Rpc::FoundWithSettings(command) if carries_settings(&command) => {
                self.import(command).await
            }
            Rpc::FoundWithSettings(_) => Err(RefusalCause::MayNotFound),
        }
    }

    async fn import(&self, part: Command) -> Result<Answer, RefusalCause> {
        // A repeated `Begin` would give new events the ids of earlier ones.
        if matches!(part, Command::Begin { .. }) && self.log.state().table.version() >= 4 {
            return Ok(Answer::Yes);
        }
        self.found(part).await?;
        Ok(Answer::Yes)
    }

    fn on_heartbeat(
        &self,
        theirs: Vote<VoterId>,
        has_quorum: bool,
    ) -> Result<Answer, RefusalCause> {
        let metrics = self.raft.metrics().borrow().clone();
        if metrics.running_state.is_err() {
            return Err(RefusalCause::VoterStopped);
        }
        if has_quorum && theirs >= metrics.vote {
            self.timers.lock().elections = 0;
            self.hear_leader();
            self.context.note_majority(self.log.owner.group.scope());
        }
        // The leader must not count on a voter that stores nothing.
        if self.is_stalled() {
            return Err(RefusalCause::Stalled);
        }
        Ok(Answer::Heartbeat { vote: metrics.vote, applied: metrics.last_applied })
    }
}
