//! Which peers a node without a membership has admitted, by their user (ADR 0172). The handshakes
//! add them in `transport/user_check.rs`.

use std::collections::HashMap;

use knhk_mesh_core::identity::NodeId;

use super::{Trust, UserKey};

/// The most peers that are remembered. One that is dropped shows its key again in a full handshake.
const MAX_PEERS: usize = 8_192;

/// Whose nodes a node without a membership admits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Users {
    /// Those of everybody.
    All,
    /// Those of its own user.
    Own,
    /// The same, but those of everybody while its mesh is being upgraded from protocol version 7.
    OwnAfterUpgrade,
}

/// The key that a node without a membership shows, and whom it asks for the same one.
#[derive(Clone, Debug)]
pub struct UserAdmission {
    /// The key of its user.
    pub key: UserKey,
    /// Whose nodes it admits.
    pub users: Users,
}

/// Why a peer is admitted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reason {
    OwnUser,
    Upgrade,
}

/// The admitted peers. A resumed session needs them, because early data holds no proof.
#[derive(Default)]
pub(super) struct UserPeers(HashMap<NodeId, Reason>);

impl UserPeers {
    fn add(&mut self, node: NodeId, reason: Reason) {
        if self.0.len() >= MAX_PEERS
            && let Some(any) = self.0.keys().next().copied()
        {
            self.0.remove(&any);
        }

        let held = self.0.entry(node).or_insert(reason);
        if reason == Reason::OwnUser {
            *held = reason;
        }
    }
}

impl Trust {
    /// Whose nodes are admitted; `None` if this node has no user's key.
    pub fn users(&self) -> Option<Users> {
        self.user.as_ref().map(|user| user.users)
    }

    /// Whether the user of `node` is no reason to refuse it.
    pub(crate) fn admits_user_of(&self, node: &NodeId) -> bool {
        matches!(self.users(), None | Some(Users::All))
            || self.state.lock().user_peers.0.contains_key(node)
    }

    pub(crate) fn admit_as_own_user(&self, node: NodeId) {
        self.state.lock().user_peers.add(node, Reason::OwnUser);
    }

    /// Admits `node`, whoever its user is, until [`Trust::end_upgrade`].
    pub fn admit_during_upgrade(&self, node: NodeId) {
        self.state.lock().user_peers.add(node, Reason::Upgrade);
    }

    /// Ends the links and sessions of the peers of [`Trust::admit_during_upgrade`].
    pub fn end_upgrade(&self) {
        let peers = &mut self.state.lock().user_peers.0;
        let before = peers.len();
        peers.retain(|_, reason| *reason == Reason::OwnUser);
        if peers.len() < before {
            self.changes.send_modify(|count| *count += 1);
        }
    }
}
