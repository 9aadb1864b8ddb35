//! The nodes of this process by their numbers. `knhk-mesh chaos kill` removes a node for a while.

use std::sync::Arc;

use knhk_mesh::Mesh;
use parking_lot::RwLock;

use super::Host;

/// The nodes of this process. Clones share them.
#[derive(Clone, Debug)]
pub struct Nodes(Arc<RwLock<Vec<Option<Arc<Host>>>>>);

impl Nodes {
    /// Numbers the nodes from 0.
    #[must_use]
    pub fn new(nodes: Vec<Mesh>) -> Self {
        Nodes(Arc::new(RwLock::new(nodes.into_iter().map(Host::new).map(Some).collect())))
    }

    /// The number of nodes, killed ones included.
    #[allow(clippy::len_without_is_empty, reason = "a process has at least one node")]
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.read().len()
    }

    /// Node `i`, if it runs.
    #[must_use]
    pub fn get(&self, i: usize) -> Option<Mesh> {
        self.host(i).map(|host| host.node.clone())
    }

    pub(crate) fn host(&self, i: usize) -> Option<Arc<Host>> {
        self.0.read().get(i).cloned().flatten()
    }

    /// The running nodes with their numbers, in order.
    #[must_use]
    pub fn running(&self) -> Vec<(usize, Mesh)> {
        let nodes = self.0.read();
        nodes
            .iter()
            .enumerate()
            .filter_map(|(i, host)| Some((i, host.as_ref()?.node.clone())))
            .collect()
    }

    /// Replaces or removes node `i`, and returns the previous one.
    pub fn replace(&self, i: usize, node: Option<Mesh>) -> Option<Mesh> {
        let mut nodes = self.0.write();
        std::mem::replace(nodes.get_mut(i)?, node.map(Host::new)).map(|host| host.node.clone())
    }
}
