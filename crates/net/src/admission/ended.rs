//! Finds the invitations of this node that have ended before they expire: revoked, used up, or
//! ended by a denial. The node replicates those, because a disk that goes back would open them
//! again (ADR 0172).

use std::collections::{BTreeMap, BTreeSet};

use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::time::WallMs;

use super::{InvitationRefused, Invitations, Trust};

/// The invitations that this process has seen open, by their ids.
#[derive(Default)]
pub(super) struct Seen {
    /// When each expires. It stays until its end is replicated.
    until: BTreeMap<NodeId, WallMs>,
    /// Those that were open when the process started.
    stored: BTreeSet<NodeId>,
}

impl Seen {
    pub(super) fn at_start(invitations: &Invitations, now: WallMs) -> Self {
        let until = open(invitations, now);
        Seen { stored: until.keys().copied().collect(), until }
    }
}

/// Those that still admit. A denial ends a standing one, which is replicated anyway.
fn open(invitations: &Invitations, now: WallMs) -> BTreeMap<NodeId, WallMs> {
    let ordinary = invitations.list(None, now).into_iter().filter(|open| !open.is_standing);
    ordinary.map(|open| (NodeId(open.id), WallMs(open.until_ms))).collect()
}

impl Trust {
    /// The invitations whose end is not replicated yet, and when each would have expired.
    pub fn ended_invitations(&self) -> Vec<(NodeId, WallMs)> {
        let now = self.now();
        let state = &mut *self.state.lock();
        let open = open(&state.invitations, now);

        let seen = &mut state.seen_invitations.until;
        seen.retain(|_, until| *until > now);
        seen.extend(&open);
        seen.iter().filter(|(id, _)| !open.contains_key(id)).map(|(id, at)| (*id, *at)).collect()
    }

    /// Notes that the end of the invitation `id` is replicated.
    pub fn forget_ended_invitation(&self, id: &NodeId) {
        self.state.lock().seen_invitations.until.remove(id);
    }

    /// Ends the invitation `id` if it has come from the disk, and the mesh knows that it has ended.
    /// Fails while the node cannot tell yet.
    pub(super) async fn check_stored(&self, id: NodeId) -> Result<(), InvitationRefused> {
        let is_in_doubt = {
            let state = self.state.lock();
            state.seen_invitations.stored.contains(&id)
                && open(&state.invitations, self.now()).contains_key(&id)
        };
        if !is_in_doubt {
            return Ok(());
        }

        let outlook = self.ask_outlook(id).await?;
        if outlook.has_invitation_ended {
            self.state.lock().invitations.end(&id.0);
        } else if outlook.may_lack_own_records {
            return Err(InvitationRefused::Busy);
        }
        Ok(())
    }
}
