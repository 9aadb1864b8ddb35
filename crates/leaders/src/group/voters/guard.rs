//! Starts and stops the voter of one scope, and opens, saves and deletes its log.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use knhk_mesh_base::future::{BoxFuture, boxed};
use knhk_mesh_base::simulation::injected;
use knhk_mesh_core::identity::Scope;
use knhk_mesh_table::Table;
use tokio::sync::{MutexGuard, mpsc};

use super::{Exclusive, LogFault, RunningVoter, ScopeState, Voters};
use crate::context::MissingContents;
use crate::dropped::Dropped;
use crate::folder::stem_of;
use crate::fs::{aside, blocking};
use crate::group::{duties, reconfigurer};
use crate::protocol::GroupId;
use crate::raft::log::{self, Continuation, DamagedLog, Found, Log, Source};
use crate::raft::log_copy::LogCopy;
use crate::raft::rollback::Reports;
use crate::raft::voter::{Voter, positions};
use crate::raft::{compaction, contents, learners, rollback, task_log};
use crate::server::Service;

/// The capacity of the queue of voters that are about to stop.
const MAX_STOPS: usize = 16;

/// The log with which this node goes on.
pub(crate) enum NewLog {
    /// An empty one. A leader fills it, or this node begins an epoch and imports `inherited`.
    NewSeat { group: GroupId, inherited: Table, source: Source },
    /// A single voter goes on from a copy, within its epoch.
    SameSeat(Continuation),
}

/// Exclusive access to the voter of one scope and to its files, which only one task at a time can
/// open.
pub(crate) struct ScopeGuard<'a> {
    voters: &'a Voters,
    scope: Scope,
    exclusive: MutexGuard<'a, Exclusive>,
}

impl<'a> ScopeGuard<'a> {
    pub(super) async fn acquire(voters: &'a Voters, scope: Scope) -> Self {
        let exclusive = voters.state(scope).exclusive.lock().await;
        ScopeGuard { voters, scope, exclusive }
    }

    pub(crate) const fn scope(&self) -> Scope {
        self.scope
    }

    const fn state(&self) -> &ScopeState {
        self.voters.state(self.scope)
    }

    pub(crate) fn set_log_fault(&self, log_fault: Option<LogFault>) {
        *self.state().log_fault.lock() = log_fault;
    }

    /// Starts the voter of a log that was found in the folder.
    pub(crate) async fn resume(&mut self, log: Log, is_original: bool) {
        let group = log.owner.group.clone();
        if !is_original {
            log.close().await;
            self.set_log_fault(Some(LogFault::Copy));
            self.state().log_changes.send_replace(());
        } else if let Err(why) = self.start_voter(log).await {
            self.set_log_fault(Some(LogFault::Disk { group, why: why.to_string() }));
        }
    }

    /// Stops the voter, and starts one with the `new` log. The log of another group is set aside
    /// for a merge.
    pub(crate) async fn replace_log(&mut self, new: NewLog) -> io::Result<Arc<Voter>> {
        let context = &self.voters.context;
        let group = match &new {
            NewLog::NewSeat { group, .. } => group,
            NewLog::SameSeat(continuation) => &continuation.owner.group,
        };

        let old = self.own_log().await?;
        if self.voters.voter(self.scope).is_some() && matches!(new, NewLog::SameSeat(_)) {
            // The seat must not count as lost meanwhile. After an error, `repair.rs` restarts the
            // voter from the log that the file has then.
            self.set_log_fault(Some(LogFault::Internal(group.clone())));
            context.voter_failed.notify_one();
        }
        self.stop_voter().await;
        if let Some(old) = &old {
            old.close().await;
            if old.owner.group != *group {
                self.set_aside(old).await?;
            }
        }

        let folder = context.folder.as_ref();
        let log = match new {
            NewLog::NewSeat { group, inherited, source } => {
                drop(old);
                self.save_salvage(&group, source).await?;
                Log::create(folder, group, context.random(), inherited, source).await?
            }
            NewLog::SameSeat(continuation) => {
                continuation.write(folder.ok_or(io::ErrorKind::NotFound)?, old).await?
            }
        };
        let voter = self.start_voter(log).await?;
        self.set_log_fault(None);
        Ok(voter)
    }

    fn start_voter(&mut self, log: Log) -> BoxFuture<'_, io::Result<Arc<Voter>>> {
        Box::pin(async move {
            let (stops, received_stops) = mpsc::channel(MAX_STOPS);
            let (voter, proposed) = Voter::new(Arc::clone(&self.voters.context), log).await?;

            let parts = [
                ("Raft timers", boxed(Arc::clone(&voter).run_timers())),
                ("Raft proposals", boxed(Arc::clone(&voter).write_batches(proposed))),
                ("leader announcements", boxed(duties::announce_and_tick(Arc::clone(&voter)))),
                ("Raft membership", boxed(reconfigurer::run(Arc::clone(&voter), received_stops))),
                ("learner tracking", boxed(learners::track(Arc::clone(&voter)))),
                ("Raft snapshots", boxed(compaction::take_when_due(Arc::clone(&voter)))),
                ("log compaction", boxed(compaction::purge_after_snapshots(Arc::clone(&voter)))),
                ("space reclamation", boxed(compaction::reclaim(Arc::clone(&voter)))),
                ("replaced logs", boxed(mark_damaged_logs_replaced(Arc::clone(&voter)))),
                ("missing task contents", boxed(contents::find_missing(Arc::clone(&voter)))),
                ("copies of task contents", boxed(contents::confirm_copies(Arc::clone(&voter)))),
                ("settled positions", boxed(positions::settle(Arc::clone(&voter)))),
                ("log of task changes", boxed(task_log::follow(Arc::clone(&voter)))),
            ];
            for (name, task) in parts {
                self.spawn_part(&voter, name, task);
            }
            self.exclusive.tasks.spawn(boxed(report_failure(Arc::clone(&voter))));

            self.exclusive.salvaged = None;
            let service = Service::new(Arc::clone(&voter));
            let running = RunningVoter { voter: Arc::clone(&voter), service, stops };
            *self.state().running.lock() = Some(Arc::new(running));
            self.state().log_changes.send_replace(());
            Ok(voter)
        })
    }

    fn spawn_part(&mut self, voter: &Voter, name: &'static str, task: BoxFuture<'static, ()>) {
        let task = boxed(voter.log_filter.clone().apply_to(task));
        let task = injected::with_panic(name, self.voters.context.me, task);
        self.exclusive.tasks.spawn(voter.background.watch(name, task));
    }

    /// Lets a single voter lead, after the members have given these `reports` of their copies.
    pub(crate) fn begin_term(&mut self, reports: Reports) {
        let Some(voter) = self.voters.voter(self.scope) else { return };
        voter.comparison.end_asking();
        let task = boxed(rollback::begin_term(Arc::clone(&voter), reports));
        self.spawn_part(&voter, "rollback check", task);
    }

    pub(crate) async fn stop_voter(&mut self) {
        let Some(voter) = self.voters.voter(self.scope) else { return };
        self.exclusive.tasks.shutdown().await;
        voter.comparison.end_start();
        self.voters.context.missing[self.scope as usize].send_replace(MissingContents::default());
        // It may have stopped by itself.
        let _ = voter.log_filter.clone().apply_to(boxed(voter.raft.shutdown())).await;
        if self.voters.is_crashing.load(Relaxed) {
            voter.log.abandon().await;
        } else {
            voter.log.close().await;
        }
        *self.state().running.lock() = None;
    }

    /// The log of the voter, or the one in the folder if no voter runs.
    pub(crate) async fn own_log(&self) -> io::Result<Option<Log>> {
        if let Some(voter) = self.voters.voter(self.scope) {
            voter.log.state().check_table()?;
            return Ok(Some(voter.log.clone()));
        }
        Ok(self.open_log().await?.map(|(log, _)| log))
    }

    /// Opens the log of a scope in which no voter runs, and says whether its file is the original.
    /// A damaged one is set aside.
    pub(crate) async fn open_log(&self) -> io::Result<Option<(Log, bool)>> {
        let Some(folder) = &self.voters.context.folder else { return Ok(None) };
        match Log::open_or_set_aside(folder, self.scope).await.map_err(io::Error::other)? {
            Found::Log(log, is_original) => return Ok(Some((*log, is_original))),
            Found::Nothing => return Ok(None),
            Found::SetAside => {}
        }

        // The folder that was set aside is the problem from now on.
        self.set_log_fault(None);
        *self.voters.last_damage.lock() = None;
        self.voters.set_outgoing(self.scope, None);
        self.state().log_changes.send_replace(());
        self.voters.superseded.read_again(folder, self.scope).await?;
        Ok(None)
    }

    /// Stops the voter of `log`, sets the log aside for a merge, and deletes its file.
    pub(crate) async fn discard(&mut self, log: &Log) -> io::Result<()> {
        self.stop_voter().await;
        log.close().await;
        self.set_aside(log).await?;
        self.set_log_fault(None);
        self.voters.context.folder.as_ref().map_or(Ok(()), |folder| log::remove(folder, self.scope))
    }

    /// Saves the table of `log`, whose voter has stopped, so that its file can be replaced.
    pub(crate) async fn set_aside(&self, log: &Log) -> io::Result<()> {
        self.voters.set_outgoing(self.scope, None);
        let Some(copy) = LogCopy::of(log) else { return Ok(()) };
        self.voters.superseded.save(&self.voters.context, self.scope, copy).await
    }

    /// Has the salvage of a damaged log merged into `group`, if that began with another copy.
    async fn save_salvage(&mut self, group: &GroupId, source: Source) -> io::Result<()> {
        let scope = self.scope;
        if let Some(folder) = &self.voters.context.folder
            && let path = folder.path.clone()
            && let Some(damaged) = blocking(move || DamagedLog::newest(&path, scope)).await
            && damaged.owner.group != *group
            && let Some(copy) = self.salvaged().await
            && source.copy() != Some(copy.position)
        {
            self.voters.superseded.save(&self.voters.context, scope, copy).await?;
        }
        Ok(())
    }

    /// What is readable of the newest damaged log.
    pub(super) async fn salvaged(&mut self) -> Option<LogCopy> {
        if let Some(cached) = &self.exclusive.salvaged {
            return Some(cached.clone());
        }

        let scope = self.scope;
        let folder = self.voters.context.folder.as_ref()?.path.clone();
        let region = self.voters.context.region_of(scope).to_owned();
        let copy = blocking(move || LogCopy::salvaged(&folder, scope, &region)).await;
        self.exclusive.salvaged.clone_from(&copy);
        copy
    }
}

/// Once `voter` has a table, no recovery may take that of a log which was set aside before.
async fn mark_damaged_logs_replaced(voter: Arc<Voter>) {
    let Some(folder) = &voter.context.folder else { return };
    let scope = voter.log.owner.group.scope();
    let path = folder.path.clone();
    let mut metrics = voter.raft.metrics();
    for (_, earlier) in blocking(move || aside::folders_of(&path, stem_of(scope))).await {
        while !voter.log.state().table.is_open {
            let Ok(()) = metrics.changed().await else { return };
        }
        let marked = blocking(move || log::mark_replaced(&earlier, scope)).await;
        marked.or_warn("a damaged log is not marked as replaced");
    }
}

/// Asks for a restart when openraft has stopped by itself, a task of the voter has panicked, or
/// its blocks are damaged.
async fn report_failure(voter: Arc<Voter>) {
    let mut metrics = voter.raft.metrics();
    // A closed channel also means that it has stopped.
    let stopped = async { drop(metrics.wait_for(|now| now.running_state.is_err()).await) };
    tokio::select! {
        biased;
        () = stopped => {}
        () = voter.background.failed(), if voter.log.has_file() => {}
        error = until_damaged(&voter) => {
            voter.log.state().fail(&error);
            // It may have stopped for the same error.
            let _ = voter.raft.shutdown().await;
        }
    }
    voter.context.voter_failed.notify_one();
}

/// Waits until the table of `voter` has failed to read a task, or its file is deleted.
async fn until_damaged(voter: &Voter) -> io::Error {
    let Some(blocks) = &voter.log.blocks else { return std::future::pending().await };
    loop {
        // Other tables use the same file.
        blocks.faults.notified().await;
        if let Err(error) = voter.log.state().table.tasks.check_store() {
            return error;
        }
        if blocks.is_deleted() {
            // The log keeps only its first error.
            let mut state = voter.log.state();
            state.is_block_file_deleted = state.last_error.is_none();
            return io::Error::new(io::ErrorKind::NotFound, "it was deleted");
        }
    }
}
