//! Merges a list of unmerged tasks and claims.

use std::path::PathBuf;

use knhk_mesh::leaders::MergeError;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::error::{Code, Error};
use crate::operation::{Call, JsonBody, Needs, operation};

/// What to merge.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MergeSource {
    /// The absolute path of an `unmerged.jsonl`, or of the folder that has it.
    pub path: PathBuf,
    /// The absolute path of the operator's key, unless the node is an admin or holds it.
    #[serde(default)]
    pub key: Option<PathBuf>,
}

impl JsonBody for MergeSource {}

/// What has become of the lines of the file.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct MergeReport {
    /// The number of those that were merged.
    pub merged: u64,
    /// The number of those that the mesh had already, or has cleared or reopened since.
    pub known: u64,
    /// The number of those that only the file has.
    pub left: u64,
    /// How many of these are results in whose place the mesh keeps something else.
    pub other_results: u64,
    /// Up to 100 of those that are left.
    pub left_lines: Vec<LeftLine>,
}

/// A line that was not merged.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct LeftLine {
    /// Its number, from 1.
    pub line: u64,
    /// Its task, and the reason.
    pub why: String,
}

operation! {
    /// Merges the `unmerged.jsonl` of any node into the claims and tasks.
    MergeUnmerged {
        route: post("/v1/leaders/merge"),
        body: { source: MergeSource },
        answer: MergeReport,
        errors: [Conflict, NoMajority, NoLeaders, Busy, DiskFailed],
        needs: Needs::Socket,
        handler: merge_unmerged,
    }
}

async fn merge_unmerged(wanted: MergeUnmerged, call: Call) -> Result<MergeReport, Error> {
    let MergeSource { path, key } = wanted.source;
    if !path.is_absolute() {
        return Err(Error::usage("path has to be absolute"));
    }
    let key = super::admission::load_operator_key(key)?;
    let done = match call.node.merge_unmerged(&path, key.as_ref()).await {
        Ok(done) => done,
        Err(MergeError::Leaders(error)) => return Err(super::claims::explained(&call, error).await),
        Err(MergeError::Stopped(stopped)) => return Err(stopped.into()),
        Err(error) => return Err(failed(&error)),
    };
    let knhk_mesh::leaders::Merged { merged, known, left, other_results, reasons, .. } = done;
    let left_lines = reasons.into_iter().map(|(line, why)| LeftLine { line, why }).collect();
    Ok(MergeReport { merged, known, left, other_results, left_lines })
}

fn failed(error: &MergeError) -> Error {
    let (code, help) = match error {
        MergeError::NotAllowed => (
            Code::Denied,
            "run the command on an admin, or name a copy of operator.key: --key FILE",
        ),
        MergeError::Read { .. } => {
            (Code::Usage, "name an unmerged.jsonl that the node can read, on the node's machine")
        }
        MergeError::Line { .. } => (Code::Usage, "nothing was merged. Restore or remove that line"),
        MergeError::Excluded(_) => (Code::Denied, "nothing of such a machine is merged"),
        _ => (Code::DiskFailed, "check the disk and the file quota of the node, and try again"),
    };
    Error::with_code(code, error, help)
}
