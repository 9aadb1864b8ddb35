//! A rolling replacement of a fleet: each permanent machine in turn is shut down, and one with an
//! empty disk takes its place. The operator waits for nothing but the readiness of that one.

mod data;
mod messages;

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use knhk_mesh::admission::NodeSecret;

use knhk_mesh::identity::Keypair;
use knhk_mesh_core::admission::NEVER;
use knhk_mesh_core::identity::Genesis;
use knhk_mesh_machine::now;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::network::{LineFault, LineGuard};
use crate::node::Node;
use crate::random::{below, chance, one_of, up_to_ms};
use crate::rules::{REPAIRS_WORK, ROLLOUTS_LOSE_NOTHING, on_host, text};
use crate::timeline::note;
use data::Data;
use messages::Unread;

/// How long a node may be unready. The data of a run needs two minutes on the narrowest line.
const READY_WITHIN: Duration = Duration::from_secs(240);
/// The operator takes the first moment at which a node is ready.
const PROBE_INTERVAL: Duration = Duration::from_millis(20);

const NARROW: LineFault = LineFault::BytesPerSecond(100_000);

struct Rollout {
    cluster: &'static Cluster,
    operator: Keypair,
    genesis: Genesis,
    data: Data,
}

pub(crate) async fn run(cluster: &'static Cluster) {
    let mut rollout = Rollout::found(cluster).await;
    for _ in 0..1 + below(3) {
        rollout.data.add(one_of(&cluster.running())).await;
    }
    if chance(0.3) {
        rollout.restart_all().await;
    }

    // With both orders in one rollout, two machines could go without a new one between them.
    let new_starts_first = chance(0.2);
    let mut old = cluster.members();
    // A spare member takes the seat of a voter that stops, and may be slow to fetch its contents.
    let mut slow_lines = Vec::new();
    if chance(0.5) {
        slow_lines.extend(old.iter().map(|node| cluster.lines.impair(&[node.number], NARROW)));
    }
    while !old.is_empty() {
        let node = old.swap_remove(below(old.len()));
        if chance(0.5) {
            rollout.data.add(one_of(&cluster.running())).await;
        }
        let unread = Unread::send(cluster, node).await;
        if new_starts_first {
            rollout.add_member().await;
            rollout.retire(node).await;
        } else if chance(0.25) {
            rollout.retire(node).await;
            rollout.add_member().await;
        } else {
            rollout.replace_disk(node).await;
        }
        unread.check().await;
    }

    drop(slow_lines);
    if chance(0.5) {
        rollout.restart_all().await;
    }
    note!("==== the final checks begin");
    rollout.until_all_ready().await;
    cluster.until_converged().await;
    rollout.data.check(one_of(&cluster.running())).await;
}

impl Rollout {
    async fn found(cluster: &'static Cluster) -> Rollout {
        let operator = Keypair::from_secret(&[0xee; 32]);
        let names = Vec::from_iter((0..cluster.layout.nodes).map(|number| format!("n{number}")));
        let secrets = NodeSecret::found(&operator, &names, NEVER);
        let secrets = secrets.unwrap_or_else(|why| ROLLOUTS_LOSE_NOTHING.broken(why));
        let genesis = secrets[0].membership.genesis.clone();
        for secret in secrets {
            cluster.add_with_secret(secret);
            sleep(up_to_ms(2_000)).await;
        }

        let rollout = Rollout { cluster, operator, genesis, data: Data::default() };
        rollout.until_all_ready().await;
        rollout
    }

    async fn until_all_ready(&self) {
        for node in self.cluster.members() {
            until_ready(node).await;
        }
    }

    async fn restart_all(&self) {
        note!("==== all nodes restart");
        let nodes = self.cluster.members();
        let down = Vec::from_iter(nodes.iter().map(|node| node.keep_down()));
        for node in nodes {
            if chance(0.5) { node.stop().await } else { node.cut_power() }
        }

        for guard in down {
            drop(guard);
            sleep(up_to_ms(3_000)).await;
        }
        self.until_all_ready().await;
    }

    /// The new machine has the secret of the old one.
    async fn replace_disk(&self, node: &'static Node) {
        note!("==== {node} gets an empty disk");
        let down = node.keep_down();
        node.stop().await;
        on_host(node.machine.erase_disk());
        sleep(up_to_ms(one_of(&[100, 5_000, 40_000]))).await;

        let _line = self.slow_line(node.number);
        drop(down);
        until_ready_beside_restarts(node).await;
        self.data.check_two_copies(&self.cluster.members());
    }

    /// The new machine has a secret of its own.
    async fn add_member(&self) {
        let number = self.cluster.all().len();
        let secret = NodeSecret::sign(&self.operator, &self.genesis, &format!("n{number}"));
        let secret = secret.unwrap_or_else(|why| REPAIRS_WORK.broken(why));

        let _line = self.slow_line(number);
        until_ready_beside_restarts(self.cluster.add_with_secret(secret)).await;
        self.data.check_two_copies(&self.cluster.members());
    }

    async fn retire(&self, old: &'static Node) {
        note!("==== {old} goes for good");
        let _down = old.keep_down();
        old.stop().await;
        old.is_gone.store(true, Relaxed);

        let Some(&id) = old.id.get() else { return };
        let attempt = || {
            let operator = Keypair::from_secret(&self.operator.secret());
            let node = one_of(&self.cluster.running());
            node.call(move |mesh| async move { mesh.retire(id, Some(operator)).await })
        };
        REPAIRS_WORK.eventually(attempt).await;
    }

    /// A narrow line makes megabytes take as long as gigabytes do in a data centre.
    fn slow_line(&self, number: usize) -> LineGuard {
        let fault = one_of(&[
            NARROW,
            NARROW,
            LineFault::BytesPerSecond(500_000),
            LineFault::DelayMs(100),
            LineFault::Loss(0.05),
        ]);
        self.cluster.lines.impair(&[number], fault)
    }
}

async fn until_ready_beside_restarts(node: &'static Node) {
    while chance(0.3) {
        node.until_running().await;
        sleep(up_to_ms(one_of(&[200, 10_000]))).await;
        if chance(0.5) { node.stop().await } else { node.interrupt().await }
    }
    until_ready(node).await;
}

async fn until_ready(node: &'static Node) {
    let began = now();
    loop {
        let probe = node.call(|mesh| async move {
            let health = mesh.health().await.map_err(text)?;
            if health.is_ready() {
                return Ok(());
            }
            Err(format!("it is not ready: {:?} {:?}", health.problems, health.warnings))
        });

        match probe.await {
            Ok(()) => return note!("{node} is ready after {:.3?}", now() - began),
            Err(why) if now() > began + READY_WITHIN => ROLLOUTS_LOSE_NOTHING.broken(why),
            Err(_) => sleep(PROBE_INTERVAL + (now() - began) / 100).await,
        }
    }
}
