//! The faults after which nothing may be lost. Each ends by itself.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use knhk_mesh::storage::backup;
use knhk_mesh_machine::DiskFault;
use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;
use crate::network::LineFault;
use crate::node::Node;
use crate::plan::{Fault, Kind, Plan};
use crate::random::{any_of, below, chance, next_number, one_of, up_to_ms};
use crate::rules::REPAIRS_WORK;
use crate::timeline::note;

const MAX_MEMBERS: usize = 9;
/// The most nodes that join during the faults.
const MAX_JOINS: usize = 2;
/// What a sync takes on a sound disk.
const SYNC_TIMES_MS: [u64; 3] = [1, 4, 20];

pub(crate) struct Faults {
    cluster: &'static Cluster,
    pub(crate) plan: &'static Plan,
    /// Each fault holds a read lock while it is in force.
    gate: RwLock<()>,
}

impl Faults {
    /// Injects faults from now on, except while they are suspended.
    pub(crate) fn start(cluster: &'static Cluster, plan: &'static Plan) -> &'static Faults {
        for node in cluster.members() {
            node.machine.set_sync_time(Duration::from_millis(one_of(&SYNC_TIMES_MS)));
        }

        let faults: &Faults =
            Box::leak(Box::new(Faults { cluster, plan, gate: RwLock::default() }));
        for _ in 0..plan.concurrent_faults {
            tokio::spawn(faults.inject_in_turn());
        }
        faults
    }

    /// Waits for the end of the faults in force. No new one begins while the guard exists.
    pub(crate) async fn suspend(&self) -> RwLockWriteGuard<'_, ()> {
        self.gate.write().await
    }

    /// Waits until faults may begin. One is in force while the guard exists.
    pub(crate) async fn begin(&self) -> RwLockReadGuard<'_, ()> {
        self.gate.read().await
    }

    async fn inject_in_turn(&self) {
        loop {
            sleep(up_to_ms(1_500 * self.plan.concurrent_faults)).await;
            let _in_force = self.begin().await;

            let time = if self.plan.kind == Kind::RollingRestart {
                up_to_ms(2_000)
            } else if chance(0.1) {
                // In a long run, this can outlast the 30 s after which a voter is replaced.
                up_to_ms(self.plan.duration.as_millis() as usize)
            } else {
                up_to_ms(one_of(&[500, 2_000, 5_000]))
            };
            self.inject(one_of(&self.plan.faults), self.victim().await, time).await;
        }
    }

    /// The node that is asked may be paused.
    async fn leader(&self) -> Option<&'static Node> {
        timeout(Duration::from_millis(5), self.cluster.leader()).await.ok()?
    }

    /// Any member, and often the leader.
    async fn victim(&self) -> &'static Node {
        if chance(0.4)
            && let Some(leader) = self.leader().await
        {
            return leader;
        }
        one_of(&self.cluster.members())
    }

    async fn inject(&self, fault: Fault, node: &'static Node, time: Duration) {
        match fault {
            Fault::Loss => {
                self.impair(node, LineFault::Loss(one_of(&[0.02, 0.1, 0.3])), time).await;
            }
            Fault::Delay => {
                self.impair(node, LineFault::DelayMs(one_of(&[20, 100, 400])), time).await;
            }
            Fault::NarrowLine => {
                let rate = one_of(&[16_000, 64_000, 250_000]);
                self.impair(node, LineFault::BytesPerSecond(rate), time).await;
            }
            Fault::Partition => {
                use LineFault::{Cut, CutFrom, CutIncoming, CutOutgoing};
                let other = one_of(&self.cluster.members()).number;
                let cut = one_of(&[Cut, Cut, CutIncoming, CutOutgoing, CutFrom(other)]);
                self.impair(node, cut, time).await;
            }
            Fault::Crash => crash(node, Node::kill, time).await,
            Fault::PowerCut => crash(node, Node::cut_power, time).await,
            Fault::Blackout => self.black_out(time).await,
            Fault::Pause => {
                note!("{node} is paused for {time:.3?}");
                node.machine.pause(time);
                sleep(time).await;
            }
            Fault::FullDisk => {
                let fault = one_of(&[DiskFault::Full, DiskFault::Failing]);
                note!("the disk of {node} is {fault:?} for {time:.3?}");
                node.machine.set_disk_fault(Some(fault));
                sleep(time).await;
                node.machine.set_disk_fault(None);
            }
            Fault::SlowDisk => slow_down(node, one_of(&[100, 800, 5_000]), time).await,
            Fault::SlowReceiver => {
                // The agents write little, so overload takes a high cost and a long time.
                let cost = Duration::from_millis(one_of(&[10, 50, 100, 200, 700]));
                let time = time + Duration::from_secs(one_of(&[0, 0, 15]));
                node.receive_slowly(cost, time).await;
                sleep(time).await;
            }
            Fault::ClockStep => {
                let offset = one_of(&[300, 3_000, 20_000, 7_200_000]) * one_of(&[-1, 1]);
                note!("the clock of {node} is off by {offset} ms for {time:.3?}");
                node.machine.set_clock_offset(offset);
                sleep(time).await;
                node.machine.set_clock_offset(0);
            }
            Fault::Restart => self.restart(node, time).await,
            Fault::Join => self.join(),
            Fault::Leave => self.leave(node).await,
            Fault::Backup => back_up(node).await,
        }
    }

    async fn impair(&self, node: &Node, fault: LineFault, time: Duration) {
        let members = self.cluster.members();
        let mut side = vec![node.number];
        for _ in 0..below(members.len().div_ceil(2)) {
            side.push(one_of(&members).number);
        }
        let _fault = self.cluster.lines.impair(&side, fault);
        sleep(time).await;
    }

    /// Cuts the power of all at one instant. They return at different times.
    pub(crate) async fn black_out(&self, time: Duration) {
        let members = self.cluster.members();
        let mut first = members.clone();
        let mut cut = None;
        if chance(0.6)
            && let Some(leader) = self.leader().await
        {
            // The worst case for a quorum: those that return first are a leader with a slow disk,
            // and a node that has missed its last entries.
            first.retain(|other| other.number != leader.number);
            let lagging = any_of(&first).unwrap_or(leader);
            first = vec![leader, lagging];
            cut = Some(self.cluster.lines.impair(&[lagging.number], LineFault::Cut));
            slow_down(leader, 1_500, up_to_ms(1_000)).await;
        } else {
            first.retain(|_| chance(0.7));
            one_of(&members).until_mid_write().await;
        }

        let mut outages = JoinSet::new();
        for node in self.cluster.members() {
            let down = node.keep_down();
            node.cut_power();
            let is_first = first.iter().any(|other| other.number == node.number);
            let outage = if is_first { up_to_ms(500) } else { time + Duration::from_secs(3) };
            outages.spawn(async move {
                sleep(outage).await;
                drop(down);
            });
        }
        drop(cut);
        outages.join_all().await;
    }

    async fn restart(&self, node: &Node, time: Duration) {
        let down = node.keep_down();
        node.stop().await;
        sleep(time).await;
        drop(down);
        if self.plan.kind == Kind::RollingRestart {
            node.until_running().await;
            sleep(Duration::from_secs(1)).await;
        }
    }

    fn join(&self) {
        let joins = self.cluster.all().len() - self.plan.layout.nodes;
        if joins < MAX_JOINS && self.cluster.members().len() < MAX_MEMBERS {
            self.cluster.add(chance(0.5));
        }
    }

    /// Lets a member leave, if two permanent ones stay, and nobody else is stopping.
    async fn leave(&self, node: &Node) {
        let running = self.cluster.running();
        if running.len() < 3 || running.iter().any(|it| it.is_stopping.load(Relaxed)) {
            return;
        }
        // The other kinds of runs count on their members: for copies, a region, or as an admin.
        if !node.is_ephemeral && !matches!(self.plan.kind, Kind::Faults | Kind::TopicBursts) {
            return;
        }

        note!("{node} is told to leave");
        node.has_tried_to_leave.store(true, Relaxed);
        node.is_stopping.store(true, Relaxed);
        let left = node.call(|mesh| async move { mesh.depart(false).await }).await.map(drop);
        note!("{node} leaves: {left:?}");
        node.is_stopping.store(false, Relaxed);
        if left.is_ok() {
            node.is_gone.store(true, Relaxed);
            node.end_process();
        }
    }
}

/// Ends the process, often in the middle of a write, and sometimes again during its start.
async fn crash(node: &Node, end: fn(&Node), time: Duration) {
    if chance(0.7) {
        node.until_mid_write().await;
    }
    let down = node.keep_down();
    end(node);
    sleep(time).await;
    drop(down);

    if chance(0.25) {
        sleep(Duration::from_millis(1)).await;
        node.until_mid_write().await;
        end(node);
    }
}

async fn slow_down(node: &Node, sync_ms: u64, time: Duration) {
    note!("a sync of {node} takes up to {sync_ms} ms for {time:.3?}");
    node.machine.set_sync_time(Duration::from_millis(sync_ms));
    sleep(time).await;
    node.machine.set_sync_time(Duration::from_millis(one_of(&SYNC_TIMES_MS)));
}

async fn back_up(node: &Node) {
    let path = format!("backup-{}", next_number());
    let to = path.clone();
    let done = node.call(|mesh| async move { mesh.back_up(to).await }).await;
    note!("backup of {node}: {done:?}");
    if done.is_ok()
        && let Err(error) = backup::inspect(path.as_ref())
    {
        REPAIRS_WORK.broken(error);
    }
}
