//! The options that a topology file contains.

use std::path::Path;

use knhk_mesh::config_file::NodeConfig;

use crate::failure::Failure;
use crate::node::config::{self, NodeFlags};

/// The values of the file that a simulation uses.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Topology {
    /// `agent_count`; of a range, its upper end.
    pub(super) agents: Option<u32>,
    /// `gossip.fanout`, or the fanout inside a region or of an edge node.
    pub(super) fanout: Option<usize>,
    /// The gossip interval that belongs to this fanout.
    pub(super) interval_ms: Option<u64>,
}

impl Topology {
    /// Reads the file at `path`.
    ///
    /// # Errors
    /// All errors in the file, as `config check` reports them.
    pub(super) fn read(path: &Path) -> Result<Self, Failure> {
        Ok(Self::of(&config::load(Some(path), &NodeFlags::default())?))
    }

    fn of(config: &NodeConfig) -> Self {
        let (fanout, interval) = config.rounds();
        Topology {
            agents: config.agent_count.and_then(|count| u32::try_from(count.max).ok()),
            fanout: Some(fanout),
            interval_ms: u64::try_from(interval.as_millis()).ok(),
        }
    }
}
