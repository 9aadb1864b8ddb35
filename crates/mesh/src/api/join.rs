//! Starts a node in a task of its own, so that the caller may stop waiting at any moment.

use knhk_mesh_base::future::{BoxFuture, boxed};
use tokio::sync::oneshot;
use tracing::Instrument;

use super::Mesh;
use crate::start::cancellation::{Cancellation, InUse};
use crate::start::{self, JoinError, MeshBuilder, OpenStore};
use crate::storage::Store;

impl MeshBuilder {
    /// Starts the node and returns as soon as it listens; it joins the mesh in the background. Must
    /// be called inside a tokio runtime. The node runs until [`Mesh::close`] or [`Mesh::leave`] is
    /// called, or its last handle is dropped.
    ///
    /// The call can be cancelled, for example by a timeout. The node is then closed in the
    /// background, and the next `join` of this process with the same folder or port waits for that.
    /// It also waits for a node whose last handle was dropped.
    ///
    /// # Errors
    /// [`JoinError`]; no node was started.
    pub async fn join(self) -> Result<Mesh, JoinError> {
        join_with(self, Box::new(Store::open)).await
    }
}

/// `open_store` opens the store of the node, if there is a data folder.
pub(crate) fn join_with(
    options: MeshBuilder,
    open_store: OpenStore,
) -> BoxFuture<'static, Result<Mesh, JoinError>> {
    Box::pin(async move {
        let (task, caller) = split(options, open_store);
        let task = tokio::spawn(boxed(task.in_current_span()));
        if let Some(result) = caller.await {
            return result;
        }

        match task.await.map_err(tokio::task::JoinError::try_into_panic) {
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The runtime shuts down, and is about to drop the caller as well.
            _ => std::future::pending().await,
        }
    })
}

/// Returns the task of a start, and the future that its caller awaits. That gives `None` if the
/// task ends without a result, and cancels the start when it is dropped.
fn split(
    options: MeshBuilder,
    open_store: OpenStore,
) -> (impl Future<Output = ()>, impl Future<Output = Option<Result<Mesh, JoinError>>>) {
    let (in_use, guard) = InUse::new(&options);
    let (is_waiting, cancellation) = Cancellation::new();
    let (reply, started) = oneshot::channel();
    let (take, taken) = oneshot::channel();

    let caller = async move {
        let _is_waiting = is_waiting;
        let result: Result<Mesh, JoinError> = started.await.ok()?;
        if let Ok(mesh) = &result {
            mesh.inner.startup.owner_guard.get_or_init(|| guard);
            let _ = take.send(());
        }
        Some(result)
    };
    (run(options, open_store, in_use, cancellation, reply, taken), caller)
}

/// Starts the node, and closes it unless the caller has `taken` it. Ends when the node has stopped.
async fn run(
    options: MeshBuilder,
    open_store: OpenStore,
    mut in_use: InUse,
    cancellation: Cancellation,
    reply: oneshot::Sender<Result<Mesh, JoinError>>,
    taken: oneshot::Receiver<()>,
) {
    in_use.await_earlier().await;
    if reply.is_closed() {
        return;
    }

    let running = match start::node(options, open_store, cancellation).await {
        Ok(running) => running,
        Err(error) => return drop(reply.send(Err(error))),
    };
    let stopped = running.until_stopped();
    let mesh = Mesh::new(running);

    // The caller may also be dropped after the reply was sent, and before it has read it.
    let _ = reply.send(Ok(mesh.clone()));
    if taken.await.is_err() {
        mesh.close().await;
    }
    drop(mesh);
    stopped.await;
}

#[cfg(test)]
mod tests;
