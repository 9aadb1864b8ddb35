//! A file that all nodes share cannot say where each one is. What it leaves open comes from the
//! data folder, so that `run` continues where `up` or `join` has placed the node.

use std::path::Path;

use knhk_mesh::config_file::{self, Diagnostics, FlagValue, NodeConfig, edit};

use crate::node::node_yaml;

/// What `config show --origin` names in place of a flag.
const ORIGIN: &str = "--data-dir";

/// Loads a configuration, and completes it from its data folder.
pub(crate) fn load(file: Option<&Path>, flags: &[FlagValue]) -> Result<NodeConfig, Diagnostics> {
    let config = config_file::load(file, flags, super::environment())?;
    let mut saved = saved_values(&config);
    // A pipe cannot be read again.
    if saved.is_empty() || file.is_some_and(|file| !file.is_file()) {
        return Ok(config);
    }

    if let Ok(placed) = config_file::load(file, &[flags, &saved[..]].concat(), super::environment())
    {
        return Ok(placed);
    }

    // The file does not list the zone, of which `run` warns, or the region, for which it asks.
    saved.retain(|value| value.key != "node.zone");
    let flags = [flags, &saved[..]].concat();
    Ok(config_file::load(file, &flags, super::environment()).unwrap_or(config))
}

/// The zone of `up` or `join`, if [`load`] could not give it to `config`.
pub(crate) fn dropped_zone(config: &NodeConfig) -> Option<String> {
    saved_values(config).into_iter().find(|value| value.key == "node.zone").map(|value| value.text)
}

fn saved_values(config: &NodeConfig) -> Vec<FlagValue> {
    let node = &config.node;
    let Some(folder) = &node.data_dir else { return Vec::new() };
    let text = match node_yaml::check(&node_yaml::path(folder)) {
        Ok(_) => node_yaml::read(folder).unwrap_or_default(),
        Err(_) => String::new(),
    };
    let saved_region = value_in(&text, "node.region");

    let mut values = Vec::new();
    let mut region = node.region.clone();
    if region.is_none() {
        // `run --region` moves a node without changing `node.yaml`.
        region = config.changed_region().or_else(|| saved_region.clone());
        values.push(("node.region", region.clone()));
        if node.name.is_none() {
            values.push(("node.name", value_in(&text, "node.name")));
        }
    }

    // A zone belongs to its region.
    if node.zone.is_none() && (saved_region.is_none() || saved_region == region) {
        values.push(("node.zone", value_in(&text, "node.zone")));
    }
    values.into_iter().filter_map(|(key, text)| Some(FlagValue::new(key, ORIGIN, text?))).collect()
}

fn value_in(text: &str, key: &str) -> Option<String> {
    edit::get(text, key)?.as_str().map(str::to_owned)
}
