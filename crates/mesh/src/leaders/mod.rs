//! Leaders and claims. The mesh has one small Raft group, and so has each region if there are
//! several. Its log decides who holds a claim or a task. Shared state and messages never depend on
//! it.
//!
//! A voter's membership in its group is called its *seat*, and a member that could take one is a
//! *spare*. A voter that stops *hands over*: it gives up its seat, and transfers the leadership if
//! it has it. A single voter has up to two *learners*, which keep copies of its log.
//!
//! ```text
//!   Mesh::claim ─► the announced leader ─► voter ─► log, on a majority ─► table ─► Claim
//!                          ▲                 │
//!                          └──── gossip ◄─ duties: announce; reconfigurer: replace voters
//! ```
//!
//! Raft tolerates crashes, not liars, so only nodes whose pass allows it take part.

mod access;
mod announcements;
mod backup;
mod batcher;
mod bootstrap;
mod check;
mod choice;
mod claims;
mod comparison;
mod contents;
mod copies;
mod duties;
mod exclusion;
#[cfg(test)]
mod fairness_tests;
mod groups;
mod hand_over;
mod handlers;
mod holds;
mod learners;
pub(crate) mod log;
mod members;
mod merge_check;
mod merging;
mod prefetch_service;
pub(crate) mod prefetcher;
pub(crate) mod probe;
mod queue_service;
mod queue_stats;
mod reconfigurer;
mod recovery;
mod recovery_check;
mod regions;
mod remote;
mod repair;
mod senders;
mod signing;
mod snapshots;
mod space;
mod stall;
mod superseded;
pub(crate) mod task_client;
mod timeouts;
pub(crate) mod unmerged;
mod vanished;
pub(crate) mod verifier;
mod voter;
mod waiting;
pub(crate) mod workers;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;

use futures_util::FutureExt as _;
use knhk_mesh_base::future::{BoxFuture, boxed};
use knhk_mesh_core::config::{OutOfRange, Settings};
use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_core::rng::Rng;
use knhk_mesh_core::summary::Roles;
use knhk_mesh_table::Table;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::clock::WallClock;
use crate::dropped::Dropped;
use crate::fs::StoreError;
use crate::node_task::NodeHandle;
use crate::protocol::copies::Learners;
use crate::protocol::{Announcement, GroupId, NodeKey};
use crate::storage::blob_store::BlobStore;
use log::Log;
use repair::LogFault;
use voter::Voter;

pub use crate::health::obstacle::{Obstacle, ObstacleKind};
#[doc(inline)]
pub use crate::lease::Deadline;
pub use crate::protocol::{Action, ClaimError, ClaimInfo, ClaimState, Group};
pub use check::ClaimsCheck;
pub use claims::{Claim, ClaimChanges};
pub(crate) use contents::Missing;
pub use copies::{Copies, Recovery, RecoverySource};
pub use groups::FoundError;
pub use hand_over::{KeptSeat, WhyKept};
pub(crate) use knhk_mesh_table::FORGOTTEN_AT_ONCE;
pub(crate) use log::inspect as inspect_log;
pub use merging::{MergeError, Merged};

/// The capacity of the queue of voters that are about to stop.
const MAX_STOPS: usize = 16;
/// The shortest time between two scans of the records for announcements.
const READ_EVERY: Duration = Duration::from_millis(20);
/// A node deletes its log if it is not a voter, and no leader has spoken to it for this long.
const RETIRE_AFTER: Duration = Duration::from_secs(60);

/// The settings of leaders. All nodes of a mesh should have the same times.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaderSettings {
    /// The time between two heartbeats of a leader (default 400 ms).
    pub heartbeat: Duration,
    /// The time in which a leader that failed is replaced, and in which a claim is answered
    /// (default 1 s). It has to be at least 2.5 heartbeats. Slow links lengthen both by themselves.
    pub failover: Duration,
    /// The number of voters in the group of the own region: 1, 3 or 5 (default 3).
    pub region_voters: usize,
}

impl Default for LeaderSettings {
    fn default() -> Self {
        let heartbeat = Duration::from_millis(400);
        LeaderSettings { heartbeat, failover: Duration::from_secs(1), region_voters: 3 }
    }
}

impl LeaderSettings {
    /// On a fast link, a voter that is silent for this long counts as failed.
    fn silence(&self) -> Duration {
        (self.failover * 2 / 5).max(self.heartbeat + self.failover / 4)
    }

    /// The same on a link with this round-trip time, which allows for queues and retransmissions.
    fn silence_at(&self, rtt: Duration) -> Duration {
        self.silence().max(self.heartbeat + 4 * rtt)
    }

    /// The longest wait for a commit or a vote while nothing shows that it has failed.
    fn longest_wait(&self) -> Duration {
        30 * self.failover
    }

    pub(crate) fn check(&self) -> Result<(), OutOfRange> {
        let times = Duration::from_millis(1)..=self.failover * 2 / 5;
        if times.contains(&self.heartbeat) && [1, 3, 5].contains(&self.region_voters) {
            return Ok(());
        }
        let allowed = "1, 3 or 5 voters, and a failover of at least 2.5 heartbeats";
        Err(OutOfRange { key: "leaders", value: format!("{self:?}"), allowed })
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The state that a node's voters share with its clients of claims and tasks.
pub(crate) struct Context {
    me: NodeKey,
    /// The settings of the own node.
    node: Arc<Settings>,
    settings: LeaderSettings,
    clock: WallClock,
    handle: NodeHandle,
    batcher: batcher::Batcher,
    task_client: task_client::TaskClient,
    prefetcher: prefetcher::Prefetcher,
    pub(crate) holds: holds::Holds,
    pub(crate) seen_queues: vanished::SeenQueues,
    pub(crate) verifier: Arc<verifier::Verifier>,
    /// The announcement of each group that this node follows, by its region.
    groups: watch::Sender<BTreeMap<String, Announcement>>,
    anchors: Mutex<BTreeMap<String, announcements::Anchor>>,
    /// By scope.
    own_voters: Mutex<[Weak<Voter>; 2]>,
    rng: Mutex<Rng>,
    probes: probe::Probes,
    deadlines: Mutex<HandOverDeadlines>,
    seats: Mutex<check::Seats>,
    /// Notified when a request gets no answer from a leader.
    leader_missed: Notify,
    /// Notified when a voter has stopped by itself, or has to give up its log.
    voter_failed: Notify,
    /// Where the long bodies and results are. Weak, so that it closes with the node.
    pub(crate) store: OnceLock<Weak<BlobStore>>,
    /// By scope.
    pub(crate) missing: [watch::Sender<contents::Missing>; 2],
}

/// The deadlines of the states of a hand-over. A state holds until its deadline.
struct HandOverDeadlines {
    /// The node is about to stop, so it takes no seat.
    stops_until: Instant,
    /// A voter of this node takes part in a hand-over.
    hands_over_until: Instant,
    /// Requests wait for the end of a hand-over instead of failing.
    requests_wait_until: Instant,
}

impl Context {
    pub(crate) fn new(
        node: &knhk_mesh_core::node::Node,
        settings: LeaderSettings,
        clock: WallClock,
        handle: NodeHandle,
        random: u64,
    ) -> Self {
        // A node that starts again with a fixed seed must not draw the same ids.
        let rng = Mutex::new(Rng::new(random ^ knhk_mesh_core::rng::mix(clock.now().0)));
        let groups = watch::Sender::default();
        let now = Instant::now();
        let deadlines =
            HandOverDeadlines { stops_until: now, hands_over_until: now, requests_wait_until: now };
        let verifier = Arc::<verifier::Verifier>::default();
        let signing = (node.settings().mesh, Arc::clone(&verifier));
        Context {
            me: node.id().0,
            node: Arc::clone(node.settings()),
            settings,
            clock,
            batcher: batcher::Batcher::start(handle.clone(), settings.longest_wait(), signing),
            verifier,
            task_client: task_client::TaskClient::default(),
            prefetcher: prefetcher::Prefetcher::default(),
            holds: holds::Holds::default(),
            seen_queues: vanished::SeenQueues::default(),
            handle,
            groups,
            anchors: Mutex::default(),
            own_voters: Mutex::default(),
            rng,
            probes: probe::Probes::default(),
            deadlines: Mutex::new(deadlines),
            seats: Mutex::default(),
            leader_missed: Notify::new(),
            voter_failed: Notify::new(),
            store: OnceLock::new(),
            missing: Default::default(),
        }
    }

    fn begin_hand_over(&self) {
        let until = Instant::now() + 2 * self.settings.failover;
        let mut deadlines = lock(&self.deadlines);
        (deadlines.hands_over_until, deadlines.requests_wait_until) = (until, until);
    }

    pub(crate) fn random(&self) -> u64 {
        lock(&self.rng).next_u64()
    }

    /// A number that no other start draws, even with the same seed and a clock that was set back.
    fn unique_random(&self) -> u64 {
        getrandom::u64().unwrap_or_else(|_| self.random())
    }

    /// The region in the names of claims and groups of `scope`, which is empty for the mesh.
    pub(crate) fn region_of(&self, scope: Scope) -> &str {
        if scope == Scope::Mesh { "" } else { &self.node.region }
    }

    /// The voters of all groups.
    fn roles(&self) -> Roles {
        let groups = self.groups.borrow();
        let voters = |group: &Announcement| group.voters.iter().map(|v| NodeId(v.1)).collect();
        let mut aggregators: BTreeMap<_, _> =
            groups.iter().map(|(region, group)| (region.clone(), voters(group))).collect();
        Roles { coordinators: aggregators.remove("").unwrap_or_default(), aggregators }
    }
}

/// The logs in a data folder.
#[derive(Default)]
pub(crate) struct Logs {
    folder: Option<PathBuf>,
    /// Each log, and whether its file is the original and not a copy.
    logs: Vec<(Log, bool)>,
    restored: Option<crate::storage::restored::Note>,
    superseded: superseded::Superseded,
    unmerged: unmerged::Unmerged,
}

impl Logs {
    pub(crate) async fn open(folder: &Path) -> Result<Logs, StoreError> {
        let mut logs = Vec::new();
        for scope in Scope::ALL {
            logs.extend(Log::open(folder, scope).await?);
        }
        let restored = crate::storage::restored::Note::read(folder)?;
        let path = folder.to_owned();
        let read = move || (superseded::Superseded::read(&path), unmerged::Unmerged::read(&path));
        let (superseded, unmerged) = crate::fs::blocking(read).await;
        Ok(Logs { folder: Some(folder.to_owned()), logs, restored, superseded, unmerged })
    }
}

/// The voters of a node, at most one in each scope, and what it knows of all groups.
pub(crate) struct Leaders {
    pub(crate) context: Arc<Context>,
    folder: Option<PathBuf>,
    /// By scope.
    voters: Mutex<[Option<Arc<Voter>>; 2]>,
    log_faults: Mutex<[Option<LogFault>; 2]>,
    /// The tasks of each voter. The lock is held while a voter starts or stops.
    tasks: [tokio::sync::Mutex<JoinSet<()>>; 2],
    recoveries: recovery::Recoveries,
    superseded: superseded::Superseded,
    unmerged: unmerged::Unmerged,
    is_stopping: std::sync::atomic::AtomicBool,
    has_stopped: watch::Sender<bool>,
    is_restored: std::sync::atomic::AtomicBool,
    /// Whether the node was started from a secret. It then returns as itself after a lost disk.
    pub(crate) is_of_fleet: std::sync::atomic::AtomicBool,
}

impl Leaders {
    /// Resumes the voters of the logs. Nothing else happens before [`Leaders::run`].
    pub(crate) async fn start(
        context: Context,
        Logs { folder, logs, restored, superseded, unmerged }: Logs,
    ) -> Arc<Leaders> {
        let leaders = Arc::new(Leaders {
            context: Arc::new(context),
            folder,
            voters: Mutex::default(),
            log_faults: Mutex::default(),
            tasks: Default::default(),
            recoveries: recovery::Recoveries::default(),
            superseded,
            unmerged,
            is_stopping: false.into(),
            has_stopped: watch::Sender::new(false),
            is_of_fleet: false.into(),
            is_restored: restored.is_some().into(),
        });
        for (log, is_original) in logs {
            let mut tasks = leaders.tasks[log.owner.group.scope() as usize].lock().await;
            leaders.resume(log.clone(), is_original, &mut tasks).await;
            if !is_original {
                log.close().await;
                tokio::spawn(boxed(Arc::clone(&leaders).resume_copy(log)));
            }
        }
        if let Some(note) = restored {
            tokio::spawn(boxed(Arc::clone(&leaders).finish_restore(note)));
        }
        leaders
    }

    /// Follows the groups until `serving` ends, and then stops the voters. `serving` answers the
    /// requests of peers, so none of them finds a voter that is about to stop.
    pub(crate) async fn run(
        self: Arc<Self>,
        serving: impl Future<Output = ()>,
        announced: Arc<Notify>,
    ) {
        tokio::select! {
            biased;
            () = serving => {}
            () = self.follow_announcements(&announced) => {}
            () = self.repair_voters() => {}
            () = self.review_superseded() => {}
            () = self.context.ask_voters() => {}
        }
        self.is_stopping.store(true, std::sync::atomic::Ordering::Relaxed);
        for scope in Scope::ALL {
            self.stop_voter(scope, &mut *self.tasks[scope as usize].lock().await).await;
        }
        self.has_stopped.send_replace(true);
    }

    /// Waits until the node has stopped and the log files are closed.
    pub(crate) async fn stopped(&self) {
        // The sender is a part of `self`.
        let _ = self.has_stopped.subscribe().wait_for(|has_stopped| *has_stopped).await;
    }

    fn voter(&self, scope: Scope) -> Option<Arc<Voter>> {
        lock(&self.voters)[scope as usize].clone()
    }

    fn start_voter<'a>(
        &'a self,
        log: Log,
        tasks: &'a mut JoinSet<()>,
    ) -> BoxFuture<'a, io::Result<Arc<Voter>>> {
        Box::pin(async move {
            let scope = log.owner.group.scope();
            let (stop, stops) = mpsc::channel(MAX_STOPS);
            let (voter, proposed) = Voter::new(Arc::clone(&self.context), log, stop).await?;
            tasks.spawn(boxed(Arc::clone(&voter).run_timers()));
            tasks.spawn(boxed(Arc::clone(&voter).write_batches(proposed)));
            tasks.spawn(boxed(duties::announce_and_tick(Arc::clone(&voter))));
            tasks.spawn(boxed(reconfigurer::run(Arc::clone(&voter), stops)));
            tasks.spawn(boxed(learners::track(Arc::clone(&voter))));
            tasks.spawn(boxed(snapshots::take_when_due(Arc::clone(&voter))));
            tasks.spawn(boxed(space::reclaim(Arc::clone(&voter))));
            tasks.spawn(boxed(comparison::at_start(Arc::clone(&voter)).map(drop)));
            tasks.spawn(boxed(contents::find_missing(Arc::clone(&voter)).map(drop)));
            tasks.spawn(boxed(contents::confirm_copies(Arc::clone(&voter)).map(drop)));
            tasks.spawn(boxed(repair::watch(Arc::clone(&voter))));
            lock(&self.voters)[scope as usize] = Some(Arc::clone(&voter));
            lock(&self.context.own_voters)[scope as usize] = Arc::downgrade(&voter);
            Ok(voter)
        })
    }

    async fn stop_voter(&self, scope: Scope, tasks: &mut JoinSet<()>) {
        let Some(voter) = self.voter(scope) else { return };
        tasks.shutdown().await;
        voter.comparison.end_start();
        self.context.missing[scope as usize].send_replace(contents::Missing::default());
        // It may have stopped by itself.
        let _ = voter.raft.shutdown().await;
        voter.log.close().await;
        lock(&self.voters)[scope as usize] = None;
    }

    /// Returns this node's voter in `group`, and creates it if necessary. That replaces a voter of
    /// another group in the same scope.
    async fn join(&self, group: GroupId, inherited: Table) -> io::Result<Arc<Voter>> {
        let scope = group.scope();
        let mut tasks = self.tasks[scope as usize].lock().await;
        let own = self.voter(scope).filter(|voter| voter.log.owner.group == group);
        if let Some(voter) = own.clone().filter(|voter| voter.runs() && !voter.is_stalled()) {
            // A log that a leader asks for must not be deleted as unused.
            voter.hear_leader();
            return Ok(voter);
        }
        if own.is_some()
            || matches!(self.log_fault(scope), Some(LogFault::Disk(of, _)) if of == group)
        {
            // The group may need this log for its majority.
            return Err(io::Error::other("the log waits for its disk"));
        }
        let replaced = self.own_log(scope).await?;
        self.stop_voter(scope, &mut tasks).await;
        if let Some(log) = replaced {
            log.close().await;
            if log.owner.group != group {
                self.set_aside(&log).await?;
            }
        }
        let log =
            Log::create(self.folder.as_deref(), group, self.context.random(), inherited).await?;
        self.set_log_fault(scope, None);
        self.start_voter(log, &mut tasks).await
    }

    async fn follow_announcements(&self, announced: &Notify) {
        let context = &self.context;
        let mut told = Roles::default();
        let Some(mut exclusions) = context.exclusion_changes().await else { return };
        loop {
            let has_unvouched = context.read_announcements().await;
            for scope in Scope::ALL {
                self.retire(scope).await;
            }
            let roles = context.roles();
            if roles != told {
                told.clone_from(&roles);
                context.handle.set_roles(roles).await;
            }
            sleep(READ_EVERY).await;
            // Retiring a voter also depends on time, so this wakes up without an announcement too.
            let limit = if has_unvouched { context.settings.failover } else { RETIRE_AFTER };
            tokio::select! {
                biased;
                _ = timeout(limit, announced.notified()) => {}
                Ok(()) = exclusions.changed() => {}
            }
        }
    }

    /// Deletes the voter of `scope` if a newer group has replaced its group, or if its group has
    /// replaced this voter.
    async fn retire(&self, scope: Scope) -> Option<()> {
        let mut tasks = self.tasks[scope as usize].lock().await;
        let voter = self.voter(scope)?;
        let owner = &voter.log.owner;
        let known = self.context.announced(&owner.group.region)?;
        // A learner may become a voter with an entry that it has not received.
        let members = voter.members();
        let may_be_needed = members.membership().get_node(&owner.id).is_some()
            && members.log_id().is_some_and(|own| own.index >= known.index);
        // The log of a learner that was asleep may be the only one that a recovery finds.
        let Learners { in_sync, behind, .. } = &known.trailer.learners;
        let is_needed_copy = !voter.is_voter()
            && (known.voters.len() + in_sync.len() < learners::COPIES
                || in_sync.iter().chain(behind).any(|node| *node == self.context.me));
        let is_replaced = known.group == owner.group
            && known.voters.iter().all(|(id, _)| *id != owner.id)
            && !may_be_needed
            && !is_needed_copy
            && voter.silence_of_leader() >= RETIRE_AFTER;
        if is_replaced || known.group > owner.group {
            self.stop_voter(scope, &mut tasks).await;
            // A single voter may have lost entries that only this learner has.
            let is_learner = members.voter_ids().count() == 1 && !voter.is_voter();
            if !is_replaced || (is_learner && voter.log.state().end().head != 0) {
                self.set_aside(&voter.log).await.or_warn("a superseded log cannot be saved")?;
            }
            log::remove(self.folder.as_ref()?, scope)
                .or_warn("the log of a former voter cannot be deleted")?;
        }
        Some(())
    }
}
