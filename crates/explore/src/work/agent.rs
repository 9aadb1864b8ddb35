//! What each kind of work gets to use a node.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use knhk_mesh::Mesh;
use tokio::sync::RwLock;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::losses::Losses;
use crate::node::Node;
use crate::plan::Plan;
use crate::random::up_to_ms;

/// A program in the process of a node.
#[derive(Clone)]
pub(super) struct Agent {
    /// With the scope of the run.
    pub(super) mesh: Mesh,
    pub(super) node: &'static Node,
    pub(super) cluster: &'static Cluster,
    pub(super) losses: &'static Losses,
    pub(super) plan: &'static Plan,
    pub(super) is_winding_down: &'static AtomicBool,
    /// New work waits while somebody has the write lock.
    pub(super) gate: &'static RwLock<()>,
}

impl Agent {
    /// Waits so long that all nodes together act about every `interval_ms`. Returns whether new
    /// work is still wanted.
    pub(super) async fn pause(&self, interval_ms: usize) -> bool {
        self.pause_for(up_to_ms(2 * interval_ms * self.plan.layout.nodes)).await
    }

    /// Like [`Agent::pause`], with a time that the caller has drawn.
    pub(super) async fn pause_for(&self, time: Duration) -> bool {
        sleep(time).await;
        drop(self.gate.read().await);
        !self.is_winding_down.load(Relaxed)
    }
}
