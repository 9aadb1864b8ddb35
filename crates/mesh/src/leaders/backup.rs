//! Saves claims and tasks in a backup, and restores them.
//!
//! ```text
//!   leader, or the own log ──backup, restore──> file `restored` ──`leaders recover`──> new group
//!                                                    └── a leader ──> what it lacks
//! ```
//!
//! The mesh may have issued further fences after the backup. So a group that starts from a backup
//! skips some epochs, and takes the low bits of its first fence from the clock.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_core::identity::Scope;
use knhk_mesh_core::node::Phase;
use knhk_mesh_table::Table;
use tokio::time::sleep;

use super::merging::{Items, of_claims};
use super::{Context, Leaders};
use crate::dropped::Dropped;
use crate::error::{Stopped, VersionError};
use crate::fs::blocking;
use crate::protocol::copies::Origin;
use crate::protocol::merge::{Events, MergeItem, MergeTerms};
use crate::protocol::tasks::{Part, Task, TaskOp, TaskRequest};
use crate::protocol::{
    Action, ClaimError, ClaimState, Holder, Lease, Name, Outcome, SavedClaims, typed,
};
use crate::storage::restored::{self, Note};

/// How many recoveries there may have been since the backup. Each one more would bring fences
/// closer to 2^53, beyond which JavaScript rounds them.
const UNKNOWN_EPOCHS: u16 = 4;
/// How often a restored node looks for leaders.
const POLL_EVERY: Duration = Duration::from_millis(250);
/// For how long it waits for its leader to move to protocol version 4, if no member is outdated.
const VERSION_WAIT: Duration = Duration::from_secs(10);

fn item_without_events(task: Task) -> MergeItem {
    MergeItem::Task { task: task.into(), events: Events::default(), seen: 0 }
}

impl Context {
    pub(super) async fn queue_names(&self, region: &str) -> Result<BTreeSet<Name>, ClaimError> {
        let (mut all, mut name) =
            (BTreeSet::new(), Name { region: region.into(), text: "".into() });
        loop {
            let before = all.len();
            for (queue, _) in self.task_query(&name, typed::queues()).await? {
                name.text = queue;
                all.insert(name.clone());
            }
            if all.len() == before {
                return Ok(all);
            }
        }
    }

    /// The tasks of `region`, read page by page.
    async fn tasks(&self, region: &str) -> Result<Vec<Part>, ClaimError> {
        let names = match self.queue_names(region).await {
            Err(ClaimError::Version(_)) => return Ok(Vec::new()),
            names => names?,
        };
        let mut parts = Vec::new();
        for name in names {
            let mut after = 0;
            loop {
                let page = self.page(&name, (None, after), true).await?;
                let Some(last) = page.last().filter(|last| last.number > after) else { break };
                after = last.number;
                parts.push((name.clone(), page));
            }
        }
        Ok(parts)
    }

    /// What a group that lacks protocol version 4, and so cannot merge `copy`, is missing of it.
    pub(super) async fn missing_items(
        &self,
        region: &str,
        copy: &Table,
        origin: &Origin,
    ) -> Result<Items, ClaimError> {
        let (done, mut claims) = (self.done_claims(region).await?, copy.done_items(region));
        claims.retain(
            |it| matches!(it, MergeItem::Done { lease, .. } if !done.contains(&lease.name)),
        );
        let claims = claims.into_iter().map(|item| (of_claims(region), item));
        let tasks = self.missing_tasks(region, copy.tasks_of(region), origin).await?;
        let tasks = tasks.into_iter().flat_map(|(name, tasks)| {
            tasks.into_iter().map(move |task| (name.clone(), item_without_events(task)))
        });
        Ok(claims.chain(tasks).collect())
    }

    /// The tasks in `own` that the leaders of `region` lack, or have in an earlier state.
    async fn missing_tasks(
        &self,
        region: &str,
        mut own: Vec<Part>,
        origin: &Origin,
    ) -> Result<Vec<Part>, ClaimError> {
        if own.is_empty() {
            return Ok(own);
        }
        let theirs = self.tasks(region).await?;
        let known: BTreeMap<(&str, &str), &Task> = theirs
            .iter()
            .flat_map(|(queue, all)| all.iter().map(move |it| ((&*queue.text, &*it.spec.id), it)))
            .collect();
        for (queue, tasks) in &mut own {
            tasks.retain(|task| {
                // A task of version 2 has no time.
                let added_ms = task.details.added_ms;
                let is_later = added_ms == 0 || added_ms > origin.last_added_ms;
                known.get(&(&*queue.text, &*task.spec.id)).map_or(is_later, |known| {
                    task.ends_unfinished(known) || (is_later && task.reuses_id_of(known))
                })
            });
        }
        own.retain(|(_, tasks)| !tasks.is_empty());
        Ok(own)
    }

    async fn done_claims(&self, region: &str) -> Result<BTreeSet<Name>, ClaimError> {
        let all = self.leases(region, "").await?.into_iter();
        Ok(all.filter(|lease| lease.state == ClaimState::Done).map(|lease| lease.name).collect())
    }

    /// Gives the leaders of `region` what only `saved` has, if they began with something older.
    /// Returns what is left, and the terms of the merge.
    async fn merge_backup(&self, region: &str, saved: &SavedClaims) -> Option<(Items, MergeTerms)> {
        // The leader of the backup's group may answer already for the one that it has recovered.
        let known = loop {
            let group = self.answering_group(region).await;
            match self.deciding(region).filter(|known| Some(&known.group) == group.as_ref()) {
                Some(known) => break known,
                None => self.pause_before_retry(POLL_EVERY).await,
            }
        };
        if known.trailer.origin.is_none() && saved.tasks.iter().any(|part| part.0.region == region)
        {
            // Tasks that were cleared could return.
            let why = "the leaders do not tell what they began with";
            tracing::warn!(target: "knhk_mesh", why, "the tasks of the backup are not merged");
        }
        if let Some(origin) = known.trailer.origin {
            let is_source = origin.as_of_ms == saved.taken && known.group.was_founded_by(self.me);
            // A group cannot be older than what it began with, unless its founder's clock was slow.
            let founded_ms = Some(origin.founded_ms).filter(|founded| *founded >= origin.as_of_ms);
            if is_source
                || !(origin.as_of_ms..=founded_ms.unwrap_or(u64::MAX)).contains(&saved.taken)
            {
                return Some(Default::default());
            }
            let began = tokio::time::Instant::now();
            loop {
                match self.merge_saved(region, saved, &origin).await {
                    Ok(left) => return Some(left),
                    Err(ClaimError::Stopped(_)) => return None,
                    Err(ClaimError::Version(VersionError::MeshNotSeen { .. }))
                        if began.elapsed() < VERSION_WAIT => {}
                    Err(error) if error.is_transient() => {}
                    Err(_) => break,
                }
                self.pause_before_retry(4 * POLL_EVERY).await;
            }
            loop {
                match self.merge_tasks(region, saved, &origin).await {
                    Err(ClaimError::Stopped(_)) => return None,
                    Err(ClaimError::Version(VersionError::MeshNotSeen { .. })) => {}
                    Err(error) if error.is_transient() => {}
                    result => {
                        result.or_warn("the tasks of the backup are not merged");
                        break;
                    }
                }
                self.pause_before_retry(4 * POLL_EVERY).await;
            }
        }
        while self.repeat_done(region, saved).await.is_err() {
            self.pause_before_retry(4 * POLL_EVERY).await;
        }
        Some(Default::default())
    }

    /// The merge of protocol version 4. A restore is a deliberate act, so it adds unfinished tasks.
    async fn merge_saved(
        &self,
        region: &str,
        saved: &SavedClaims,
        origin: &Origin,
    ) -> Result<(Items, MergeTerms), ClaimError> {
        let leases = saved.leases.iter().filter(|lease| lease.name.region == region);
        let parts = saved.tasks.iter().filter(|(name, _)| name.region == region);
        let of_tasks = parts.clone().flat_map(|(_, tasks)| tasks).map(|task| task.fence);
        let last_fence = leases.clone().map(|lease| lease.fence).chain(of_tasks).max().unwrap_or(0);
        let shared_until_ms = origin.last_added_ms;
        let terms = MergeTerms { last_fence, adds_unfinished: true, shared_until_ms };
        let age = Duration::from_millis(self.clock.now().0.saturating_sub(saved.taken));
        let done = leases.filter(|lease| lease.state == ClaimState::Done && lease.left > age);
        let done = done.map(|lease| MergeItem::Done {
            lease: lease.seen_at(age).into(),
            events: Events::default(),
        });
        let mut left = self.merge_leaving(&of_claims(region), done.collect(), terms).await?;
        for (name, tasks) in parts {
            let items = tasks.iter().cloned().map(item_without_events).collect();
            left.extend(self.merge_leaving(name, items, terms).await?);
        }
        Ok((left, terms))
    }

    pub(super) async fn check_may_lead(&self) -> Result<(), ClaimError> {
        let may_lead = self.handle.read(|view| view.node.may_lead(&view.node.id()));
        let why = "the pass of this node does not allow it to lead";
        may_lead.await.ok_or(Stopped)?.then_some(()).ok_or(ClaimError::Invalid(why))
    }

    /// The merge of protocol version 3.
    async fn merge_tasks(
        &self,
        region: &str,
        saved: &SavedClaims,
        origin: &Origin,
    ) -> Result<(), ClaimError> {
        let own = saved.tasks.iter().filter(|part| part.0.region == region).cloned().collect();
        let missing = self.missing_tasks(region, own, origin).await?;
        for (name, tasks) in missing {
            self.check_may_lead().await?;
            let holder = Holder { node: self.me, agent: String::new(), nonce: 0 };
            match self.request(TaskRequest { name, holder, op: TaskOp::Merge(tasks) }).await? {
                Outcome::Applied => {}
                Outcome::Full => return Err(ClaimError::Full),
                _ => return Err(ClaimError::Unavailable),
            }
        }
        Ok(())
    }

    /// Marks the claims of `region` as done again that the leaders have forgotten, each for the
    /// rest of its time.
    async fn repeat_done(&self, region: &str, saved: &SavedClaims) -> Result<(), ClaimError> {
        // A claim that an older backup has as held is done all the same, once it is free.
        let known = self.done_claims(region).await?;
        let age = Duration::from_millis(self.clock.now().0.saturating_sub(saved.taken));
        let mut result = Ok(());
        for Lease { name, holder, state, left, .. } in &saved.leases {
            let is_done = name.region == region && *state == ClaimState::Done && *left > age;
            if !is_done || known.contains(name) {
                continue;
            }
            let holder = Holder { node: self.me, ..holder.clone() };
            let act = |action| self.ask(region, typed::claim(name.clone(), holder.clone(), action));
            if let Outcome::Taken(_) = act(Action::Take(Duration::from_secs(60))).await? {
                result = Err(ClaimError::Unavailable);
                continue;
            }
            let op = TaskOp::DoneFor(left.saturating_sub(age).max(Duration::from_secs(1)));
            match self.act_v2(name.clone(), holder.clone(), op).await {
                // Protocol version 1 keeps every done claim for a fixed time.
                Err(ClaimError::Version(VersionError::Outdated { .. })) => {
                    act(Action::Done).await?;
                }
                Ok(_) | Err(ClaimError::Full | ClaimError::MissingRight(_)) => {}
                Err(error) => return Err(error),
            }
        }
        result
    }
}

impl Leaders {
    /// The claims and tasks of the mesh and of the own region; `None` if some are not known here.
    pub(crate) async fn save_claims(&self) -> Option<SavedClaims> {
        let taken = self.context.clock.now().0;
        let mut saved = SavedClaims { taken, leases: Vec::new(), tasks: Vec::new() };
        for scope in Scope::ALL {
            let region = self.context.region_of(scope);
            let asked = async {
                let leases = self.context.leases(region, "").await.ok()?;
                Some(SavedClaims { taken, leases, tasks: self.context.tasks(region).await.ok()? })
            };
            let known = match asked.await {
                None => self.known_leases(scope).await,
                asked => asked,
            };
            // If the region's claims are unknown, still save those of the mesh.
            if known.is_none() && scope == Scope::Region {
                break;
            }
            let known = known?;
            // A stale log must not count as newer than the backups of other nodes.
            saved.taken = saved.taken.min(known.taken);
            saved.leases.extend(known.leases);
            saved.tasks.extend(known.tasks);
        }
        Some(saved)
    }

    async fn note(&self) -> io::Result<Option<Note>> {
        let Some(folder) = self.folder.clone() else { return Ok(None) };
        blocking(move || Note::read(&folder)).await.map_err(io::Error::other)
    }

    /// Whether the folder was restored, and no leader has answered since.
    pub(crate) fn is_restored(&self) -> bool {
        self.is_restored.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// The claims and tasks of `scope` in this node's log, or in the backup that it came from.
    async fn known_leases(&self, scope: Scope) -> Option<SavedClaims> {
        let region = self.context.region_of(scope);
        for of in [scope, Scope::Mesh] {
            let table = self.last_table(of).await.or_warn("the log of claims cannot be read");
            if let Some(table) = table.filter(|table| table.decides(region)) {
                let taken = table.changed_ms().unwrap_or(self.context.clock.now().0);
                let (leases, tasks) = (table.leases_of(region), table.tasks_of(region));
                return Some(SavedClaims { taken, leases, tasks });
            }
        }
        let note = self.note().await.or_warn("the restored claims cannot be read")??;
        let mut saved = note.claims?;
        saved.leases.retain(|lease| lease.name.region == region);
        saved.tasks.retain(|(name, _)| name.region == region);
        Some(saved)
    }

    /// The epoch of a new group, where `next` follows the last one that is known.
    pub(super) fn epoch_after_backup(&self, next: u16) -> u16 {
        if self.is_restored() { next.max(1).saturating_add(UNKNOWN_EPOCHS - 1) } else { next }
    }

    /// Opens the table with which a new group begins, if it is no copy and the folder was restored.
    /// Returns the time of the backup, if that has claims.
    pub(super) async fn add_backup_to(&self, table: &mut Table) -> io::Result<Option<u64>> {
        let Some(note) = self.note().await?.filter(|_| self.is_restored()) else { return Ok(None) };
        // Whoever recovers the leaders says that the others are gone.
        self.context.handle.end_recovery_if(|view| !view.has_links()).await;
        let taken = note.claims.as_ref().map(|saved| saved.taken);
        let (leases, tasks) =
            note.claims.map(|saved| (saved.leases, saved.tasks)).unwrap_or_default();
        table.open_with(leases, tasks);
        Ok(taken)
    }

    /// Completes the start of a node whose folder was restored, and then deletes `note`.
    pub(crate) async fn finish_restore(self: Arc<Self>, note: Note) {
        tokio::select! {
            _ = self.restore_claims(note.claims.as_ref()) => {}
            () = self.stopped() => {}
        }
    }

    async fn restore_claims(&self, saved: Option<&SavedClaims>) -> Option<()> {
        let context = &self.context;
        for scope in Scope::ALL {
            while context.leases(context.region_of(scope), "").await.is_err() {
                context.pause_before_retry(POLL_EVERY).await;
            }
            if scope == Scope::Region {
                self.is_restored.store(false, std::sync::atomic::Ordering::Relaxed);
            }
            if let Some(saved) = saved {
                let (left, terms) = context.merge_backup(context.region_of(scope), saved).await?;
                self.list_unmerged(left, terms).await.or_warn("unmerged tasks cannot be listed")?;
            }
        }
        while context.handle.phase().await? == Phase::Recovering {
            sleep(POLL_EVERY).await;
        }
        let file = self.folder.as_ref()?.join(restored::FILE);
        // If this fails, the next start finds nothing to restore, and tries again.
        let removed = blocking(move || std::fs::remove_file(file)).await;
        removed.or_warn("the file `restored` cannot be deleted")
    }
}
