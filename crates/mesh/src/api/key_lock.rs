//! The lock of a key, which updates and conditional writes share (ADR 0158, 0169). Its holder has
//! the write of the last holder, so of those that check one version, at most one succeeds. It uses
//! ordinary claims, whose names are in the leaders' `protocol/update_claims.rs`.

use std::time::Duration;

use knhk_mesh_base::future::{BoxFuture, boxed};
use knhk_mesh_core::admission::Verb;
use knhk_mesh_core::crdt::{Edit, Key, Op, Store, ValueKind};
use knhk_mesh_core::error::WriteError;
use knhk_mesh_core::frame::header::MAX_AHEAD;
use knhk_mesh_core::identity::Scope;
use knhk_mesh_core::messages::Receipt;
use knhk_mesh_core::node::Node;
use knhk_mesh_core::position::Position;
use knhk_mesh_core::time::WallMs;
use knhk_mesh_leaders::Claim;
use knhk_mesh_leaders::protocol::update_claims::prefix_of;
use knhk_mesh_leaders::protocol::{Action, ClaimError, ClaimInfo, Lease};
use knhk_mesh_node::members::members;
use knhk_mesh_node::protocol::files::is_reserved;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout_at};

use super::Mesh;
use super::key_version::Version;
use super::locked_update::LockedUpdateError;
use super::update::UpdateError;
use super::writes::{KeyedEdit, batch, single};
use crate::error::Stopped;

/// The lease of a lock. Others wait so long for a node that dies.
const LOCK_TTL: Duration = Duration::from_secs(10);
/// How long the version of the last write is kept: at first, and then once it is done.
const VERSION_TTL: Duration = Duration::from_secs(24 * 3_600);
const VERSION_DONE_FOR: Duration = Duration::from_secs(7 * 24 * 3_600);
/// How long a request to the leader is retried, which outlasts an election.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_millis(200);
/// How long a conditional write waits for the lock.
const CONDITION_WAIT: Duration = Duration::from_secs(30);
/// The protocol version from which no member checks a condition by itself.
const CONDITIONS_VERSION: u8 = 8;

type Outcome = Result<Receipt, LockedUpdateError>;

/// What keeps other nodes from writing under the same lock.
enum Exclusion {
    /// A claim. `versions` are the claims of the earlier writes, which this node has.
    Voters { lock: RenewedLock, versions: Vec<Lease> },
    /// There are none.
    Alone,
    /// Nothing, so only the agents of this node take turns.
    None,
}

/// The held lock of a key. Dropping it frees the lock.
pub(super) struct KeyLock {
    mesh: Mesh,
    exclusion: Exclusion,
    _turn: OwnedMutexGuard<()>,
}

fn has_no_other_member(node: &Node) -> bool {
    // The first test spares a large mesh the list.
    node.registry().members() <= 1 && members(node).len() == 1
}

impl Mesh {
    /// Gets the lock of `key` for an update.
    pub(super) async fn lock_key(
        &self,
        key: &Key,
        end: Instant,
    ) -> Result<KeyLock, LockedUpdateError> {
        let turn = self.wait_for_turn(key, end).await?;
        let exclusion = if !self.knows_voters().await && self.is_alone().await? {
            Exclusion::Alone
        } else {
            self.lock_at_voters(key, end).await?
        };
        Ok(KeyLock { mesh: self.clone(), exclusion, _turn: turn })
    }

    /// Makes `write` under the lock of its key, unless `check` returns an error.
    pub(super) async fn write_under_lock(
        &self,
        write: KeyedEdit,
        check: impl FnOnce(&Store, WallMs) -> Option<UpdateError> + Clone + Send + 'static,
    ) -> Outcome {
        let key = write.1.key().clone();
        let end = Instant::now() + CONDITION_WAIT;
        loop {
            let turn = self.wait_for_turn(&key, end).await?;

            let mut earlier = None;
            let exclusion = if self.is_alone().await? {
                Exclusion::Alone
            } else if self.checks_locally {
                Exclusion::None
            } else {
                earlier = self.earlier_attempt(&write).await?;
                if let Some(receipt) = &earlier
                    && self.is_confirmed(&write, receipt).await?
                {
                    return Ok(receipt.clone());
                }
                self.exclude_others(&key, end).await?
            };

            let lock = KeyLock { mesh: self.clone(), exclusion, _turn: turn };
            let check = check.clone();
            let check = move |store: &Store, now| check(store, now).map(LockedUpdateError::Update);
            let outcome = match earlier {
                Some(receipt) => lock.confirm_earlier(write.clone(), receipt).await,
                None => lock.write(write.clone(), check).await,
            };
            match outcome {
                Err(LockedUpdateError::Interrupted) if Instant::now() < end => {}
                outcome => return outcome,
            }
        }
    }

    /// Waits for the earlier callers at this node, so the voters see one of them at a time.
    async fn wait_for_turn(
        &self,
        key: &Key,
        end: Instant,
    ) -> Result<OwnedMutexGuard<()>, LockedUpdateError> {
        // The right for the name of a file is checked before its upload.
        if !is_reserved(key.as_bytes()) {
            self.rights().require_bytes(Verb::Write, key.as_bytes()).map_err(WriteError::from)?;
        }

        let queues = &self.inner.queues.leaders.client.update_queues;
        let queue = queues.get((self.scope, prefix_of(key.as_bytes())));
        timeout_at(end, queue.lock_owned()).await.map_err(|_| LockedUpdateError::Timeout)
    }

    async fn is_alone(&self) -> Result<bool, Stopped> {
        // A node that has just started may not have met its seeds yet.
        self.until_caught_up().await?;
        self.query(|view| !view.has_links() && has_no_other_member(view.node)).await
    }

    async fn knows_voters(&self) -> bool {
        let context = &self.inner.queues.leaders.context;
        let region = context.region_of(self.scope);
        if context.announcements.deciding_group(region).is_none() {
            // Their record may have arrived just now.
            boxed(context.announcements.read()).await;
        }
        context.announcements.deciding_group(region).is_some()
    }

    /// Gets the lock for a conditional write at a node that is not alone.
    async fn exclude_others(
        &self,
        key: &Key,
        end: Instant,
    ) -> Result<Exclusion, LockedUpdateError> {
        let locked = if self.knows_voters().await {
            self.lock_at_voters(key, end).await
        } else {
            Err(ClaimError::NoLeaders.into())
        };

        // Release 0.1.6 needs neither voters nor a right to claim for such a write, and an upgrade
        // refuses nothing that has worked.
        if let Err(LockedUpdateError::Lock(ClaimError::NoLeaders | ClaimError::MissingRight(_))) =
            locked
            && !self.versions().await?.below(CONDITIONS_VERSION).is_empty()
        {
            return Ok(Exclusion::None);
        }
        locked
    }

    /// The receipt of `write`, if the node has made it before under the same idempotency key.
    async fn earlier_attempt(&self, write: &KeyedEdit) -> Result<Option<Receipt>, WriteError> {
        if write.0.is_none() {
            return Ok(None);
        }

        // A retry is not checked, so this check refuses all else.
        let (mut guarded, answers) = batch([write.clone()], |edit, reply| self.edit(edit, reply));
        guarded.settled = Some((self.scope, write.1.key().clone()));
        match self.submit_checked((guarded, answers), |_, _| Some(())).await {
            Ok(results) => single(results).map(Some),
            Err(()) => Ok(None),
        }
    }

    /// Whether the earlier attempt is known to have succeeded. A crash may have come between its
    /// write and the confirmation.
    async fn is_confirmed(&self, write: &KeyedEdit, receipt: &Receipt) -> Result<bool, Stopped> {
        let queues = &self.inner.queues.leaders.client.update_queues;
        if write.0.is_some_and(|idempotency| queues.may_be_unconfirmed(&idempotency.key)) {
            return Ok(false);
        }

        let this_start = self.query(|view| {
            let head = view.node.store(Scope::Mesh).head(&view.node.id());
            head.map(|head| head.fields.incarnation)
        });
        Ok(this_start.await? == Some(receipt.incarnation))
    }

    async fn lock_at_voters(
        &self,
        key: &Key,
        end: Instant,
    ) -> Result<Exclusion, LockedUpdateError> {
        loop {
            match boxed(self.try_lock_at_voters(key, end)).await {
                Err(LockedUpdateError::Interrupted) if Instant::now() < end => {}
                result => return result,
            }
        }
    }

    async fn try_lock_at_voters(
        &self,
        key: &Key,
        end: Instant,
    ) -> Result<Exclusion, LockedUpdateError> {
        let prefix = prefix_of(key.as_bytes());
        let nonce = self.inner.queues.leaders.context.unique_random();
        let name = format!("{prefix}lock-{nonce:016x}");
        let mut lock = self.retry_at_leader(|| boxed(self.claim(&name, LOCK_TTL))).await?;
        let fence = lock.fence();

        let waiting = async {
            let versions = self.until_first(&prefix, fence, end).await?;
            // Any may be the last one: a timestamp may be from a clock that was ahead, and
            // a fence from a request that was late.
            for version in versions.iter().filter_map(Version::of) {
                self.until_version(key, version, end).await?;
            }
            Ok::<_, LockedUpdateError>(versions)
        };
        let versions = tokio::select! {
            biased;
            versions = boxed(waiting) => versions?,
            () = boxed(lock.keep()) => return Err(LockedUpdateError::Interrupted),
        };
        Ok(Exclusion::Voters { lock: RenewedLock::new(lock), versions })
    }

    /// Waits until no lock has a lower fence, and returns the claims of versions.
    async fn until_first(
        &self,
        prefix: &str,
        fence: u64,
        end: Instant,
    ) -> Result<Vec<Lease>, LockedUpdateError> {
        let client = &self.inner.queues.leaders.client;
        let region = client.context.region_of(self.scope);
        let mut changes = None;
        loop {
            // Versions sort after locks. So if the list has several pages, and lacks a lock that
            // has just ended, it has the version of that lock.
            let leases = self.retry_at_leader(|| boxed(client.leases(region, prefix))).await?;
            let (versions, locks): (Vec<_>, Vec<_>) =
                leases.into_iter().partition(|lease| Version::of(lease).is_some());
            if locks.iter().all(|lock| lock.fence != fence) {
                return Err(LockedUpdateError::Interrupted);
            }
            let Some(first) =
                locks.into_iter().filter(|it| it.fence < fence).min_by_key(|it| it.fence)
            else {
                return Ok(versions);
            };

            let Some(changes) = &mut changes else {
                // The lock may end before the watch begins, so the list is read again.
                let locks = format!("{prefix}lock-");
                changes = Some(self.retry_at_leader(|| boxed(self.watch_claims(&locks))).await?);
                continue;
            };
            match timeout_at(end, changes.next()).await {
                Ok(Some(_)) => {}
                Ok(None) => return Err(Stopped.into()),
                Err(_) => return Err(ClaimError::Taken(Box::new(ClaimInfo::from(first))).into()),
            }
        }
    }

    /// Repeats `request` after transient errors, for [`LEADER_TIMEOUT`].
    async fn retry_at_leader<'a, T>(
        &self,
        request: impl Fn() -> BoxFuture<'a, Result<T, ClaimError>>,
    ) -> Result<T, ClaimError> {
        let began = Instant::now();
        loop {
            match request().await {
                Err(error) if error.is_transient() && began.elapsed() < LEADER_TIMEOUT => {
                    self.inner.queues.leaders.client.pause_before_retry(RETRY).await;
                }
                result => return result,
            }
        }
    }
}

/// A lock that a task renews until it is taken back or dropped.
struct RenewedLock {
    stop: tokio::sync::oneshot::Sender<()>,
    task: tokio::task::JoinHandle<Claim>,
}

impl RenewedLock {
    fn new(mut lock: Claim) -> Self {
        let (stop, stopped) = tokio::sync::oneshot::channel();
        let task = tokio::spawn(boxed(async move {
            tokio::select! {
                biased;
                _ = stopped => {}
                () = lock.keep() => {}
            }
            lock
        }));
        RenewedLock { stop, task }
    }

    async fn into_claim(self) -> Option<Claim> {
        drop(self.stop);
        self.task.await.ok()
    }
}

impl KeyLock {
    /// Makes `write` unless `check` returns an error, and frees the lock.
    pub(super) fn write(
        self,
        write: KeyedEdit,
        check: impl FnOnce(&Store, WallMs) -> Option<LockedUpdateError> + Send + 'static,
    ) -> BoxFuture<'static, Outcome> {
        uncancellable(async move {
            let KeyLock { mesh, exclusion, _turn } = self;
            let (lock, versions) = match exclusion {
                Exclusion::Voters { lock, versions } => (lock, versions),
                Exclusion::Alone => {
                    return mesh.write_checked(write, check, has_no_other_member).await;
                }
                Exclusion::None => return mesh.write_checked(write, check, |_| true).await,
            };
            let lock = lock.into_claim().await.ok_or(Stopped)?;

            // Further down, a lost lock leaves it open whether the write was made.
            if lock.left().is_zero() {
                lock.let_expire();
                return Err(LockedUpdateError::Interrupted);
            }

            // A write that is never confirmed has to be older than that of the next holder, also if
            // this node's clock is ahead. So it is made only while enough of the lease is left.
            let deadline = lock.deadline();
            let is_held = move |_: &Node| deadline.as_ref().is_some_and(|it| it.left() > MAX_AHEAD);
            let writing = boxed(mesh.write_checked(write.clone(), check, is_held));
            mesh.confirm_and_release(lock, versions, &write, writing).await
        })
    }

    /// Confirms an earlier attempt of `write`, unless another write may have won meanwhile.
    fn confirm_earlier(self, write: KeyedEdit, receipt: Receipt) -> BoxFuture<'static, Outcome> {
        uncancellable(async move {
            let KeyLock { mesh, exclusion, _turn } = self;
            let Exclusion::Voters { lock, versions } = exclusion else { return Ok(receipt) };

            let name = name_of_version(&write.1, &receipt);
            if versions.iter().any(|lease| Some(&lease.name.text) == name.as_ref()) {
                return Ok(receipt);
            }
            if versions.iter().filter_map(Version::of).any(|it| it.time > receipt.hlc) {
                return Err(LockedUpdateError::Unconfirmed);
            }

            // The version of the winner is removed once every member has its write.
            let (scope, key, time) = (mesh.scope, write.1.key().clone(), receipt.hlc);
            let has_later_write = mesh.query(move |view| {
                let store = view.node.store(scope);
                let last = ValueKind::ALL.map(|kind| store.last_write(kind, &key));
                last.into_iter().flatten().any(|(_, written)| written > time)
            });
            if has_later_write.await? {
                return Err(LockedUpdateError::Unconfirmed);
            }

            let lock = lock.into_claim().await.ok_or(Stopped)?;
            let writing = boxed(std::future::ready(Ok(receipt)));
            mesh.confirm_and_release(lock, versions, &write, writing).await
        })
    }
}

/// Runs `writing` to its end even if the caller stops waiting, because the next holder must not get
/// the lock in between.
fn uncancellable(
    writing: impl Future<Output = Outcome> + Send + 'static,
) -> BoxFuture<'static, Outcome> {
    Box::pin(async move {
        tokio::spawn(boxed(writing)).await.unwrap_or(Err(WriteError::Stopped.into()))
    })
}

/// The name of the claim for a write. `None` if that has changed nothing.
fn name_of_version(edit: &Edit, receipt: &Receipt) -> Option<String> {
    receipt.seq?;
    let prefix = prefix_of(edit.key().as_bytes());
    Some(Version::claim_name(&prefix, receipt, matches!(edit, Edit::Clear(_))))
}

/// After which time the key shows nothing of `edit` any more.
const fn ttl_of(edit: &Edit) -> Option<Duration> {
    match edit {
        Edit::Expiring(_, ttl) => Some(*ttl),
        Edit::Lasting(Op::Set { ttl, .. }) => *ttl,
        _ => None,
    }
}

const fn may_have_written(error: &LockedUpdateError) -> bool {
    matches!(
        error,
        LockedUpdateError::Unconfirmed
            | LockedUpdateError::Update(UpdateError::Write(
                WriteError::NotStored(_) | WriteError::Stopped
            ))
    )
}

/// The steps of a write under the lock.
impl Mesh {
    /// Makes `write` in one step with both checks.
    async fn write_checked(
        &self,
        write: KeyedEdit,
        check: impl FnOnce(&Store, WallMs) -> Option<LockedUpdateError> + Send + 'static,
        is_lock_held: impl FnOnce(&Node) -> bool + Send + 'static,
    ) -> Outcome {
        let scope = self.scope;
        let key = write.1.key().clone();
        let (mut guarded, answers) = batch([write], |edit, reply| self.edit(edit, reply));
        guarded.settled = Some((scope, key));

        let results = self.submit_checked((guarded, answers), move |node, now| {
            if !is_lock_held(node) {
                return Some(LockedUpdateError::Interrupted);
            }
            check(node.store(scope), now)
        });
        Ok(single(results.await?)?)
    }

    /// Awaits `writing`, tells the voters its version, and frees the lock.
    async fn confirm_and_release(
        &self,
        mut lock: Claim,
        earlier: Vec<Lease>,
        (idempotency, edit): &KeyedEdit,
        writing: BoxFuture<'_, Outcome>,
    ) -> Outcome {
        let confirming = async {
            let receipt = writing.await?;
            let name = name_of_version(edit, &receipt);
            if let Some(name) = &name {
                self.confirm(name).await.map_err(|_| LockedUpdateError::Unconfirmed)?;
            }
            Ok::<_, LockedUpdateError>((receipt, name))
        };
        let mut written = tokio::select! {
            biased;
            written = boxed(confirming) => written,
            () = boxed(lock.keep()) => Err(LockedUpdateError::Unconfirmed),
        };

        // After the lease, the next holder may not have seen the version.
        if written.is_ok() && lock.left().is_zero() {
            written = Err(LockedUpdateError::Unconfirmed);
        }

        if written.as_ref().is_err_and(may_have_written) {
            if let Some(idempotency) = idempotency {
                self.inner.queues.leaders.client.update_queues.note_unconfirmed(idempotency.key);
            }
            lock.let_expire();
        } else {
            if let Ok((_, Some(name))) = &written {
                let node = self.named("");
                tokio::spawn(boxed(node.replace_versions(name.clone(), ttl_of(edit), earlier)));
            }
            // If this fails, the lock expires.
            let _ = lock.release().await;
        }
        written.map(|(receipt, _)| receipt)
    }

    /// Takes the claim of a version. It is the node's, so that no agent looks busy with it.
    async fn confirm(&self, name: &str) -> Result<(), ClaimError> {
        let node = self.named("");
        let (name, holder) = (node.name_of_claim(name), node.holder(0));
        let client = &self.inner.queues.leaders.client;
        self.retry_at_leader(|| client.act(&name, &holder, Action::Take(VERSION_TTL))).await?;
        Ok(())
    }

    /// Marks the version `name` as done, so that the next holder can remove it, and removes the
    /// `earlier` ones. What fails here is left to the next holder, or expires.
    async fn replace_versions(self, name: String, ttl: Option<Duration>, earlier: Vec<Lease>) {
        // Nobody has to wait for a value that has expired, and claims have a quota.
        let needed_for = ttl.map_or(VERSION_DONE_FOR, |ttl| ttl.saturating_add(2 * MAX_AHEAD));
        let _ = self.mark_claim_done(&name, 0, needed_for.min(VERSION_DONE_FOR)).await;
        for lease in earlier {
            self.remove_version(&lease.name.text).await;
            self.inner
                .queues
                .leaders
                .client
                .own_versions
                .lock()
                .remove(self.scope, lease.name.text);
        }
        boxed(self.remove_settled_versions(name)).await;
    }

    async fn remove_version(&self, name: &str) {
        if let Err(ClaimError::Taken(by)) = self.reopen_claim(name).await
            && by.node == self.node_id()
        {
            let _ = self.act_on_claim(name, 0, Action::Release).await;
        }
    }

    /// Notes the version `name`. If that fills a batch, removes the versions of this node whose
    /// writes every member has, because nobody has to wait for those.
    async fn remove_settled_versions(&self, name: String) {
        let own = &self.inner.queues.leaders.client.own_versions;
        let batch = own.lock().add(self.scope, name);
        let Some(batch) = batch else { return };

        // There are no positions before the mesh has version 8, so the claims have to expire.
        let written = self.handle().position().await.unwrap_or_default();
        if written.is_empty() {
            return;
        }

        let positions = own.lock().keep(Position { author: self.node_id(), written }, batch);
        let settled = self.handle().settled(positions).await;
        let versions = own.lock().take(&settled);
        for (scope, name) in versions {
            let node = Mesh { scope, ..self.clone() };
            node.remove_version(&name).await;
        }
    }
}
