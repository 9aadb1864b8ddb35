//! What the mailbox may use of the node, and what it concludes from that about senders and
//! receivers.

use crate::crdt::Key;
use crate::disk::Disk;
use crate::error::WriteError;
use crate::identity::{Incarnation, NodeId};
use crate::mail::{MailId, OnDisk};
use crate::membership::Presence;
use crate::mesh_version::{Joining, MeshVersion};
use crate::messages::sink::{PersistId, Stored, WriteId};
use crate::messages::{Receipt, Sink};
use crate::pacer::SendBudget;
use crate::phase::Phase;
use crate::presence::Roster;
use crate::time::{Hlc, Time};
use crate::timekeeping::Times;

/// The parts of a node that the mailbox uses during one call.
pub(crate) struct Context<'a> {
    pub(crate) now: Time,
    pub(crate) times: Times,
    /// The latest stamp that the node has given or seen.
    pub(crate) latest_stamp: Hlc,
    pub(crate) incarnation: Incarnation,
    /// The phase that writers see, which differs while the node yields to a twin.
    pub(crate) shown_phase: Phase,
    pub(crate) roster: Roster<'a>,
    pub(crate) version: &'a MeshVersion,
    pub(crate) joining: Joining,
    /// Whether the node has restarted, and has not caught up with a peer since.
    pub(crate) is_catching_up: bool,
    /// Whether the node is known to lack records that its peers have.
    pub(crate) is_behind: bool,
    pub(crate) send_budget: &'a mut SendBudget,
    pub(crate) disk: Disk<'a>,
    pub(crate) sink: &'a mut dyn Sink,
}

impl Context<'_> {
    pub(super) const fn me(&self) -> NodeId {
        self.roster.policy.me
    }

    pub(super) fn is_ready(&self) -> bool {
        self.roster.phase == Phase::Ready
    }

    /// Whether `node` is a member, maybe one that failed. `None` if nothing is known about it,
    /// which can be so for a while after a restart.
    pub(crate) fn is_receiver(&self, node: &NodeId) -> Option<bool> {
        let roster = &self.roster;
        if *node == self.me() || roster.is_listed(node) {
            return Some(true);
        }
        if roster.presence(node)? != Presence::Gone {
            return Some(true);
        }

        // After a restart, the stored record of an ephemeral member may be outdated, so that it
        // only seems to have lapsed.
        let may_be_back = roster.policy.is_ephemeral(node)
            && !roster.policy.is_denied(node)
            && (roster.links.is_empty() || self.is_catching_up);
        if may_be_back { None } else { Some(false) }
    }

    /// Whether `sender` is gone for good. Replicas drop the record of such a member in the end.
    pub(super) fn is_sender_gone(&self, sender: &NodeId) -> bool {
        if let Some(is_member) = self.is_receiver(sender) {
            return !is_member;
        }
        self.roster.policy.member(sender).is_none()
            && self.version.has_seen_mesh(&self.roster, self.joining)
            && !self.is_behind
    }

    /// The receipt for the message `id` to the node `to`, or for a removal.
    pub(super) fn receipt(&self, to: &NodeId, id: Option<MailId>) -> Result<Receipt, WriteError> {
        Ok(Receipt {
            key: Key::new(to.to_string())?,
            incarnation: id.map_or(self.incarnation, |id| id.incarnation),
            seq: id.map(|id| id.seq),
            hlc: Hlc::at(self.times.mesh),
        })
    }

    /// Charges the send budget for a message of `len` bytes.
    pub(super) fn spend(&mut self, len: usize) {
        self.send_budget.spend(self.now, len, self.roster.policy.settings);
    }

    /// Writes `on_disk`, and acknowledges `writes` when that is stored.
    pub(super) fn persist(
        &mut self,
        writes: Vec<(WriteId, Receipt)>,
        on_disk: Vec<OnDisk>,
    ) -> PersistId {
        self.disk.persist(writes, to_rows(on_disk), self.sink)
    }

    /// Writes `on_disk`, unless it is empty.
    pub(super) fn store(&mut self, on_disk: Vec<OnDisk>) {
        if !on_disk.is_empty() {
            self.persist(Vec::new(), on_disk);
        }
    }

    /// Like [`Context::store`], for what a power loss may undo.
    pub(super) fn store_unsynced(&mut self, on_disk: Vec<OnDisk>) {
        if !on_disk.is_empty() {
            let batch = self.disk.next_batch(Vec::new(), to_rows(on_disk), self.sink);
            self.sink.persist_unsynced(batch);
        }
    }
}

fn to_rows(on_disk: Vec<OnDisk>) -> Vec<Stored> {
    on_disk.into_iter().map(|(key, bytes)| Stored { key, bytes }).collect()
}
