//! Keeps the connection of a transfer for the next one, if the node allows that.

use std::time::{Duration, Instant};

use knhk_mesh_gateway::Client;
use parking_lot::Mutex;

/// The node closes a connection after 30 s without a request.
const MAX_IDLE: Duration = Duration::from_secs(20);
/// Further connections are closed after their transfers.
const MAX_KEPT: usize = 8;

/// The connections of one link, which all have its socket and its token. The newest is last.
#[derive(Default)]
pub(super) struct IdleConnections(Mutex<Vec<(Client, Instant)>>);

impl IdleConnections {
    pub(super) fn take(&self) -> Option<Client> {
        let mut idle = self.0.lock();
        idle.retain(|(client, since)| client.is_reusable() && since.elapsed() < MAX_IDLE);
        idle.pop().map(|(client, _)| client)
    }

    /// `client` has read its last answer to the end.
    pub(super) fn put(&self, client: Client) {
        let mut idle = self.0.lock();
        if client.is_reusable() && idle.len() < MAX_KEPT {
            idle.push((client, Instant::now()));
        }
    }
}
