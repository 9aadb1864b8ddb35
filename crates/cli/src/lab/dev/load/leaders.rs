//! Counts the changes of leaders during a load, from the Raft terms before and after it.

use std::collections::BTreeMap;

use knhk_mesh::identity::NodeId;

use super::work::Host;

/// The newest term that any node knows and its leader, by region. `None` is the mesh.
pub(super) struct Terms(BTreeMap<Option<String>, (u64, NodeId)>);

impl Terms {
    pub(super) fn of(hosts: &[Host]) -> Terms {
        let mut groups = Vec::from_iter(hosts.iter().flat_map(|host| host.node.leaders()));
        groups.sort_by_key(|group| group.term);
        let mut newest = BTreeMap::new();
        for group in groups {
            newest.insert(group.region, (group.term, group.leader));
        }
        Terms(newest)
    }

    /// Each term counts, so a leader that was replaced and has come back is not missed.
    pub(super) fn changes_since(&self, before: &Terms) -> u64 {
        let mut changes = 0;
        for (region, (term, leader)) in &self.0 {
            if let Some((old_term, old_leader)) = before.0.get(region) {
                changes += term.saturating_sub(*old_term).max(u64::from(leader != old_leader));
            }
        }
        changes
    }
}
