//! `POST /v1/backup`: writes a backup into a new file on the machine of the node.

use std::path::Path;

use axum::Json;
use knhk_mesh::Stopped;
use knhk_mesh::storage::backup::{BackupError, Keys};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::routes::{Answer, Body, Call};

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Wanted {
    /// The absolute path, because a node and its clients have different working directories.
    file: String,
    /// Whether the file also holds the keys of the node and the operator, which are secrets.
    #[serde(default)]
    with_keys: bool,
}

#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct BackedUp {
    file: String,
    records: u64,
    incarnation: u64,
    /// The number of claims; null if no leader answered and the node has no log of them.
    claims: Option<u64>,
    /// Whether the file holds the keys.
    with_keys: bool,
}

pub(crate) async fn back_up(call: Call, body: Body) -> Answer<BackedUp> {
    let Wanted { file, with_keys } = body.json()?;
    if !Path::new(&file).is_absolute() {
        return Err(Error::usage("file has to be the absolute path of the new file"));
    }
    let keys = if with_keys { Keys::Included } else { Keys::LeftOut };
    let done = call.node.back_up_with(&file, keys).await.map_err(|error| failed(&error))?;
    let (records, incarnation) = (done.own.records, done.own.incarnation.0);
    Ok(Json(BackedUp { file, records, incarnation, claims: done.claims, with_keys }))
}

fn failed(error: &BackupError) -> Error {
    let failed = |code, help| Error::new(code, error, help);
    match error {
        BackupError::Stopped => Stopped.into(),
        BackupError::Exists { .. } => failed("conflict", "choose another file"),
        BackupError::NoStore => failed(
            "no_store",
            "start the node with --data-dir, so that it keeps its records on disk",
        ),
        BackupError::Failed => failed("disk_failed", "check the disk of the node"),
        BackupError::Busy => failed("busy", "try again later"),
        _ => failed(
            "output",
            "choose a folder that the node can write to, on a disk with free space",
        ),
    }
}
