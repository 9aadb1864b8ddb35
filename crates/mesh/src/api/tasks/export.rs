//! A node of protocol version 2 that joins a mesh of version 3 cannot read the blobs of tasks. So
//! the nodes that hold them also publish them as files, under the same names.

use std::sync::{Arc, Weak};
use std::time::Duration;

use knhk_mesh_core::identity::Scope;
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Payload, Purpose, TaskError};
use crate::api::Mesh;
use crate::blobs::catalogue;
use crate::dropped::Dropped;
use crate::protocol::content_of;
use crate::start::Running;

/// No new blobs are made while such a node is a member, so later rounds only find retried tasks.
const EXPORT_EVERY: Duration = Duration::from_secs(60);
/// The most results of one queue, because a node holds only 10,000 files.
const MAX_RESULTS: usize = 1_000;

impl Mesh {
    /// A handle that acts as the node itself.
    pub(super) fn of_node(inner: Arc<Running>, scope: Scope) -> Self {
        Mesh { inner, scope, agent: Arc::default(), is_limited: false, once: None, trace: None }
    }
}

/// Runs until the node stops, and does not keep it running. `rounds` ticks while the node holds
/// blobs of tasks.
pub(crate) async fn run(node: Weak<Running>, mut rounds: watch::Receiver<()>) {
    let mut next = Instant::now();
    while rounds.changed().await.is_ok()
        && let Some(node) = node.upgrade()
    {
        let mesh = Mesh::of_node(node, Scope::Mesh);
        let is_needed = mesh.handle().read(|view| {
            view.node.announced_by_members().any(|(_, announced)| announced.protocol < 3)
        });

        if Instant::now() >= next && is_needed.await == Some(true) {
            next = Instant::now() + EXPORT_EVERY;
            for mesh in [mesh.region(), mesh] {
                export(&mesh).await.or_warn("a member of an older release cannot read all tasks");
            }
        }
    }
}

async fn export(mesh: &Mesh) -> Result<(), TaskError> {
    let Some(store) = mesh.inner.blobs.store.as_ref() else { return Ok(()) };
    if !store.has_task_contents(mesh.scope) {
        return Ok(());
    }

    for (name, _) in mesh.queues().await? {
        let queue = mesh.queue(&name);
        let mut bodies = Vec::new();
        let mut results = Vec::new();
        for task in queue.list(None, 0, usize::MAX).await? {
            if !task.state.is_finished() {
                bodies.push(task.body);
            } else if let Some(result) = task.result
                && result.stored().is_some()
            {
                results.push(result);
            }
        }

        let newest = results.split_off(results.len().saturating_sub(MAX_RESULTS));
        for (purpose, payloads) in [(Purpose::Body, bodies), (Purpose::Result, newest)] {
            for payload in payloads {
                let Payload::File(name) = &payload else { continue };
                let Some(stored) = payload.stored() else { continue };

                if store.is_whole(&content_of(&stored, mesh.scope))
                    && mesh.file_at(name, catalogue::key_of(name)?).await.is_err()
                {
                    let bytes = queue.read(&payload).await?;
                    mesh.put_file(name, &bytes[..], Some(purpose.life())).await?;
                }
            }
        }
    }
    Ok(())
}
