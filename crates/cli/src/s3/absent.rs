//! Stubs for a build without the feature `s3`.

use std::path::Path;

use knhk_mesh::Mesh;
use knhk_mesh::config_file::NodeConfig;
use knhk_mesh::config_file::sections::Backup;
use serde_json::Value;

use crate::control::backup::Written;
use crate::control::link::Link;
use crate::failure::{Failure, Local};

fn absent() -> Failure {
    let message = "this program was built without the feature `s3`";
    Failure::new(Local::Backup, &message, "install a build with the default features")
}

pub(crate) fn back_up(_: Link, _: &Path, _: &str, _: &Backup) -> Result<(Value, Written), Failure> {
    Err(absent())
}

pub(crate) fn restore(
    _: &Path,
    _: &Path,
    _: &Backup,
    _: impl FnOnce(&Path, Value) -> Result<(), Failure>,
) -> Result<(), Failure> {
    Err(absent())
}

pub(crate) struct Schedule;

impl Schedule {
    pub(crate) fn start(mesh: &Mesh, config: &NodeConfig) -> Self {
        if config.backup.to.is_some() {
            let Failure { message, help, .. } = absent();
            mesh.report_backups(Some((message, help)));
        }
        Schedule
    }

    pub(crate) async fn stop(&mut self) {}
}
