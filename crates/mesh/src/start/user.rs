//! Decides whose nodes a node without a membership admits, and finds its user's key (ADR 0172).

use super::MeshBuilder;
use crate::admission::{AdmissionError, Credentials, UserAdmission, UserKey, Users};
use crate::dropped::Dropped;
use crate::fs::blocking;
use crate::transport::TransportKind;

impl MeshBuilder {
    fn users(&self) -> Users {
        match self.open_admission {
            Some(true) => Users::All,
            Some(false) => Users::Own,
            // To listen there without a membership, the node was told that everybody may write.
            None if self.insecure && !self.bind.ip().is_loopback() => Users::All,
            None => Users::OwnAfterUpgrade,
        }
    }

    /// Whether another process could reach the node.
    fn has_sockets(&self) -> bool {
        match &self.transport {
            TransportKind::Quic | TransportKind::Tcp => true,
            TransportKind::QuicOver(network) => !network.is_in_memory(),
            TransportKind::Memory(_) => false,
        }
    }

    /// What the node shows and asks for at its links; `None` if other credentials admit its peers,
    /// or only this process can reach it.
    ///
    /// # Errors
    /// Fails if the node needs its user's key, and that cannot be used.
    #[doc(hidden)]
    pub async fn user_admission(&self) -> Result<Option<UserAdmission>, AdmissionError> {
        let is_member = !matches!(self.credentials, Credentials::None) || self.former.restricts();
        if is_member || !self.has_sockets() {
            return Ok(None);
        }

        let users = self.users();
        let key = match self.user_key.clone() {
            Some(key) => Ok(key),
            // The unit tests leave the home folder alone.
            None if cfg!(test) => UserKey::of_process(),
            None => blocking(UserKey::of_user).await,
        };
        let key = match users {
            // An open node shows the key only so that the other nodes of its user admit it.
            Users::All => key.or_warn("this node cannot show its user's key"),
            Users::Own | Users::OwnAfterUpgrade => Some(key?),
        };
        Ok(key.map(|key| UserAdmission { key, users }))
    }
}
