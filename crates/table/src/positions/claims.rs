//! What the earlier holders of each claim have written, until that is settled.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{listed, merge_into};
use crate::protocol::positions::{
    ClaimPosition, EarlierHolders, ExpiredLease, NodePosition, Writes,
};
use crate::protocol::{Name, NodeKey};

/// The most pairs of a name and a node. Beyond it, the older half loses its names.
const MAX_NAMED: usize = 16_384;
/// The most nodes with positions that have lost their names. Each grant has them all.
const MAX_UNNAMED: usize = 256;
/// For how many seconds new holders compare with the node of an expired lease.
const EXPIRED_FOR: u64 = 7 * 24 * 3_600;

#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(crate) struct ClaimPositions {
    named: BTreeMap<(Name, NodeKey), ClaimPosition>,
    unnamed: BTreeMap<NodeKey, ClaimPosition>,
}

impl ClaimPosition {
    fn expired_at(&self, now: u64) -> Option<u64> {
        if now.saturating_sub(self.changed_at) < EXPIRED_FOR { self.expired } else { None }
    }
}

/// The claims of an update have a new name each time, and name its write themselves (ADR 0158).
fn is_of_update(name: &Name) -> bool {
    name.text.starts_with("update:")
        && (name.text.contains("#lock-") || name.text.contains("#version-"))
}

impl ClaimPositions {
    /// `node` frees the claim or marks it as done, and has made these `writes`.
    pub(crate) fn note_release(&mut self, name: &Name, node: NodeKey, writes: Writes, now: u64) {
        if !writes.is_empty() {
            // They include what the node has written under an expired lease.
            let released = ClaimPosition { writes, expired: None, changed_at: now };
            self.change(name, node, now, |own| {
                *own = ClaimPosition { writes: own.writes.later(writes), ..released };
            });
        }
    }

    pub(crate) fn note_expiry(&mut self, name: &Name, node: NodeKey, fence: u64, now: u64) {
        self.change(name, node, now, |own| {
            own.expired = Some(fence);
            own.changed_at = now;
        });
    }

    pub(super) fn change(
        &mut self,
        name: &Name,
        node: NodeKey,
        now: u64,
        change: impl FnOnce(&mut ClaimPosition),
    ) {
        if is_of_update(name) {
            return;
        }

        let key = (name.clone(), node);
        if self.named.len() >= MAX_NAMED && !self.named.contains_key(&key) {
            self.drop_older_names(now);
        }
        change(self.named.entry(key).or_default());
    }

    /// Keeps only one position for each node of the older half.
    fn drop_older_names(&mut self, now: u64) {
        let mut all = Vec::from_iter(std::mem::take(&mut self.named));
        all.sort_by_key(|(_, position)| (position.changed_at, position.writes));
        self.named = all.split_off(all.len() / 2).into_iter().collect();

        for ((_, node), position) in all {
            self.add_unnamed(NodePosition { node, writes: position.writes }, now);
        }
    }

    pub(super) fn add_unnamed(&mut self, NodePosition { node, writes }: NodePosition, now: u64) {
        if writes.is_empty() {
            return;
        }

        let own = self.unnamed.entry(node).or_default();
        own.writes = own.writes.later(writes);
        own.changed_at = now;

        if self.unnamed.len() > MAX_UNNAMED {
            let oldest = self.unnamed.iter().min_by_key(|(_, position)| position.changed_at);
            if let Some(node) = oldest.map(|(node, _)| *node) {
                self.unnamed.remove(&node);
            }
        }
    }

    /// Ends the positions of the claim `name`.
    pub(crate) fn end(&mut self, name: &Name) {
        let nodes = Vec::from_iter(self.of(name).map(|(node, _)| node));
        for node in nodes {
            self.named.remove(&(name.clone(), node));
        }
    }

    /// The same for a path, and for all that overlap it.
    pub(crate) fn end_overlapping(&mut self, path: &Name) {
        for name in self.overlapping(path) {
            self.end(&name);
        }
    }

    pub(crate) fn has_region(&self, is_wanted: impl Fn(&str) -> bool) -> bool {
        // The names of regions sort last.
        let names = self.named.keys().rev().map(|(name, _)| name);
        names.take_while(|name| !name.region.is_empty()).any(|name| is_wanted(&name.region))
    }

    pub(crate) fn forget_region(&mut self, region: &str) {
        self.named.retain(|(name, _), _| name.region != region);
    }

    pub(super) fn settle(&mut self, settled: &BTreeMap<NodeKey, Writes>, now: u64) {
        let is_needed = |node: &NodeKey, position: &ClaimPosition| {
            let settled = settled.get(node).copied().unwrap_or_default();
            !settled.covers(position.writes) || position.expired_at(now).is_some()
        };
        self.named.retain(|(_, node), position| is_needed(node, position));
        self.unnamed.retain(|node, position| is_needed(node, position));

        for ((_, node), position) in &mut self.named {
            if settled.get(node).is_some_and(|settled| settled.covers(position.writes)) {
                position.writes = Writes::default();
            }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.named.is_empty() && self.unnamed.is_empty()
    }

    fn of(&self, name: &Name) -> impl Iterator<Item = (NodeKey, ClaimPosition)> {
        let all = self.named.range((name.clone(), [0; 32])..=(name.clone(), [0xff; 32]));
        all.map(|((_, node), position)| (*node, *position))
    }

    /// The name of `path`, those of the folders above it, and those with positions below it.
    pub(crate) fn overlapping(&self, path: &Name) -> Vec<Name> {
        let inside = Name { region: path.region.clone(), text: format!("{}/", path.text) };

        let mut names = Vec::new();
        for (end, _) in inside.text.match_indices('/') {
            names.push(Name { region: path.region.clone(), text: inside.text[..end].into() });
        }
        for ((name, _), _) in self.named.range((inside.clone(), [0; 32])..) {
            if !name.starts_with(&inside) {
                break;
            }
            if names.last() != Some(name) {
                names.push(name.clone());
            }
        }
        names
    }

    /// What the nodes that `count` have left with any of `names`.
    pub(crate) fn earlier_holders(
        &self,
        names: &[Name],
        counts: impl Fn(&NodeKey) -> bool,
        now: u64,
    ) -> EarlierHolders {
        let mut released = BTreeMap::new();
        let mut expired: BTreeMap<NodeKey, u64> = BTreeMap::new();
        let mut is_named = false;
        for name in names.iter().filter(|name| !is_of_update(name)) {
            is_named = true;
            for (node, position) in self.of(name).filter(|(node, _)| counts(node)) {
                merge_into(&mut released, node, position.writes);
                if let Some(fence) = position.expired_at(now) {
                    let greatest = expired.entry(node).or_default();
                    *greatest = fence.max(*greatest);
                }
            }
        }

        let mut unnamed = self.unnamed();
        unnamed.retain(|position| is_named && counts(&position.node));
        let expired = expired.into_iter().map(|(node, fence)| ExpiredLease { node, fence });
        EarlierHolders { released: listed(released), expired: expired.collect(), unnamed }
    }

    /// The last position of each node.
    pub(super) fn latest(&self) -> BTreeMap<NodeKey, Writes> {
        let mut latest = BTreeMap::new();
        let named = self.named.iter().map(|((_, node), position)| (node, position));
        for (node, position) in named.chain(&self.unnamed) {
            merge_into(&mut latest, *node, position.writes);
        }
        latest
    }

    pub(super) fn named(
        &self,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Vec<(Name, NodeKey, ClaimPosition)> {
        let wanted = self.named.iter().filter(|((name, _), _)| is_wanted(&name.region));
        wanted.map(|((name, node), position)| (name.clone(), *node, *position)).collect()
    }

    pub(super) fn unnamed(&self) -> Vec<NodePosition> {
        let all = self.unnamed.iter();
        all.map(|(node, position)| NodePosition { node: *node, writes: position.writes }).collect()
    }
}
