//! `config check`, `config show` and `config schema`: check and explain a configuration without
//! starting a node.
//!
//! ```text
//!   flags ─> load (library) ─┬─ NodeConfig ──> check: notes | show: every value and its origin
//!                            └─ Diagnostics ─> Failure, exit 78
//! ```

mod flags;
pub(crate) mod placement;
mod report;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use knhk_mesh::config_file::{self, FlagValue, NodeConfig};
use knhk_mesh_sim::shape::Shape;

use crate::failure::Failure;
use crate::output::stdout;

pub(crate) use flags::NodeFlags;

/// The variable with the path of the file.
const FILE_VARIABLE: &str = "KNHK_MESH_CONFIG";

/// Options of `config`.
#[derive(Debug, Args)]
pub(crate) struct Config {
    #[command(subcommand)]
    pub(crate) action: Action,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Action {
    /// Check a file: print all errors with their lines, or the keys that have no effect
    ///
    /// Flags and KNHK_MESH_* variables override the file, as with `run`. Exit code 78 means errors.
    Check {
        /// The file
        file: PathBuf,
        #[command(flatten)]
        node: Box<NodeFlags>,
    },
    /// Print all values that a node would use, as a configuration file
    ///
    /// Flags override KNHK_MESH_* variables, which override the file, which overrides the defaults.
    Show {
        /// The file [default: $KNHK_MESH_CONFIG, else none]
        #[arg(short, long, value_name = "FILE")]
        config: Option<PathBuf>,
        /// Show where each value comes from
        #[arg(long)]
        origin: bool,
        #[command(flatten)]
        node: Box<NodeFlags>,
    },
    /// Print the JSON schema of the file, for editors
    Schema,
}

/// Runs `config`.
pub(crate) fn run(config: &Config, json: bool) -> Result<(), Failure> {
    match &config.action {
        Action::Check { file, node } => {
            let config = load(Some(file), node)?;
            report::checked(file, &config, super::run::check(file, node).err(), json)
        }
        Action::Show { config, origin, node } => {
            let config = load(config.as_deref(), node)?;
            report::shown(&config, *origin, json)
        }
        Action::Schema => stdout::print(&format!("{:#}\n", config_file::keys::schema())),
    }
}

/// Loads the configuration from `file`, else from the one that `KNHK_MESH_CONFIG` names, from the
/// environment and from `flags`.
///
/// # Errors
/// All errors of the configuration, with exit code 78.
pub(crate) fn load(file: Option<&Path>, flags: &NodeFlags) -> Result<NodeConfig, Failure> {
    load_with(file, flags, None)
}

/// Does the same as [`load`] with more flags.
pub(crate) fn load_with(
    file: Option<&Path>,
    flags: &NodeFlags,
    more: impl IntoIterator<Item = FlagValue>,
) -> Result<NodeConfig, Failure> {
    let flags: Vec<FlagValue> = flags.values().into_iter().chain(more).collect();
    placement::load(named(file).as_deref(), &flags).map_err(Into::into)
}

/// `file`, else the file that `KNHK_MESH_CONFIG` names.
pub(crate) fn named(file: Option<&Path>) -> Option<PathBuf> {
    let variable = || std::env::var_os(FILE_VARIABLE).filter(|name| !name.is_empty());
    file.map(Path::to_owned).or_else(|| variable().map(PathBuf::from))
}

/// The variables. Invalid UTF-8 is replaced; the library refuses such a value of a key.
pub(crate) fn environment() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os().map(|(name, value)| {
        (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned())
    })
}

/// The nodes and agents that the section `hierarchy` describes.
pub(crate) fn hierarchy(file: &NodeConfig) -> Shape {
    let levels = &file.hierarchy;
    let regions = file.region_names();
    let aggregators = levels.level2_regional.aggregators_per_region as usize;
    let edges = regions.len() * aggregators * levels.level3_edge.edge_nodes_per_aggregator as usize;
    Shape {
        regions,
        coordinators: levels.level1_global.coordinators as usize,
        aggregators,
        edges,
        agents: edges * levels.level3_edge.agents_per_edge as usize,
    }
}
