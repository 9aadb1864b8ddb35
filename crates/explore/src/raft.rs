//! Checks each step of each Raft replica: against the steps of the others, and against the disks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knhk_mesh_base::protocol::group_id::{GroupId, NodeKey};
use knhk_mesh_base::simulation::raft::{Applied, Entry, Step, Term, set_observer};
use knhk_mesh_machine::{Machine, now};
use parking_lot::Mutex;

use crate::cluster::Cluster;
use crate::disks::{Needle, Part};
use crate::node::Node;
use crate::rules::{LEARNERS_STORE, RAFT_IS_SAFE, SYNCED_FIRST, TABLES_AGREE};

/// Who has an entry.
struct Copies {
    created: Duration,
    appended_by: BTreeSet<usize>,
    applied_by: BTreeSet<usize>,
}

/// What the replicas of one group have to agree on.
#[derive(Default)]
struct Agreement {
    /// The last vote of each replica.
    votes: BTreeMap<u64, Term>,
    appended: BTreeMap<(u64, Term), Vec<u8>>,
    applied: BTreeMap<u64, Applied>,
}

/// An entry of the mesh's log, when it was first applied.
#[derive(Clone)]
pub(crate) struct Commit {
    pub(crate) time: Duration,
    pub(crate) voters: Vec<NodeKey>,
    entry: Entry,
}

static COPIES: Mutex<BTreeMap<Entry, Copies>> = Mutex::new(BTreeMap::new());
static AGREEMENTS: Mutex<BTreeMap<GroupId, Agreement>> = Mutex::new(BTreeMap::new());
static COMMITS: Mutex<Vec<Commit>> = Mutex::new(Vec::new());
/// The index of the last snapshot, by group and node.
static SNAPSHOTS: Mutex<BTreeMap<(GroupId, usize), u64>> = Mutex::new(BTreeMap::new());

/// The replicas of regions are compared only without disasters, because nobody merges them.
pub fn observe(cluster: &'static Cluster, has_disasters: bool) {
    set_observer(Box::new(move |group, id, step| {
        let Some(machine) = Machine::current() else { return };
        let replica = Replica { cluster, group, id, node: cluster.node(machine.number()) };
        let is_new = matches!(&step, Step::Appended(entry) if !COPIES.lock().contains_key(entry));
        replica.check_disks(&step);

        if !cluster.losses.may_diverge() && (group.region.is_empty() || !has_disasters) {
            replica.compare(step, is_new);
        }
    }));
}

/// Forgets the steps so far, because a replica has lost its log, or a history has ended.
pub(crate) fn restart_comparison() {
    AGREEMENTS.lock().clear();
}

/// The oldest first.
pub(crate) fn commits() -> Vec<Commit> {
    COMMITS.lock().clone()
}

pub(crate) fn last_commit() -> Option<Commit> {
    COMMITS.lock().last().cloned()
}

/// When the first entry was committed that follows those in the log of `node`.
pub(crate) fn first_missing_at(node: &Node) -> Option<Duration> {
    let is_missing = |commit: &&Commit| !commit.was_applied_by(node) && !commit.survives_at(node);
    commits().iter().rev().take_while(is_missing).last().map(|commit| commit.time)
}

impl Commit {
    /// Whether a log with this entry shows that the `previous` one is committed.
    pub(crate) fn confirms(&self, previous: &Commit) -> bool {
        self.entry.is_batch && previous.entry.is_batch && self.entry.term == previous.entry.term
    }

    pub(crate) fn was_applied_by(&self, node: &Node) -> bool {
        COPIES.lock().get(&self.entry).is_some_and(|it| it.applied_by.contains(&node.number))
    }

    pub(crate) fn survives_at(&self, node: &Node) -> bool {
        node.has_log() && needle_at(&self.entry, node).is_some_and(|it| it.survives_at(node))
    }
}

/// `None` if `node` never had the entry.
fn needle_at<'a>(entry: &'a Entry, node: &Node) -> Option<Needle<'a>> {
    let all = COPIES.lock();
    let copies = all.get(entry).filter(|copies| copies.appended_by.contains(&node.number))?;
    Some(Needle { part: Part::Log, bytes: &entry.bytes, since: copies.created })
}

/// Says when the entry with these bytes was created, and which nodes have appended it.
fn describe_origin(bytes: &[u8]) -> String {
    match COPIES.lock().iter().find(|(entry, _)| entry.bytes == bytes) {
        Some((_, Copies { created, appended_by, .. })) => {
            format!("the first is from {created:.3?}, and reached the nodes {appended_by:?}")
        }
        None => "no node has appended the first".into(),
    }
}

struct Replica<'a> {
    cluster: &'static Cluster,
    group: &'a GroupId,
    id: u64,
    node: &'static Node,
}

impl Replica<'_> {
    fn has_synced(&self, node: &Node, entry: &Entry) -> bool {
        needle_at(entry, node).is_some_and(|needle| needle.was_synced_by(node))
            || SNAPSHOTS.lock().get(&(self.group.clone(), node.number)) >= Some(&entry.index)
    }

    fn count_synced(&self, keys: &[NodeKey], entry: &Entry) -> usize {
        let mut nodes = self.cluster.all();
        // A replica runs before the first start of its node has returned the key.
        nodes.retain(|node| node.id.get().is_none_or(|id| keys.contains(&id.0)));
        nodes.iter().filter(|node| self.has_synced(node, entry)).count()
    }

    fn check_disks(&self, step: &Step) {
        let node = self.node;
        match step {
            Step::Appended(entry) => {
                let mut all = COPIES.lock();
                let copies = all.entry(entry.clone()).or_insert_with(|| Copies {
                    created: now(),
                    appended_by: BTreeSet::new(),
                    applied_by: BTreeSet::new(),
                });
                copies.appended_by.insert(node.number);
            }
            Step::Reported(_) => {}
            Step::Acknowledged(entry) => {
                if !self.has_synced(node, entry) {
                    SYNCED_FIRST.broken(format!("{node} acknowledges entry {}", entry.index));
                }
            }
            Step::Voted(term, bytes) => {
                let needle = Needle { part: Part::Log, bytes, since: Duration::ZERO };
                if !needle.was_synced_by(node) {
                    SYNCED_FIRST.broken(format!("{node} votes for {term:?}"));
                }
            }
            Step::Applied(applied) => self.check_commit(applied),
            Step::Answered { entry, learners } => {
                if self.count_synced(learners, entry) == 0 {
                    LEARNERS_STORE.broken(format!("{node} answers after entry {}", entry.index));
                }
            }
            Step::SnapshotStored { index, blocks, elapsed } => {
                if let Some(path) = blocks
                    && node.machine.unsynced_since(path).is_some_and(|it| it + *elapsed < now())
                {
                    SYNCED_FIRST.broken(format!("a snapshot refers to {}", path.display()));
                }

                // The id of a snapshot is a text that ends with its last index.
                let id = format!("index: {index} }}");
                let since = now() - *elapsed;
                if !(Needle { part: Part::Log, bytes: id.as_bytes(), since }).was_synced_by(node) {
                    SYNCED_FIRST.broken(format!("{node} relies on its snapshot of entry {index}"));
                }
                SNAPSHOTS.lock().insert((self.group.clone(), node.number), *index);
            }
        }
    }

    fn check_commit(&self, Applied { entry, voters, .. }: &Applied) {
        let node = self.node;
        let mut is_first = false;
        if let Some(copies) = COPIES.lock().get_mut(entry) {
            is_first = copies.applied_by.is_empty();
            copies.applied_by.insert(node.number);
        }
        if !is_first {
            return;
        }

        let Some(voters) = voters.iter().find(|it| 2 * self.count_synced(it, entry) > it.len())
        else {
            SYNCED_FIRST.broken(format!("{node} applies entry {} without a majority", entry.index));
        };
        if self.group.region.is_empty() {
            COMMITS.lock().push(Commit {
                time: now(),
                voters: voters.clone(),
                entry: entry.clone(),
            });
        }
    }

    /// `is_new` says that the step appends an entry that no replica has had.
    fn compare(&self, step: Step, is_new: bool) {
        let node = self.node;
        let mut all = AGREEMENTS.lock();
        let agreed = all.entry(self.group.clone()).or_default();

        match step {
            Step::Voted(term, _) => {
                if let Some(before) = agreed.votes.insert(self.id, term)
                    && before > term
                {
                    RAFT_IS_SAFE.broken(format!("{node} votes for {term:?} after {before:?}"));
                }
            }
            // A leader may lose a new entry before it has reported it, and use its id again.
            // Nobody else has seen the first one then.
            Step::Appended(Entry { index, term, .. }) if is_new => {
                if agreed.applied.range(index..).any(|(_, it)| it.term <= term) {
                    RAFT_IS_SAFE.broken(format!("{node} leads without committed entry {index}"));
                }
            }
            Step::Appended(entry) | Step::Reported(entry) => {
                let Entry { index, term, bytes, .. } = entry;
                let first = agreed.appended.entry((index, term)).or_insert_with(|| bytes.clone());
                if *first != bytes {
                    let origin = describe_origin(first);
                    RAFT_IS_SAFE
                        .broken(format!("{node} has a second entry {index} of {term:?}; {origin}"));
                }
            }
            Step::Applied(own) => {
                let index = own.entry.index;
                let Some(first) = agreed.applied.get(&index) else {
                    agreed.applied.insert(index, own);
                    return;
                };
                if own.entry != first.entry {
                    RAFT_IS_SAFE.broken(format!("{node} applies another entry {index}"));
                }
                if own.outcomes != first.outcomes {
                    TABLES_AGREE.broken(format!("{node} has other outcomes of entry {index}"));
                }
                if own.table != first.table {
                    TABLES_AGREE.broken(format!("{node} has another table after entry {index}"));
                }
            }
            Step::Acknowledged(_) | Step::Answered { .. } | Step::SnapshotStored { .. } => {}
        }
    }
}
