//! A log that has lost against another one: that of a group which a recovery has replaced, or one
//! that has diverged from its leader's. It is set aside, merged into the group, and deleted only
//! once the group has two copies.
//!
//! ```text
//!   leaders.redb ─► leaders.superseded ─► merging.rs ─► what is left ─► unmerged.jsonl, a problem
//! ```
//!
//! Unfinished tasks are left: users may have added them again, and they would then run twice.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use knhk_mesh_core::identity::Scope;
use knhk_mesh_table::Table;
use tokio::time::timeout;

use super::log::Log;
use super::merging::{Items, of_claims};
use super::recovery::{LogCopy, MAX_TABLE};
use super::{Leaders, lock};
use crate::dropped::Dropped;
use crate::fs::{blocking, new_file};
use crate::protocol::copies::Origin;
use crate::protocol::merge::MergeTerms;
use crate::protocol::{ClaimError, Name, encode};

/// The most copies of one scope that wait for their merge. Beyond it, all that the oldest one has
/// goes to `unmerged.jsonl`.
const SLOTS: usize = 8;
/// How often a merge is tried again while no leader answers, and the list is looked for.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// A file in the data folder: a BLAKE3 hash of the rest, the position, and the table.
fn file_name(scope: Scope, slot: usize) -> String {
    let stem = ["leaders", "leaders-region"][scope as usize];
    if slot == 0 { format!("{stem}.superseded") } else { format!("{stem}-{slot}.superseded") }
}

#[derive(Clone)]
struct Saved {
    copy: Arc<LogCopy>,
    is_merged: bool,
}

impl Saved {
    /// Whether `new` can overwrite this copy without a loss.
    fn is_replaceable_by(&self, new: &LogCopy) -> bool {
        let own = &self.copy;
        self.is_merged || (own.position == new.position && own.table.head() == new.table.head())
    }
}

/// The slot for `new`. That of a copy which is not merged yet is taken only if all slots have one,
/// and then the oldest.
fn slot_for(slots: &[Option<Saved>; SLOTS], new: &LogCopy) -> usize {
    let rank = |slot: &usize| match &slots[*slot] {
        Some(old) if old.is_replaceable_by(new) => (0, None),
        None => (1, None),
        Some(old) => (2, Some(old.copy.position)),
    };
    (0..SLOTS).min_by_key(rank).unwrap_or(0)
}

#[derive(Default)]
pub(super) struct Superseded {
    /// By scope.
    slots: Mutex<[[Option<Saved>; SLOTS]; 2]>,
    merges: AtomicU64,
}

impl Superseded {
    /// Reads the files in `folder`. A damaged one is ignored, because a newer group exists.
    pub(super) fn read(folder: &Path) -> Self {
        let read = |file: &str| {
            let what = "a superseded log of claims cannot be read";
            let bytes = new_file::read(&folder.join(file), MAX_TABLE).or_warn(what)??;
            let copy = Arc::new(decode(&bytes).ok_or("it is damaged").or_warn(what)?);
            Some(Saved { copy, is_merged: false })
        };
        let copies = Scope::ALL.map(|scope| std::array::from_fn(|at| read(&file_name(scope, at))));
        Superseded { slots: Mutex::new(copies), merges: AtomicU64::new(0) }
    }

    pub(super) fn copies(&self, scope: Scope) -> Vec<Arc<LogCopy>> {
        lock(&self.slots)[scope as usize].iter().flatten().map(|it| Arc::clone(&it.copy)).collect()
    }
}

fn decode(bytes: &[u8]) -> Option<LogCopy> {
    let (hash, rest) = bytes.split_first_chunk::<32>()?;
    let (position, table) = postcard::take_from_bytes(rest).ok()?;
    let table = (blake3::hash(rest) == *hash).then(|| Table::decode(table).ok())??;
    Some(LogCopy { position, table })
}

/// The terms for merging `copy` into a group with this `origin`.
fn terms_of(copy: &LogCopy, origin: Option<Origin>) -> MergeTerms {
    // A backup does not name its group.
    let is_shared = |it: &Origin| it.source.is_none_or(|from| from.group == copy.position.group);
    let shared_until_ms = origin.filter(is_shared).map_or(0, |origin| origin.last_added_ms);
    MergeTerms { last_fence: copy.table.last_fence(), adds_unfinished: false, shared_until_ms }
}

fn items_in(table: &Table, region: &str) -> Items {
    let claims = table.done_items(region).into_iter().map(|item| (of_claims(region), item));
    let of_queue = |name: &Name| {
        let items = table.task_items(name, &[]).into_iter();
        Vec::from_iter(items.map(|item| (name.clone(), item)))
    };
    claims.chain(table.tasks.names_in(region).flat_map(of_queue)).collect()
}

impl Leaders {
    /// The copy of the latest group.
    pub(super) fn superseded_copy(&self, scope: Scope) -> Option<Arc<LogCopy>> {
        self.superseded.copies(scope).into_iter().max_by_key(|copy| copy.position)
    }

    /// How many copies were merged since the start.
    pub(crate) fn merged_copies(&self) -> u64 {
        self.superseded.merges.load(SeqCst)
    }

    /// Saves the table of `log`, whose voter has stopped, so that its file can be replaced.
    pub(super) async fn set_aside(&self, log: &Log) -> io::Result<()> {
        let scope = log.owner.group.scope();
        lock(&self.recoveries.outgoing)[scope as usize] = None;
        let Some(copy) = LogCopy::of(log).map(Arc::new) else { return Ok(()) };
        let slots = lock(&self.superseded.slots)[scope as usize].clone();
        let slot = slot_for(&slots, &copy);
        if let Some(old) = slots[slot].as_ref().filter(|old| !old.is_replaceable_by(&copy)) {
            self.list_unmerged(self.all_items(scope, &old.copy), terms_of(&old.copy, None)).await?;
        }
        if let Some(folder) = &self.folder {
            let (path, copy) = (folder.join(file_name(scope, slot)), Arc::clone(&copy));
            let write = move || {
                let rest = [encode(&copy.position), copy.table.freeze().encode()].concat();
                new_file::replace(&path, &[&blake3::hash(&rest).as_bytes()[..], &rest].concat())
            };
            blocking(write).await?;
        }
        lock(&self.superseded.slots)[scope as usize][slot] = Some(Saved { copy, is_merged: false });
        self.unmerged.changed.notify_one();
        Ok(())
    }

    /// Merges and deletes the superseded copies, and ends the problem when its file is gone.
    pub(super) async fn review_superseded(&self) {
        loop {
            for scope in Scope::ALL {
                for slot in 0..SLOTS {
                    self.review_slot(scope, slot).await;
                }
            }
            let has_list = self.review_unmerged().await;
            let is_idle = lock(&self.superseded.slots).iter().flatten().all(Option::is_none);
            if is_idle && !has_list {
                self.unmerged.changed.notified().await;
            } else {
                // Both outcomes lead to the next check.
                let _ = timeout(CHECK_EVERY, self.unmerged.changed.notified()).await;
            }
        }
    }

    /// The regions about which `copy` has decided, the scope of the mesh first.
    fn regions_in(&self, scope: Scope, copy: &LogCopy) -> BTreeSet<String> {
        let own = Scope::ALL.map(|scope| self.context.region_of(scope).to_owned());
        let mut regions = BTreeSet::from([own[Scope::Region as usize].clone()]);
        if scope == Scope::Mesh {
            regions.extend(own.into_iter().chain(copy.table.regions()));
        }
        regions.retain(|region| copy.table.decides(region));
        regions
    }

    fn all_items(&self, scope: Scope, copy: &LogCopy) -> Items {
        let regions = self.regions_in(scope, copy);
        regions.iter().flat_map(|region| items_in(&copy.table, region)).collect()
    }

    /// Merges `copy`, and lists what is left. Returns `None` if that has to be tried again.
    async fn merge_copy(&self, scope: Scope, copy: &LogCopy) -> Option<()> {
        let context = &self.context;
        let known = context.announced(context.region_of(scope));
        let group = known.as_ref().map(|known| (known.group.epoch, known.group.random));
        let origin = known.and_then(|known| known.trailer.origin);
        let origin = origin.filter(|_| group > Some(copy.position.group));
        let source = origin.and_then(|origin| origin.source);
        let is_covered = source.is_some_and(|source| source.covers(&copy.position));
        let (terms, mut left) = (terms_of(copy, origin), Items::new());
        if context.is_retired().await {
            // No leader answers it any more.
            left.extend(self.all_items(scope, copy).into_iter().filter(|_| !is_covered));
        } else if !(is_covered && copy.table.head() == 0) {
            (group >= Some(copy.position.group)).then_some(())?;
            for region in &self.regions_in(scope, copy) {
                // A leader takes the claims of a region only from its members.
                if !region.is_empty() && region != context.region_of(Scope::Region) {
                    left.extend(items_in(&copy.table, region));
                    continue;
                }
                match context.merge_table(region, &copy.table, terms).await {
                    Ok(Some(some)) => {
                        let unmerged = some.len();
                        tracing::warn!(target: "knhk_mesh", unmerged, "a diverged log was merged");
                        left.extend(some);
                    }
                    // That also holds for a region whose tasks have moved to its own group since.
                    Ok(None) => break,
                    Err(ClaimError::Version(_)) => {
                        let origin = origin.unwrap_or_default();
                        left.extend(
                            context.missing_items(region, &copy.table, &origin).await.ok()?,
                        );
                    }
                    Err(error)
                        if error.is_transient() || matches!(error, ClaimError::Stopped(_)) =>
                    {
                        return Err(error).or_debug("a superseded log is not merged yet");
                    }
                    Err(error) => {
                        tracing::warn!(target: "knhk_mesh", %error, "a log cannot be merged");
                        left.extend(items_in(&copy.table, region));
                    }
                }
            }
        }
        self.list_unmerged(left, terms).await.or_warn("unmerged tasks cannot be listed")
    }

    async fn review_slot(&self, scope: Scope, slot: usize) -> Option<()> {
        let copies = &self.superseded.slots;
        let Saved { copy, is_merged } = lock(copies)[scope as usize][slot].clone()?;
        if !is_merged {
            self.merge_copy(scope, &copy).await?;
            self.superseded.merges.fetch_add(1, SeqCst);
        }
        let is_retired = self.context.is_retired().await;
        let _tasks = self.tasks[scope as usize].lock().await;
        let is_same = |saved: &&mut Saved| Arc::ptr_eq(&saved.copy, &copy);
        lock(copies)[scope as usize][slot].as_mut().filter(is_same)?.is_merged = true;
        // Until the group is on a second machine, a further recovery may need the copy.
        let known = self.context.announced(self.context.region_of(scope));
        let is_redundant = is_retired
            || known.is_some_and(|it| it.voters.len() + it.trailer.learners.in_sync.len() > 1)
            || self.voter(scope).is_some_and(|voter| voter.log.state().table.is_open);
        if is_redundant {
            lock(copies)[scope as usize][slot] = None;
            let path = self.folder.as_ref()?.join(file_name(scope, slot));
            let removed = blocking(move || std::fs::remove_file(path)).await;
            removed.or_warn("a superseded log of claims cannot be deleted")?;
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::copies::LogPosition;

    /// Saves a copy of the group with this epoch. Returns the epochs in all slots.
    fn save(slots: &mut [Option<Saved>; SLOTS], epoch: u16, head: u64) -> Vec<u16> {
        let (position, mut table) =
            (LogPosition { group: (epoch, 0), last: None }, Table::default());
        table.tasks.begin_events(head << 8);
        let copy = Arc::new(LogCopy { position, table });
        let slot = slot_for(slots, &copy);
        slots[slot] = Some(Saved { copy, is_merged: false });
        slots.iter().flatten().map(|saved| saved.copy.position.group.0).collect()
    }

    #[test]
    fn a_second_recovery_or_rollback_keeps_the_first_copy_until_it_is_merged() {
        let mut slots: [Option<Saved>; SLOTS] = Default::default();
        save(&mut slots, 1, 0);
        assert_eq!(save(&mut slots, 2, 0), [1, 2]);
        assert_eq!(save(&mut slots, 2, 0), [1, 2], "it is the same copy");
        slots[0].as_mut().unwrap().is_merged = true;
        assert_eq!(save(&mut slots, 3, 0), [3, 2]);
        assert_eq!(save(&mut slots, 3, 1), [3, 2, 3]);
    }

    #[test]
    fn the_oldest_copy_gives_up_its_slot_when_all_are_in_use() {
        let mut slots: [Option<Saved>; SLOTS] = Default::default();
        for epoch in 1..=9 {
            save(&mut slots, epoch, 0);
        }
        assert_eq!(save(&mut slots, 10, 0), [9, 10, 3, 4, 5, 6, 7, 8]);
    }
}
