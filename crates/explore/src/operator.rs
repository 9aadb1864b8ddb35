//! The repairs of docs/RECOVERY.md and docs/BACKUPS.md. Some are interrupted, and repeated.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

use knhk_mesh::Mesh;
use knhk_mesh::identity::Scope;
use knhk_mesh::leaders::FoundError;
use knhk_mesh::storage::RESTORING;
use knhk_mesh::storage::backup::{Keys, RestoreError, Trust, restore_with_keys};
use knhk_mesh::storage::new_file::sync_folder_of;
use knhk_mesh_machine::now;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::cluster::{Cluster, OPERATOR_KEY};
use crate::disks;
use crate::node::Node;
use crate::random::{any_of, chance, next_number};
use crate::report::RECOVERIES;
use crate::rules::{REPAIRS_WORK, on_host, text};
use crate::timeline::note;
use crate::work::NEVER_CLEARED;

/// For how long claims have to fail before the operator recovers the voters.
const PATIENCE: Duration = Duration::from_secs(4);

/// Begins the names of the queues of `merges.rs`.
pub(crate) const MERGE_QUEUES: &str = "merge-";

static MERGED_LISTS: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

async fn maybe_interrupted<T>(node: &Node, repair: impl Future<Output = T>) -> T {
    if chance(0.25) { tokio::join!(node.interrupt(), repair).1 } else { repair.await }
}

/// Returns the path of a backup with all contents that still exist, and when that began.
pub(crate) async fn back_up(node: &Node, cluster: &Cluster) -> (PathBuf, Duration) {
    let mut destroyed = cluster.losses.destroyed_contents();
    for member in cluster.permanent() {
        let held = disks::contents(member);
        destroyed.retain(|number| !held.contains_key(number));
    }

    let attempt = || async {
        let began = now();
        let path = PathBuf::from(format!("backup-{}", next_number()));
        let on_disk = node.folder.join(&path);
        let to = on_disk.clone();
        let written = node.call(|mesh| async move { mesh.back_up_with(to, Keys::Included).await });
        let contents = written.await?;
        note!("backup of {node}: {contents:?}");
        if contents.claims.is_none() || contents.files_missing > destroyed.len() as u64 {
            return Err(format!("the backup of {node} is incomplete"));
        }
        if chance(0.3) {
            node.cut_power();
            node.until_running().await;
        }
        if let Err(error) = fs::copy(on_disk, &path) {
            REPAIRS_WORK.broken(format!("the backup of {node} is gone: {error}"));
        }
        if contents.unmerged > 0 {
            note!("the list of {node} is kept with its backup");
            on_host(copy_list(&node.folder, &path.with_extension("list")));
        }
        Ok((path, began))
    };
    REPAIRS_WORK.eventually(attempt).await
}

/// The caller keeps the node down.
pub(crate) async fn restore(node: &'static Node, backup: &Path) {
    let attempt = || async {
        let backup = backup.to_owned();
        node.start_process();
        let restored = node.run(async move {
            if node.folder.join(RESTORING).exists() {
                // As the command line does, this replaces the store of an interrupted restore.
                let _ = fs::remove_file(node.folder.join("state.redb"));
            }
            match restore_with_keys(&backup, &node.folder, Trust::AskPeers) {
                Ok(_) => Ok(()),
                // An interrupted restore has done all but its last sync. The node's start would do
                // that, but the search cuts the power before, and expects the node to start.
                Err(RestoreError::Exists { path }) => sync_folder_of(&path).map_err(text),
                Err(error) => Err(error.to_string()),
            }
        });
        // A restore has many steps, so it is often interrupted several times.
        let restored =
            if chance(0.75) { tokio::join!(node.interrupt(), restored).1 } else { restored.await };
        let restored = restored.unwrap_or(Err("interrupted".into()));
        note!("restore of {node}: {restored:?}");
        restored
    };
    REPAIRS_WORK.eventually(attempt).await;
    node.end_process();

    let kept_list = backup.with_extension("list");
    if kept_list.exists() {
        on_host(copy_list(&kept_list, &node.folder));
        node.machine.sync();
    }
}

/// Copies `unmerged.jsonl` and its long contents from one folder to another.
fn copy_list(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to.join("unmerged"))?;
    fs::copy(from.join("unmerged.jsonl"), to.join("unmerged.jsonl"))?;

    let Ok(contents) = fs::read_dir(from.join("unmerged")) else { return Ok(()) };
    for entry in contents {
        let entry = entry?;
        fs::copy(entry.path(), to.join("unmerged").join(entry.file_name()))?;
    }
    Ok(())
}

pub(crate) async fn retire(cluster: &Cluster, lost: &Node) {
    let Some(&id) = lost.id.get() else { return };
    let attempt = || async {
        let admin = any_of(&cluster.running()).ok_or("no admin runs")?;
        let retired = admin.call(|mesh| async move { mesh.retire(id, None).await });
        let retired = maybe_interrupted(admin, retired).await;
        note!("{admin} retires {lost}: {retired:?}");
        retired
    };
    REPAIRS_WORK.eventually(attempt).await;
}

fn in_scope(mesh: &Mesh, scope: Scope) -> Mesh {
    if scope == Scope::Region { mesh.region() } else { mesh.clone() }
}

/// The recoveries of this disaster, by scope. One that was interrupted may have begun a group too.
static BEGUN_RECOVERIES: [AtomicUsize; 2] = [const { AtomicUsize::new(0) }; 2];

pub(crate) fn begin_disaster() {
    for count in &BEGUN_RECOVERIES {
        count.store(0, Relaxed);
    }
}

/// Whether a copy may have missed two recoveries of its group, and so lists its unfinished tasks.
pub(crate) fn has_recovered_twice() -> bool {
    BEGUN_RECOVERIES.iter().any(|count| count.load(Relaxed) > 1)
}

/// Returns whether it has succeeded.
pub(crate) async fn recover(node: &Node, scope: Scope) -> bool {
    BEGUN_RECOVERIES[scope as usize].fetch_add(1, Relaxed);
    note!("{node} begins to recover the voters of its {scope:?}");
    let name = node.to_string();
    let recovered = node.call(|mesh| async move {
        recover_at(&in_scope(&mesh, scope), &name).await.map_err(text)?;
        let copies = mesh.copies().await.map_err(text)?;
        Ok::<_, String>(copies.into_iter().nth(scope as usize).and_then(|it| it.recovery))
    });
    let recovered = maybe_interrupted(node, recovered).await;
    note!("{node} recovers the voters: {recovered:?}");
    RECOVERIES.fetch_add(recovered.is_ok().into(), Relaxed);
    recovered.is_ok()
}

/// Recovers at the node `name`, and fetches the operator's key only if that is refused.
async fn recover_at(mesh: &Mesh, name: &str) -> Result<(), FoundError> {
    let recovered = mesh.recover_leaders(None).await;
    let (Err(FoundError::NoOperatorKey), Some(key)) = (&recovered, OPERATOR_KEY.get()) else {
        return recovered;
    };

    if is_delegate(mesh, name).await? {
        REPAIRS_WORK.broken(format!("{name} is a learner of the only voter, but needs the key"));
    }
    note!("{name} needs the operator's key");
    mesh.recover_leaders(Some(key)).await
}

/// Whether the only voter of a mesh with one group has announced the node `name` as its learner.
async fn is_delegate(mesh: &Mesh, name: &str) -> Result<bool, FoundError> {
    let ([group], [copies]) = (&mesh.leaders()[..], &mesh.copies().await?[..]) else {
        return Ok(false);
    };
    let has_other_voter = group.voters.len() == 1 && group.voters[0] != mesh.node_id();
    let is_listed = copies.current.iter().chain(&copies.behind).any(|it| it == name);
    Ok(has_other_voter && is_listed)
}

static IS_RECOVERING: AtomicBool = AtomicBool::new(false);

/// Whether [`recover_when_needed`] has begun a recovery that has not ended. A recovery starts a new
/// copy of the log, also if the old voters have returned meanwhile.
pub(crate) fn is_recovering() -> bool {
    IS_RECOVERING.load(Relaxed)
}

/// After a log was destroyed: recovers the voters whenever claims stay stopped although all
/// members run. Beside other faults, the old voters may only be out of reach.
pub(crate) async fn recover_when_needed(cluster: &'static Cluster, is_calm: bool) {
    // By the region of each group.
    let mut failing_since = BTreeMap::new();
    loop {
        sleep(Duration::from_secs(1)).await;
        if lacks_permanent_member(cluster) {
            // New nodes go to the regions in turn.
            cluster.add(false);
        }

        let Some(node) = any_of(&cluster.running()) else { continue };
        for scope in Scope::ALL {
            let check =
                node.call(|mesh| async move { in_scope(&mesh, scope).check_claims().await });
            let Ok(check) = check.await else { break };
            let Some(obstacle) = check.obstacle else {
                failing_since.remove(&check.region);
                continue;
            };

            let since = failing_since.entry(check.region).or_insert_with(now);
            let all_run =
                cluster.members().iter().all(|it| it.is_running() || it.id.get().is_none());
            if all_run && now() > *since + PATIENCE {
                // The line is part of the hash, which a private field should not change.
                let (kind, cause, remedy) = (obstacle.kind, obstacle.cause, obstacle.remedy);
                let fields = format!("kind: {kind:?}, cause: {cause:?}, remedy: {remedy:?}");
                note!("{node} says: Obstacle {{ {fields} }}");
                if scope == Scope::Mesh && !is_calm {
                    cluster.losses.allow_divergence();
                }
                IS_RECOVERING.store(true, Relaxed);
                let has_recovered = recover(node, scope).await;
                IS_RECOVERING.store(false, Relaxed);
                if has_recovered {
                    *since = now();
                }
            }
            // The voters of the mesh come first.
            break;
        }
    }
}

/// Whether a region has only ephemeral members left, on which its voters cannot be recovered.
fn lacks_permanent_member(cluster: &Cluster) -> bool {
    for region in 0..cluster.layout.regions {
        let mut nodes = cluster.all();
        nodes.retain(|node| node.number % cluster.layout.regions == region);
        let had_one = nodes.iter().any(|node| !node.is_ephemeral);

        nodes.retain(|node| !node.is_gone());
        if had_one && !nodes.is_empty() && nodes.iter().all(|node| node.is_ephemeral) {
            return true;
        }
    }
    false
}

/// The `unmerged.jsonl` of `node`, unless the operator has merged all of it.
pub(crate) fn list_to_merge(node: &Node) -> Option<Vec<u8>> {
    let list = fs::read(node.folder.join("unmerged.jsonl")).ok()?;
    if MERGED_LISTS.lock().contains(&list) { None } else { Some(list) }
}

/// Whether a line of a list has a task that has to get into its queue without the operator, or a
/// conflict that has to stay one.
fn is_ignored(line: &str, may_have_conflicts: bool) -> bool {
    let Some(queue) = line.strip_prefix(r#"{"kind":"task","region":"","queue":""#) else {
        return false;
    };
    let queue = queue.split('"').next().unwrap_or_default();
    queue.starts_with(MERGE_QUEUES) || (NEVER_CLEARED.contains(&queue) && !may_have_conflicts)
}

/// Merges each `unmerged.jsonl` that appears or grows, without the tasks that are no conflicts.
/// So the checks of the work find it if one of those is only listed.
pub(crate) async fn merge_when_needed(cluster: &Cluster, may_lack_events: bool) {
    // A group cannot tell how a task has ended that it has forgotten, or that a backup without
    // events lacks.
    let may_have_conflicts = may_lack_events || cluster.layout.retention.is_some();
    loop {
        sleep(Duration::from_secs(1)).await;
        for node in cluster.running() {
            let Some(list) = list_to_merge(node) else { continue };
            let wanted: String = String::from_utf8_lossy(&list)
                .split_inclusive('\n')
                .filter(|line| !is_ignored(line, may_have_conflicts || has_recovered_twice()))
                .collect();
            if wanted.is_empty() {
                MERGED_LISTS.lock().push(list);
                continue;
            }

            let path = node.folder.join("wanted.jsonl");
            let done = node.call(|mesh| async move {
                fs::write(&path, wanted).map_err(text)?;
                mesh.merge_unmerged(&path, OPERATOR_KEY.get()).await.map_err(text)
            });
            let done = maybe_interrupted(node, done).await;
            note!("{node} merges its list: {done:?}");
            if done.is_ok() {
                MERGED_LISTS.lock().push(list);
            }
        }
    }
}
