//! How a leader commits commands: those that arrive during one commit share the next.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use openraft::Vote;
use postcard::experimental::serialized_size;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};

use super::Voter;
use crate::dropped::Dropped;
use crate::leaders::raft::log::BYTES_PER_APPEND;
use crate::leaders::refusal::CommitError;
use crate::protocol::{Action, Batch, Command, Outcome, VoterId};

/// A leader has a backlog if this many full commits wait. Each takes a round trip to a majority.
const BACKLOG_COMMITS: usize = 4;

/// A command that waits for the log.
pub(crate) struct Proposal {
    command: Command,
    bytes: usize,
    /// What it adds to the backlog: nothing if it will probably not enter the log.
    backlog_bytes: usize,
    reply: Reply,
}

type Reply = oneshot::Sender<Result<Outcome, CommitError>>;

/// The proposals that share a commit.
#[derive(Default)]
struct Commit {
    commands: Vec<Command>,
    /// One for each command.
    replies: Vec<Reply>,
    /// For the releases that free nothing, and stay out of the log. After a leader's crash, most
    /// failed takes have never arrived, and their releases would fill the successor's commits.
    needless_releases: Vec<Reply>,
    /// How many batches the table had when it showed those releases to be needless.
    after: u64,
}

impl Voter {
    /// Appends a command to the log, and returns its outcome.
    pub(crate) async fn propose(&self, command: Command) -> Result<Outcome, CommitError> {
        self.propose_all(vec![command]).await.pop().unwrap_or(Err(CommitError::Stopped))
    }

    /// Appends a command of the leader's own work, which is repeated if it is still needed.
    pub(crate) async fn propose_best_effort(&self, command: Command) {
        self.propose(command).await.or_debug("a command of the leader was not committed");
    }

    /// Appends commands in their order, and returns a result for each.
    pub(crate) async fn propose_all(&self, all: Vec<Command>) -> Vec<Result<Outcome, CommitError>> {
        if !self.has_quorum() {
            return vec![Err(CommitError::NoQuorum); all.len()];
        }
        let enqueue = |command| {
            let (reply, outcome) = oneshot::channel();
            let place = self.proposals.try_reserve().map_err(|error| match error {
                TrySendError::Full(()) => CommitError::QueueFull,
                TrySendError::Closed(()) => CommitError::Stopped,
            })?;
            let bytes = serialized_size(&command).unwrap_or(BYTES_PER_APPEND);
            let is_needless =
                is_release(&command) && self.log.state().table.is_needless_release(&command);
            let backlog_bytes = if is_needless { 0 } else { bytes };
            self.proposed_bytes.fetch_add(backlog_bytes, Relaxed);
            place.send(Proposal { command, bytes, backlog_bytes, reply });
            Ok(outcome)
        };
        let enqueued: Vec<_> = all.into_iter().map(enqueue).collect();
        let unanswered =
            |it: &Result<_, _>| Err(it.as_ref().err().copied().unwrap_or(CommitError::Overdue));
        let mut results: Vec<_> = enqueued.iter().map(unanswered).collect();
        let mut overdue = pin!(self.until_commit_is_overdue());
        for (result, enqueued) in results.iter_mut().zip(enqueued) {
            let Ok(outcome) = enqueued else { continue };
            tokio::select! {
                biased;
                outcome = outcome => *result = outcome.unwrap_or(Err(CommitError::Stopped)),
                () = &mut overdue => break,
            }
        }
        results
    }

    /// Whether a new command would wait for several commits.
    pub(crate) fn has_backlog(&self) -> bool {
        self.proposed_bytes.load(Relaxed) >= BACKLOG_COMMITS * BYTES_PER_APPEND
    }

    /// Writes one batch at a time, with all commands that arrived during the last one.
    pub(crate) async fn write_batches(self: Arc<Self>, mut proposed: mpsc::Receiver<Proposal>) {
        let mut next = None;
        loop {
            if next.is_none() {
                let Some(first) = proposed.recv().await else { return };
                next = Some(first);
            }
            // Other requests of the same packets have not run yet, and can share this commit.
            yield_now().await;
            let commit = self.fill_commit(&mut next, &mut proposed);

            // Even an empty batch is written, which shows that this voter still leads.
            let written = self.write(commit.commands).await;
            // An entry that was committed late may have granted what those releases free.
            let was_next = self.log.state().table.batches == commit.after + 1;
            for reply in commit.needless_releases {
                let result = match &written {
                    Ok(_) if was_next => Ok(Outcome::Applied),
                    Ok(_) => Err(CommitError::Rejected),
                    Err(error) => Err(*error),
                };
                // The caller may have stopped waiting.
                let _ = reply.send(result);
            }

            let (mut outcomes, error) = match written {
                Ok(outcomes) => (outcomes.into_iter(), CommitError::Rejected),
                Err(error) => (Vec::new().into_iter(), error),
            };
            for reply in commit.replies {
                let _ = reply.send(outcomes.next().ok_or(error));
            }
        }
    }

    /// Takes `next` and the proposals behind it, and leaves the first that does not fit in `next`.
    fn fill_commit(
        &self,
        next: &mut Option<Proposal>,
        proposed: &mut mpsc::Receiver<Proposal>,
    ) -> Commit {
        // Before its first commit, a leader's table may lack entries of earlier terms.
        let committed = self.timers.lock().committed;
        let is_table_complete = committed.is_some() && committed == self.leads();
        let state = self.log.state();

        let mut commit = Commit { after: state.table.batches, ..Commit::default() };
        let mut taking_holders = BTreeSet::new();
        let mut bytes = 0;
        while let Some(proposal) = next.take().or_else(|| proposed.try_recv().ok()) {
            let mut is_needless = false;
            if let Command::Claim { holder, action, .. } = &proposal.command {
                if matches!(action, Action::Take(_)) {
                    taking_holders.insert(holder.nonce);
                }
                is_needless = is_table_complete
                    && state.table.is_needless_release(&proposal.command)
                    && !taking_holders.contains(&holder.nonce);
            } else if let Command::TaskRequest(request) = &proposal.command {
                // It may take the claims of paths.
                taking_holders.insert(request.holder.nonce);
            }

            // An entry has to fit into a message.
            if !is_needless && bytes > 0 && bytes + proposal.bytes > BYTES_PER_APPEND {
                *next = Some(proposal);
                break;
            }
            self.proposed_bytes.fetch_sub(proposal.backlog_bytes, Relaxed);

            if is_needless {
                commit.needless_releases.push(proposal.reply);
            } else if !proposal.reply.is_closed() {
                bytes += proposal.bytes;
                commit.commands.push(proposal.command);
                commit.replies.push(proposal.reply);
            }
        }
        commit
    }

    async fn write(&self, mut commands: Vec<Command>) -> Result<Vec<Outcome>, CommitError> {
        let vote = self.leads().ok_or(CommitError::NoQuorum)?;
        if !self.has_quorum() {
            return Err(CommitError::NoQuorum);
        }

        // The table shows its version only once the entries of earlier terms are applied.
        self.until_applied(vote).await?;
        let mut prefix = self.version_commands(vote).await;
        let begins = matches!(prefix.first(), Some(Command::Begin { .. }));

        self.hear_leader();
        let (after, last_batch) = {
            let state = self.log.state();
            (state.table.batches, state.last_batch)
        };
        let now = Instant::now();
        let elapsed = now - last_batch.unwrap_or(now);

        let unix_ms = self.leader_time_ms();
        prefix.extend(self.log.state().table.leader_time_command(unix_ms, elapsed));
        let prefix_len = prefix.len();
        commands.splice(..0, prefix);

        let written = self.raft.client_write(Batch { after, elapsed, commands: commands.into() });
        let written = timeout(self.context.settings.longest_wait(), written).await;
        let what = "a batch of claims was not committed";
        let written = written.or_debug(what).ok_or(CommitError::Overdue)?;
        let written = written.or_debug(what).ok_or(CommitError::Rejected)?;
        {
            let mut timers = self.timers.lock();
            timers.committed = Some(vote);
            if begins {
                timers.begun = Some(vote);
            }
        }
        let mut state = self.log.state();
        if state.table.batches == after + 1 && now.elapsed() < self.outage() {
            // Otherwise the clock of the table would stand still during each commit.
            state.last_batch = Some(now);
        }
        Ok(written.data.into_iter().skip(prefix_len).collect())
    }

    async fn until_applied(&self, vote: Vote<VoterId>) -> Result<(), CommitError> {
        if self.timers.lock().committed == Some(vote) || self.seats().len() > 1 {
            return Ok(());
        }
        let wait = self.raft.wait(Some(self.context.settings.longest_wait()));
        let applied =
            wait.metrics(|now| now.last_applied.map(|it| it.index) >= now.last_log_index, "");
        applied.await.map(drop).map_err(|_| CommitError::Overdue)
    }

    /// Makes this voter the only one of a new group, and commits a chunk of its initial table.
    pub(crate) async fn found(&self, part: Command) -> Result<(), CommitError> {
        // This fails from the second part on.
        let _ = self.raft.initialize(BTreeMap::from([(self.log.owner.id, self.context.me)])).await;
        let wait = self.raft.wait(Some(5 * self.context.settings.failover));
        let leading = wait.metrics(|metrics| metrics.state.is_leader(), "");
        leading.await.map_err(|_| CommitError::NoQuorum)?;
        // An import is too long to share a batch.
        self.write(vec![part]).await?;

        // Otherwise the group would be announced with the limits of an old version.
        if self.pending_upgrade().await.is_some() {
            self.propose_best_effort(Command::Tick).await;
        }
        Ok(())
    }

    /// A slow commit is awaited while this voter can commit. Then its client is told at once.
    async fn until_commit_is_overdue(&self) {
        let began = Instant::now();
        let settings = self.context.settings;
        loop {
            sleep(settings.failover / 8).await;
            if !self.has_quorum() || began.elapsed() >= settings.longest_wait() {
                return;
            }
        }
    }
}

const fn is_release(command: &Command) -> bool {
    matches!(command, Command::Claim { action: Action::Release, .. })
}
