//! `--regions` and `--latency`: the regions of the nodes, and the delays between them.

use std::fmt::Display;
use std::fs;

use knhk_mesh::storage::text_file;
use knhk_mesh_sim::latency::Latency;

use crate::failure::{Failure, Local};

/// The delay between regions without `--latency`.
pub(crate) const BETWEEN_REGIONS: &str = "50-100ms";

/// The two options. Neither is required.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Distance {
    /// Number of regions; node i is in region i mod N [default: those of --latency]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    pub(crate) regions: Option<u16>,
    /// Delay of messages: lan, world, a range such as 10-50ms, or a TOML file [default with
    /// --regions: 50-100ms between regions]
    #[arg(long, value_name = "NAME|FILE")]
    pub(crate) latency: Option<String>,
}

impl Distance {
    /// The latency that the options describe, or `None` without them.
    pub(crate) fn latency(&self) -> Result<Option<Latency>, Failure> {
        let regions = self.regions.map(usize::from);
        let name = self.latency.as_deref().or(regions.map(|_| BETWEEN_REGIONS));
        let latency = name.map(named).transpose()?;
        Ok(latency.map(|latency| match regions {
            Some(regions) => latency.in_regions(regions),
            None => latency,
        }))
    }

    /// The same for the regions of a configuration, unless `--regions` replaces them. Without
    /// `--latency`, regions with the names of large clouds are as far apart as these.
    pub(crate) fn between(&self, regions: &[String]) -> Result<Option<Latency>, Failure> {
        if regions.len() < 2 || self.regions.is_some() {
            return self.latency();
        }
        let given_or = |default| named(self.latency.as_deref().unwrap_or(default));
        let in_order = given_or(BETWEEN_REGIONS)?.in_named_regions(regions);
        Ok(Some(given_or("world")?.between(regions).unwrap_or(in_order)))
    }
}

/// A latency by its name, range or file.
pub(crate) fn named(name: &str) -> Result<Latency, Failure> {
    let wrong = |why: &dyn Display| {
        let help = "docs/internals/simulation.md describes latencies and their files";
        Failure::new(Local::Latency, why, help)
    };
    let unknown = match name.parse() {
        Ok(latency) => return Ok(latency),
        Err(unknown) => unknown,
    };
    if !fs::exists(name).unwrap_or(true) {
        return Err(wrong(&unknown));
    }
    let in_file = |why: &dyn Display| wrong(&format!("{name}: {why}"));
    let text = text_file::read(name).map_err(|e| in_file(&e))?;
    Latency::from_toml(name, &text).map_err(|e| in_file(&e))
}
