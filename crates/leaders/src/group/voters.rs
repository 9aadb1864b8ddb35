//! The voters of this node, at most one in each scope: finds and replaces them, and finds their
//! logs. Whatever starts or stops a voter, or opens its file, is a method of `ScopeGuard`.

mod guard;

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use knhk_mesh_base::background::Failure;
use knhk_mesh_core::identity::Scope;
use knhk_mesh_table::{Encoded, Frozen, Table, Tasks};
use parking_lot::Mutex;
use tokio::sync::{MutexGuard, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::reconfigurer::StopRequest;
use crate::context::Context;
use crate::fs::blocking;
use crate::merge::superseded::{BACKUP_SLOT, Superseded};
use crate::protocol::GroupId;
use crate::protocol::copies::LogPosition;
use crate::protocol::files::Content;
use crate::protocol::tasks::fingerprint;
use crate::raft::log::{Log, Owner, Source};
use crate::raft::log_copy::LogCopy;
use crate::raft::voter::Voter;
use crate::refusal::RefusalCause;
use crate::server::Service;

pub(crate) use guard::{NewLog, ScopeGuard};

/// Why a log of this node does not vote.
#[derive(Clone)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum LogFault {
    /// It is a copy, which may lack votes and entries.
    Copy,
    /// The log could not be written or opened.
    Disk { group: GroupId, why: String },
    /// After such an error, its file was gone. It may return with its disk.
    Missing(GroupId),
    /// Its voter restarts after a panic, or with a newer log. That says nothing about the disk.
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

/// The copies of one scope on this node.
pub(crate) struct OwnCopies {
    pub(crate) of_log: Option<LogCopy>,
    /// Beside a sound log, a restored backup. Otherwise the newest of all that is set aside.
    pub(crate) other: Option<LogCopy>,
}

/// The voters of this node.
pub struct Voters {
    context: Arc<Context>,
    scopes: [ScopeState; 2],
    superseded: Superseded,

    /// The last failure for which a voter was restarted, and its time.
    last_failure: Mutex<Option<(Failure, Instant)>>,
    /// The last damage that a running voter has found in its tasks, and its time.
    last_damage: Mutex<Option<(String, Instant)>>,

    is_crashing: AtomicBool,
    has_stopped: watch::Sender<bool>,
    is_restored: AtomicBool,
    is_of_fleet: AtomicBool,
}

/// What this node has in one scope.
#[derive(Default)]
struct ScopeState {
    // These two are outside `exclusive`, because requests and the health report read them, and
    // must not wait for a voter that starts or stops.
    running: Mutex<Option<Arc<RunningVoter>>>,
    log_fault: Mutex<Option<LogFault>>,

    log_changes: watch::Sender<()>,
    founding: tokio::sync::Mutex<()>,
    exclusive: tokio::sync::Mutex<Exclusive>,
    outgoing: Mutex<Option<Outgoing>>,
}

/// The part of a scope that only a [`ScopeGuard`] reaches.
#[derive(Default)]
struct Exclusive {
    /// What is readable of a damaged log, until there is a new log. Reading it takes long.
    salvaged: Option<LogCopy>,
    /// The tasks of the voter.
    tasks: JoinSet<()>,
}

/// Exists while this node imports the table of a new group in one scope.
pub(crate) struct FoundingGuard<'a> {
    _lock: MutexGuard<'a, ()>,
}

impl Voters {
    pub(crate) fn new(context: Arc<Context>, superseded: Superseded, is_restored: bool) -> Self {
        Voters {
            context,
            scopes: Default::default(),
            superseded,
            last_failure: Mutex::default(),
            last_damage: Mutex::default(),
            is_crashing: AtomicBool::new(false),
            has_stopped: watch::Sender::new(false),
            is_restored: AtomicBool::new(is_restored),
            is_of_fleet: AtomicBool::new(false),
        }
    }

    /// The own node, and the announced groups.
    pub const fn context(&self) -> &Arc<Context> {
        &self.context
    }

    /// The diverged copies that this node keeps.
    pub const fn superseded(&self) -> &Superseded {
        &self.superseded
    }

    const fn state(&self, scope: Scope) -> &ScopeState {
        &self.scopes[scope as usize]
    }

    /// Waits until no other task starts or stops the voter of `scope`, or uses its files.
    pub(crate) async fn lock(&self, scope: Scope) -> ScopeGuard<'_> {
        ScopeGuard::acquire(self, scope).await
    }

    /// Waits until no other table is imported in `scope`.
    pub(crate) async fn lock_founding(&self, scope: Scope) -> FoundingGuard<'_> {
        FoundingGuard { _lock: self.state(scope).founding.lock().await }
    }

    /// Returns `None` while a table is imported in `scope`.
    pub(crate) fn try_lock_founding(&self, scope: Scope) -> Option<FoundingGuard<'_>> {
        let lock = self.state(scope).founding.try_lock().ok()?;
        Some(FoundingGuard { _lock: lock })
    }

    /// The voter or learner of `scope`, if one runs.
    pub fn voter(&self, scope: Scope) -> Option<Arc<Voter>> {
        self.state(scope).running.lock().as_ref().map(|running| Arc::clone(&running.voter))
    }

    pub(crate) fn find(
        &self,
        is_wanted: impl Fn(&Owner) -> bool,
    ) -> Result<Arc<RunningVoter>, RefusalCause> {
        for state in &self.scopes {
            if let Some(running) = &*state.running.lock()
                && is_wanted(&running.voter.log.owner)
            {
                return Ok(Arc::clone(running));
            }
        }
        Err(RefusalCause::NoVoter)
    }

    /// Stops all voters for good.
    pub(crate) async fn stop(&self) {
        for scope in Scope::ALL {
            self.lock(scope).await.stop_voter().await;
        }
        self.has_stopped.send_replace(true);
    }

    /// A drill kills the node, so from now on its logs are not closed cleanly.
    pub fn begin_crash(&self) {
        self.is_crashing.store(true, Relaxed);
    }

    /// Waits until the node has stopped and the log files are closed.
    pub async fn stopped(&self) {
        // The sender is a part of `self`.
        let _ = self.has_stopped.subscribe().wait_for(|has_stopped| *has_stopped).await;
    }

    /// What is wrong with the log of `scope`, if anything.
    pub fn log_fault(&self, scope: Scope) -> Option<LogFault> {
        self.state(scope).log_fault.lock().clone()
    }

    /// Changes when a voter of `scope` starts, or its log turns out to be a copy or damaged.
    pub(crate) fn log_changes(&self, scope: Scope) -> watch::Receiver<()> {
        self.state(scope).log_changes.subscribe()
    }

    /// The last failure for which a voter was restarted, and its time.
    pub fn last_failure(&self) -> Option<(Failure, Instant)> {
        self.last_failure.lock().clone()
    }

    pub(crate) fn note_failure(&self, failure: Failure) {
        *self.last_failure.lock() = Some((failure, Instant::now()));
    }

    /// The last damage that a running voter has found in its tasks, and its time.
    pub fn last_damage(&self) -> Option<(String, Instant)> {
        self.last_damage.lock().clone()
    }

    pub(super) fn note_damage(&self, damage: String) {
        *self.last_damage.lock() = Some((damage, Instant::now()));
    }

    /// Whether the folder was restored, and no leader has answered since.
    pub fn is_restored(&self) -> bool {
        self.is_restored.load(Relaxed)
    }

    /// The leaders of both scopes have answered a restored node.
    pub(crate) fn end_restore(&self) {
        self.is_restored.store(false, Relaxed);
    }

    /// Whether the node was started from a secret. It then returns as itself after a lost disk.
    pub fn is_of_fleet(&self) -> bool {
        self.is_of_fleet.load(Relaxed)
    }

    /// Sets whether this node belongs to a fleet.
    pub fn set_of_fleet(&self, is_of_fleet: bool) {
        self.is_of_fleet.store(is_of_fleet, Relaxed);
    }

    /// Continues the transfer of the table at `position`, if that is the current one. The caller
    /// takes the rest, and the table stays for a part that is asked for again.
    pub(crate) fn continue_outgoing(
        &self,
        scope: Scope,
        position: LogPosition,
    ) -> Option<Outgoing> {
        let mut outgoing = self.state(scope).outgoing.lock();
        let current = outgoing.as_mut().filter(|current| current.position == position)?;
        Some(Outgoing { position, table: Arc::clone(&current.table), rest: current.rest.take() })
    }

    pub(crate) fn set_outgoing(&self, scope: Scope, outgoing: Option<Outgoing>) {
        *self.state(scope).outgoing.lock() = outgoing;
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
        let mut guard = self.lock(scope).await;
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
        guard.replace_log(NewLog::NewSeat { group, inherited, source }).await
    }

    /// The newest claims and tasks of `scope` that this node has, also in a log that does not vote.
    pub async fn own_copy(&self, scope: Scope) -> io::Result<Option<LogCopy>> {
        let OwnCopies { of_log, other } = self.own_copies(scope).await?;
        // Among equal ones, the last counts.
        Ok([other, of_log].into_iter().flatten().max_by_key(|copy| copy.position))
    }

    pub(crate) async fn own_copies(&self, scope: Scope) -> io::Result<OwnCopies> {
        let mut guard = self.lock(scope).await;
        let log = match (guard.own_log().await, self.context.folder.clone()) {
            // Opening a log writes to it, which a full disk prevents.
            (Err(_), Some(folder)) if self.voter(scope).is_none() => {
                blocking(move || Log::read_only(&folder, scope)).await.map_err(io::Error::other)?
            }
            (log, _) => log?,
        };
        let of_log = log.as_ref().and_then(LogCopy::of);
        if of_log.is_some() && log.is_some_and(|log| !log.is_unfinished_recovery()) {
            // The log may be on a disk that went back to before the backup.
            let backup = self.superseded.get(scope, BACKUP_SLOT).filter(|saved| !saved.is_merged);
            let other = backup.map(|saved| Arc::unwrap_or_clone(saved.copy));
            return Ok(OwnCopies { of_log, other });
        }

        // Among equal ones, the last counts.
        let superseded = self.superseded.latest(scope).map(Arc::unwrap_or_clone);
        let others = [guard.salvaged().await, superseded].into_iter().flatten();
        Ok(OwnCopies { of_log, other: others.max_by_key(|copy| copy.position) })
    }

    /// What this node knows of the claims of `scope`; a table that is not open if nothing.
    pub(crate) async fn last_table(&self, scope: Scope) -> io::Result<Table> {
        Ok(self.own_copy(scope).await?.map(|copy| copy.table).unwrap_or_default())
    }

    /// Asks each table on this node until one answers: those of its voters, and then the copies
    /// that are not merged yet.
    pub fn find_in_tables<R>(&self, mut ask: impl FnMut(&Tasks) -> Option<R>) -> Option<R> {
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
    pub fn needs_content(&self, content: &Content) -> bool {
        let region = self.context.region_of(content.scope);
        let hash = fingerprint(&content.hash);
        Scope::ALL.into_iter().any(|scope| {
            // A log that is being replaced or does not run cannot be asked.
            let Ok(_exclusive) = self.state(scope).exclusive.try_lock() else { return true };
            let in_log = |voter: Arc<Voter>| voter.log.state().table.tasks.uses(region, hash);
            self.log_fault(scope).is_some()
                || self.voter(scope).is_some_and(in_log)
                || self.superseded.copies(scope).iter().any(|it| it.table.tasks.uses(region, hash))
        })
    }
}
