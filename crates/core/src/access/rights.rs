//! The rights of this node and of the others, from their proofs of admission (ADR 0094).

use bytes::Bytes;

use super::{AccessControl, Policy, proof_in};
use crate::admission::{MissingRight, Proof, Rights, Verb};
use crate::config::Admission;
use crate::crdt::store::Access;
use crate::frame::Slot;
use crate::identity::NodeId;
use crate::mail::TO_FORWARD;
use crate::time::WallMs;
use crate::topics;

/// Checks that `rights` allow a message for `agent`, or for the node called `node` itself.
pub(crate) fn require_send(rights: &Rights, agent: &str, node: &str) -> Result<(), MissingRight> {
    // The last receiver checks the messages in an envelope.
    if agent == TO_FORWARD && rights.allows_any(Verb::Send) {
        return Ok(());
    }
    rights.require(Verb::Send, if agent.is_empty() { node } else { agent })
}

impl AccessControl {
    /// The rights against which this node checks its own actions.
    pub(crate) fn own_rights(&self) -> &Rights {
        static ALL: Rights = Rights::all();
        if self.ignores_own_rights { &ALL } else { &self.own_rights }
    }

    pub(crate) const fn ignore_own_rights(&mut self) {
        self.ignores_own_rights = true;
    }
}

impl Policy<'_> {
    /// The rights of `node`, which may be this one; `None` while its proof is unknown.
    pub(crate) fn rights_of(&self, node: &NodeId) -> Option<Rights> {
        if self.is_open_mesh() {
            return Some(Rights::all());
        }
        if *node == self.me {
            return Some(self.control.own_rights.clone());
        }
        self.control.admitted.rights_of(node).cloned()
    }

    /// Whether `node` is known to have a list of rights.
    pub(crate) fn is_limited(&self, node: &NodeId) -> bool {
        self.rights_of(node).is_some_and(|rights| !rights.is_all())
    }

    /// Whether `node` is known to have no right at all.
    pub(crate) fn is_reader(&self, node: &NodeId) -> bool {
        self.rights_of(node)
            .is_some_and(|rights| !rights.is_all() && rights.iter().next().is_none())
    }

    /// Whether `node` is known to lack `verb` for every name.
    pub(crate) fn lacks_right(&self, node: &NodeId, verb: Verb) -> bool {
        self.control.admitted.rights_of(node).is_some_and(|rights| !rights.allows_any(verb))
    }

    /// Whether `node` may be a voter.
    pub(crate) fn may_lead(&self, node: &NodeId) -> bool {
        match self.settings.admission {
            Admission::Passes => self.pass_of(node).is_some_and(|pass| pass.may_lead()),
            _ => self.rights_of(node).is_some_and(|rights| rights.is_all()),
        }
    }

    /// Checks that this node may send to `agent` at `to`, or to that node if `agent` is empty.
    pub(crate) fn may_send(&self, to: &NodeId, agent: &str) -> Result<(), MissingRight> {
        let rights = self.control.own_rights();
        if rights.is_all() {
            return Ok(());
        }

        let name = self.name_of(to).unwrap_or_else(|| to.to_string());
        require_send(rights, agent, &name)
    }

    /// The name of `node`, which may be this one.
    pub(crate) fn name_of(&self, node: &NodeId) -> Option<String> {
        if *node == self.me {
            return Some(self.settings.name.clone());
        }
        self.member(node).map(|member| member.name)
    }

    /// Whether the author may publish all messages of a frame. An honest node signs no other.
    pub(crate) fn may_publish(&self, frame: &Bytes) -> bool {
        let admitted = &self.control.admitted;
        if !admitted.has_limited() {
            return true;
        }

        let mut is_allowed = true;
        topics::for_each(frame, |message| {
            let rights = admitted.rights_of(&message.author);
            is_allowed &= rights.is_none_or(|rights| rights.allows_bytes(Verb::Pub, message.topic));
        });
        is_allowed
    }

    /// Whether the view may ignore records of any author.
    pub(crate) fn restricts_authors(&self) -> bool {
        !self.is_open_mesh() || self.store.freezes().next().is_some()
    }

    /// Which records of `author` count in each scope (ADR 0095). That follows from the replicated
    /// state alone: from the proof in the author's member record, and from the freezes. The proof
    /// that admitted the author may be a different one on each replica, so it does not decide.
    pub(crate) fn access_of(&self, author: &NodeId) -> [Access; 2] {
        let access = if self.is_frozen(author) {
            Access::Frozen
        } else if self.is_open_mesh() {
            Access::ALL
        } else if let Some(member) = self.store.record(author, Slot::MEMBER) {
            proof_in(author, &member.record).map_or(Access::Unproven, |proof| self.access_by(proof))
        } else if *author == self.me {
            Access::ALL
        } else if let Some(rights) = self.control.admitted.rights_of(author)
            && self.store.may_have_dropped_goodbyes()
        {
            // An author that left long ago may have lost its goodbye, and still have records in the
            // region.
            return [Access::Unproven, Access::Rights(rights.clone())];
        } else {
            Access::Unproven
        };
        [access.clone(), access]
    }

    fn access_by(&self, mut proof: Proof) -> Access {
        let known = self.control.admitted.of(core::slice::from_ref(&proof.node)).next();
        let is_known = known.is_some_and(|known| known.proof == proof.proof);

        // What a member wrote stays when its pass or certificate ends.
        let mut fallback = None;
        match self.settings.admission {
            Admission::Passes => proof.at = WallMs(0),
            _ => fallback = self.rights_of(&proof.node),
        }

        if is_known || proof.is_valid(self.settings) {
            return Access::Rights(proof.rights(self.settings));
        }
        fallback.map_or(Access::Unproven, Access::Rights)
    }
}
