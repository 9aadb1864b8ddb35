//! A *guest*: a member that may use only the names that begin with `guest`. It also tries others,
//! and an admin freezes, unfreezes and denies it.

use std::sync::OnceLock;
use std::time::Duration;

use knhk_mesh::Mesh;
use knhk_mesh::identity::NodeId;
use knhk_mesh::tasks::NewTask;
use knhk_mesh_machine::now;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::agent::Agent;
use super::theft;
use crate::cluster::Cluster;
use crate::disks::{Needle, Part};
use crate::plan::Plan;
use crate::random::{any_of, below, chance, next_number, one_of, up_to_ms};
use crate::rules::{
    DENIALS_KEEP, FREEZES_HIDE, RIGHTS_HOLD, Rule, SYNCED_FIRST, WORK_GOES_ON, text,
};
use crate::timeline::note;

const FORBIDDEN: &str = "forbidden";
/// A value of the founder that the guest overwrites.
const SHARED: &str = "guest-shared";
const QUEUE: &str = "guest";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Standing {
    Member,
    Frozen,
    /// After a freeze.
    Denied,
    /// Denied without a freeze.
    Stolen,
}

static GUEST: OnceLock<NodeId> = OnceLock::new();
static STANDING: Mutex<Standing> = Mutex::new(Standing::Member);
/// The decisions about the guest, in their order.
static DECISIONS: OnceLock<&[Standing]> = OnceLock::new();
/// The acknowledged keys and tasks of the guest.
static KEYS: Mutex<Vec<String>> = Mutex::new(Vec::new());
static TASKS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Runs before the faults.
pub(super) async fn prepare(cluster: &'static Cluster) {
    let write = || cluster.node(0).call(|mesh| async move { mesh.set(SHARED, "").await });
    WORK_GOES_ON.eventually(write).await;

    let guest = cluster.add_guest();
    guest.until_running().await;
    if let Some(id) = guest.id.get() {
        GUEST.get_or_init(|| *id);
    }
}

pub(crate) async fn administer_guest(cluster: &Cluster, plan: &Plan) {
    use Standing::{Denied, Frozen, Member, Stolen};

    let Some(&guest) = GUEST.get() else { return };
    let Some(machine) = cluster.all().into_iter().find(|node| node.is_guest) else { return };
    // The founder has the key of the operator, and no pass of an admin.
    let admin = cluster.node(1);
    let choices: [&[Standing]; _] = [
        &[Frozen],
        &[Frozen, Member],
        &[Frozen, Member],
        &[Frozen, Denied],
        &[Stolen],
        &[Stolen],
        &[Stolen],
        &[Stolen, Frozen],
    ];
    for &standing in *DECISIONS.get_or_init(|| one_of(&choices)) {
        sleep(Duration::from_secs(2) + up_to_ms(6_000)).await;
        let asked = now();
        if standing == Stolen {
            theft::steal_and_deny(cluster, plan, admin, machine).await;
        } else {
            WORK_GOES_ON.eventually(|| admin.call(|mesh| decide(mesh, guest, standing))).await;
        }
        note!("the guest is {standing:?}");
        *STANDING.lock() = standing;

        if !(Needle { part: Part::State, bytes: &guest.0, since: asked }).was_synced_by(admin) {
            SYNCED_FIRST.broken(format!("{admin} acknowledges that the guest is {standing:?}"));
        }
    }
    sleep(up_to_ms(5_000)).await;
}

async fn decide(mesh: Mesh, guest: NodeId, standing: Standing) -> Result<bool, String> {
    match standing {
        Standing::Member => mesh.unfreeze(guest, None).await.map_err(text),
        Standing::Frozen => mesh.freeze(guest, None).await.map_err(text),
        Standing::Denied | Standing::Stolen => {
            let denial = mesh.sign_denial(guest, true).await.map_err(text)?;
            mesh.deny(denial).await.map_err(text)
        }
    }
}

pub(super) async fn run_guest(agent: Agent) {
    let mesh = &agent.mesh;
    let is_manipulated = chance(0.6) && mesh.ignore_own_rights().await.is_ok();
    while agent.pause(100).await {
        let name = format!("guest-{}", next_number());
        if mesh.set(&name, "").await.is_ok() {
            KEYS.lock().push(name.clone());
        }
        let overwritten = mesh.set(SHARED, &name).await.map(drop);
        let added = mesh.queue(QUEUE).add(NewTask::new("").id(&name)).await.map(drop);
        note!("write {name}: {overwritten:?}, add it: {added:?}");
        if added.is_ok() {
            TASKS.lock().push(name.clone());
        }
        if chance(0.5) {
            let done = Box::pin(theft::do_task(mesh, &name)).await;
            note!("do the task {name}: {done:?}");
        }

        let old = any_of(&KEYS.lock());
        if let Some(old) = old {
            let changed = if theft::has_happened() && chance(0.5) {
                mesh.delete(&old).await.map(drop)
            } else {
                mesh.set(&old, &name).await.map(drop)
            };
            note!("change {old}: {changed:?}");
        }

        let (call, has_succeeded) = match below(4) {
            0 => ("write", mesh.set(FORBIDDEN, "").await.is_ok() && !is_manipulated),
            1 => ("claim", mesh.claim(FORBIDDEN, Duration::from_secs(3)).await.is_ok()),
            2 => ("add", mesh.queue(FORBIDDEN).add(NewTask::new("")).await.is_ok()),
            _ => ("manage", mesh.queue(QUEUE).lift_hold().await.is_ok()),
        };
        if has_succeeded {
            RIGHTS_HOLD.broken(format!("the guest succeeds without the right `{call}`"));
        }
    }
}

/// Runs at each other member.
pub(super) async fn run(agent: Agent) {
    while agent.pause(200).await && check_reads(&agent).await.is_ok() {}
}

/// Returns whether this node has excluded the guest.
async fn check_reads(Agent { mesh, node, .. }: &Agent) -> Result<bool, String> {
    let guest = *GUEST.get().ok_or("there is no guest")?;
    if mesh.get(FORBIDDEN).await.map_err(text)?.is_some() {
        RIGHTS_HOLD.broken(format!("{node} shows a value that the guest may not write"));
    }

    let was_excluded = mesh.is_excluded(guest).await.map_err(text)?;
    let is_shown = mesh.get(SHARED).await.map_err(text)?.is_some_and(|it| it.author == guest);
    let is_excluded = mesh.is_excluded(guest).await.map_err(text)?;
    // What a denial keeps is checked at the end.
    let may_be_kept = DECISIONS.get().is_some_and(|all| all.contains(&Standing::Stolen));
    if was_excluded && is_shown && is_excluded && !may_be_kept {
        FREEZES_HIDE.broken(format!("{node} has excluded the guest, and shows its value"));
    }
    Ok(is_excluded)
}

/// The rule that [`check`] applies.
pub(super) fn final_rule() -> Rule {
    if *STANDING.lock() == Standing::Stolen { DENIALS_KEEP } else { FREEZES_HIDE }
}

/// All that the guest did is there if it is a member, and nothing after a freeze.
pub(super) async fn check(agent: Agent) -> Result<(), String> {
    let standing = *STANDING.lock();
    let is_member = standing == Standing::Member;
    if check_reads(&agent).await? == is_member {
        return Err(format!("it does not know that the guest is {standing:?}"));
    }
    agent.mesh.get(SHARED).await.map_err(text)?.ok_or("the overwritten value is not back")?;

    if standing == Standing::Stolen {
        theft::check(&agent.mesh, *GUEST.get().ok_or("there is no guest")?).await?;
    } else {
        let keys = KEYS.lock().clone();
        for key in keys {
            if agent.mesh.get(&key).await.map_err(text)?.is_some() != is_member {
                return Err(format!("the key {key} does not fit a guest that is {standing:?}"));
            }
        }
        if !is_member && let Some(id) = theft::results(&agent.mesh).await?.first() {
            return Err(format!("the result of {id} does not fit a guest that is {standing:?}"));
        }
    }

    // These tasks are unfinished, so no denial keeps them.
    let tasks = TASKS.lock().clone();
    let listed = agent.mesh.queue(QUEUE).list(None, 0, usize::MAX).await.map_err(text)?;
    for id in tasks {
        if listed.iter().any(|task| task.id == id) != is_member {
            return Err(format!("the task {id} does not fit a guest that is {standing:?}"));
        }
    }
    Ok(())
}
