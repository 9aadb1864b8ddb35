//! Records in `service.json` how `run` has started the node, so that a unit can start it the
//! same way.

use std::collections::BTreeMap;
use std::path::Path;

use knhk_mesh::config_file::{NodeConfig, keys};

use crate::control::service_mark::{self, Invocation, ServiceMark};
use crate::failure::{Failure, Local};
use crate::node::log::Log;
use crate::node::run::Run;
use crate::node::{config, node_yaml};

/// The variables that configure a node besides those of the keys. Secrets are not among them.
const VARIABLES: [&str; 3] = ["KNHK_MESH_CONFIG", "KNHK_MESH_CONTROL_SOCKET", "KNHK_MESH_LOG"];

/// Whether a variable configures the export of telemetry, and holds no secret.
fn is_of_otlp(name: &str, value: &str) -> bool {
    let has_password = name.ends_with("ENDPOINT") && value.contains(['@', '?']);
    name.starts_with("OTEL_") && !name.contains("HEADERS") && !has_password
}

/// The invocation of a node whose options are in `node.yaml`.
pub(crate) fn invocation_of_up(folder: &Path) -> Invocation {
    let arguments = vec![format!("--config={}", node_yaml::path(folder).display())];
    Invocation { arguments, environment: BTreeMap::new(), directory: folder.display().to_string() }
}

/// Notes that `run` has started the node.
pub(crate) fn note_run(run: &Run, config: &NodeConfig) -> Result<(), Failure> {
    let Some(folder) = &config.node.data_dir else { return Ok(()) };
    let folder = std::path::absolute(folder).unwrap_or_else(|_| folder.clone());
    let mut run = run.clone();
    run.node.data_dir = None;
    let of_keys: Vec<_> = keys::all().iter().filter_map(keys::Key::variable).collect();
    let counts = |name: &String| VARIABLES.contains(&name.as_str()) || of_keys.contains(name);
    let is_kept = |(name, value): &(String, String)| counts(name) || is_of_otlp(name, value);
    let environment = config::environment().filter(is_kept).collect();
    let directory = std::env::current_dir().unwrap_or_else(|_| folder.clone());
    let directory = directory.display().to_string();
    let run = Invocation { arguments: run.arguments(), environment, directory };
    let mark = match ServiceMark::read(&folder).filter(|mark| mark.unit.is_some()) {
        Some(mark) if run == invocation_of_up(&folder) => ServiceMark { run: None, ..mark },
        Some(mark) => ServiceMark { run: Some(run), ..mark },
        None => ServiceMark::of_run(run, &folder),
    };
    ServiceMark::write(Some(&mark), &folder).map_err(|error| {
        let message =
            format!("cannot write {}: {error}", folder.join(service_mark::FILE).display());
        Failure::new(Local::DataDir, &message, "free space on the disk")
    })
}

/// Warns that `up` starts a service's node without its manager, or without its options.
pub(crate) fn warn_of_up(mark: &ServiceMark, log: Log) {
    let what = match mark.run {
        Some(_) => "this node ran as a service, and `up` does not use the options of `run`",
        None => "this node is a service, and now runs outside its service manager",
    };
    let help =
        format!("to run it as before, stop it with `knhk-mesh down`, and run `{}`", mark.start);
    log.warn(what, &[("help", help.into())]);
}
