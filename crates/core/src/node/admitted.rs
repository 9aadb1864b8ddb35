//! Admission of authors, in a mesh that requires proofs. An author's records are accepted only once
//! its proof is known, so that records of invented keys take no memory.
//!
//! ```text
//!   a new member          its first record is its member record, which contains the proof
//!   repair by a session   the proofs of all authors come before their records
//! ```
//!
//! A message that arrives before the proof is refused, and a later session brings both. So replicas
//! accept the same records in any order. A proof is kept as long as the replicas hold anything of
//! its author, also without the member record, which a conviction removes.

use core::slice;
use std::collections::BTreeSet;

use bytes::Bytes;

use super::{Node, NodeId, Now, Scope};
use crate::admission::{Denial, Proof};
use crate::config::Admission;
use crate::error::Refused;
use crate::frame::{Record, Slot, Unverified, Verified};
use crate::identity::{Incarnation, PeerIx};
use crate::membership::Member;
use crate::messages::{Message, Sink};

/// Whether a message contains a member record, which may prove that its author was admitted.
pub(super) fn may_prove_admission(message: &Unverified) -> bool {
    message.records().any(|(_, record)| record.head.slot == Slot::MEMBER)
}

/// The proof in a member record.
pub(super) fn proof_in(author: &NodeId, record: &Record<'_>) -> Option<Proof> {
    let member = Member::decode(record.payload).ok()?;
    Some(Proof { node: *author, at: record.head.hlc.wall(), proof: member.proof })
}

impl Node {
    /// Admits the authors whose proofs a peer sends before their records.
    pub(super) fn on_proofs(
        &mut self,
        now: Now,
        via: PeerIx,
        proofs: &[Proof],
        sink: &mut dyn Sink,
    ) {
        let Node { settings, admitted, .. } = self;
        let mut admit = |proof| admitted.admit(settings, proof);
        if matches!(settings.admission, Admission::Proofs(_)) {
            // An honest peer may have checked some with roots that this node does not have.
            for proof in proofs {
                admit(proof);
            }
        } else if !proofs.iter().all(admit) {
            self.on_refused(now, via, Refused::Signature, sink);
        }
    }

    /// Whether the records of `author` are accepted.
    pub(super) fn is_admitted(&self, author: &NodeId) -> bool {
        matches!(self.settings.admission, Admission::Open)
            || *author == self.id()
            || self.admitted.contains(author)
    }

    /// Whether the author of `message` is admitted, if need be by the member record in it.
    pub(super) fn admits_author(&mut self, message: &Verified) -> bool {
        let author = &message.header().fields.author;
        let mut records = message.leaves().iter().filter_map(|leaf| message.record(leaf));
        self.is_admitted(author)
            || records
                .find(|record| record.head.slot == Slot::MEMBER)
                .and_then(|record| proof_in(author, &record))
                .is_some_and(|proof| self.admitted.admit(&self.settings, &proof))
    }

    /// Drops the proofs of nodes that have no records left. They would accumulate otherwise, and a
    /// peer could send every proof that it knows.
    pub(super) fn forget_unused_proofs(&mut self) {
        let Node { replicas, admitted, .. } = self;
        let authors: BTreeSet<&NodeId> =
            replicas.iter().flat_map(|replica| replica.store.authors()).collect();
        admitted.retain(|node| authors.contains(node));
        replicas.iter_mut().for_each(|replica| replica.store.forget_unused_access());
    }

    /// What the next start needs besides the records of others: the proofs of authors without a
    /// member record, and the denials of nodes that left.
    #[must_use]
    pub fn besides_records(&self) -> Vec<Bytes> {
        let mesh = self.store(Scope::Mesh);
        let authors = self.replicas.iter().flat_map(|replica| replica.store.authors());
        let unproved = authors.filter(|author| mesh.record(author, Slot::MEMBER).is_none());
        let proofs = unproved.filter_map(|author| self.proof_of(author));
        let departures = mesh.denials().filter(Denial::is_of_itself).map(Message::Denial);
        proofs.chain(departures.map(|message| message.encode())).collect()
    }

    /// The message with the proof that `author` was admitted.
    pub(super) fn proof_of(&self, author: &NodeId) -> Option<Bytes> {
        let proof = self.admitted.of(slice::from_ref(author)).next()?;
        Some(Message::Proofs(vec![proof.clone()]).encode())
    }

    /// Reads the proofs from the records that were on disk, and drops the authors without one.
    pub(super) fn admit_restored(&mut self) {
        let mut authors: Vec<NodeId> =
            self.replicas.iter().flat_map(|replica| replica.store.authors().copied()).collect();
        authors.retain(|author| !self.is_admitted(author));
        for author in authors {
            let member = self.store(Scope::Mesh).record(&author, Slot::MEMBER);
            let proof = member.and_then(|live| proof_in(&author, &live.record));
            if !proof.is_some_and(|proof| self.admitted.admit(&self.settings, &proof)) {
                for replica in &mut self.replicas {
                    replica.store.drop_up_to(&author, Incarnation(u64::MAX), &mut |_, _| ());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use core::time::Duration;

    use super::*;
    use crate::admission::{NEVER, Pass, Terms};
    use crate::config::{Config, Settings};
    use crate::frame::{Chain, Kind, RecordHead, sign_frame};
    use crate::identity::{Genesis, Keypair, ScopeId, Signer as _};
    use crate::messages::{Input, Lane, Message};
    use crate::node::writer::tests::Stalled;
    use crate::node::{Phase, Restored};
    use crate::time::{Hlc, Now, Time, WallMs};

    fn pair(secret: u8) -> Keypair {
        Keypair::from_secret(&[secret; 32])
    }

    /// Sends the node 1 proofs of the nodes 3 and 4, then a record of node 3. Returns whose proofs
    /// it has then, and hours later.
    fn kept_proofs(admission: Admission) -> [Vec<u8>; 2] {
        let admission_key = Some(pair(9).node_id());
        let genesis = Genesis { admission_key, ..Genesis::default() };
        let settings = Settings::new(Config { genesis, admission, ..Config::default() }).unwrap();
        let mesh = settings.mesh;
        let mut now = Now { mono: Time::ZERO, wall: WallMs(1_000_000) };
        let restored = Restored { new_key: true, ..Restored::default() };
        let mut node = Node::new(settings, Box::new(pair(1)), &restored, 1, now);
        node.phase = Phase::Ready;
        let mut disk = Stalled::default();
        let peer = pair(2).node_id();
        node.handle(now, Input::LinkUp { node: peer, dialled: true }, &mut disk);
        let via = node.peer(&peer).unwrap();
        let proof = |secret: u8| {
            let node = pair(secret).node_id();
            let terms = Terms { node, region: None, inviter: false, may_lead: true, until: NEVER };
            let proof = Pass::by_operator(&pair(9), &mesh, terms).encode().into();
            Proof { node, at: now.wall, proof }
        };
        let proofs = Message::Proofs([3, 4].map(proof).to_vec());
        node.handle(now, Input::Control(via, &proofs), &mut disk);
        let mut chain = Chain::start(ScopeId::MESH, Incarnation(1), Default::default());
        let head = RecordHead::new(Slot(16), Kind(99), Hlc::at(now.wall));
        let frame = sign_frame(&mut chain, &[head.encode(b"")], &mesh, &pair(3));
        node.handle(now, Input::Verified(via, Lane::Bulk, &frame), &mut disk);
        let kept = |node: &Node| {
            let known = |secret: &u8| node.admitted.contains(&pair(*secret).node_id());
            (1..=9).filter(known).collect()
        };
        let first = kept(&node);
        for _ in 0..4 {
            now.mono = now.mono + Duration::from_secs(3_600);
            node.handle(now, Input::Timeout, &mut disk);
        }
        [first, kept(&node)]
    }

    #[test]
    fn proofs_are_kept_where_a_mesh_asks_for_them_and_as_long_as_their_authors_have_records() {
        assert_eq!(kept_proofs(Admission::Passes), [vec![3, 4], vec![3]]);
        assert_eq!(kept_proofs(Admission::Open), [vec![], vec![]]);
    }
}
