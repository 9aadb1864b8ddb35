//! Restarts a voter after a disk error or a panic. It resumes from its file, as after a crash, so
//! it keeps its seat, its vote and all entries that it has acknowledged.

use std::io::{self, ErrorKind, Write};
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use knhk_mesh_core::identity::Scope;
use knhk_mesh_table::CACHE_BYTES;
use openraft::error::Fatal;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::voters::{LogFault, Voters};
use crate::fs::new_file::NewFile;
use crate::leaders::folder::LogFolder;
use crate::leaders::raft::log::{self, Log};
use crate::leaders::raft::voter::Voter;

/// The time between two restarts. A voter that runs for this long counts as repaired.
const TRY_EVERY: Duration = Duration::from_secs(1);
/// A full disk counts as usable again once it takes this many bytes.
const PROBE_BYTES: usize = 64 << 10;

pub(crate) async fn repair_voters(voters: &Voters) {
    loop {
        for scope in Scope::ALL {
            repair(voters, scope).await;
        }
        if Scope::ALL.iter().any(|s| voters.log_fault(*s).and_then(LogFault::transient).is_some()) {
            sleep(TRY_EVERY).await;
        } else {
            voters.context.voter_failed.notified().await;
        }
    }
}

async fn repair(voters: &Voters, scope: Scope) {
    let mut tasks = voters.tasks[scope as usize].lock().await;
    if let Some(voter) = voters.voter(scope) {
        if voter.comparison.is_outdated.load(Relaxed) {
            let why = "the group's log has diverged, because a disk was rolled back";
            tracing::warn!(target: "knhk_mesh", why, "this node discards its log of claims");
            if let Err(why) = voters.discard(&voter.log, &mut tasks).await {
                let group = voter.log.owner.group.clone();
                voters.set_log_fault(scope, Some(LogFault::Disk { group, why: why.to_string() }));
            }
            return;
        }
        if voter.runs() && voter.failure().is_none() {
            return voters.set_log_fault(scope, None);
        }
        voters.set_log_fault(scope, Some(diagnose(voters, &voter).await));
        // The next attempt waits, so that a disk that always fails is not kept busy.
        return voters.stop_voter(scope, &mut tasks).await;
    }
    let Some(group) = voters.log_fault(scope).and_then(LogFault::transient) else { return };
    let Some(folder) = &voters.context.folder else { return voters.set_log_fault(scope, None) };
    match reopen(voters, folder, scope).await {
        Ok(Some((log, is_original))) => voters.resume(log, is_original, &mut tasks).await,
        // It was set aside, and will not return.
        Ok(None) if voters.log_fault(scope).is_none() => {}
        Ok(None) => voters.set_log_fault(scope, Some(LogFault::Missing(group))),
        Err(why) => {
            voters.set_log_fault(scope, Some(LogFault::Disk { group, why: why.to_string() }));
        }
    }
}

/// Finds out why `voter` cannot go on, and makes sure that the cause is logged.
async fn diagnose(voters: &Voters, voter: &Voter) -> LogFault {
    let group = voter.log.owner.group.clone();
    let mut disk_error = voter.log.state().last_error.clone();
    let is_deleted = voter.log.state().is_block_file_deleted;

    // A panic is logged already, and any error of openraft is only its effect.
    if voter.failure().is_none() {
        // This joins the task of openraft, which has reported its panic by then.
        let _ = voter.raft.shutdown().await;
        let state = voter.raft.metrics().borrow().running_state.clone();
        match state {
            Err(Fatal::StorageError(error)) => {
                disk_error.get_or_insert_with(|| error.to_string());
            }
            Ok(()) | Err(Fatal::Stopped) => {}
            Err(fatal) => voter.background.report("Raft", &fatal),
        }
    }

    if let Some(failure) = voter.failure() {
        *voters.last_failure.lock() = Some((failure, Instant::now()));
        return LogFault::Internal(group);
    }
    let Some(why) = disk_error else { return LogFault::Internal(group) };
    let fault = voter.log.state().table.tasks.check_store().err().map(|error| error.kind());
    if let Some(blocks) = &voter.log.blocks
        && (is_deleted || matches!(fault, Some(ErrorKind::InvalidData | ErrorKind::UnexpectedEof)))
    {
        let damage = format!("{} was damaged ({why})", blocks.path.display());
        *voters.last_damage.lock() = Some((damage, Instant::now()));
    }
    // A disk that fails again at each restart is logged once.
    if !matches!(voters.log_fault(group.scope()), Some(LogFault::Disk { .. })) {
        tracing::error!(target: "knhk_mesh", error = why, "a storage error has stopped the voter");
    }
    LogFault::Disk { group, why }
}

async fn reopen(
    voters: &Voters,
    folder: &LogFolder,
    scope: Scope,
) -> io::Result<Option<(Log, bool)>> {
    let path = folder.path.join(log::FILES[scope as usize]);
    // A table with blocks writes its whole cache at once.
    let bytes = if folder.blocks(scope).path.exists() { 2 * CACHE_BYTES } else { PROBE_BYTES };
    spawn_blocking(move || if path.exists() { check_free_space(&path, bytes) } else { Ok(()) })
        .await??;
    voters.open_log(scope).await
}

/// Fails while the disk is full. The log itself would open then, and fail again a few claims later.
fn check_free_space(beside: &Path, bytes: usize) -> io::Result<()> {
    let written = NewFile::create(beside).and_then(|(_new, mut file)| {
        file.write_all(&vec![1; bytes])?;
        file.sync_data()
    });
    match written {
        Err(why) if matches!(why.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
            Err(why)
        }
        // Opening the log shows whether another error concerns it.
        _ => Ok(()),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::fs::File;

    use super::*;
    use crate::leaders::{ClaimError, ObstacleKind};
    use crate::storage::database::Lock;
    use crate::transport::memory::MemoryHub;
    use crate::{Mesh, TransportKind};
    use tempfile::TempDir;

    const HOUR: Duration = Duration::from_secs(3_600);

    pub(crate) async fn until(condition: impl AsyncFn() -> bool) {
        for _ in 0..1_000 {
            if condition().await {
                return;
            }
            // The paused clock must not run far ahead of the disk.
            std::thread::sleep(Duration::from_millis(1));
            sleep(Duration::from_millis(50)).await;
        }
        panic!("it did not happen");
    }

    pub(crate) async fn nodes(folder: &TempDir, count: usize) -> Vec<Mesh> {
        let hub = MemoryHub::default();
        let mut nodes: Vec<Mesh> = Vec::new();
        for i in 0..count {
            let node = Mesh::builder().transport(TransportKind::Memory(hub.clone()));
            let node = node.name(format!("n{i}")).data_dir(folder.path().join(i.to_string()));
            let node = node.seeds(nodes.first().map(Mesh::local_addr)).join().await.unwrap();
            while node.status().await.unwrap().phase == crate::status::Phase::Starting {
                std::thread::sleep(Duration::from_millis(1));
            }
            nodes.push(node);
        }
        nodes[0].init_leaders(None).await.unwrap();
        let voters = if count < 3 { 1 } else { 3 };
        let knows = |node: &Mesh| node.leaders().iter().any(|group| group.voters.len() == voters);
        until(async || nodes.iter().all(knows)).await;
        nodes
    }

    /// Lets every write and every attempt to open the log fail, until the result is dropped.
    async fn break_disk(node: &Mesh) -> Lock {
        let leaders = &node.inner.leaders;
        leaders.voters.voter(Scope::Mesh).unwrap().log.close().await;
        let path = leaders.context.folder.as_ref().unwrap().path.join(log::FILES[0]);
        Lock::take(&File::open(&path).unwrap(), &path, false).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn the_only_voter_goes_on_with_its_claims_and_every_node_names_the_disk_until_then() {
        let folder = TempDir::new().unwrap();
        let nodes = nodes(&folder, 2).await;
        let before = nodes[1].claim("before", HOUR).await.unwrap();
        let broken = break_disk(&nodes[0]).await;
        assert_eq!(nodes[1].claim("during", HOUR).await.err(), Some(ClaimError::Unavailable));
        sleep(Duration::from_secs(5)).await;
        for (node, told) in nodes.iter().zip(["this node cannot write", "the disk of n0 failed"]) {
            let obstacle = node.check_claims().await.unwrap().obstacle.unwrap();
            assert!(obstacle.kind == ObstacleKind::Disk && obstacle.cause.contains(told), "{told}");
        }
        drop(broken);
        until(async || nodes[0].check_claims().await.unwrap().own_disk.is_none()).await;
        assert!(matches!(nodes[0].claim("before", HOUR).await, Err(ClaimError::Taken(_))));
        assert!(nodes[1].claim("after", HOUR).await.unwrap().fence() > before.fence());
    }

    #[tokio::test(start_paused = true)]
    async fn each_of_three_voters_keeps_its_seat_through_an_error_of_its_disk() {
        let folder = TempDir::new().unwrap();
        let nodes = nodes(&folder, 3).await;
        let seats = || nodes[0].inner.leaders.voters.voter(Scope::Mesh).unwrap().seats();
        let before = seats();
        // Each round needs the voter that was repaired in the one before.
        for (i, node) in nodes.iter().enumerate().rev() {
            let broken = break_disk(node).await;
            let name = i.to_string();
            let done = async || node.claim(&name, HOUR).await?.done().await;
            until(async || done().await.is_ok()).await;
            until(async || node.check_claims().await.unwrap().own_disk.is_some()).await;
            assert_eq!(node.check_claims().await.unwrap().obstacle, None);
            let problems = node.health().await.unwrap().problems;
            assert!(problems.iter().any(|problem| problem.name() == "voter_disk"), "{problems:?}");
            drop(broken);
            until(async || node.check_claims().await.unwrap().own_disk.is_none()).await;
        }
        assert_eq!(nodes[0].claims("").await.unwrap().len(), 3);
        assert_eq!(seats(), before);
    }
}
