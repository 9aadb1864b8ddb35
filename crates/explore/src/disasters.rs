//! The events that destroy data or let copies diverge. A run has at most one.
//!
//! The other faults pause first, until all that was acknowledged has its copies. None of that may
//! be lost. In half of the runs they then go on, and what is acknowledged in those last seconds
//! may have only the copy that is destroyed.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use knhk_mesh::identity::Scope;
use knhk_mesh_machine::now;
use tokio::sync::RwLockWriteGuard;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::faults::Faults;
use crate::losses::Data;
use crate::network::LineFault;
use crate::node::Node;
use crate::operator;
use crate::outages;
use crate::plan::{Disaster, Fault};
use crate::random::{any_of, below, chance, one_of, up_to_ms};
use crate::rules::{NODES_RESTART, on_host};
use crate::timeline::note;
use crate::work::Workload;

/// After this time, a node has synced the records of others.
const SYNC_DELAY: Duration = Duration::from_millis(5_200);

struct Scene {
    cluster: &'static Cluster,
    faults: &'static Faults,
    victim: &'static Node,
    /// All that was acknowledged before this time has its copies.
    copied_until: Duration,
    /// Set while the other faults pause.
    calm: Option<RwLockWriteGuard<'static, ()>>,
}

pub(crate) async fn strike(
    disaster: Disaster,
    cluster: &'static Cluster,
    faults: &'static Faults,
    workload: &'static Workload,
) {
    sleep(Duration::from_secs(5) + up_to_ms(15_000)).await;
    let calm = Some(faults.suspend().await);
    note!("the faults pause before {disaster:?}");
    cluster.until_converged().await;
    cluster.until_copied().await;
    let victim = match cluster.leader().await {
        Some(leader) if chance(0.7) => leader,
        _ => one_of(&cluster.running()),
    };

    let mut scene = Scene { cluster, faults, victim, copied_until: Duration::ZERO, calm };
    tokio::spawn(operator::merge_when_needed(cluster));
    match disaster {
        Disaster::LostMachine => scene.lose_machine().await,
        Disaster::LostDisk => scene.lose_disks(vec![victim]).await,
        Disaster::LostMesh => scene.lose_disks(cluster.running()).await,
        Disaster::Rollback => scene.roll_back().await,
        Disaster::FlippedBit => scene.flip_bit().await,
        Disaster::NeedlessRecovery => scene.recover_needlessly().await,
        Disaster::Outage => outages::strike(cluster, workload, victim).await,
    }
    if scene.calm.is_some() {
        cluster.until_converged().await;
        cluster.until_copied().await;
    }
    note!("the disaster is over");
}

impl Scene {
    /// Waits until all so far has its copies, and then lets some more happen.
    async fn secure_copies(&mut self) {
        self.copied_until = now();
        self.cluster.until_converged().await;
        for node in self.cluster.members() {
            let is_written = || {
                node.call(|mesh| async move {
                    let file = mesh.others_file().await.unwrap_or_default();
                    file.and_then(|file| file.failure).map_or(Ok(()), Err)
                })
            };
            NODES_RESTART.eventually(is_written).await;
        }
        sleep(SYNC_DELAY).await;
        self.cluster.until_copied().await;

        if chance(0.5) {
            note!("the faults go on");
            self.calm = None;
        }
        sleep(up_to_ms(4_000)).await;
    }

    /// What goes with the `state.redb` of `node`.
    fn allow_loss_of_state(&self, node: &Node) {
        let losses = &self.cluster.losses;
        losses.allow(Data::Values(node.number), self.copied_until);
        losses.allow(Data::Counters(node.number), self.copied_until);
        losses.allow(Data::Messages(node.number), Duration::ZERO);
        losses.allow(Data::Contents, self.copied_until);
    }

    /// What goes with the log of one node. Beside other faults, a single voter may have had the
    /// only copy of an entry, and one that was rolled back may elect a voter that lacks it.
    fn allow_loss_of_log(&self) {
        let plan = self.faults.plan;
        // A group shrinks when its voters shut down.
        let may_vote_alone = plan.layout.has_one_voter
            || plan.layout.nodes < 3
            || plan.faults.contains(&Fault::Restart);
        if self.calm.is_none() && (may_vote_alone || plan.disaster == Some(Disaster::Rollback)) {
            self.cluster.losses.allow(Data::Log, self.copied_until);
            self.cluster.losses.allow_divergence();
        }
        self.watch_voters();
    }

    fn watch_voters(&self) {
        let faults = self.faults;
        tokio::spawn(operator::recover_when_needed(self.cluster, || faults.are_suspended()));
    }

    async fn lose_machine(&mut self) {
        self.secure_copies().await;
        note!("{} is lost for good", self.victim);
        self.victim.is_gone.store(true, Relaxed);
        self.victim.end_process();
        self.allow_loss_of_state(self.victim);
        self.allow_loss_of_log();

        operator::retire(self.cluster, self.victim).await;
        self.cluster.add(false);
    }

    async fn lose_disks(&mut self, victims: Vec<&'static Node>) {
        let are_all = victims.len() == self.cluster.running().len();
        let mut backups = Vec::new();
        let mut newest = Duration::ZERO;
        for node in &victims {
            let (backup, began) = operator::back_up(node).await;
            backups.push((backup, began));
            newest = began;
            sleep(up_to_ms(1_000)).await;
        }
        if !are_all {
            self.secure_copies().await;
        }

        let mut down = Vec::new();
        for (node, (_, began)) in victims.iter().zip(&backups) {
            down.push(node.keep_down());
            note!("{node} loses its disk");
            node.end_process();
            on_host(node.machine.erase_disk());
            if are_all {
                self.copied_until = *began;
            }
            self.allow_loss_of_state(node);
        }
        if are_all {
            self.cluster.losses.allow(Data::Log, newest);
            self.cluster.losses.allow_divergence();
        }
        self.allow_loss_of_log();

        for (node, (backup, _)) in victims.iter().zip(&backups) {
            operator::restore(node, backup).await;
        }
    }

    async fn roll_back(&mut self) {
        let Scene { cluster, victim, .. } = *self;
        note!("the disk of {victim} is saved in a snapshot");
        let taken = now();
        let snapshot = on_host(victim.machine.snapshot());
        sleep(up_to_ms(6_000)).await;
        self.secure_copies().await;

        note!("the disk of {victim} goes back to the snapshot");
        victim.end_process();
        on_host(victim.machine.roll_back(&snapshot));
        self.allow_loss_of_state(victim);
        self.allow_loss_of_log();
        cluster.losses.allow(Data::Counters(victim.number), taken);
        if self.calm.is_none() {
            // Displaced values wait in the memory of peers, which other faults may end (ADR 0131).
            cluster.losses.allow(Data::Values(victim.number), taken);
            cluster.losses.allow(Data::Contents, taken);
        }

        if chance(0.6) {
            cluster.losses.allow_divergence();
            let _offline = cluster.lines.impair(&[victim.number], LineFault::Cut);
            sleep(up_to_ms(10_000)).await;
        }
        if self.calm.is_some() {
            cluster.until_converged().await;
            sleep(SYNC_DELAY).await;
        }
    }

    async fn flip_bit(&mut self) {
        let Scene { cluster, victim, .. } = *self;
        let is_alone = cluster.running().len() == 1;
        self.secure_copies().await;
        let _down = victim.keep_down();
        victim.kill();
        victim.machine.sync();

        // Without another member, any other damage needs a backup, like a lost disk.
        let mut names = vec!["leaders.tasks"];
        if !is_alone {
            names.extend(["leaders.redb", "leaders.wal", "state.redb", "state.wal"]);
            names.extend(["others.log", "files"]);
        }
        names.retain(|name| victim.folder.join(name).exists());
        let Some(name) = any_of(&names) else { return };
        flip_bit_below(victim, name);

        if is_alone {
            cluster.losses.allow_destroyed_tasks(1);
            cluster.losses.allow_divergence();
            self.watch_voters();
        } else if name.starts_with("leaders") {
            self.allow_loss_of_log();
        } else if name.starts_with("state") {
            self.allow_loss_of_state(victim);
        } else if name == "files" {
            cluster.losses.allow(Data::Contents, self.copied_until);
        }
    }

    async fn recover_needlessly(&mut self) {
        let mut others = self.cluster.running();
        others.retain(|node| node.number != self.victim.number);
        let node = one_of(&others);
        if chance(0.5) {
            self.calm = None;
        }

        let _offline = self.cluster.lines.impair(&[node.number], LineFault::Cut);
        self.cluster.losses.allow_divergence();
        for _ in 0..3 {
            sleep(up_to_ms(2_000)).await;
            if operator::recover(node, Scope::Mesh).await {
                break;
            }
        }
        sleep(up_to_ms(10_000)).await;
    }
}

/// Flips a bit of the file `name`, or of one in that folder. Zeros are mostly unused space.
fn flip_bit_below(node: &Node, name: &str) {
    let mut paths = on_host(node.machine.files());
    paths.retain(|path| path.starts_with(node.folder.join(name)));
    let Some(path) = any_of(&paths) else { return };
    let bytes = on_host(fs::read(&path));
    let used = Vec::from_iter((0..bytes.len()).step_by(7).filter(|at| bytes[*at] != 0));
    let Some(at) = any_of(&used) else { return };

    note!("a bit flips at byte {at} of {}", path.display());
    node.is_damaged.store(true, Relaxed);
    let file = on_host(File::options().write(true).open(path));
    on_host(file.write_all_at(&[bytes[at] ^ (1 << below(8))], at as u64));
}
