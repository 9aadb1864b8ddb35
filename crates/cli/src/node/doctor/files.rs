//! Checks the configuration, the key and the data folder. A few files are written to the disk of
//! the data folder, and deleted again.

use std::fs::{self, Metadata, OpenOptions};
use std::io::ErrorKind;
use std::path::Path;

use knhk_mesh::JoinError;
use knhk_mesh::config_file::NodeConfig;
use knhk_mesh::data_folder::{self, Finding, Verdict};
use knhk_mesh::identity::{Keypair, NodeId, Signer};
use knhk_mesh::key_file::{self, KeyFileError};
use knhk_mesh::storage::{self, StoreError};

use super::{Check, State};
use crate::failure::is_disk_full;
use crate::node::{disk, node_yaml};

const CONFIGURATION: &str = "configuration";
const KEY: &str = "key";
const FOLDER: &str = "data_dir";

/// Whether this version can run the configuration, which is known to be valid.
pub(super) fn configuration(config: &NodeConfig) -> Check {
    let name = config.file.as_deref().unwrap_or("no file, defaults");
    if let Err(why) = config.check_runnable() {
        return Check::fail(CONFIGURATION, format!("{name}: {}", why.message), why.help);
    }
    let noted = match config.notes()[..] {
        [] => "",
        _ => "; see the notes of `knhk-mesh config check`",
    };
    Check::ok(CONFIGURATION, format!("{name}, topology {}{noted}", config.topology))
}

/// Checks the options that `up` has saved in `file`; `None` if nothing suggests corruption.
pub(super) fn saved_options(file: &Path) -> Option<Check> {
    match node_yaml::check(file) {
        Ok(changed) => Some(Check::warn(FOLDER, changed?, node_yaml::IF_CHANGED)),
        Err(failure) => Some(Check::fail(FOLDER, failure.to_string(), failure.help)),
    }
}

/// The result for the key.
pub(super) struct Key {
    pub(super) check: Check,
    /// The key, if it is usable.
    pub(super) keypair: Option<Keypair>,
}

/// Whether the key is usable.
pub(super) fn key(config: &NodeConfig) -> Key {
    let without = |check| Key { check, keypair: None };
    let Some(path) = config.key_file() else {
        return without(Check::ok(KEY, "none: each start makes a new key"));
    };
    let name = path.display();
    match path.metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            // The first start makes the key in the data folder, but not the one of --identity.
            let help = "make it with `knhk-mesh keygen` and the same --identity or --data-dir";
            let lost = path.parent().and_then(|folder| data_folder::check_key_exists(folder).err());
            return without(if config.node.identity.is_some() {
                Check::fail(KEY, format!("{name} does not exist"), help)
            } else if let Some(found) = lost.as_ref().and_then(Finding::of) {
                Check::fail(KEY, found.problem, found.advice)
            } else {
                Check::ok(KEY, format!("the first start will make {name}"))
            });
        }
        Ok(metadata) => {
            if let Some(check) = owner(&path, &metadata) {
                return without(check);
            }
        }
        // Loading the file reports the error.
        Err(_) => {}
    }
    match key_file::load(&path) {
        Ok(keypair) => {
            let detail = format!("{} is node {}", path.display(), keypair.node_id());
            Key { check: Check::ok(KEY, detail), keypair: Some(keypair) }
        }
        Err(error) => {
            let check = Check::fail(KEY, error.to_string(), key_help(&error));
            match Finding::of(&error.into()) {
                Some(found) if config.node.identity.is_none() => {
                    without(Check::fail(KEY, found.problem, found.advice))
                }
                _ => without(check),
            }
        }
    }
}

fn key_help(error: &KeyFileError) -> &'static str {
    match error {
        KeyFileError::Exposed { .. } => "run chmod 600; if others may have read it, make a new key",
        KeyFileError::Malformed { .. } => {
            "restore it from a copy, or make a new key with `knhk-mesh keygen`"
        }
        KeyFileError::Io { source, .. } if source.kind() == ErrorKind::Unsupported => {
            "upgrade knhk-mesh"
        }
        _ => "give the file to the user that runs the node: chown, chmod 600",
    }
}

/// Checks the owner and mode of the file. Root can read any file, but the user that runs the node
/// may not.
#[cfg(unix)]
fn owner(path: &Path, metadata: &Metadata) -> Option<Check> {
    use std::os::unix::fs::MetadataExt;
    let owner = metadata.uid();
    let me = rustix::process::geteuid().as_raw();
    let name = path.display();
    if metadata.mode() & 0o400 == 0 && metadata.is_file() {
        let detail =
            format!("the owner of {name} cannot read it (mode {:03o})", metadata.mode() & 0o777);
        return Some(Check::fail(KEY, detail, format!("chmod 600 {name}")));
    }
    // A mounted secret belongs to root, and is read through its group.
    if owner == me || (owner == 0 && metadata.mode() & 0o777 == 0o440) {
        return None;
    }
    let detail = format!("{name} belongs to user {owner}, not to this user ({me})");
    let help = "run the node as its owner, or change the owner with chown";
    Some(Check::fail(KEY, detail, help))
}

#[cfg(not(unix))]
fn owner(_path: &Path, _metadata: &Metadata) -> Option<Check> {
    None
}

/// The result for the data folder.
pub(super) struct Folder {
    /// `None` if one of the files keeps the node from starting.
    pub(super) check: Option<Check>,
    /// The files that are older, damaged or newer, and a full disk.
    pub(super) files: Vec<Check>,
    /// Whether a running node uses it.
    pub(super) in_use: bool,
}

/// Whether this node can use the data folder.
pub(super) fn data_folder(config: &NodeConfig, keypair: Option<&Keypair>) -> Folder {
    let free = |check| Folder { check: Some(check), files: Vec::new(), in_use: false };
    let Some(folder) = &config.node.data_dir else {
        let help = "give --data-dir DIR to keep records across restarts";
        return free(Check::warn(FOLDER, "none: records are in memory only", help));
    };
    let is_full = match writable(folder) {
        Ok(is_full) => is_full,
        Err(check) => return free(check),
    };
    let node: Option<NodeId> = keypair.map(Signer::node_id);
    let mesh = config.core_config().genesis.mesh_id();
    let found = data_folder::examine(folder, keypair, mesh);
    let mut files: Vec<Check> = found.into_iter().map(file).collect();
    files.extend(upgrade(config, node));
    let inspected = storage::inspect(folder, node, mesh);
    let in_use = matches!(inspected, Err(StoreError::InUse { .. }));
    // A trial write could take the last bytes from a running node.
    let is_short = || match in_use {
        true => disk::reported_shortage(folder).is_some(),
        false => disk::refuses_a_start(folder),
    };
    if is_full || is_short() {
        files.push(Check::fail(FOLDER, disk::full_in_words(folder), disk::REMEDY));
    }
    let check = match inspected {
        // With a damaged membership, for example, the records would seem to be of another mesh.
        _ if !in_use && files.iter().any(|file| file.state == State::Fail) => None,
        Ok(()) => Some(Check::ok(FOLDER, format!("{} is writable and free", folder.display()))),
        Err(error) => Some(Check::fail(FOLDER, error.to_string(), folder_help(&error))),
    };
    Folder { check, files, in_use }
}

/// Checks whether files of release 5034089 can be upgraded. A damaged store is reported elsewhere.
fn upgrade(config: &NodeConfig, node: Option<NodeId>) -> Option<Check> {
    match config.check_upgrade(node) {
        Ok(true) => {
            Some(Check::ok(FOLDER, "the next start upgrades it from the prototype's format"))
        }
        Err(JoinError::Upgrade(why)) => {
            Some(Check::fail(FOLDER, why.to_string(), "see docs/UPGRADING-OLDER.md"))
        }
        Ok(false) | Err(_) => None,
    }
}

fn file(found: Finding) -> Check {
    match found.verdict {
        Verdict::Older => Check::ok(FOLDER, format!("{}; {}", found.problem, found.advice)),
        Verdict::Mended => Check::warn(FOLDER, found.problem, found.advice),
        _ => Check::fail(FOLDER, found.problem, found.advice),
    }
}

fn folder_help(error: &StoreError) -> &'static str {
    match error {
        StoreError::InUse { .. } => "stop the node that uses it, or choose another folder",
        StoreError::Foreign { what: "mesh", .. } => {
            "give the configuration that the node ran with, or choose another folder. If the file \
             `membership` is missing, run `knhk-mesh up` on the founder, or else `knhk-mesh join`"
        }
        StoreError::Foreign { .. } => "choose another folder: each belongs to one key and one mesh",
        StoreError::Version { .. } => "use the version of knhk-mesh that wrote it",
        _ => "give the folder to this user: chown, chmod 700",
    }
}

/// Checks that this user may write to `folder`, or could create it. Returns whether its disk is too
/// full even for an empty file.
fn writable(folder: &Path) -> Result<bool, Check> {
    let failed = |at: &Path, why: &dyn std::fmt::Display| {
        let help = "choose a folder that this user can write to";
        Err(Check::fail(FOLDER, format!("{}: {why}", at.display()), help))
    };
    match folder.metadata() {
        Ok(metadata) if !metadata.is_dir() => failed(folder, &"is not a folder"),
        Ok(_) => {
            let probe = folder.join(format!(".doctor.{}", std::process::id()));
            match OpenOptions::new().write(true).create_new(true).open(&probe) {
                Ok(_) => {
                    let _ = fs::remove_file(&probe);
                    Ok(false)
                }
                Err(error) if is_disk_full(&error) => Ok(true),
                Err(error) => failed(folder, &error),
            }
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let above = disk::nearest_existing(folder);
            match above.metadata() {
                Ok(metadata) if !metadata.is_dir() => failed(above, &"is not a folder"),
                Ok(metadata) if metadata.permissions().readonly() => failed(above, &"is read-only"),
                Ok(_) => Ok(false),
                Err(error) => failed(above, &error),
            }
        }
        Err(error) => failed(folder, &error),
    }
}
