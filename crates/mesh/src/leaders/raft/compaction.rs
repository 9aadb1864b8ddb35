//! Keeps a voter's file small. A snapshot replaces old entries. The file keeps removed tasks until
//! the next snapshot and never shrinks by itself, so its space is returned to the file system.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::voter::Voter;

const CHECK_EVERY: Duration = Duration::from_secs(10);
/// The log waits for a compaction. So there is none if more entries came since the last check, or
/// if the tasks have more bytes.
const MAX_ENTRIES: u64 = 100;
const MAX_TASK_BYTES: u64 = 16 << 20;
/// The file may be this much larger than twice its expected size.
const SLACK_BYTES: u64 = 4 << 20;
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs until the voter stops. Without a data folder it returns at once.
pub(crate) async fn reclaim(voter: Arc<Voter>) {
    let applied = || voter.raft.metrics().borrow().last_applied;
    let index = || applied().map_or(0, |id| id.index);
    // What the file holds besides tasks, as of the last compaction.
    let mut other_bytes = 0;
    let mut checked = None;
    while voter.log.has_file() {
        let before = index();
        sleep(CHECK_EVERY).await;
        // In the file, a task takes up to twice its size.
        let task_bytes = voter.log.state().table.tasks.bytes() as u64;
        let is_quiet = index().saturating_sub(before) <= MAX_ENTRIES;
        if !is_quiet || task_bytes > MAX_TASK_BYTES || checked.replace(index()) == Some(index()) {
            continue;
        }
        let Ok(len) = voter.log.with_file(|file| Ok(file.file_len()?)).await else { return };
        if len <= 2 * (other_bytes + 2 * task_bytes) + SLACK_BYTES {
            continue;
        }
        let wanted = applied();
        if voter.raft.trigger().snapshot().await.is_err() {
            return;
        }
        let wait = voter.raft.wait(Some(SNAPSHOT_TIMEOUT));
        if wait.metrics(|metrics| metrics.snapshot >= wanted, "a snapshot").await.is_err() {
            checked = None;
            continue;
        }
        let compacted = voter.log.with_file(|file| {
            file.compact()?;
            Ok(file.file_len()?)
        });
        let Ok(len) = compacted.await else { return };
        other_bytes = len.saturating_sub(2 * task_bytes);
    }
}

/// Takes a snapshot whenever one is due.
pub(crate) async fn take_when_due(voter: Arc<Voter>) {
    loop {
        voter.log.snapshot_due.notified().await;
        if voter.raft.trigger().snapshot().await.is_err() {
            return;
        }
    }
}
