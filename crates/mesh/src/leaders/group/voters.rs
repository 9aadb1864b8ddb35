//! The voters of this node, at most one in each scope: starts, replaces and stops them, and finds
//! their logs.

use std::io;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use knhk_mesh_base::background::Failure;
use knhk_mesh_base::future::{BoxFuture, boxed};
use knhk_mesh_core::identity::Scope;
use knhk_mesh_table::{Encoded, Frozen, Table, Tasks};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::duties;
use super::reconfigurer::{self, StopRequest};
use crate::dropped::Dropped;
use crate::fs::{aside, blocking};
use crate::leaders::context::{Context, MissingContents};
use crate::leaders::folder::stem_of;
use crate::leaders::merge::superseded::Superseded;
use crate::leaders::raft::log::{self, DamagedLog, Found, Log, Owner, Source};
use crate::leaders::raft::log_copy::LogCopy;
use crate::leaders::raft::voter::{Voter, positions};
use crate::leaders::raft::{compaction, contents, learners, rollback, task_log};
use crate::leaders::refusal::RefusalCause;
use crate::leaders::server::Service;
use crate::protocol::GroupId;
use crate::protocol::copies::LogPosition;
use crate::protocol::files::Content;
use crate::protocol::tasks::fingerprint;

/// The capacity of the queue of voters that are about to stop.
const MAX_STOPS: usize = 16;

/// Why a log of this node does not vote.
#[derive(Clone)]
pub(crate) enum LogFault {
    /// It is a copy, which may lack votes and entries.
    Copy,
    /// The log could not be written or opened.
    Disk { group: GroupId, why: String },
    /// After such an error, its file was gone. It may return with its disk.
    Missing(GroupId),
    /// A task of its voter has panicked, which says nothing about the disk.
    Internal(GroupId),
}

impl LogFault {
    /// The group of the log, if the fault may be transient.
    pub(crate) fn transient(self) -> Option<GroupId> {
        match self {
            LogFault::Copy => None,
            LogFault::Disk { group, .. } | LogFault::Missing(group) | LogFault::Internal(group) => {
                Some(group)
            }
        }
    }
}

/// A voter, and the parts that answer requests for it.
pub(crate) struct RunningVoter {
    pub(crate) voter: Arc<Voter>,
    pub(crate) service: Service,
    /// The requests of voters that are about to stop, for the reconfigurer.
    pub(crate) stops: mpsc::Sender<StopRequest>,
}

/// The table that a recovery on another node is fetching.
pub(crate) struct Outgoing {
    pub(crate) position: LogPosition,
    pub(crate) table: Arc<Frozen>,
    /// The offset of the next part, and the bytes from there on.
    pub(crate) rest: Option<(u64, Encoded)>,
}

/// The voters of this node. The arrays are by scope.
pub(crate) struct Voters {
    pub(crate) context: Arc<Context>,

    running: Mutex<[Option<Arc<RunningVoter>>; 2]>,
    log_faults: Mutex<[Option<LogFault>; 2]>,
    /// The last failure for which a voter was restarted, and its time.
    pub(crate) last_failure: Mutex<Option<(Failure, Instant)>>,
    /// The last damage that a running voter has found in its tasks, and its time.
    pub(crate) last_damage: Mutex<Option<(String, Instant)>>,
    pub(super) log_was_set_aside: [Notify; 2],
    /// What is readable of a damaged log, until there is a new log. Reading it takes long.
    salvaged: Mutex<[Option<LogCopy>; 2]>,
    /// The lock is held while this node imports the table of a new group.
    pub(crate) founding: [tokio::sync::Mutex<()>; 2],
    /// The tasks of each voter. The lock is held while a voter starts or stops.
    pub(crate) tasks: [tokio::sync::Mutex<JoinSet<()>>; 2],
    pub(crate) superseded: Superseded,
    pub(crate) outgoing: Mutex<[Option<Outgoing>; 2]>,
    pub(crate) is_stopping: AtomicBool,
    /// Whether a drill kills the node, so that its logs are not closed cleanly.
    pub(crate) is_crashing: AtomicBool,
    has_stopped: watch::Sender<bool>,
    pub(crate) is_restored: AtomicBool,
    /// Whether the node was started from a secret. It then returns as itself after a lost disk.
    pub(crate) is_of_fleet: AtomicBool,
}

impl Voters {
    pub(crate) fn new(context: Arc<Context>, superseded: Superseded, is_restored: bool) -> Self {
        Voters {
            context,
            running: Mutex::default(),
            log_faults: Mutex::default(),
            last_failure: Mutex::default(),
            last_damage: Mutex::default(),
            log_was_set_aside: Default::default(),
            salvaged: Mutex::default(),
            founding: Default::default(),
            tasks: Default::default(),
            superseded,
            outgoing: Mutex::default(),
            is_stopping: AtomicBool::new(false),
            is_crashing: AtomicBool::new(false),
            has_stopped: watch::Sender::new(false),
            is_restored: AtomicBool::new(is_restored),
            is_of_fleet: AtomicBool::new(false),
        }
    }

    pub(crate) fn voter(&self, scope: Scope) -> Option<Arc<Voter>> {
        self.running.lock()[scope as usize].as_ref().map(|running| Arc::clone(&running.voter))
    }

    pub(crate) fn find(
        &self,
        is_wanted: impl Fn(&Owner) -> bool,
    ) -> Result<Arc<RunningVoter>, RefusalCause> {
        let all = self.running.lock();
        let found = all.iter().flatten().find(|running| is_wanted(&running.voter.log.owner));
        found.cloned().ok_or(RefusalCause::NoVoter)
    }

    /// Stops all voters for good.
    pub(crate) async fn stop(&self) {
        self.is_stopping.store(true, Relaxed);
        for scope in Scope::ALL {
            self.stop_voter(scope, &mut *self.tasks[scope as usize].lock().await).await;
        }
        self.has_stopped.send_replace(true);
    }

    /// Saves the table of `log`, whose voter has stopped, so that its file can be replaced.
    pub(super) async fn set_aside(&self, log: &Log) -> io::Result<()> {
        self.outgoing.lock()[log.owner.group.scope() as usize] = None;
        let Some(copy) = LogCopy::of(log) else { return Ok(()) };
        self.superseded.save(&self.context, log.owner.group.scope(), copy).await
    }

    /// Has the salvage of a damaged log merged into `group`, if that began with another copy.
    async fn save_salvage(&self, group: &GroupId, source: Source) -> io::Result<()> {
        let scope = group.scope();
        if let Some(folder) = &self.context.folder
            && let path = folder.path.clone()
            && let Some(damaged) = blocking(move || DamagedLog::newest(&path, scope)).await
            && damaged.owner.group != *group
            && let Some(copy) = self.salvaged(scope).await
            && source.copy() != Some(copy.position)
        {
            self.superseded.save(&self.context, scope, copy).await?;
        }
        Ok(())
    }

    /// Waits until the node has stopped and the log files are closed.
    pub(crate) async fn stopped(&self) {
        // The sender is a part of `self`.
        let _ = self.has_stopped.subscribe().wait_for(|has_stopped| *has_stopped).await;
    }

    pub(crate) fn log_fault(&self, scope: Scope) -> Option<LogFault> {
        self.log_faults.lock()[scope as usize].clone()
    }

    pub(crate) fn set_log_fault(&self, scope: Scope, log_fault: Option<LogFault>) {
        self.log_faults.lock()[scope as usize] = log_fault;
    }

    /// Whether the folder was restored, and no leader has answered since.
    pub(crate) fn is_restored(&self) -> bool {
        self.is_restored.load(Relaxed)
    }

    /// Starts the voter of a log that was found in the folder.
    pub(crate) async fn resume(&self, log: Log, is_original: bool, tasks: &mut JoinSet<()>) {
        let group = log.owner.group.clone();
        let scope = group.scope();
        if !is_original {
            self.set_log_fault(scope, Some(LogFault::Copy));
        } else if let Err(why) = self.start_voter(log, tasks).await {
            self.set_log_fault(scope, Some(LogFault::Disk { group, why: why.to_string() }));
        }
    }

    fn start_voter<'a>(
        &'a self,
        log: Log,
        tasks: &'a mut JoinSet<()>,
    ) -> BoxFuture<'a, io::Result<Arc<Voter>>> {
        Box::pin(async move {
            let scope = log.owner.group.scope();
            let (stops, received_stops) = mpsc::channel(MAX_STOPS);
            let (voter, proposed) = Voter::new(Arc::clone(&self.context), log).await?;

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
                ("rollback check", boxed(rollback::at_start(Arc::clone(&voter)))),
                ("missing task contents", boxed(contents::find_missing(Arc::clone(&voter)))),
                ("copies of task contents", boxed(contents::confirm_copies(Arc::clone(&voter)))),
                ("settled positions", boxed(positions::settle(Arc::clone(&voter)))),
                ("log of task changes", boxed(task_log::follow(Arc::clone(&voter)))),
            ];
            for (name, task) in parts {
                let task = boxed(voter.log_filter.clone().apply_to(task));
                #[cfg(test)]
                let task = super::failure_tests::with_injected_panic(name, self.context.me, task);
                tasks.spawn(voter.background.watch(name, task));
            }
            tasks.spawn(boxed(report_failure(Arc::clone(&voter))));

            self.salvaged.lock()[scope as usize] = None;
            let service = Service::new(Arc::clone(&voter));
            let running = RunningVoter { voter: Arc::clone(&voter), service, stops };
            self.running.lock()[scope as usize] = Some(Arc::new(running));
            Ok(voter)
        })
    }

    pub(super) async fn stop_voter(&self, scope: Scope, tasks: &mut JoinSet<()>) {
        let Some(voter) = self.voter(scope) else { return };
        tasks.shutdown().await;
        voter.comparison.end_start();
        self.context.missing[scope as usize].send_replace(MissingContents::default());
        // It may have stopped by itself.
        let _ = voter.log_filter.clone().apply_to(boxed(voter.raft.shutdown())).await;
        if self.is_crashing.load(Relaxed) {
            voter.log.abandon().await;
        } else {
            voter.log.close().await;
        }
        self.running.lock()[scope as usize] = None;
    }

    /// Returns this node's voter in `group`, and creates it if necessary. That replaces a voter of
    /// another group in the same scope.
    pub(crate) async fn join(
        &self,
        group: GroupId,
        inherited: Table,
        source: Source,
    ) -> io::Result<Arc<Voter>> {
        let scope = group.scope();
        let mut tasks = self.tasks[scope as usize].lock().await;
        let own = self.voter(scope).filter(|voter| voter.log.owner.group == group);
        if let Some(voter) = own.clone().filter(|voter| voter.runs() && !voter.is_stalled()) {
            // A log that a leader asks for must not be deleted as unused.
            voter.hear_leader();
            return Ok(voter);
        }
        let will_restart = match self.log_fault(scope) {
            Some(LogFault::Disk { group: of, .. } | LogFault::Internal(of)) => of == group,
            Some(LogFault::Copy | LogFault::Missing(_)) | None => false,
        };
        if own.is_some() || will_restart {
            // The group may need this log for its majority.
            return Err(io::Error::other("the voter waits for its disk, or restarts"));
        }
        let replaced = self.own_log(scope).await?;
        self.stop_voter(scope, &mut tasks).await;
        if let Some(log) = replaced {
            log.close().await;
            if log.owner.group != group {
                self.set_aside(&log).await?;
            }
        }
        self.save_salvage(&group, source).await?;
        let log = Log::create(
            self.context.folder.as_ref(),
            group,
            self.context.random(),
            inherited,
            source,
        )
        .await?;
        self.set_log_fault(scope, None);
        self.start_voter(log, &mut tasks).await
    }

    /// The caller holds the lock of the scope's tasks.
    pub(crate) async fn own_log(&self, scope: Scope) -> io::Result<Option<Log>> {
        if let Some(voter) = self.voter(scope) {
            voter.log.state().check_table()?;
            return Ok(Some(voter.log.clone()));
        }
        Ok(self.open_log(scope).await?.map(|(log, _)| log))
    }

    /// Opens the log of `scope`, and says whether its file is the original. A damaged one is set
    /// aside. The caller holds the lock of the scope's tasks, and no voter runs.
    pub(super) async fn open_log(&self, scope: Scope) -> io::Result<Option<(Log, bool)>> {
        let Some(folder) = &self.context.folder else { return Ok(None) };
        match Log::open_or_set_aside(folder, scope).await.map_err(io::Error::other)? {
            Found::Log(log, is_original) => return Ok(Some((*log, is_original))),
            Found::Nothing => return Ok(None),
            Found::SetAside => {}
        }

        // The folder that was set aside is the problem from now on.
        self.set_log_fault(scope, None);
        *self.last_damage.lock() = None;
        self.outgoing.lock()[scope as usize] = None;
        self.log_was_set_aside[scope as usize].notify_one();
        self.superseded.read_again(folder, scope).await?;
        Ok(None)
    }

    /// The claims and tasks of `scope` that this node has, also in a log that does not vote.
    pub(crate) async fn own_copy(&self, scope: Scope) -> io::Result<Option<LogCopy>> {
        // Only one task at a time can open the file.
        let _tasks = self.tasks[scope as usize].lock().await;
        let log = match (self.own_log(scope).await, self.context.folder.clone()) {
            // Opening a log writes to it, which a full disk prevents.
            (Err(_), Some(folder)) if self.voter(scope).is_none() => {
                blocking(move || Log::read_only(&folder, scope)).await.map_err(io::Error::other)?
            }
            (log, _) => log?,
        };
        let of_log = log.as_ref().and_then(LogCopy::of);
        if of_log.is_some() && log.is_some_and(|log| !log.is_unfinished_recovery()) {
            return Ok(of_log);
        }

        // Among equal ones, the last counts.
        let superseded = self.superseded.latest(scope).map(Arc::unwrap_or_clone);
        let all = [self.salvaged(scope).await, superseded, of_log];
        Ok(all.into_iter().flatten().max_by_key(|copy| copy.position))
    }

    async fn salvaged(&self, scope: Scope) -> Option<LogCopy> {
        if let Some(cached) = &self.salvaged.lock()[scope as usize] {
            return Some(cached.clone());
        }
        let folder = self.context.folder.as_ref()?.path.clone();
        let region = self.context.region_of(scope).to_owned();
        let copy = blocking(move || LogCopy::salvaged(&folder, scope, &region)).await;
        self.salvaged.lock()[scope as usize].clone_from(&copy);
        copy
    }

    /// What this node knows of the claims of `scope`; a table that is not open if nothing.
    pub(crate) async fn last_table(&self, scope: Scope) -> io::Result<Table> {
        Ok(self.own_copy(scope).await?.map(|copy| copy.table).unwrap_or_default())
    }

    /// Stops the voter of `log`, sets the log aside for a merge, and deletes its file.
    pub(crate) async fn discard(&self, log: &Log, tasks: &mut JoinSet<()>) -> io::Result<()> {
        let scope = log.owner.group.scope();
        self.stop_voter(scope, tasks).await;
        log.close().await;
        self.set_aside(log).await?;
        self.set_log_fault(scope, None);
        self.context.folder.as_ref().map_or(Ok(()), |folder| log::remove(folder, scope))
    }

    /// Asks each table on this node until one answers: those of its voters, and then the copies
    /// that are not merged yet.
    pub(crate) fn find_in_tables<R>(&self, mut ask: impl FnMut(&Tasks) -> Option<R>) -> Option<R> {
        for scope in Scope::ALL {
            let Some(voter) = self.voter(scope) else { continue };
            if let Some(found) = ask(&voter.log.state().table.tasks) {
                return Some(found);
            }
        }

        let mut copies = Scope::ALL.into_iter().flat_map(|scope| self.superseded.copies(scope));
        copies.find_map(|copy| ask(&copy.table.tasks))
    }

    /// Whether a copy of the tasks on this node may need `content`. The leader does not know it if
    /// that copy is not merged yet.
    pub(crate) fn needs_content(&self, content: &Content) -> bool {
        let region = self.context.region_of(content.scope);
        let hash = fingerprint(&content.hash);
        Scope::ALL.into_iter().any(|scope| {
            // A log that is being replaced or does not run cannot be asked.
            let Ok(_tasks) = self.tasks[scope as usize].try_lock() else { return true };
            let in_log = |voter: Arc<Voter>| voter.log.state().table.tasks.uses(region, hash);
            self.log_fault(scope).is_some()
                || self.voter(scope).is_some_and(in_log)
                || self.superseded.copies(scope).iter().any(|it| it.table.tasks.uses(region, hash))
        })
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
