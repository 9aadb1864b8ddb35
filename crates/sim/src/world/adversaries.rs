//! What adversaries do on their own initiative: they fork their chains, suspect honest members, and
//! dial the nodes that they surround.

use std::collections::BTreeSet;

use knhk_mesh_core::frame::Slot;
use knhk_mesh_core::identity::{NodeId, PeerIx, Scope};
use knhk_mesh_core::membership::Suspicion;
use knhk_mesh_core::messages::{Lane, Message};

use super::{NodeIx, World};
use crate::adversary::{Conduct, FORKED, Kind, forked};

impl World {
    /// Makes node `i` break the protocol, without targets.
    pub fn corrupt(&mut self, i: NodeIx, kind: Kind) {
        self.corrupt_against(i, kind, &[]);
    }

    /// Makes node `i` break the protocol. A censor hides what `targets` sign, and an eclipse
    /// surrounds them.
    pub(crate) fn corrupt_against(&mut self, i: NodeIx, kind: Kind, targets: &[NodeIx]) {
        let targets = targets.iter().map(|&target| self.id(target)).collect();
        let conduct = Conduct::new(kind, self.keys[i], targets);
        self.engine.host_mut(i).conduct = Some(Box::new(conduct));
        if kind == Kind::TimeShift {
            self.set_clock_error(i, 3_600_000);
        }
        if kind == Kind::Eclipse {
            let all = self.adversaries(Kind::Eclipse);
            let allies: Vec<NodeId> = all.iter().map(|&i| self.id(i)).collect();
            for i in all {
                if let Some(conduct) = &mut self.engine.host_mut(i).conduct {
                    conduct.allies.clone_from(&allies);
                }
            }
        }
    }

    /// How node `i` breaks the protocol, if it does.
    #[must_use]
    pub(crate) fn kind(&self, i: NodeIx) -> Option<Kind> {
        self.engine.host(i).kind()
    }

    /// Whether node `i` keeps to the protocol.
    #[must_use]
    pub fn is_honest(&self, i: NodeIx) -> bool {
        self.engine.host(i).is_honest()
    }

    /// The adversaries of this kind that run.
    #[must_use]
    pub(crate) fn adversaries(&self, kind: Kind) -> Vec<NodeIx> {
        (0..self.len()).filter(|&i| self.is_up(i) && self.kind(i) == Some(kind)).collect()
    }

    /// Makes node `i` sign two frames with the same sequence number and send each to half of its
    /// peers. Returns the receivers of each frame.
    pub(crate) fn fork(&mut self, i: NodeIx) -> [Vec<NodeIx>; 2] {
        let frames = forked(&self.settings, &self.keys[i], self.clock_of(i).wall);
        let peers: Vec<PeerIx> = self.node(i).linked().collect();
        let (first, second) = peers.split_at(peers.len() / 2);
        let now = self.engine.now;
        let (shard, local, shared) = self.engine.place(i);
        for (to, frame) in [first, second].into_iter().zip(frames) {
            let sending = (to.to_vec(), Lane::Delta, Message::Signed(frame));
            shard.send(now, local, &sending, shared);
        }
        let registry = self.node(i).registry();
        let index = |&peer: &PeerIx| self.by_id(&registry.get(peer)?.id);
        let receivers = [first, second].map(|half| half.iter().filter_map(index).collect());
        self.engine.queue_sent();
        receivers
    }

    /// How many versions of the forked record of `author` the nodes `at` hold.
    pub(crate) fn branches(&self, at: &[NodeIx], author: &NodeId) -> usize {
        let held = |&i: &NodeIx| {
            let live = self.node(i).store(Scope::Mesh).record(author, FORKED)?;
            Some(live.record.payload.to_vec())
        };
        at.iter().filter_map(held).collect::<BTreeSet<_>>().len()
    }

    /// Node `i` signs that it has not reached `victims` for two hours.
    pub fn suspect(&mut self, i: NodeIx, victims: &[NodeIx]) {
        let store = self.node(i).store(Scope::Mesh);
        let since = (self.clock().wall.0 / 1_000) as u32 - 7_200;
        let suspicion = |&victim: &NodeIx| {
            let node = self.id(victim);
            let record = store.record(&node, Slot::MEMBER)?;
            Some(Suspicion { node, version: (record.incarnation, record.seq), since })
        };
        let mut suspicions: Vec<Suspicion> = victims.iter().filter_map(suspicion).collect();
        suspicions.sort_unstable();
        let now = self.engine.now;
        let (shard, local, shared) = self.engine.place(i);
        shard.with_node(now, local, shared, |node, now, sink| node.suspect(now, &suspicions, sink));
        self.after_call(i);
    }

    /// Every adversary of [`Kind::Suspect`] suspects `victims`.
    pub fn suspect_together(&mut self, victims: &[NodeIx]) {
        self.adversaries(Kind::Suspect).into_iter().for_each(|i| self.suspect(i, victims));
    }

    /// Every adversary of [`Kind::Suspect`] suspects all honest nodes that run. If one list cannot
    /// hold them, all adversaries name the same ones.
    pub fn suspect_all(&mut self) {
        let honest: Vec<NodeIx> =
            (0..self.len()).filter(|&i| self.is_up(i) && self.is_honest(i)).collect();
        self.suspect_together(&honest);
    }

    /// Every adversary of `kind` dials each of `victims` that it has no link with.
    pub(crate) fn surround(&mut self, kind: Kind, victims: &[NodeIx]) {
        for i in self.adversaries(kind) {
            for &victim in victims {
                if !self.links.contains(&(i.min(victim), i.max(victim))) {
                    self.dial(i, victim);
                }
            }
        }
    }
}
