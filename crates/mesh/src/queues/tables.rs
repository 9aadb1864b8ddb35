//! Reads the contents that voters and learners store in their tables, for the files of the node.
//! Those of a restored backup, which wait for a table, count as well.

use std::sync::{Arc, Weak};

use knhk_mesh_core::identity::NodeId;
use knhk_mesh_leaders::group::voters::Voters;
use knhk_mesh_leaders::protocol::StoredName;
use knhk_mesh_node::protocol::files::Content;

use super::Queues;
use crate::blobs::in_tables::Tables;
use crate::dropped::Dropped;

/// Weak, so that the logs close with the node.
struct OwnTables(Weak<Voters>);

impl Queues {
    pub(crate) fn tables(&self) -> Box<dyn Tables> {
        Box::new(OwnTables(Arc::downgrade(&self.leaders.voters)))
    }
}

/// The hash and the size of `content`, if a table may store it.
pub(super) fn name_in_table(content: &Content) -> Option<StoredName> {
    let name = StoredName { hash: content.hash, size: content.size, node: NodeId([0; 32]) };
    (content.of_task && name.fits_log()).then_some(name)
}

impl Tables for OwnTables {
    fn read(&self, content: &Content) -> Option<Arc<[u8]>> {
        let voters = self.0.upgrade()?;
        if let Some(restored) = voters.context().restored_contents()
            && let Some(Some(bytes)) = restored.get(content).or_warn("a payload cannot be read")
        {
            return Some(bytes);
        }

        let name = name_in_table(content)?;
        let region = voters.context().region_of(content.scope);
        voters.find_in_tables(|tasks| tasks.contents().get(region, &name))
    }

    fn contains(&self, content: &Content) -> bool {
        let Some(voters) = self.0.upgrade() else { return false };
        if voters.context().restored_contents().is_some_and(|it| it.contains(content)) {
            return true;
        }

        let region = voters.context().region_of(content.scope);
        let found = voters
            .find_in_tables(|tasks| tasks.contents().contains(region, &content.hash).then_some(()));
        name_in_table(content).is_some() && found.is_some()
    }

    fn holders(&self, content: &Content) -> Vec<NodeId> {
        let Some(voters) = self.0.upgrade() else { return Vec::new() };
        let context = voters.context();
        let group = context.announcements.deciding(context.region_of(content.scope));
        let (Some(group), Some(_)) = (group, name_in_table(content)) else { return Vec::new() };

        let mut holders = vec![group.leader];
        holders.extend(group.voters.iter().map(|it| it.node).filter(|it| *it != group.leader));
        holders.extend(&group.trailer.learners.in_sync);
        holders.into_iter().map(NodeId).collect()
    }
}
