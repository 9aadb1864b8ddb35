//! Starts a node in a task of its own, so that the caller may stop waiting at any moment.

use std::sync::Arc;

use knhk_mesh_base::future::{BoxFuture, boxed};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tracing::{Instrument, Span};

use super::Mesh;
use crate::start::cancellation::{Cancellation, InUse};
use crate::start::{self, JoinError, MeshBuilder, OpenStore};
use crate::storage::Store;

/// Holds the only handle of a started node, until the caller or the task takes it.
type Slot = Arc<Mutex<Option<Mesh>>>;

impl MeshBuilder {
    /// Starts the node. A new member waits for its [invitation](MeshBuilder::invitation) to be
    /// accepted. Any other node returns as soon as it listens, and finds its peers in the
    /// background. Must be called inside a tokio runtime. The node runs until [`Mesh::close`] or
    /// [`Mesh::leave`] is called, or its last handle is dropped.
    ///
    /// The call can be cancelled, for example by a timeout. The node is then closed in the
    /// background, and the next `join` of this process with the same folder or port waits for that.
    /// It also waits for a node whose last handle was dropped. Without a data folder the next call
    /// has a new key, so it needs another use of the invitation.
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
        let task = tokio::spawn(boxed(task));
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
    let (reply, started) = oneshot::channel::<Result<Slot, JoinError>>();

    let caller = async move {
        let _is_waiting = is_waiting;
        let mesh = match started.await.ok()? {
            Ok(slot) => slot.lock().take()?,
            Err(error) => return Some(Err(error)),
        };
        mesh.inner.startup.owner_guard.get_or_init(|| guard);
        Some(Ok(mesh))
    };
    (run(options, open_store, in_use, cancellation, reply, Span::current()), caller)
}

/// Starts the node, and closes it unless the caller takes it. Ends when the node has stopped.
async fn run(
    options: MeshBuilder,
    open_store: OpenStore,
    mut in_use: InUse,
    cancellation: Cancellation,
    reply: oneshot::Sender<Result<Slot, JoinError>>,
    span: Span,
) {
    in_use.await_earlier().await;
    if reply.is_closed() {
        return;
    }

    let running =
        match start::node(options, open_store, cancellation.clone()).instrument(span).await {
            Ok(running) => running,
            Err(error) => {
                // The caller may have stopped waiting.
                let _ = reply.send(Err(error));
                return;
            }
        };
    let stopped = running.until_stopped();

    // The caller may also be dropped after the reply was sent, and before it has read it.
    let slot = Arc::new(Mutex::new(Some(Mesh::new(running))));
    let _ = reply.send(Ok(Arc::clone(&slot)));
    cancellation.unless_cancelled(std::future::pending::<()>()).await;

    let untaken = slot.lock().take();
    match untaken {
        Some(mesh) if mesh.inner.startup.has_disposable_key => _ = mesh.close().await,
        // An ephemeral node must not leave, because the next start needs its membership.
        Some(mesh) => mesh.close_as_member().await,
        None => {}
    }
    stopped.await;
}

#[cfg(test)]
mod tests;
