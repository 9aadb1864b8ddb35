//! `keygen`: makes the key of a node before its first start, so that others can admit it. The
//! secret is written to the key file only.

use std::io;
use std::path::{Path, PathBuf};

use clap::Args;
use knhk_mesh::identity::Signer;
use knhk_mesh::key_file::{self, KEY_FILE, KeyFileError, Loaded};
use serde_json::json;

use crate::failure::{Code, Failure, Local};
use crate::node::config;
use crate::output::stdout;

/// Options of `keygen`.
#[derive(Debug, Args)]
pub(crate) struct Keygen {
    /// The key file
    #[arg(long, value_name = "FILE", conflicts_with = "data_dir")]
    identity: Option<PathBuf>,
    /// Data folder of the node; the key is DIR/node.key
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Configuration that names the key file [default: $KNHK_MESH_CONFIG, else none]
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Print the node id of the existing key, without creating one
    #[arg(long)]
    show: bool,
}

/// Runs `keygen`.
pub(crate) fn run(keygen: &Keygen, json: bool) -> Result<(), Failure> {
    let file = path_of_key(keygen)?;
    let keypair = if keygen.show {
        key_file::load(&file).map_err(|error| unusable(&error))?
    } else {
        make(&file)?
    };
    let node = keypair.node_id().to_string();
    let name = file.display().to_string();
    if json {
        stdout::print_line(&json!({ "node": node, "file": name }))
    } else {
        stdout::print_line(&node)
    }
}

/// The path of the key: from a flag, else from the configuration.
fn path_of_key(keygen: &Keygen) -> Result<PathBuf, Failure> {
    if let Some(file) = &keygen.identity {
        return Ok(file.clone());
    }
    if let Some(folder) = &keygen.data_dir {
        return Ok(folder.join(KEY_FILE));
    }
    let config = config::load(keygen.config.as_deref(), &config::NodeFlags::default())?;
    config.key_file().ok_or_else(|| {
        let message = "the path of the key is not known";
        let help = "give --identity FILE, or --data-dir DIR for DIR/node.key";
        Failure::new(Code::Usage, &message, help)
    })
}

pub(crate) fn make(file: &Path) -> Result<knhk_mesh::identity::Keypair, Failure> {
    // `exists` would be false for a broken symbolic link.
    if file.symlink_metadata().is_ok() {
        return Err(taken(file));
    }
    if let Some(folder) = file.parent().filter(|folder| !folder.as_os_str().is_empty()) {
        private_folder(folder).map_err(|error| {
            let message = format!("{}: {error}", folder.display());
            Failure::new(Local::Folder, &message, "choose a folder that this user can write to")
        })?;
    }
    match key_file::load_or_create(file) {
        Ok(Loaded::Created(keypair)) => Ok(keypair),
        Ok(Loaded::Loaded(_)) => Err(taken(file)),
        Err(error) => Err(unusable(&error)),
    }
}

fn taken(file: &Path) -> Failure {
    let message = format!("{} exists already, and keys are never overwritten", file.display());
    let help = "print its node id with --show, or choose another file. Keep this key: without it, \
                nobody can change the records of its node";
    Failure::new(Code::Conflict, &message, help)
}

pub(crate) fn unusable(error: &KeyFileError) -> Failure {
    match error {
        KeyFileError::Io { source, .. } if source.kind() == io::ErrorKind::NotFound => {
            Failure::new(Code::NotFound, error, "run the same command without --show to make it")
        }
        KeyFileError::Exposed { .. } => Failure::new(
            Local::Key,
            error,
            "run chmod 600; if others may have read it, make a new key",
        ),
        KeyFileError::Malformed { .. } => Failure::new(
            Local::Key,
            error,
            "restore it from a copy, or make a new key in another file",
        ),
        _ => Failure::new(
            Local::Key,
            error,
            "allow this user to read the file and to write to its folder",
        ),
    }
}

/// Creates `folder` and its missing parents, for their owner only.
pub(crate) fn private_folder(folder: &Path) -> io::Result<()> {
    let mut builder = std::fs::DirBuilder::new();
    builder.recursive(true);
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.create(folder)
}
