//! The chains that make this node a delegate (ADR 0180), and the leaders that lack one.

use knhk_mesh_core::node::Node;

use super::Announcements;
use crate::members::{allows_delegates, is_gone};
use crate::protocol::NodeKey;
use crate::protocol::delegation::Chain;

impl Announcements {
    /// The best valid chain of this node for `region`, among the announced ones and `other`.
    pub(crate) fn own_chain(&self, region: &str, other: Option<Chain>) -> Option<Chain> {
        let mut all = self.chains.lock().clone();
        all.extend(other);
        // The record of a followed announcement may not have arrived, or be void by a denial.
        for known in self.groups.borrow().values() {
            all.extend(known.trailer.delegations.chains_of(self.me));
        }

        all.sort_by(|a, b| (a.preference(), a).cmp(&(b.preference(), b)));
        all.into_iter().find(|chain| self.signatures.is_valid_for(chain, region))
    }

    /// The chain with which this node may replace the group of `region` without an admin.
    pub(crate) fn chain_to_recover(&self, node: &Node, region: &str) -> Option<Chain> {
        let is_named = self.announced(region)?.lets_recover(self.me);
        if !is_named || !allows_delegates(node) || is_gone(node, self.me) {
            return None;
        }
        self.own_chain(region, None)
    }

    /// The other leaders of regions that have announced no chain, each with its region.
    pub(crate) fn leaders_without_chain(&self) -> Vec<(NodeKey, String)> {
        let mut leaders = Vec::new();
        for (region, known) in self.groups.borrow().iter() {
            let chain = known.trailer.delegations.chain.as_ref();
            let has_chain = chain.is_some_and(|chain| chain.holder() == known.leader);
            if !region.is_empty() && known.leader != self.me && !has_chain {
                leaders.push((known.leader, region.clone()));
            }
        }
        leaders
    }
}
