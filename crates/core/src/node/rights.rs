//! The rights of this node and of the others, from their proofs of admission (ADR 0094).

use bytes::Bytes;

use super::{Node, NodeId, Scope};
use crate::admission::{MissingRight, Rights, Verb};
use crate::config::Admission;
use crate::frame::Slot;
use crate::mail::TO_FORWARD;
use crate::topics::{Delivery, for_each};

/// Checks that `rights` allow a message for `agent`, or for the node called `node` itself.
pub(super) fn require_send(rights: &Rights, agent: &str, node: &str) -> Result<(), MissingRight> {
    // The last receiver checks the messages in an envelope.
    if agent == TO_FORWARD && rights.allows_any(Verb::Send) {
        return Ok(());
    }
    rights.require(Verb::Send, if agent.is_empty() { node } else { agent })
}

impl Node {
    /// The rights of `node`, which may be this one; `None` while its proof of admission is unknown.
    /// In an open mesh, every node has all rights.
    #[must_use]
    pub fn rights_of(&self, node: &NodeId) -> Option<Rights> {
        if matches!(self.settings.admission, Admission::Open) {
            return Some(Rights::all());
        }
        if *node == self.id() {
            return Some(self.writer.rights.clone());
        }
        self.admitted.rights_of(node).cloned()
    }

    /// The rights against which this node checks its own actions.
    #[must_use]
    pub fn own_rights(&self) -> &Rights {
        static ALL: Rights = Rights::all();
        if self.writer.ignores_rights { &ALL } else { &self.writer.rights }
    }

    /// Makes the node send what its rights forbid, so that a test can see the others refuse it.
    #[doc(hidden)]
    pub const fn ignore_own_rights(&mut self) {
        self.writer.ignores_rights = true;
    }

    /// Whether `node` is known to have a list of rights.
    #[must_use]
    pub fn is_limited(&self, node: &NodeId) -> bool {
        self.rights_of(node).is_some_and(|rights| !rights.is_all())
    }

    /// Whether `node` is known to have no right at all.
    #[must_use]
    pub fn is_reader(&self, node: &NodeId) -> bool {
        self.rights_of(node).is_some_and(|it| !it.is_all() && it.iter().next().is_none())
    }

    /// Whether `node` is known to lack `verb` for every name.
    pub(super) fn lacks(&self, node: &NodeId, verb: Verb) -> bool {
        self.admitted.rights_of(node).is_some_and(|rights| !rights.allows_any(verb))
    }

    /// Checks that this node may send to `agent` at `to`, or to that node if `agent` is empty.
    ///
    /// # Errors
    /// Returns the right that is missing.
    pub fn may_send(&self, to: &NodeId, agent: &str) -> Result<(), MissingRight> {
        if self.own_rights().is_all() {
            return Ok(());
        }
        let name = match self.member(to) {
            _ if *to == self.id() => self.settings.name.clone(),
            Some(member) => member.name,
            None => to.to_string(),
        };
        require_send(self.own_rights(), agent, &name)
    }

    /// The encoded index of the agents of `node`. That of a reader or a frozen node does not count.
    #[must_use]
    pub fn agent_index(&self, node: &NodeId) -> Option<&[u8]> {
        let live = self.store(Scope::Mesh).record(node, Slot::AGENTS)?;
        (!self.is_reader(node) && !self.is_frozen(node)).then_some(live.record.payload)
    }

    /// The frames of messages that were delivered and are kept, for a subscriber that asks later.
    pub fn kept_messages(&self, scope: Scope) -> impl Iterator<Item = &Bytes> {
        self.topics(scope).kept().filter(|frame| self.is_allowed_frame(frame))
    }

    /// Whether subscribers get `delivery`. A forbidden frame stays in the log of its author, so
    /// that it leaves no gap there.
    pub(super) fn may_deliver(&self, delivery: &Delivery) -> bool {
        match delivery {
            Delivery::Frame(frame) => self.is_allowed_frame(frame),
            Delivery::Missed { .. } => true,
        }
    }

    /// Whether the author may publish all messages of a frame. An honest node signs no other.
    fn is_allowed_frame(&self, frame: &Bytes) -> bool {
        let mut is_allowed = true;
        if self.admitted.has_limited() {
            for_each(frame, |message| {
                let rights = self.admitted.rights_of(&message.author);
                is_allowed &= rights.is_none_or(|it| it.allows_bytes(Verb::Pub, message.topic));
            });
        }
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admission::{NEVER, Pass, Terms};
    use crate::config::{Config, Settings};
    use crate::frame::{Chain, Kind, RecordHead, sign_frame};
    use crate::identity::{Genesis, Incarnation, Keypair, ScopeId, Signer as _};
    use crate::membership::Member;
    use crate::messages::{Input, Lane};
    use crate::node::Restored;
    use crate::node::writer::tests::Stalled;
    use crate::time::{Hlc, Now, Time, WallMs};

    #[test]
    fn a_limited_member_cannot_pose_as_an_old_release() {
        let [operator, own, other] = [9, 1, 2].map(|secret| Keypair::from_secret(&[secret; 32]));
        let genesis = Genesis { admission_key: Some(operator.node_id()), ..Genesis::default() };
        let config = Config { genesis, admission: Admission::Passes, ..Config::default() };
        let settings = Settings::new(config).unwrap();
        let (mesh, id) = (settings.mesh, other.node_id());
        let now = Now { mono: Time::ZERO, wall: WallMs(1_000_000) };
        let restored = Restored { new_key: true, ..Restored::default() };
        let mut node = Node::new(settings, Box::new(own), &restored, 1, now);
        let mut disk = Stalled::default();
        node.handle(now, Input::LinkUp { node: id, dialled: true }, &mut disk);
        let via = node.peer(&id).unwrap();
        let mut chain = Chain::start(ScopeId::MESH, Incarnation(1), Default::default());
        for (rights, protocol) in [(Rights::all(), 2), (Rights::none(), 3)] {
            let terms =
                Terms { node: id, region: None, inviter: false, may_lead: true, until: NEVER };
            let pass = Pass::by_operator(&operator, &mesh, terms);
            let proof = pass.with_rights(rights.clone(), &operator, &mesh).encode().into();
            let (name, region) = ("ci".into(), "eu".into());
            let member = Member { wire_version: 2, name, region, proof, ..Member::default() };
            let head = RecordHead::new(Slot::MEMBER, Kind::MEMBER, Hlc::at(now.wall));
            let frame = sign_frame(&mut chain, &[head.encode(&member.encode())], &mesh, &other);
            node.handle(now, Input::Verified(via, Lane::Bulk, &frame), &mut disk);
            assert_eq!(node.rights_of(&id), Some(rights));
            let announced = node.announced_by_members().map(|(_, announced)| announced.protocol);
            assert_eq!(announced.collect::<Vec<_>>(), [protocol]);
        }
    }
}
