//! Nodes that stop in the background, because their `join` was cancelled or their last handle was
//! dropped. A later start in this process waits until they have released its folder and its port.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use super::{JoinError, MeshBuilder};
use crate::admission::{AdmissionError, InvitationRefused};

/// After this time a start goes on, and fails because the folder or port is in use. The other node
/// may wait for a stalled disk, or its runtime may not be running.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// The nodes without a handle. Those that have stopped are removed whenever one is added.
static STOPPING: Mutex<Vec<Resources>> = Mutex::new(Vec::new());

/// What a node holds, and another one cannot use at the same time.
#[derive(Clone)]
struct Resources {
    folder: Option<PathBuf>,
    address: SocketAddr,
    /// The network in memory to which the address belongs.
    network: Option<usize>,
    /// Its sender is dropped when the node has released them.
    released: watch::Receiver<()>,
}

impl Resources {
    fn overlap(&self, other: &Resources) -> bool {
        let is_same_address = self.network == other.network && self.address == other.address;
        (self.folder.is_some() && self.folder == other.folder)
            || (self.address.port() != 0 && is_same_address)
    }
}

/// Belongs to the caller of `join`, and then to the node's handles. When it is dropped, later
/// starts with the same folder or port wait for the node.
pub(crate) struct OwnerGuard(Resources);

impl Drop for OwnerGuard {
    fn drop(&mut self) {
        let mut stopping = STOPPING.lock();
        stopping.push(self.0.clone());
        stopping.retain(|node| node.released.has_changed().is_ok());
    }
}

/// Belongs to the task that starts a node, which drops it when the node has stopped.
pub(crate) struct InUse {
    /// The nodes that were stopping when this one was about to start.
    earlier: Vec<Resources>,
    _released: watch::Sender<()>,
}

impl InUse {
    pub(crate) fn new(options: &MeshBuilder) -> (InUse, OwnerGuard) {
        let (sender, released) = watch::channel(());
        let folder = options.data_dir.as_ref().and_then(|it| std::path::absolute(it).ok());
        let network = options.transport.network_id();
        let own = Resources { folder, address: options.bind, network, released };

        let earlier = STOPPING.lock().iter().filter(|other| other.overlap(&own)).cloned().collect();
        (InUse { earlier, _released: sender }, OwnerGuard(own))
    }

    /// Waits until the earlier nodes have released the folder and the port.
    pub(crate) async fn await_earlier(&mut self) {
        for mut node in self.earlier.drain(..) {
            // Nothing is ever sent, so this ends when the sender is dropped.
            let _ = timeout(STOP_TIMEOUT, node.released.changed()).await;
        }
    }
}

/// Tells a start that its caller has stopped waiting. Only waits for other nodes end early; files
/// are always opened and closed in order.
#[derive(Clone)]
pub(crate) struct Cancellation(watch::Receiver<()>);

impl Cancellation {
    /// The start is cancelled when the sender is dropped.
    pub(crate) fn new() -> (watch::Sender<()>, Cancellation) {
        let (sender, receiver) = watch::channel(());
        (sender, Cancellation(receiver))
    }

    /// The result of a start that was cancelled while it waited for an inviter. Nobody reads it.
    pub(crate) fn error() -> JoinError {
        AdmissionError::from(InvitationRefused::NoAnswer("the start was cancelled".into())).into()
    }

    /// Returns the output of `wait`, or `None` as soon as the start is cancelled.
    pub(crate) async fn unless_cancelled<T>(&self, wait: impl Future<Output = T>) -> Option<T> {
        let mut sender = self.0.clone();
        tokio::select! {
            biased;
            output = wait => Some(output),
            Err(_) = sender.changed() => None,
        }
    }
}
