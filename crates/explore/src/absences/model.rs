//! What a node has to show, given the writes that have reached it. The model frees nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use knhk_mesh::Value;
use knhk_mesh_core::time::Hlc;

use crate::rules::{DELETIONS_HOLD, Rule, WRITES_STAY};

/// The time to live of a value that expires.
pub(super) const TTL: Duration = Duration::from_secs(3_000);
/// So close to its expiry, a value may be shown or not.
const EXPIRY_MARGIN: Duration = Duration::from_secs(30);
/// Each increment of a counter adds another bit, so the sum shows which ones count.
pub(super) const MAX_INCREMENTS: usize = 60;

/// Positions of writes in the model.
pub(super) type Known = BTreeSet<usize>;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Type {
    Single,
    Multi,
    Counter,
    Set,
    Max,
    Min,
}

/// A key has values of one type.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Key {
    pub(super) of: Type,
    pub(super) number: usize,
}

impl Key {
    pub(super) fn name(self) -> String {
        format!("key/{:?}-{}", self.of, self.number)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Action {
    /// Writes this value, member or candidate, or adds this bit to a counter.
    Write(usize),
    /// Sets a single value for [`TTL`].
    Expiring(usize),
    /// Removes this member from a set, or the values of a multi-value register that the node has.
    Remove(usize),
    Delete,
}

/// An acknowledged write that has a record.
pub(super) struct Write {
    pub(super) key: Key,
    pub(super) action: Action,
    pub(super) node: usize,
    /// The same for all nodes with one key.
    pub(super) author: usize,
    pub(super) stamp: Hlc,
    /// What its node knew.
    pub(super) seen: Known,
}

#[derive(Default)]
pub(super) struct Model {
    pub(super) writes: Vec<Write>,
}

/// The numbers that a key must show, and those that it may show besides.
#[derive(Default)]
struct Expected {
    required: BTreeSet<usize>,
    allowed: BTreeSet<usize>,
}

impl Model {
    pub(super) fn count_writes(&self, key: Key) -> usize {
        self.writes.iter().filter(|write| write.key == key).count()
    }

    /// Compares what a node with the `known` writes shows. Returns the rule that it breaks.
    pub(super) fn check(
        &self,
        known: &Known,
        shown: &BTreeMap<String, Value>,
    ) -> Result<(), (Rule, String)> {
        let mut by_key: BTreeMap<Key, Vec<(usize, &Write)>> = BTreeMap::new();
        for &position in known {
            let write = &self.writes[position];
            by_key.entry(write.key).or_default().push((position, write));
        }

        for (key, writes) in by_key {
            let found = shown.get(&key.name()).map(numbers_in).unwrap_or_default();
            let Expected { required, allowed } = expected(key.of, &writes);
            let has_more = found.iter().any(|it| !required.contains(it) && !allowed.contains(it));
            if !has_more && required.is_subset(&found) {
                continue;
            }

            let history = Vec::from_iter(
                writes.iter().map(|(_, it)| format!("n{} {:?}", it.node, it.action)),
            );
            let detail = format!("{} is {found:?} and not {required:?}: {history:?}", key.name());
            return Err((if has_more { DELETIONS_HOLD } else { WRITES_STAY }, detail));
        }
        Ok(())
    }
}

/// The numbers of the actions that `value` shows.
fn numbers_in(value: &Value) -> BTreeSet<usize> {
    let parse = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().parse().unwrap_or(usize::MAX);
    match value {
        Value::Lww(entry) => [parse(&entry.value)].into(),
        Value::Multi(entries) => entries.iter().map(|entry| parse(&entry.value)).collect(),
        Value::Counter(sum) => (0..128).filter(|bit| sum >> bit & 1 == 1).collect(),
        Value::Set(members) => members.iter().map(|member| parse(member)).collect(),
        Value::Max(number) | Value::Min(number) => [number.unsigned_abs() as usize].into(),
    }
}

fn expected(of: Type, writes: &[(usize, &Write)]) -> Expected {
    if of == Type::Single {
        return expected_single(writes);
    }

    let mut expected = Expected::default();
    for &(position, write) in writes {
        let Action::Write(number) = write.action else { continue };
        let mut later = Vec::from_iter(writes.iter().map(|(_, other)| *other));
        later.retain(|other| other.stamp > write.stamp);

        if later.iter().any(|other| other.action == Action::Delete) {
            if of == Type::Counter && may_outlast_deletions(position, write, &later) {
                expected.allowed.insert(number);
            }
            continue;
        }

        let is_overwritten = later.iter().any(|other| {
            let has_same_subject = of == Type::Multi
                || (of == Type::Set
                    && [write.action, Action::Remove(number)].contains(&other.action));
            has_same_subject && (other.seen.contains(&position) || other.author == write.author)
        });
        if !is_overwritten {
            expected.required.insert(number);
        }
    }

    // Each candidate is better than all earlier ones.
    if matches!(of, Type::Max | Type::Min) {
        expected.required = expected.required.pop_last().into_iter().collect();
    }
    expected
}

fn expected_single(writes: &[(usize, &Write)]) -> Expected {
    let mut expected = Expected::default();
    let Some((_, last)) = writes.iter().max_by_key(|(_, write)| write.stamp) else {
        return expected;
    };

    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let age = now.saturating_sub(Duration::from_millis(last.stamp.wall().0));
    match last.action {
        Action::Write(number) => expected.required.insert(number),
        Action::Expiring(number) if age + EXPIRY_MARGIN < TTL => expected.required.insert(number),
        Action::Expiring(number) if age < TTL + EXPIRY_MARGIN => expected.allowed.insert(number),
        _ => false,
    };
    expected
}

/// An increment that no deletion has seen stays if its node adds to it afterwards.
fn may_outlast_deletions(position: usize, increment: &Write, later: &[&Write]) -> bool {
    later.iter().filter(|other| other.action == Action::Delete).all(|deletion| {
        let is_continued = later.iter().any(|other| {
            other.node == increment.node
                && other.action != Action::Delete
                && other.stamp > deletion.stamp
        });
        is_continued && !deletion.seen.contains(&position)
    })
}
