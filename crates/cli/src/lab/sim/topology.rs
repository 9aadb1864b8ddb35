//! What a simulation takes from a configuration file.

use std::path::Path;

use knhk_mesh::config::{Admission, Config};
use knhk_mesh::config_file::{NodeConfig, Topology as Kind};
use knhk_mesh_sim::latency::Latency;

use crate::failure::{Failure, exit};
use crate::lab::latency::{self, BETWEEN_REGIONS, Distance};
use crate::node::config::{self, NodeFlags};

/// A configuration file. Without one, its values are the defaults of the simulator.
#[derive(Default)]
pub(super) struct Topology(pub(super) Option<NodeConfig>);

impl Topology {
    /// Reads the file at `path`, if there is one.
    ///
    /// # Errors
    /// All errors in the file, as `config check` reports them. Nothing has run, so the exit code is
    /// that of wrong usage.
    pub(super) fn read(path: Option<&Path>) -> Result<Self, Failure> {
        let file = path.map(|path| config::load(Some(path), &NodeFlags::default())).transpose();
        file.map(Topology).map_err(|failure| failure.with_exit_code(exit::WRONG_USAGE))
    }

    /// `agent_count`; of a range, its upper end.
    pub(super) fn agents(&self) -> Option<u32> {
        u32::try_from(self.0.as_ref()?.agent_count?.max).ok()
    }

    /// The settings of all nodes. The simulator admits them, and gives them names and addresses.
    pub(super) fn config(&self) -> Config {
        let Some(file) = &self.0 else { return Config::default() };
        let Config { name, region, zone, level, addresses, .. } = Config::default();
        let admission = Admission::Open;
        Config { name, region, zone, level, addresses, admission, ..file.core_config() }
    }

    fn regions(&self) -> Vec<String> {
        self.0.as_ref().map(NodeConfig::region_names).unwrap_or_default()
    }

    /// The regions of the file and the delays between them, unless flags replace them.
    pub(super) fn latency(&self, distance: &Distance) -> Result<Latency, Failure> {
        let regions = self.regions();
        let is_placed = distance.regions.is_some() || distance.latency.is_some();
        // Generated region names imply no location.
        if !is_placed && regions.len() > 1 && self.0.iter().all(|file| file.regions.is_empty()) {
            return Ok(latency::named(BETWEEN_REGIONS)?.in_named_regions(&regions));
        }
        Ok(distance.between(&regions)?.unwrap_or_default())
    }

    /// The number of leaders in each region; of different numbers, the smallest.
    pub(super) fn leaders(&self) -> usize {
        let has_leaders = |file: &&NodeConfig| {
            matches!(file.topology, Kind::MultiRegionLeaders | Kind::Hierarchical)
        };
        let Some(file) = self.0.as_ref().filter(has_leaders) else { return 0 };
        let given = file.regions.iter().filter_map(|region| region.leader_count).min();
        given.map_or(file.leader_settings().region_voters, |count| count as usize)
    }
}
