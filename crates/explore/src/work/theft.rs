//! The guest is stolen, and denied without a freeze. Its honest work stays, and nothing that the
//! thief does counts, also if it has earlier numbers and dates.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use knhk_mesh::identity::NodeId;
use knhk_mesh::tasks::{NewTask, TaskState};
use knhk_mesh::{Mesh, Value};
use knhk_mesh_machine::now;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;
use crate::network::LineFault;
use crate::node::Node;
use crate::plan::{Fault, Plan};
use crate::random::{chance, up_to_ms};
use crate::rules::{DENIALS_KEEP, WORK_GOES_ON, on_host, text};
use crate::timeline::note;

/// The guest adds the tasks of this queue, and does them.
const QUEUE: &str = "guest-results";

/// What the denying node showed of the guest's work.
#[derive(Debug)]
struct Kept {
    values: BTreeMap<String, Bytes>,
    /// Empty if it could not reach the leader.
    results: BTreeSet<String>,
    since: Duration,
}

static KEPT: OnceLock<Kept> = OnceLock::new();
/// When the guest began to report each result.
static REPORTED: Mutex<BTreeMap<String, Duration>> = Mutex::new(BTreeMap::new());

pub(super) fn has_happened() -> bool {
    KEPT.get().is_some()
}

/// Runs at the guest.
pub(super) async fn do_task(mesh: &Mesh, id: &str) -> Result<(), String> {
    let queue = mesh.queue(QUEUE);
    queue.add(NewTask::new("").id(id)).await.map_err(text)?;
    let taken = timeout(Duration::from_secs(2), queue.take()).await.map_err(text)?;
    let attempt = taken.map_err(text)?;

    REPORTED.lock().entry(attempt.task().id.clone()).or_insert(now());
    attempt.finish("result").await.map_err(text)
}

/// The values that a node shows as those of `guest`.
async fn values_of(mesh: &Mesh, guest: NodeId) -> Result<BTreeMap<String, Bytes>, String> {
    let mut values = BTreeMap::new();
    for change in mesh.list("guest-").await.map_err(text)? {
        if let Some(Value::Lww(entry)) = change.value
            && entry.author == guest
        {
            values.insert(change.key.to_string(), entry.value);
        }
    }
    Ok(values)
}

/// The ids of the guest's tasks that a node shows as done.
pub(super) async fn results(mesh: &Mesh) -> Result<BTreeSet<String>, String> {
    let mut tasks = mesh.queue(QUEUE).list(None, 0, usize::MAX).await.map_err(text)?;
    tasks.retain(|task| task.state == TaskState::Done && task.result.is_some());
    Ok(tasks.into_iter().map(|task| task.id).collect())
}

async fn deny(mesh: Mesh, guest: NodeId, reads_results: bool) -> Result<Kept, String> {
    let results = if reads_results { results(&mesh).await? } else { BTreeSet::new() };
    let held = values_of(&mesh, guest).await?;

    let denial = mesh.sign_denial(guest, true).await.map_err(text)?;
    mesh.deny(denial).await.map_err(text)?;

    // More may have arrived meanwhile.
    let values = values_of(&mesh, guest).await?;
    if let Some(key) = held.keys().find(|key| !values.contains_key(*key)) {
        DENIALS_KEEP.broken(format!("the denying node has dropped {key}"));
    }
    Ok(Kept { values, results, since: now() })
}

/// Denies `guest` at `admin`, which is mostly cut off, so that the others still believe the thief.
pub(super) async fn steal_and_deny(cluster: &Cluster, plan: &Plan, admin: &Node, guest: &Node) {
    let Some(&id) = guest.id.get() else { return };
    let copied = now();
    let old_folder = on_host(guest.machine.snapshot());
    sleep(Duration::from_secs(2) + up_to_ms(4_000)).await;

    // What the guest writes from now on is older than the denial, and unknown to the admin.
    let mut cut = None;
    let mut kept = None;
    if chance(0.6) {
        cut = Some(cluster.lines.impair(&[admin.number], LineFault::Cut));
        sleep(Duration::from_secs(1) + up_to_ms(2_000)).await;
        kept = admin.call(|mesh| deny(mesh, id, false)).await.ok();
    }
    let kept = if let Some(kept) = kept {
        kept
    } else {
        cut = None;
        WORK_GOES_ON.eventually(|| admin.call(|mesh| deny(mesh, id, true))).await
    };
    note!("the denial keeps {kept:?}");
    KEPT.get_or_init(|| kept);

    if chance(0.7) {
        note!("the thief starts {guest} from its folder of {copied:.3?}");
        guest.end_process();
        on_host(guest.machine.roll_back(&old_folder));
        // In other runs, no node may report a wrong clock.
        if plan.faults.contains(&Fault::ClockStep) {
            guest.machine.set_clock_offset(-((now() - copied).as_millis() as i64));
        }
    }
    if cut.is_some() {
        sleep(Duration::from_secs(3) + up_to_ms(6_000)).await;
    }
    guest.machine.set_clock_offset(0);
}

/// A node shows the values that were kept and no others, and the same holds for results.
pub(super) async fn check(mesh: &Mesh, guest: NodeId) -> Result<(), String> {
    let kept = KEPT.get().ok_or("the guest is not denied")?;
    let values = values_of(mesh, guest).await?;
    for key in values.keys().chain(kept.values.keys()) {
        let (shown, wanted) = (values.get(key), kept.values.get(key));
        if shown != wanted {
            return Err(format!("{key} is {shown:?}, and the denial has kept {wanted:?}"));
        }
    }

    let results = results(mesh).await?;
    if let Some(id) = kept.results.difference(&results).next() {
        return Err(format!("the result of {id} is gone"));
    }
    let reported = REPORTED.lock();
    match results.iter().find(|id| reported.get(*id) > Some(&kept.since)) {
        Some(id) => Err(format!("the thief's result of {id} counts")),
        None => Ok(()),
    }
}
