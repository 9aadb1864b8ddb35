//! How a leader commits commands: those that arrive during one commit share the next. Those with
//! attached contents wait in a queue of their own, and get the room that the others leave.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use knhk_mesh_core::OLDEST_PROTOCOL_VERSION;
use knhk_mesh_table::Table;
use openraft::Vote;
use postcard::serialized_size;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};

use super::Voter;
use crate::dropped::Dropped;
use crate::protocol::merge::{Merge, MergeTerms};
use crate::protocol::tasks::{TaskOp, TaskOutcome, TaskRequest};
use crate::protocol::{Action, Batch, Command, Holder, Name, Outcome, VoterId};
use crate::raft::log::BYTES_PER_APPEND;
use crate::refusal::CommitError;

/// A leader has a backlog if this many full commits wait. Each takes a round trip to a majority.
const BACKLOG_COMMITS: usize = 4;
/// The most bytes of bulk proposals that wait. Attachments are declined from half of that on, so
/// only merges can reach it.
const MAX_BULK_BYTES: usize = 32 << 20;

/// A command that waits for the log.
pub(crate) struct Proposal {
    command: Command,
    bytes: usize,
    /// What it adds to the backlog: nothing if it will probably not enter the log.
    backlog_bytes: usize,
    /// Whether it has attachments, or has to stay in order with a command that has.
    is_bulk: bool,
    proposed_at: Instant,
    reply: Reply,
}

/// The proposals that have left the channel, and are in no commit yet.
#[derive(Default)]
struct Waiting {
    /// The first ordinary one that did not fit into the last commit.
    next: Option<Proposal>,
    bulk: VecDeque<Proposal>,
    /// Whether ordinary proposals have left no room for `bulk` in the last commit.
    is_bulk_starved: bool,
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
    /// The encoded length of the commands, and the part of it that is bulk.
    bytes: usize,
    bulk_bytes: usize,
}

impl Commit {
    /// An entry has to fit into a message.
    const fn has_room_for(&self, proposal: &Proposal) -> bool {
        self.bytes == 0 || self.bytes + proposal.bytes <= BYTES_PER_APPEND
    }

    /// Adds `proposal`, unless its caller has stopped waiting.
    fn push(&mut self, proposal: Proposal) {
        if proposal.reply.is_closed() {
            return;
        }

        self.bytes += proposal.bytes;
        if proposal.is_bulk {
            self.bulk_bytes += proposal.bytes;
        }
        self.commands.push(proposal.command);
        self.replies.push(proposal.reply);
    }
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
    pub async fn propose_all(&self, all: Vec<Command>) -> Vec<Result<Outcome, CommitError>> {
        if !self.has_quorum() {
            return vec![Err(CommitError::NoQuorum); all.len()];
        }
        let waiting_bytes = self.waiting_attachments();
        let is_bulk =
            all.iter().any(has_attachments) || (waiting_bytes > 0 && all.iter().any(ends_attempts));
        if is_bulk && waiting_bytes >= MAX_BULK_BYTES {
            return vec![Err(CommitError::QueueFull); all.len()];
        }

        let proposed_at = Instant::now();
        let enqueue = |command| {
            let (reply, outcome) = oneshot::channel();
            let place = self.proposals.try_reserve().map_err(|error| match error {
                TrySendError::Full(()) => CommitError::QueueFull,
                TrySendError::Closed(()) => CommitError::Stopped,
            })?;
            let bytes = serialized_size(&command).unwrap_or(BYTES_PER_APPEND);
            let is_needless =
                is_release(&command) && self.log.state().table.is_needless_release(&command);
            let backlog_bytes = if is_needless || is_bulk { 0 } else { bytes };
            if is_bulk {
                self.attachments.lock().waiting_bytes += bytes;
            }
            self.proposed_bytes.fetch_add(backlog_bytes, Relaxed);
            place.send(Proposal { command, bytes, backlog_bytes, is_bulk, proposed_at, reply });
            Ok(outcome)
        };
        let enqueued: Vec<_> = all.into_iter().map(enqueue).collect();
        let unanswered =
            |it: &Result<_, _>| Err(it.as_ref().err().copied().unwrap_or(CommitError::Overdue));
        let mut results: Vec<_> = enqueued.iter().map(unanswered).collect();
        let mut overdue = pin!(self.until_majority_is_overdue());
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

    /// The command with which a single voter raises its fences by the clock after a start. It is a
    /// merge without items, which every protocol version applies in the same way.
    fn fence_skip_command(&self) -> Option<Command> {
        if !self.comparison.must_skip_fences.load(Relaxed) {
            return None;
        }

        let epoch = self.log.state().table.epoch();
        let last_fence = Table::fence_at(epoch, self.context.clock.now().0);
        let terms = MergeTerms { last_fence, ..MergeTerms::default() };
        Some(Command::TaskRequest(TaskRequest {
            name: Name { region: self.log.owner.group.region.clone(), text: String::new() },
            holder: Holder { node: self.context.me, agent: String::new(), nonce: 0 },
            op: TaskOp::MergeCopy(Merge { items: Vec::new(), terms }.into()),
        }))
    }

    /// Whether a new command would wait for several commits.
    pub(crate) fn has_backlog(&self) -> bool {
        self.proposed_bytes.load(Relaxed) >= BACKLOG_COMMITS * BYTES_PER_APPEND
    }

    /// The bytes of the proposals with attachments that wait for a commit.
    pub(crate) fn waiting_attachments(&self) -> usize {
        self.attachments.lock().waiting_bytes
    }

    /// Whether further attachments should become files, because too many wait.
    pub(crate) fn has_attachment_backlog(&self) -> bool {
        self.waiting_attachments() >= MAX_BULK_BYTES / 2
    }

    /// Writes one batch at a time, with all commands that arrived during the last one.
    pub(crate) async fn write_batches(self: Arc<Self>, mut proposed: mpsc::Receiver<Proposal>) {
        let mut waiting = Waiting::default();
        loop {
            if waiting.next.is_none() && waiting.bulk.is_empty() {
                let Some(first) = proposed.recv().await else { return };
                waiting.next = Some(first);
            }
            // Other requests of the same packets have not run yet, and can share this commit.
            yield_now().await;
            let commit = self.fill_commit(&mut waiting, &mut proposed);

            // The positions of very many callers need batches of their own.
            while self.has_position_backlog() && self.write(Vec::new()).await.is_ok() {}

            // Even an empty batch is written, which shows that this voter still leads.
            let began = Instant::now();
            let written = self.write(commit.commands).await;
            if written.is_ok() {
                self.attachments.lock().note_commit(commit.bulk_bytes, began.elapsed());
            }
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

    /// Takes the ordinary proposals that fit into a commit, and then those with attachments.
    fn fill_commit(
        &self,
        waiting: &mut Waiting,
        proposed: &mut mpsc::Receiver<Proposal>,
    ) -> Commit {
        self.decline_late_attachments(&mut waiting.bulk);

        let mut commit = Commit::default();
        if waiting.is_bulk_starved {
            self.add_bulk(&mut commit, &mut waiting.bulk);
        }
        self.add_ordinary(&mut commit, waiting, proposed);
        self.add_bulk(&mut commit, &mut waiting.bulk);

        waiting.is_bulk_starved = commit.bulk_bytes == 0 && !waiting.bulk.is_empty();
        commit
    }

    /// Tells the senders of attachments that have waited for a failover time to store files. Their
    /// requests would time out otherwise.
    fn decline_late_attachments(&self, bulk: &mut VecDeque<Proposal>) {
        let limit = self.context.settings.failover;
        let late = bulk.partition_point(|proposal| proposal.proposed_at.elapsed() > limit);

        for proposal in Vec::from_iter(bulk.drain(..late)).into_iter().rev() {
            if matches!(&proposal.command, Command::TaskRequest(it) if it.op.may_be_declined()) {
                self.attachments.lock().waiting_bytes -= proposal.bytes;
                // The caller may have stopped waiting.
                let _ = proposal.reply.send(Ok(Outcome::Task(TaskOutcome::NotAttached)));
            } else {
                bulk.push_front(proposal);
            }
        }
    }

    fn add_bulk(&self, commit: &mut Commit, bulk: &mut VecDeque<Proposal>) {
        let mut window = self.attachments.lock();
        while let Some(proposal) = bulk.pop_front() {
            let is_in_window = commit.bulk_bytes == 0
                || commit.bulk_bytes + proposal.bytes <= window.bytes_per_commit;
            if !is_in_window || !commit.has_room_for(&proposal) {
                bulk.push_front(proposal);
                break;
            }

            window.waiting_bytes -= proposal.bytes;
            commit.push(proposal);
        }
    }

    /// Leaves the first proposal that does not fit in `waiting`, like all that are bulk.
    fn add_ordinary(
        &self,
        commit: &mut Commit,
        waiting: &mut Waiting,
        proposed: &mut mpsc::Receiver<Proposal>,
    ) {
        // Before its first commit, a leader's table may lack entries of earlier terms.
        let committed = self.timers.lock().committed;
        let is_table_complete = committed.is_some() && committed == self.leads();
        let state = self.log.state();

        commit.after = state.table.batches;
        let mut taking_holders = BTreeSet::new();
        while let Some(proposal) = waiting.next.take().or_else(|| proposed.try_recv().ok()) {
            if proposal.is_bulk {
                waiting.bulk.push_back(proposal);
                continue;
            }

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

            if !is_needless && !commit.has_room_for(&proposal) {
                waiting.next = Some(proposal);
                break;
            }
            self.proposed_bytes.fetch_sub(proposal.backlog_bytes, Relaxed);

            if is_needless {
                commit.needless_releases.push(proposal.reply);
            } else {
                commit.push(proposal);
            }
        }
    }

    async fn write(&self, mut commands: Vec<Command>) -> Result<Vec<Outcome>, CommitError> {
        let vote = self.leads().ok_or(CommitError::NoQuorum)?;
        if !self.has_quorum() {
            return Err(CommitError::NoQuorum);
        }

        self.until_applied(vote).await?;
        let mut prefix = self.version_commands(vote).await;
        let begins = matches!(prefix.first(), Some(Command::Begin { .. }));
        let positions = self.position_command(&prefix);
        let has_positions = positions.is_some();
        prefix.extend(positions);

        self.hear_leader();
        let (after, last_batch, is_open) = {
            let state = self.log.state();
            (state.table.batches, state.last_batch, state.table.is_open)
        };
        let now = Instant::now();
        // The clock of a table stands still during its import. What keeps a finished task, such as
        // its dependents or version 8, may arrive only in a later batch.
        let elapsed = if is_open { now - last_batch.unwrap_or(now) } else { Duration::ZERO };

        let unix_ms = self.leader_time_ms();
        prefix.extend(self.log.state().table.leader_time_command(unix_ms, elapsed));
        prefix.extend(self.fence_skip_command());
        let prefix_len = prefix.len();
        commands.splice(..0, prefix);

        let sent = self.confirmations.stamp(vote);
        let written = self.raft.client_write(Batch { after, elapsed, commands: commands.into() });
        let written = tokio::select! {
            biased;
            written = timeout(self.context.settings.longest_wait(), written) => written,
            () = self.until_leading_after(vote) => return Err(CommitError::Overdue),
        };
        let what = "a batch of claims was not committed";
        let written = written.or_debug(what).ok_or(CommitError::Overdue)?;
        let written = written.or_debug(what).ok_or(CommitError::Rejected)?;
        self.confirmations.note_commit(sent);
        if self.log.state().table.batches == after + 1 {
            self.comparison.must_skip_fences.store(false, Relaxed);
        }
        {
            let mut timers = self.timers.lock();
            timers.committed = Some(vote);
            if begins {
                timers.begun = Some(vote);
            }
        }
        if has_positions {
            self.positions.committed.notify_one();
        }
        let mut state = self.log.state();
        if state.table.batches == after + 1 && now.elapsed() < self.outage() {
            // Otherwise the clock of the table would stand still during each commit.
            state.last_batch = Some(now);
        }
        Ok(written.data.into_iter().skip(prefix_len).collect())
    }

    /// Waits until this voter leads in a later term than that of `vote`. openraft never answers a
    /// write whose entry a snapshot has replaced, which would hold up all commits of that term.
    async fn until_leading_after(&self, vote: Vote<VoterId>) {
        let mut changes = self.raft.server_metrics();
        let leads = changes.wait_for(|now| now.state.is_leader() && now.vote > vote).await.is_ok();
        if !leads {
            // openraft has stopped, so the write fails by itself.
            std::future::pending::<()>().await;
        }
    }

    /// Waits until the entries of earlier terms are applied, if the first batch of the term `vote`
    /// depends on them. Only then does the table show whether it is open, and has to be raised.
    async fn until_applied(&self, vote: Vote<VoterId>) -> Result<(), CommitError> {
        if self.timers.lock().committed == Some(vote) {
            return Ok(());
        }
        // Among several voters, the wait takes a round trip.
        if self.seats().len() > 1 && self.table_version() >= OLDEST_PROTOCOL_VERSION {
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

        // A request may follow in the very next entry, so the one that opens the table raises it.
        let opens_table = matches!(&part, Command::Import(import) if import.is_last);
        // The budget follows `Begin`, and only version 8 spares last and awaited results from it.
        let is_begin = matches!(&part, Command::Begin { .. });
        let mut commands = vec![part];
        if is_begin {
            commands.extend(self.upgrade_commands(self.table_version().max(4)).await);
        } else if opens_table {
            commands.extend(self.upgrade_commands(self.table_version()).await);
        }

        // An import is too long to share a batch with proposals.
        self.write(commands).await?;
        Ok(())
    }

    /// A slow majority is awaited while this voter can commit. Then the client is told at once.
    pub(super) async fn until_majority_is_overdue(&self) {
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

fn has_attachments(command: &Command) -> bool {
    matches!(command, Command::TaskRequest(request) if request.op.has_attachments())
}

/// Such a command must not overtake the results or the takes that its worker has sent before.
const fn ends_attempts(command: &Command) -> bool {
    let Command::TaskRequest(request) = command else { return false };
    matches!(
        request.op,
        TaskOp::GiveBack | TaskOp::WorkerEnded { .. } | TaskOp::WorkerCrashed { .. }
    )
}
