//! The nodes that are served, and what the server remembers for their clients.

mod host;
mod nodes;
mod seen;

use std::sync::Arc;

use knhk_mesh::Mesh;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::Instant;

pub(crate) use host::Host;
pub use nodes::Nodes;

use crate::error::{Code, Error};
use crate::types::Access;
use crate::types::faults::Asked;
use crate::types::picture::Picture;

/// The most connections that watch keys or topics. The others are left for short requests.
const MAX_WATCHES: usize = 128;

/// What the server gives access to.
#[derive(Clone)]
pub struct Served {
    pub(crate) nodes: Nodes,
    /// The task that makes faults, in `knhk-mesh dev` only.
    pub(crate) faults: Option<mpsc::Sender<Asked>>,
    watches: Arc<Semaphore>,
    pub(crate) access: Option<Arc<Access>>,
    /// The last picture, and when it becomes too old.
    pub(crate) picture: Arc<Mutex<Option<(Picture, Instant)>>>,
}

impl Served {
    /// The nodes of a process, and the channel to the task that makes faults between them.
    #[must_use]
    pub fn new(nodes: Nodes, faults: Option<mpsc::Sender<Asked>>) -> Self {
        let watches = Arc::new(Semaphore::new(MAX_WATCHES));
        for (_, node) in nodes.running() {
            node.count_streams(Arc::clone(&watches), MAX_WATCHES);
        }
        Served { nodes, faults, watches, access: None, picture: Arc::default() }
    }

    /// Lets the clients of the socket ask for the address on loopback and its token.
    #[must_use]
    pub fn with_access(self, access: Access) -> Self {
        Served { access: Some(Arc::new(access)), ..self }
    }

    /// A place among the connections that get events.
    pub(crate) fn place_for_events(&self) -> Result<OwnedSemaphorePermit, Error> {
        Arc::clone(&self.watches).try_acquire_owned().map_err(|_| {
            let help = "end a `knhk-mesh watch` or `knhk-mesh sub`, or try again later";
            Error::with_code(Code::Busy, "too many programs watch this node", help)
        })
    }

    /// Node `i`.
    pub(crate) fn node(&self, i: usize) -> Result<Mesh, Error> {
        let all = self.nodes.len();
        if i >= all {
            let help = format!("choose a number from 0 to {}", all.saturating_sub(1));
            return Err(Error::with_code(
                Code::NotFound,
                format!("this process has no node {i}"),
                &help,
            ));
        }
        self.nodes.get(i).ok_or_else(|| {
            let help = "restart it with `knhk-mesh chaos heal`";
            Error::with_code(Code::Unreachable, format!("node {i} was killed"), help)
        })
    }
}

impl From<Mesh> for Served {
    fn from(node: Mesh) -> Self {
        Served::new(Nodes::new(vec![node]), None)
    }
}
