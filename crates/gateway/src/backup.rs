//! `POST /v1/backup`: copies the records of the node into a new file on its machine.

use std::path::Path;

use axum::Json;
use knhk_mesh::Stopped;
use knhk_mesh::storage::backup::BackupError;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::routes::{Answer, Body, Call};

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Wanted {
    /// The absolute path, because a node and its clients have different working directories.
    file: String,
}

#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct BackedUp {
    file: String,
    records: u64,
    incarnation: u64,
}

pub(crate) async fn back_up(call: Call, body: Body) -> Answer<BackedUp> {
    let Wanted { file } = body.json()?;
    if !Path::new(&file).is_absolute() {
        return Err(Error::usage("file has to be the absolute path of the new file"));
    }
    let done = call.node.back_up(&file).await.map_err(|error| failed(&error))?;
    Ok(Json(BackedUp { file, records: done.records, incarnation: done.incarnation.0 }))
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
