//! Shared by the commands of the operator: loading the admission key, finding the mesh id, and
//! writing signed files.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use knhk_mesh::clock::WallClock;
use knhk_mesh::identity::{Keypair, MeshId};
use knhk_mesh::key_file::{self, KeyFileError};
use knhk_mesh::storage::new_file;
use knhk_mesh_core::time::WallMs;

use crate::failure::{Code, Failure, Local};
use crate::node::config::{self, NodeFlags};
use crate::operator::keygen;

const DAY: Duration = Duration::from_secs(86_400);

/// Selects the mesh.
#[derive(Debug, Args)]
pub(crate) struct WhichMesh {
    /// The configuration of the mesh's nodes [default: $KNHK_MESH_CONFIG, else none]
    #[arg(short, long, value_name = "FILE", conflicts_with = "mesh")]
    config: Option<PathBuf>,
    /// The mesh id, as `genesis` prints it
    #[arg(long, value_name = "ID")]
    mesh: Option<MeshId>,
}

impl WhichMesh {
    pub(crate) fn id(&self) -> Result<MeshId, Failure> {
        if let Some(mesh) = self.mesh {
            return Ok(mesh);
        }
        let config = config::load(self.config.as_deref(), &NodeFlags::default())?;
        Ok(config.core_config().genesis.mesh_id())
    }
}

pub(crate) fn load(file: &Path) -> Result<Keypair, Failure> {
    key_file::load(file).map_err(|error| match &error {
        KeyFileError::Io { source, .. } if source.kind() == io::ErrorKind::NotFound => {
            Failure::new(
                Code::NotFound,
                &error,
                "name a copy of that key: a new one cannot replace it",
            )
        }
        _ => keygen::unusable(&error),
    })
}

pub(crate) fn now() -> WallMs {
    WallClock::system().now()
}

pub(crate) const fn days(days: u32) -> Duration {
    DAY.saturating_mul(days)
}

/// Writes a new file, or, with `replace`, replaces an existing one atomically.
pub(crate) fn write(path: &Path, text: &str, mode: u32, replace: bool) -> Result<(), Failure> {
    let failed = |error: io::Error| {
        let message = format!("{}: {error}", path.display());
        if error.kind() == io::ErrorKind::AlreadyExists {
            let help = "choose another file, or move this one away; it was not changed";
            return Failure::new(Code::Conflict, &message, help);
        }
        Failure::new(Local::File, &message, "choose a file in a folder that this user can write to")
    };
    let mut options = std::fs::OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, mode);
    if !replace {
        let mut file = options.open(path).map_err(failed)?;
        return file.write_all(text.as_bytes()).and_then(|()| file.sync_all()).map_err(failed);
    }
    let written = new_file::replace_with(path, |file| {
        // Some file systems have no modes. The file begins as private.
        let _ = file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(mode));
        file.write_all(text.as_bytes())
    });
    written.map_err(failed)
}
