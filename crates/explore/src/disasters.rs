//! The events that destroy data or let copies diverge, and their repair.
//!
//! The other faults pause first, so that the operator can make a backup. Often they then go on, and
//! often a member is *stale*: it is offline during the last writes, and is the first to return.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use knhk_mesh_machine::now;
use tokio::sync::{RwLockWriteGuard, watch};
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::destruction::{Destruction, Remains};
use crate::disks::Part;
use crate::faults::Faults;
use crate::merges::Divergence;
use crate::network::{LineFault, LineGuard};
use crate::node::Node;
use crate::plan::Disaster;
use crate::random::{any_of, below, chance, one_of, up_to_ms};
use crate::rules::on_host;
use crate::timeline::note;
use crate::work::Workload;
use crate::{healing, operator, raft, records, report};

/// A member that is offline until this is dropped.
struct Stale {
    node: &'static Node,
    _cut: LineGuard,
    _down: watch::Receiver<()>,
}

struct DisasterRun {
    cluster: &'static Cluster,
    victim: &'static Node,
    /// Set while the other faults pause.
    pause: Option<RwLockWriteGuard<'static, ()>>,
    stale: Option<Stale>,
    /// How many processes had ended at the destruction.
    ended_processes: u64,
}

/// Each further disaster begins as soon as the one before it is repaired.
pub(crate) async fn inject(
    disasters: &[Disaster],
    cluster: &'static Cluster,
    faults: &'static Faults,
    workload: &'static Workload,
) {
    let mut pause = faults.suspend().await;
    healing::check_commits_resume(cluster).await;
    let has_restore =
        disasters.iter().any(|it| matches!(it, Disaster::LostDisk | Disaster::LostMesh));
    // Under version 7, the backup of a node without a log has no table.
    let may_lack_events = has_restore && cluster.layout.protocol < knhk_mesh_core::PROTOCOL_VERSION;
    tokio::spawn(operator::merge_when_needed(cluster, may_lack_events));

    for disaster in disasters {
        note!("==== {disaster:?}");
        operator::begin_disaster();
        let began = knhk_mesh_machine::now();
        cluster.until_copied().await;
        cluster.losses.note_outdated_copy(began);
        // A former voter keeps its log for a while, and a current copy may lag by seconds.
        for node in cluster.permanent().into_iter().filter(|node| node.has_log()) {
            cluster.losses.note_outdated_copy(raft::first_missing_at(node).unwrap_or(began));
        }
        let victim = cluster.leader_or_any().await;
        let mut run =
            DisasterRun { cluster, victim, pause: Some(pause), stale: None, ended_processes: 0 };
        let mut divergence = None;
        match disaster {
            Disaster::LostMachine => run.lose_machine().await,
            Disaster::LostDisk => run.lose_disks(vec![victim]).await,
            Disaster::LostMesh => run.lose_disks(cluster.running()).await,
            Disaster::Rollback => run.roll_back(workload).await,
            Disaster::FlippedBit => run.flip_bit().await,
            Disaster::NeedlessRecovery => divergence = Some(run.recover_needlessly().await),
        }

        let is_calm = run.is_calm();
        let recovery = tokio::spawn(operator::recover_when_needed(cluster, is_calm));
        run.meet_stale_member().await;
        pause = match run.pause.take() {
            Some(pause) => pause,
            None => {
                sleep(up_to_ms(6_000)).await;
                faults.suspend().await
            }
        };

        healing::until_merged(cluster).await;
        recovery.abort();
        if let Some(divergence) = divergence {
            divergence.check(cluster).await;
        }
        workload.pause_until_converged().await;
        records::note_met(cluster.ended_processes() > run.ended_processes);
        workload.check_after_repair().await;
        note!("==== the disaster is repaired");
    }
}

impl DisasterRun {
    fn is_calm(&self) -> bool {
        self.pause.is_some() && self.stale.is_none()
    }

    fn others(&self) -> Vec<&'static Node> {
        let mut others = self.cluster.permanent();
        others.retain(|node| node.number != self.victim.number);
        others
    }

    /// Lets the agents do the work that the victim will lose.
    async fn work_on(&mut self, chance_of_stale: f64) {
        if chance(chance_of_stale)
            && let Some(node) = any_of(&self.others())
        {
            note!("{node} becomes stale");
            report::add_count("disasters beside a stale member", 1);
            let _down = node.keep_down();
            if chance(0.5) {
                node.stop().await;
            }
            let _cut = self.cluster.lines.impair(&[node.number], LineFault::Cut);
            self.stale = Some(Stale { node, _cut, _down });
        }
        if chance(0.35) {
            note!("the faults go on");
            self.pause = None;
        }
        // Nodes sync the records of others every 5 s.
        sleep(Duration::from_secs(4) + up_to_ms(4_000)).await;
    }

    fn destroy(
        &mut self,
        victims: Vec<(&'static Node, Remains)>,
        parts: &[Part],
        destroy: impl Fn(&Node),
    ) {
        let cluster = self.cluster;
        Destruction { cluster, victims, parts: parts.into(), is_calm: self.is_calm() }
            .inject(destroy);
        self.ended_processes = cluster.ended_processes();
    }

    /// The stale member returns, and often is the only one that the victim reaches for a while.
    async fn meet_stale_member(&mut self) {
        let Some(node) = self.stale.take().map(|stale| stale.node) else { return };
        if chance(0.25) {
            return;
        }

        let _cut = self.cluster.lines.impair(&[self.victim.number, node.number], LineFault::Cut);
        // A restored node waits 5 s for further peers before it writes.
        sleep(Duration::from_secs(7) + up_to_ms(4_000)).await;
        if chance(0.6) {
            self.victim.stop().await;
            sleep(up_to_ms(2_000)).await;
        }
    }

    async fn lose_machine(&mut self) {
        self.work_on(0.45).await;
        self.destroy(vec![(self.victim, Remains::Nothing)], Part::ALL, |node| {
            note!("{node} is lost for good");
            node.is_gone.store(true, Relaxed);
        });

        let DisasterRun { cluster, victim, .. } = *self;
        if self.stale.take().is_some() {
            self.pause = None;
        }
        operator::retire(cluster, victim).await;
        cluster.add(false);
    }

    async fn lose_disks(&mut self, nodes: Vec<&'static Node>) {
        let are_all = nodes.len() == self.cluster.running().len();
        let mut backups = Vec::new();
        let mut victims = Vec::new();
        for &node in &nodes {
            let (backup, began) = operator::back_up(node, self.cluster).await;
            backups.push(backup);
            victims.push((node, Remains::Backup(began)));
            sleep(up_to_ms(1_000)).await;
        }
        if !are_all {
            self.cluster.until_copied().await;
            self.work_on(0.75).await;
        }

        let _down = Vec::from_iter(nodes.iter().map(|node| node.keep_down()));
        self.destroy(victims, Part::ALL, |node| {
            note!("{node} loses its disk");
            on_host(node.machine.erase_disk());
        });
        for (node, backup) in nodes.iter().zip(&backups) {
            operator::restore(node, backup).await;
        }
    }

    async fn roll_back(&mut self, workload: &'static Workload) {
        let DisasterRun { cluster, victim, .. } = *self;
        note!("the disk of {victim} is saved in a snapshot");
        let remains = Remains::Snapshot(now());
        let snapshot = on_host(victim.machine.snapshot());
        // The fences that it forgets are then above those that it grants soon afterwards.
        workload.claim_at_once(victim, 60).await;
        self.work_on(0.45).await;

        self.destroy(vec![(victim, remains)], Part::ALL, |node| {
            note!("the disk of {node} goes back to the snapshot");
            on_host(node.machine.roll_back(&snapshot));
        });
        if chance(0.55) {
            cluster.losses.allow_divergence();
            let _offline = cluster.lines.impair(&[victim.number], LineFault::Cut);
            sleep(Duration::from_secs(2) + up_to_ms(8_000)).await;
        }
    }

    async fn flip_bit(&mut self) {
        let DisasterRun { cluster, victim, .. } = *self;
        self.work_on(0.45).await;

        // Without another copy of the log, any other damage needs a backup, like a lost disk.
        if !self.others().iter().any(|node| node.has_log()) {
            victim.kill();
            flip_bit_below(victim, "leaders.tasks");
            cluster.losses.allow_destroyed_task();
            cluster.losses.allow_divergence();
            return;
        }

        let mut names = vec!["leaders.tasks", "leaders.redb", "leaders.wal"];
        names.extend(["state.redb", "state.wal", "others.log", "files"]);
        names.retain(|name| victim.folder.join(name).exists());
        let name = one_of(&names);
        self.destroy(vec![(victim, Remains::Nothing)], &[Part::of(name)], |node| {
            flip_bit_below(node, name);
        });
    }

    async fn recover_needlessly(&mut self) -> Divergence {
        let node = one_of(&self.others());
        if chance(0.35) {
            self.pause = None;
        }
        Divergence::run(self.cluster, self.victim, node, self.is_calm()).await
    }
}

/// Flips a bit of the file `name`, or of one in that folder. Zeros are mostly unused space.
fn flip_bit_below(node: &Node, name: &str) {
    node.machine.sync();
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
