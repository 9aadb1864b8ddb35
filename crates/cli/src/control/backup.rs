//! Asks a running node for a backup, and learns whether that is complete.

use std::path::Path;

use knhk_mesh::storage::backup::{BackupError, Gaps};
use knhk_mesh_gateway::operations::BackUp;
use knhk_mesh_gateway::{BackedUp, Backup, Status};

use super::link::Link;
use super::{OPERATOR_FILE, release};
use crate::failure::{Code, Failure};

/// A backup file that the node has written.
pub(crate) struct Written {
    pub(crate) answer: BackedUp,
    /// The error with which the command ends if the file lacks something, after it has delivered
    /// that.
    pub(crate) incomplete: Option<Failure>,
}

impl Written {
    pub(crate) fn require_complete(self) -> Result<(), Failure> {
        self.incomplete.map_or(Ok(()), Err)
    }
}

/// Lets the node, which has just reported `status`, write the new file at this absolute path.
pub(crate) async fn write(
    link: &Link,
    status: &Status,
    file: &Path,
    with_operator_key: bool,
) -> Result<Written, Failure> {
    // An upgrade begins with a backup of the last release, which packs all keys or none.
    let is_older = release::is_older(&status.versions.release);
    let with_keys = with_operator_key || (is_older && surely_lacks_operator_key(link));
    let wanted = Backup::new(file.display().to_string(), with_keys);

    match link.call(BackUp::new(wanted)).await {
        Ok(answer) => {
            let incomplete = if is_older { check_older(&answer, status).err() } else { None };
            Ok(Written { answer, incomplete })
        }
        Err(failure) => match serde_json::from_value(failure.to_json()["backup"].take()) {
            Ok(answer) => Ok(Written { answer, incomplete: Some(failure) }),
            Err(_) => Err(failure),
        },
    }
}

/// Whether the socket is in a data folder, and that has no operator's key.
fn surely_lacks_operator_key(link: &Link) -> bool {
    link.socket.with_file_name("state.redb").exists()
        && matches!(link.socket.with_file_name(OPERATOR_FILE).try_exists(), Ok(false))
}

/// The last release answers with a success whatever the file lacks.
fn check_older(answer: &BackedUp, status: &Status) -> Result<(), Failure> {
    if !answer.with_keys {
        let message = "the backup is incomplete: it lacks the key of its node, whose release packs \
                       that only together with operator.key";
        let help = "back up again with --with-keys, or keep copies of node.key and membership \
                    from the data folder with this file";
        return Err(Failure::new(Code::Unavailable, &message, help));
    }

    let mut gaps = Gaps::default();
    gaps.files = answer.files_missing;
    gaps.tasks = answer.lost_tasks;
    gaps.unmerged = answer.unmerged;
    gaps.queues = answer.claims.is_none() && status.health.claims != "off";
    gaps.records = !status.health.can_write;

    if gaps.is_empty() {
        return Ok(());
    }
    Err(Failure::new(Code::Unavailable, &BackupError::Incomplete(gaps), &gaps.remedy()))
}
