//! How many nodes of each level a mesh has, and how its agents are spread over them.

use knhk_mesh_core::config::{Level, Summaries};

use crate::units::NodeIx;

/// The nodes of a mesh: first the coordinators, then the aggregators, then the edge nodes. They are
/// assigned to the regions round-robin.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Shape {
    /// The names of the regions; at least one.
    pub regions: Vec<String>,
    /// The number of coordinators.
    pub coordinators: usize,
    /// The number of aggregators in each region.
    pub aggregators: usize,
    /// The number of edge nodes; at least one.
    pub edges: usize,
    /// The number of agents, which the edge nodes share.
    pub agents: usize,
}

impl Shape {
    /// The number of coordinators and aggregators.
    #[must_use]
    pub const fn leaders(&self) -> usize {
        self.coordinators + self.aggregators * self.regions.len()
    }

    /// The number of nodes.
    #[must_use]
    pub const fn nodes(&self) -> usize {
        self.leaders() + self.edges
    }

    /// The region of node `i`.
    #[must_use]
    pub fn region(&self, i: NodeIx) -> &str {
        &self.regions[i % self.regions.len()]
    }

    /// The level of node `i`.
    #[must_use]
    pub const fn level(&self, i: NodeIx) -> Level {
        match i {
            _ if i < self.coordinators => Level::Coordinator,
            _ if i < self.leaders() => Level::Aggregator,
            _ => Level::Edge,
        }
    }

    /// The coordinators and the aggregators that lead, with these settings.
    pub(crate) fn roles(&self, summaries: &Summaries) -> [Vec<NodeIx>; 2] {
        let coordinators = (0..self.coordinators.min(summaries.coordinators)).collect();
        let each = self.aggregators.min(summaries.aggregators);
        [coordinators, (self.coordinators..).take(each * self.regions.len()).collect()]
    }

    /// The numbers of the agents of node `i`.
    #[must_use]
    pub fn agents_of(&self, i: NodeIx) -> core::ops::Range<usize> {
        let first = |i: usize| i.saturating_sub(self.leaders()) * self.agents / self.edges;
        first(i)..first(i + 1)
    }

    /// The same hierarchy with other numbers of agents. With fewer edge nodes it has fewer regions,
    /// but three if possible, so that one can be lost.
    #[must_use]
    pub fn scaled(mut self, agents: Option<usize>, per_node: Option<usize>) -> Self {
        let per_node = per_node.unwrap_or(self.agents / self.edges);
        let agents = agents.unwrap_or(self.edges * per_node);
        let edges = agents.div_ceil(per_node);
        let before = self.regions.len();
        self.regions.truncate((before * edges).div_ceil(self.edges).max(3));
        let coordinators = (self.coordinators * self.regions.len()).div_ceil(before);
        Shape { coordinators, edges: edges.max(self.regions.len()).min(agents), agents, ..self }
    }
}
