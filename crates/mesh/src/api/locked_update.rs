//! Read-modify-write of a value under a lock, so that no such update loses the edit of another one
//! (ADR 0158). It uses ordinary claims:
//!
//! ```text
//!   update:KEY#lock-NONCE     one for each node that waits; the lowest fence has the lock
//!   update:KEY#version-...    done; names the last write, for which the next holder waits
//! ```

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_base::future::{BoxFuture, boxed};
use knhk_mesh_core::crdt::{Edit, Entry, Key, Op, Store, ValueKind};
use knhk_mesh_core::error::WriteError;
use knhk_mesh_core::frame::header::MAX_AHEAD;
use knhk_mesh_core::identity::{Incarnation, NodeId, Seq};
use knhk_mesh_core::messages::Receipt;
use knhk_mesh_core::time::Hlc;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout, timeout_at};

use super::Mesh;
use super::update::{UpdateError, other_type};
use super::values::key_of;
use super::writes::{batch, single};
use crate::error::Stopped;
use crate::leaders::Claim;
use crate::node_task::NodeView;
use crate::protocol::{Action, ClaimError, ClaimInfo, Lease};

/// The lease of a lock. Others wait so long for a node that dies.
const LOCK_TTL: Duration = Duration::from_secs(10);
/// How long the version of the last write is kept: at first, and then once it is done.
const VERSION_TTL: Duration = Duration::from_secs(24 * 3_600);
const VERSION_DONE_FOR: Duration = Duration::from_secs(7 * 24 * 3_600);
/// How long an update waits for that version, unless this node is fetching a backlog.
const VERSION_TIMEOUT: Duration = Duration::from_secs(15);
/// Gossip fills a gap between the frames of an author within this time.
const GAP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a request to the leader is retried, which outlasts an election.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_millis(200);
/// How long [`Mesh::update_with`] waits for the lock.
const DEFAULT_WAIT: Duration = Duration::from_secs(300);
/// The most bytes of a key in the names of its claims. A hash stands for the rest.
const MAX_KEY_IN_NAME: usize = 150;

/// Why [`Mesh::update_with`] failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LockedUpdateError {
    /// The lock needs the voters, and they have not granted it. Nothing was written.
    #[error(transparent)]
    Lock(#[from] ClaimError),
    /// Other updates of the key have taken the whole time. Nothing was written.
    #[error("other updates of the key have held its lock until the timeout")]
    Timeout,
    /// The write of the last update has not reached this node. Nothing was written. Start the node
    /// `author`, or give that edit up and write the key with [`Mesh::set`].
    #[error("the last update of the key was made at {}, and has not arrived", .author.short())]
    #[non_exhaustive]
    MissingVersion {
        /// The node that made it.
        author: NodeId,
    },
    /// The lock was lost, or a plain write has changed the value since it was read. Nothing was
    /// written, so the update can begin again.
    #[error("the lock was lost or the value has changed since it was read")]
    Interrupted,
    /// The value was written, but the voters have not confirmed that in time. The edit may stay or
    /// be replaced, so read the value before you repeat it.
    #[error("the value was written, but the voters have not confirmed it, so it may be replaced")]
    Unconfirmed,
    /// [`Mesh::update_json`] cannot decode the value, or encode the new one. Nothing was written.
    #[error("the value is not the expected JSON: {0}")]
    Json(String),
    /// The write has failed, or the key has another type.
    #[error(transparent)]
    Update(#[from] UpdateError),
}

impl From<WriteError> for LockedUpdateError {
    fn from(error: WriteError) -> Self {
        UpdateError::Write(error).into()
    }
}

impl From<Stopped> for LockedUpdateError {
    fn from(stopped: Stopped) -> Self {
        ClaimError::Stopped(stopped).into()
    }
}

/// # Updates under a lock
impl Mesh {
    /// Replaces the value of `key` by what `function` makes of it. No edit of another such update
    /// is lost, from whichever node. It needs the voters, and waits five minutes for its turn.
    ///
    /// The function is called again if the lock is lost before the write, or if a plain write
    /// arrives meanwhile. A plain write that arrives later can still replace the edit.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let mesh = knhk_mesh::Mesh::builder().found().join().await?;
    /// mesh.update_with("plan", |plan| async move {
    ///     [&plan.unwrap_or_default()[..], b"- write the tests\n"].concat()
    /// })
    /// .await?;
    /// # mesh.close().await;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Each [`LockedUpdateError`] says whether something was written.
    pub async fn update_with<F: Future<Output: Into<Bytes>>>(
        &self,
        key: impl AsRef<[u8]>,
        mut function: impl FnMut(Option<Bytes>) -> F,
    ) -> Result<Receipt, LockedUpdateError> {
        let end = Instant::now() + DEFAULT_WAIT;
        loop {
            let wait = end.saturating_duration_since(Instant::now());
            let update = self.begin_update(&key, wait).await?;
            let value = function(update.value().map(|entry| entry.value.clone())).await.into();
            match update.commit(value, None).await {
                Err(LockedUpdateError::Interrupted) if Instant::now() < end => {}
                result => return result,
            }
        }
    }

    /// Like [`Mesh::update_with`], for a value in JSON. The function gets it decoded.
    ///
    /// # Errors
    /// Each [`LockedUpdateError`] says whether something was written.
    pub async fn update_json<T: Serialize + DeserializeOwned, F: Future<Output = T>>(
        &self,
        key: impl AsRef<[u8]>,
        mut function: impl FnMut(Option<T>) -> F,
    ) -> Result<Receipt, LockedUpdateError> {
        let invalid = |error: serde_json::Error| LockedUpdateError::Json(error.to_string());
        let end = Instant::now() + DEFAULT_WAIT;
        loop {
            let wait = end.saturating_duration_since(Instant::now());
            let update = self.begin_update(&key, wait).await?;
            let old = update.value().map(|entry| serde_json::from_slice(&entry.value));
            let new = function(old.transpose().map_err(invalid)?).await;

            let value = serde_json::to_vec(&new).map_err(invalid)?;
            match update.commit(value, None).await {
                Err(LockedUpdateError::Interrupted) if Instant::now() < end => {}
                result => return result,
            }
        }
    }

    /// The first half of [`Mesh::update_with`], for a caller that may fail or wants another `wait`:
    /// gets the lock of `key`, and reads its value.
    ///
    /// # Errors
    /// Nothing was written.
    pub fn begin_update(
        &self,
        key: impl AsRef<[u8]>,
        wait: Duration,
    ) -> BoxFuture<'_, Result<LockedUpdate, LockedUpdateError>> {
        let key = key_of(&key);
        Box::pin(async move {
            let key = key?;
            let end = Instant::now() + wait.min(VERSION_DONE_FOR);
            let prefix = prefix_of(&key);

            // The updates of one node queue here, so the voters see one of them at a time.
            let queue = self.inner.leaders.client.update_queues.get((self.scope, prefix.clone()));
            let turn = timeout_at(end, queue.lock_owned()).await;
            let turn = turn.map_err(|_| LockedUpdateError::Timeout)?;

            loop {
                match self.lock_and_read(&key, &prefix, end).await {
                    Ok((lock, versions, entry)) => {
                        let mesh = self.clone();
                        let id = format!("{:016x}", self.inner.leaders.context.unique_random());
                        let lock = RenewedLock::new(lock);
                        return Ok(LockedUpdate {
                            mesh,
                            id,
                            key,
                            entry,
                            versions,
                            lock,
                            _turn: turn,
                        });
                    }
                    Err(LockedUpdateError::Interrupted) if Instant::now() < end => {}
                    Err(error) => return Err(error),
                }
            }
        })
    }

    /// Returns the lock, the claims of earlier versions, and the current value.
    async fn lock_and_read(
        &self,
        key: &Key,
        prefix: &str,
        end: Instant,
    ) -> Result<(Claim, Vec<Lease>, Option<Entry>), LockedUpdateError> {
        let nonce = self.inner.leaders.context.unique_random();
        let name = format!("{prefix}lock-{nonce:016x}");
        let mut lock = self.retry_at_leader(|| boxed(self.claim(&name, LOCK_TTL))).await?;
        let fence = lock.fence();

        let reading = async {
            let versions = self.until_first(prefix, fence, end).await?;
            // Any may be the last one: a timestamp may be from a clock that was ahead, and
            // a fence from a request that was late.
            for version in versions.iter().filter_map(Version::of) {
                self.until_version(key, version, end).await?;
            }

            let read = self.look_up(key, |store, key, now| {
                (store.get(key, now), other_type(store, key, ValueKind::Lww, now))
            });
            match read.await? {
                (_, Some(shown)) => Err(UpdateError::OtherType { key: key.clone(), shown }.into()),
                (entry, None) => Ok::<_, LockedUpdateError>((versions, entry)),
            }
        };
        let (versions, entry) = tokio::select! {
            biased;
            read = boxed(reading) => read?,
            () = boxed(lock.keep()) => return Err(LockedUpdateError::Interrupted),
        };
        Ok((lock, versions, entry))
    }

    /// Waits until no lock has a lower fence, and returns the claims of versions.
    async fn until_first(
        &self,
        prefix: &str,
        fence: u64,
        end: Instant,
    ) -> Result<Vec<Lease>, LockedUpdateError> {
        let client = &self.inner.leaders.client;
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

    /// Waits until this node has that write, or a later one.
    async fn until_version(
        &self,
        key: &Key,
        version: Version,
        end: Instant,
    ) -> Result<(), LockedUpdateError> {
        let author = version.author;
        let scope = self.scope;
        let mut changes = self.watch(key).await?;
        let began = Instant::now();
        loop {
            let key = key.clone();
            let state = self.query(move |view| {
                let store = view.node.store(scope);
                let may_be_freed =
                    version.has_later_frame(store) && store.get(&key, view.mesh_time()).is_none();
                (version.is_in(store, &key), may_be_freed, is_behind(view))
            });
            let (has_version, may_be_freed, is_behind) = state.await?;

            // A value that was deleted or has expired leaves no record in the end.
            let is_freed = may_be_freed && !is_behind && began.elapsed() >= GAP_TIMEOUT;
            if has_version || is_freed {
                return Ok(());
            }
            if began.elapsed() >= VERSION_TIMEOUT && (!is_behind || Instant::now() >= end) {
                return Err(LockedUpdateError::MissingVersion { author });
            }

            // Each outcome is a reason to look again.
            let _ = timeout(GAP_TIMEOUT, changes.next()).await;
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
                    self.inner.leaders.client.pause_before_retry(RETRY).await;
                }
                result => return result,
            }
        }
    }
}

fn is_behind(view: &NodeView<'_>) -> bool {
    view.node.behind(view.now).is_some()
}

/// The beginning of the names of the claims for `key`. No other key has names that begin with it.
fn prefix_of(key: &Key) -> String {
    let mut text = String::new();
    for &byte in key.as_bytes() {
        if byte.is_ascii_graphic() && byte != b'#' && byte != b'%' {
            text.push(char::from(byte));
        } else {
            text += &format!("%{byte:02X}");
        }
    }

    if text.len() > MAX_KEY_IN_NAME {
        text.truncate(MAX_KEY_IN_NAME);
        text += &blake3::hash(key.as_bytes()).to_hex()[..32];
    }
    format!("update:{text}#")
}

/// The write of an update, as its claim names it.
#[derive(Clone, Copy)]
struct Version {
    author: NodeId,
    time: Hlc,
    /// A node signs a write again with a lower timestamp if its clock was ahead (ADR 0113). The
    /// position among its records shows that the new record is the later one.
    position: (Incarnation, Seq),
}

impl Version {
    fn claim_name(prefix: &str, receipt: &Receipt) -> String {
        let (time, incarnation) = (receipt.hlc.0, receipt.incarnation.0);
        let seq = receipt.seq.map_or(u64::MAX, |seq| seq.0);
        format!("{prefix}version-{time:016x}-{incarnation:x}-{seq:x}")
    }

    /// `None` for a lock.
    fn of(lease: &Lease) -> Option<Self> {
        let (_, numbers) = lease.name.text.rsplit_once("#version-")?;
        let mut numbers = numbers.split('-');
        let mut next = || u64::from_str_radix(numbers.next()?, 16).ok();
        Some(Version {
            author: NodeId(lease.holder.node),
            time: Hlc(next()?),
            position: (Incarnation(next()?), Seq(next()?)),
        })
    }

    /// Whether `store` has this write of `key`, or a later one.
    fn is_in(self, store: &Store, key: &Key) -> bool {
        for live in store.live_records(ValueKind::Lww, key.as_bytes()) {
            let head = live.record.head;
            // A later tombstone may only empty the slot of an earlier value.
            let is_later_value = live.author == self.author
                && (live.incarnation, live.seq) > self.position
                && !head.tombstone;
            if head.hlc >= self.time || is_later_value {
                return true;
            }
        }
        false
    }

    /// Whether `store` has a frame that the author has signed with this write, or after it.
    fn has_later_frame(self, store: &Store) -> bool {
        store.head(&self.author).is_some_and(|head| {
            let fields = &head.fields;
            fields.hlc_max >= self.time || (fields.incarnation, fields.seq_lo) > self.position
        })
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

/// An update that has its lock, and has read the value. Dropping it frees the lock.
#[must_use = "nothing is written without `commit`"]
pub struct LockedUpdate {
    mesh: Mesh,
    id: String,
    key: Key,
    entry: Option<Entry>,
    /// The claims of the earlier versions.
    versions: Vec<Lease>,
    lock: RenewedLock,
    _turn: OwnedMutexGuard<()>,
}

impl fmt::Debug for LockedUpdate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LockedUpdate({:?})", self.key)
    }
}

impl LockedUpdate {
    /// A random text that no update of another start has either.
    #[doc(hidden)]
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The value, with the edits of all earlier updates; `None` if the key has none.
    #[must_use]
    pub const fn value(&self) -> Option<&Entry> {
        self.entry.as_ref()
    }

    /// Writes `value`, for good or for `ttl`, and frees the lock. Dropping the future does not stop
    /// that, because the next holder must not get the lock in between.
    ///
    /// # Errors
    /// Each [`LockedUpdateError`] says whether something was written.
    pub fn commit(
        self,
        value: impl Into<Bytes>,
        ttl: Option<Duration>,
    ) -> BoxFuture<'static, Result<Receipt, LockedUpdateError>> {
        let write = self.write_and_confirm(value.into(), ttl);
        Box::pin(async move {
            tokio::spawn(boxed(write)).await.unwrap_or(Err(WriteError::Stopped.into()))
        })
    }

    async fn write_and_confirm(
        self,
        value: Bytes,
        ttl: Option<Duration>,
    ) -> Result<Receipt, LockedUpdateError> {
        let LockedUpdate { mesh, key, entry, versions, lock, _turn, .. } = self;
        let mut lock = lock.into_claim().await.ok_or(Stopped)?;
        let prefix = prefix_of(&key);

        // A write that is never confirmed has to be older than that of the next holder, also if
        // this node's clock is ahead. So it is made only while enough of the lease is left.
        let deadline = lock.deadline();
        let may_write = move || deadline.as_ref().is_some_and(|it| it.left() > MAX_AHEAD);
        let writing = async {
            let receipt = mesh.write_if_unchanged(key, entry, value, ttl, may_write).await?;
            let name = Version::claim_name(&prefix, &receipt);
            mesh.confirm(&name).await.map_err(|_| LockedUpdateError::Unconfirmed)?;
            Ok::<_, LockedUpdateError>((receipt, name))
        };
        let written = tokio::select! {
            biased;
            written = boxed(writing) => written,
            () = boxed(lock.keep()) => Err(LockedUpdateError::Unconfirmed),
        };

        match written {
            // After the lease, the next holder may not have seen the version.
            Ok(_) if lock.left().is_zero() => Err(LockedUpdateError::Unconfirmed),
            Ok((receipt, name)) => {
                tokio::spawn(boxed(mesh.named("").replace_versions(name, ttl, versions)));
                // If this fails, the lock expires.
                let _ = lock.release().await;
                Ok(receipt)
            }
            Err(error) => {
                if may_have_written(&error) {
                    lock.let_expire();
                }
                Err(error)
            }
        }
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

/// The steps of [`LockedUpdate::commit`].
impl Mesh {
    /// Sets `key`, if it still has the value that was `read`, and `may_write` is true then.
    async fn write_if_unchanged(
        &self,
        key: Key,
        read: Option<Entry>,
        value: Bytes,
        ttl: Option<Duration>,
        may_write: impl FnOnce() -> bool + Send + 'static,
    ) -> Result<Receipt, LockedUpdateError> {
        let scope = self.scope;
        let edit = Edit::Lasting(Op::Set { key: key.clone(), value, ttl });
        let (mut guarded, answers) = batch([(None, edit)], |edit, reply| self.edit(edit, reply));
        guarded.settled = Some((scope, key.clone()));

        let results = self.submit_checked((guarded, answers), move |node, now| {
            let origin = |entry: Entry| (entry.author, entry.clock);
            let store = node.store(scope);
            let is_unchanged = store.get(&key, now).map(origin) == read.map(origin)
                && other_type(store, &key, ValueKind::Lww, now).is_none();
            if is_unchanged && may_write() { None } else { Some(LockedUpdateError::Interrupted) }
        });
        Ok(single(results.await?)?)
    }

    /// Takes the claim of a version. It is the node's, so that no agent looks busy with it.
    async fn confirm(&self, name: &str) -> Result<(), ClaimError> {
        let node = self.named("");
        let (name, holder) = (node.name_of_claim(name), node.holder(0));
        let client = &self.inner.leaders.client;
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
            let name = lease.name.text;
            if let Err(ClaimError::Taken(by)) = self.reopen_claim(&name).await
                && by.node == self.node_id()
            {
                let _ = self.act_on_claim(&name, 0, Action::Release).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_claims_of_a_key_fit_a_name_and_are_not_among_those_of_another_key() {
        let long = "x".repeat(254);
        let keys: [&[u8]; 8] = [
            b"plan",
            b"plan/3",
            b"plan#",
            b"plan%23",
            b"plan#version-1",
            &[0xff; 255],
            &[long.as_bytes(), b"a"].concat(),
            &[long.as_bytes(), b"b"].concat(),
        ];
        let prefixes = keys.map(|key| prefix_of(&key_of(&key).unwrap()));

        assert_eq!(prefixes[1], "update:plan/3#");
        let longest = Receipt {
            key: key_of(&"plan").unwrap(),
            incarnation: Incarnation(u64::MAX),
            seq: Some(Seq(u64::MAX)),
            hlc: Hlc(u64::MAX),
        };
        for prefix in &prefixes {
            assert!(Version::claim_name(prefix, &longest).len() <= 255);
            assert_eq!(prefixes.iter().filter(|other| other.starts_with(prefix)).count(), 1);
        }
    }
}
