//! `restore`: writes the records of a stopped node from a backup. The node takes newer records from
//! its peers when it starts.

use std::io::ErrorKind;
use std::path::PathBuf;

use clap::Args;
use knhk_mesh::config_file::FlagValue;
use knhk_mesh::identity::Signer;
use knhk_mesh::key_file::{self, KeyFileError};
use knhk_mesh::storage::StoreError;
use knhk_mesh::storage::backup::{RestoreError, Trust};
use serde_json::json;

use crate::config::{self, NodeFlags};
use crate::exit;
use crate::failure::Failure;
use crate::stdout;

/// Options of `restore`.
#[derive(Debug, Args)]
pub(crate) struct Restore {
    /// The backup file
    file: PathBuf,
    /// Data folder of the node [default: $KNHK_MESH_DATA_DIR, else from the configuration]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Key file of the node [default: DIR/node.key]
    #[arg(long, value_name = "FILE")]
    identity: Option<String>,
    /// The node's configuration [default: $KNHK_MESH_CONFIG, else none]
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Let the node write at once. Use it only if no peer has newer records of this node: they
    /// would be lost
    #[arg(long)]
    newest: bool,
}

/// Runs `restore`.
pub(crate) fn run(restore: &Restore, json: bool) -> Result<(), Failure> {
    let flag = |key, flag, text: &Option<String>| {
        text.as_ref().map(|text| FlagValue::new(key, flag, text))
    };
    let flags = [
        flag("node.data_dir", "--data-dir", &restore.data_dir),
        flag("node.identity", "--identity", &restore.identity),
    ];
    let flags = flags.into_iter().flatten();
    let config = config::load_with(restore.config.as_deref(), &NodeFlags::default(), flags)?;
    let (Some(folder), Some(key)) = (&config.node.data_dir, config.key_file()) else {
        let message = "the data folder of the node is not known";
        let help = "give --data-dir DIR, or the node's configuration with -c FILE";
        return Err(Failure::new("usage", &message, help).ending_with(exit::WRONG_USAGE));
    };
    let node = key_file::load(&key).map_err(|error| no_key(&error))?.node_id();

    let trust = if restore.newest { Trust::Newest } else { Trust::AskPeers };
    let restored = config.restore(&restore.file, folder, node, trust);
    let restored = restored.map_err(|error| refused(&error))?;
    let records = restored.records;
    let asks = !restore.newest;
    if json {
        return stdout::print_line(&json!({
            "node": node.to_string(),
            "records": records,
            "incarnation": restored.incarnation.0,
            "asks_peers": asks,
        }));
    }
    let next = if asks { "; at its start, the node takes newer ones from its peers" } else { "" };
    stdout::print_line(&format!("{records} records of node {node} restored{next}"))
}

fn no_key(error: &KeyFileError) -> Failure {
    match error {
        KeyFileError::Io { source, .. } if source.kind() == ErrorKind::NotFound => {
            let help = "put the key file of the node back first: a backup does not contain it";
            Failure::new("not_found", error, help).ending_with(exit::NOT_FOUND)
        }
        _ => Failure::new("identity", error, "repair the key file of the node"),
    }
}

fn refused(error: &RestoreError) -> Failure {
    match error {
        RestoreError::Exists { .. } => {
            let help = "stop the node and move the file away, then try again; nothing was changed";
            Failure::new("conflict", error, help).ending_with(exit::CONFLICT)
        }
        RestoreError::Copy(StoreError::Unusable { reason, .. })
            if reason.kind() == ErrorKind::NotFound =>
        {
            let help = "give a file that `knhk-mesh backup` wrote";
            Failure::new("not_found", error, help).ending_with(exit::NOT_FOUND)
        }
        RestoreError::Copy(StoreError::Foreign { .. }) => {
            let help = "the backup is of another node or mesh: give the key (--identity) and the \
                        configuration (-c) of that node";
            Failure::new("conflict", error, help).ending_with(exit::CONFLICT)
        }
        RestoreError::Copy(StoreError::Damaged { reason, .. }) => {
            let message = format!("the file is damaged or is not a backup: {reason}");
            let help = "use another backup; without one, a node that has its key takes its records \
                        back from its peers";
            Failure::new("damaged", &message, help)
        }
        RestoreError::Copy(_) => Failure::new("backup", error, "nothing was changed"),
        _ => Failure::new("data_dir", error, "choose a folder that this user can write to"),
    }
}
