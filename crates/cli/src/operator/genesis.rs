//! `genesis`: the values that determine the id of a mesh. All of its members need the same ones.

use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use crate::failure::Failure;
use crate::node::config;
use crate::output::stdout;

/// Options of `genesis`.
#[derive(Debug, Args)]
pub(crate) struct Genesis {
    /// The configuration [default: $KNHK_MESH_CONFIG, else none]
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
}

/// Runs `genesis`.
pub(crate) fn run(args: &Genesis, json: bool) -> Result<(), Failure> {
    let config = config::load(args.config.as_deref(), &config::NodeFlags::default())?;
    let genesis = config.core_config().genesis;
    let mesh = genesis.mesh_id().to_string();
    // The rows also know the values of release 5034089.
    let admission = config.rows().into_iter().find(|row| row.path == "mesh.admission");
    let admission = admission.as_ref().and_then(|row| row.value.as_str()).unwrap_or_default();
    let key = genesis.admission_key.map(|key| key.to_string());
    if json {
        return stdout::print_line(&json!({
            "mesh": mesh,
            "name": genesis.name,
            "admission": admission,
            "admission_key": key,
            "wire_version": genesis.wire_version,
        }));
    }
    stdout::print(&format!(
        "mesh           {mesh}\nname           {}\nadmission      {admission}\n\
         admission key  {}\nwire version   {}\n",
        genesis.name,
        key.as_deref().unwrap_or("-"),
        genesis.wire_version,
    ))
}
