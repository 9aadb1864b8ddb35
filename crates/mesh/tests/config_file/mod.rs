//! Valid and invalid configurations, error messages, and the effect of each key.

mod accepted;
mod builder;
mod documented;
mod effects;
mod layers;
mod notes;
mod refused;

use knhk_mesh::config_file::{self, Diagnostics, NodeConfig};

fn parse(text: &str) -> Result<NodeConfig, Diagnostics> {
    config_file::parse("mesh.yaml", text, &[], [])
}

#[track_caller]
fn right(text: &str) -> NodeConfig {
    parse(text).unwrap_or_else(|refused| panic!("{refused}"))
}

#[track_caller]
fn wrong(text: &str) -> Diagnostics {
    parse(text).err().unwrap_or_else(|| panic!("accepted:\n{text}"))
}

const TOPOLOGIES: [&str; 4] =
    ["flat_mesh", "single_region_mesh", "multi_region_leaders", "hierarchical"];

/// The file of a topology in deploy/.
fn shipped(name: &str) -> String {
    let path = format!("{}/../../deploy/{name}.yaml", env!("CARGO_MANIFEST_DIR"));
    std::fs::read_to_string(path).unwrap()
}
