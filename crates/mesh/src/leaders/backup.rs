//! Saves claims and tasks in a backup, and restores them.
//!
//! ```text
//!   leader, or the own log ──backup, restore──> file `restored` ──`leaders recover`──> new group
//!                                                    └── a leader ──> done claims that it lacks
//! ```
//!
//! The mesh may have issued further fences after the backup. So a group that starts from a backup
//! skips some epochs, and takes the low bits of its first fence from the clock.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_core::identity::Scope;
use knhk_mesh_core::node::Phase;
use tokio::time::sleep;

use super::table::Table;
use super::{Context, Leaders};
use crate::dropped::Dropped;
use crate::fs::blocking;
use crate::protocol::tasks::Part;
use crate::protocol::{
    Action, ClaimError, ClaimState, Holder, Lease, Name, Outcome, SavedClaims, typed,
};
use crate::storage::restored::{self, Note};

/// How many recoveries there may have been since the backup. Each one more would bring fences
/// closer to 2^53, beyond which JavaScript rounds them.
const UNKNOWN_EPOCHS: u16 = 4;
/// How often a restored node looks for leaders.
const POLL_EVERY: Duration = Duration::from_millis(250);

impl Context {
    /// The tasks of `region`, read page by page.
    async fn tasks(&self, region: &str) -> Result<Vec<Part>, ClaimError> {
        let (mut parts, mut name) = (Vec::new(), Name { region: region.into(), text: "".into() });
        loop {
            let queues = match self.task_query(&name, typed::queues()).await {
                Ok(queues) if !queues.is_empty() => queues,
                Ok(_) | Err(ClaimError::Version(_)) => return Ok(parts),
                Err(error) => return Err(error),
            };
            for (queue, _) in queues {
                name.text = queue;
                let mut after = 0;
                loop {
                    let page = self.page(&name, (None, after), true).await?;
                    let Some(last) = page.last().filter(|last| last.number > after) else { break };
                    after = last.number;
                    parts.push((name.clone(), page));
                }
            }
        }
    }

    /// Marks the claims of `region` as done again that the leaders have forgotten, because they
    /// were recovered from an older backup.
    async fn repeat_done(&self, region: &str, saved: &SavedClaims) -> Result<(), ClaimError> {
        let known = self.leases(region, "").await?.into_iter();
        // A claim that an older backup has as held is done all the same, once it is free.
        let known: BTreeSet<Name> =
            known.filter(|lease| lease.state == ClaimState::Done).map(|lease| lease.name).collect();
        let age = Duration::from_millis(self.clock.now().0.saturating_sub(saved.taken));
        let mut result = Ok(());
        for Lease { name, holder, state, left, .. } in &saved.leases {
            let is_done = name.region == region && *state == ClaimState::Done && *left > age;
            if !is_done || known.contains(name) {
                continue;
            }
            let holder = Holder { node: self.me, ..holder.clone() };
            for action in [Action::Take(Duration::from_secs(60)), Action::Done] {
                let query = typed::claim(name.clone(), holder.clone(), action);
                if let Outcome::Taken(_) = self.ask(region, query).await? {
                    result = Err(ClaimError::Unavailable);
                    break;
                }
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
                Some((leases, self.context.tasks(region).await.ok()?))
            };
            let known = match asked.await {
                None => self.known_leases(scope).await,
                asked => asked,
            };
            // If the region's claims are unknown, still save those of the mesh.
            let (leases, tasks) =
                known.or_else(|| (scope == Scope::Region).then(Default::default))?;
            saved.leases.extend(leases);
            saved.tasks.extend(tasks);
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
    async fn known_leases(&self, scope: Scope) -> Option<(Vec<Lease>, Vec<Part>)> {
        let region = self.context.region_of(scope);
        for of in [scope, Scope::Mesh] {
            let table = self.last_table(of).await.or_warn("the log of claims cannot be read");
            if let Some(table) = table.filter(|table| table.decides(region)) {
                return Some((table.leases_of(region), table.tasks_of(region)));
            }
        }
        let note = self.note().await.or_warn("the restored claims cannot be read")??;
        let SavedClaims { mut leases, mut tasks, .. } = note.claims?;
        leases.retain(|lease| lease.name.region == region);
        tasks.retain(|(name, _)| name.region == region);
        Some((leases, tasks))
    }

    /// The epoch of a new group, where `next` follows the last one that is known.
    pub(super) fn epoch_after_backup(&self, next: u16) -> u16 {
        if self.is_restored() { next.max(1).saturating_add(UNKNOWN_EPOCHS - 1) } else { next }
    }

    /// Completes the table with which a new group begins, if the folder was restored.
    pub(super) async fn add_backup_to(&self, table: &mut Table) -> io::Result<()> {
        let Some(note) = self.note().await?.filter(|_| self.is_restored()) else { return Ok(()) };
        // Whoever recovers the leaders says that the others are gone.
        self.context.handle.end_recovery_if(|view| !view.has_links()).await;
        let (leases, tasks) =
            note.claims.map(|saved| (saved.leases, saved.tasks)).unwrap_or_default();
        table.open_with(leases, tasks);
        Ok(())
    }

    /// Completes the start of a node whose folder was restored, and then deletes `note`.
    pub(crate) async fn finish_restore(self: Arc<Self>, note: Note) {
        tokio::select! {
            _ = self.restore_done_claims(note.claims.as_ref()) => {}
            () = self.stopped() => {}
        }
    }

    async fn restore_done_claims(&self, saved: Option<&SavedClaims>) -> Option<()> {
        let context = &self.context;
        for scope in Scope::ALL {
            while context.leases(context.region_of(scope), "").await.is_err() {
                context.pause_before_retry(POLL_EVERY).await;
            }
            if scope == Scope::Region {
                self.is_restored.store(false, std::sync::atomic::Ordering::Relaxed);
            }
            while let Some(saved) = saved
                && context.repeat_done(context.region_of(scope), saved).await.is_err()
            {
                context.pause_before_retry(4 * POLL_EVERY).await;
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
