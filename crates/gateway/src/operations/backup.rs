//! `POST /v1/backup`: writes a backup into a new file on the machine of the node.

use std::path::Path;

use knhk_mesh::Stopped;
use knhk_mesh::storage::backup::{BackupError, Keys};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::error::{Code, Error};
use crate::operation::{Call, JsonBody, Needs, operation};

/// The backup to write.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Wanted")]
#[non_exhaustive]
pub struct Backup {
    /// The absolute path, because a node and its clients have different working directories.
    pub file: String,
    /// Whether the file also holds the operator's key. It always has that of the node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub with_keys: bool,
}

impl Backup {
    /// Returns a backup into `file`, with or without the operator's key.
    #[must_use]
    pub fn new(file: impl Into<String>, with_keys: bool) -> Self {
        Backup { file: file.into(), with_keys }
    }
}

impl JsonBody for Backup {}

/// A backup that was written.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct BackedUp {
    /// The path of the file.
    pub file: String,
    /// The number of the node's own records.
    pub records: u64,
    /// The incarnation of the node that wrote it.
    pub incarnation: u64,
    /// The number of claims; null if no leader answered and the node has no log of them.
    pub claims: Option<u64>,
    /// Whether the file holds the operator's key, if the node has that.
    pub with_keys: bool,
    /// The number of files in it. Those with the same bytes count as one.
    pub files: u64,
    /// The number of files that it lacks: no node sent them, or they exceed the quota of the node.
    pub files_missing: u64,
    /// The number of tasks that it lacks, because a damaged disk has lost them.
    pub lost_tasks: u64,
    /// The number of lines in the node's `unmerged.jsonl`, which no backup includes.
    pub unmerged: u64,
}

operation! {
    /// Writes a backup into a new file, which is a secret. If it is incomplete, the file stays, and
    /// the error `unavailable` describes it as `backup`.
    BackUp {
        route: post("/v1/backup"),
        body: { backup: Backup },
        answer: BackedUp,
        errors: [Conflict, NoStore, Output, Busy, DiskFailed, Unavailable],
        needs: Needs::Socket,
        handler: back_up,
    }
}

async fn back_up(BackUp { backup }: BackUp, call: Call) -> Result<BackedUp, Error> {
    let Backup { file, with_keys } = backup;
    if !Path::new(&file).is_absolute() {
        return Err(Error::usage("file has to be the absolute path of the new file"));
    }
    let keys = if with_keys { Keys::Included } else { Keys::OfNode };
    let done = call.node.back_up_with(&file, keys).await.map_err(|error| failed(&error))?;
    let answer = BackedUp {
        file,
        records: done.own.records,
        incarnation: done.own.incarnation.0,
        claims: done.claims,
        with_keys,
        files: done.files,
        files_missing: done.files_missing,
        lost_tasks: done.lost_tasks,
        unmerged: done.unmerged,
    };

    let gaps = done.gaps();
    if !gaps.is_empty() {
        let error =
            Error::with_code(Code::Unavailable, BackupError::Incomplete(gaps), &gaps.remedy());
        return Err(error.with(&json!({ "backup": answer })));
    }
    Ok(answer)
}

fn failed(error: &BackupError) -> Error {
    let failed = |code, help| Error::with_code(code, error, help);
    match error {
        BackupError::Stopped => Stopped.into(),
        BackupError::Exists { .. } => failed(Code::Conflict, "choose another file"),
        BackupError::NoStore => failed(
            Code::NoStore,
            "start the node with --data-dir, so that it keeps its records on disk",
        ),
        BackupError::Failed => failed(Code::DiskFailed, "check the disk of the node"),
        BackupError::Source { .. } => failed(
            Code::DiskFailed,
            "free space on the disk of that folder or repair it, or back up another node",
        ),
        BackupError::Busy => failed(Code::Busy, "try again later"),
        _ => failed(
            Code::Output,
            "choose a folder that the node can write to, on a disk with free space",
        ),
    }
}
