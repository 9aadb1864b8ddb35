//! Nodes that break the protocol. An adversary runs the real node; what the node sends is dropped,
//! changed or repeated on its way to the network.
//!
//! ```text
//!   Node --sends--> Conduct::falsify --other messages--> network
//!                        `-- forgery: altered frames, forks
//! ```
//!
//! What adversaries do on their own initiative, such as forks and suspicions, is in
//! `world/adversaries.rs`.

mod forgery;

use core::fmt;
use core::str::FromStr;

use bytes::Bytes;
use knhk_mesh_core::digest::Root;
use knhk_mesh_core::identity::{MeshId, NodeId, PeerIx};
use knhk_mesh_core::messages::{Lane, Message, Recovered};
use knhk_mesh_core::rng::Rng;

use crate::units::Ms;
pub(crate) use forgery::{FORKED, forked};
use forgery::{Tampering, altered, author_of, withdraws_suspicions};

/// How a node breaks the protocol.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Kind {
    /// Receives messages and never sends one.
    Silent,
    /// Changes one bit of every signed message that it sends.
    Forge,
    /// Sends old signed messages again with every digest.
    Replay,
    /// Sends every message up to fifty times, but at most [`FLOOD_MOST`] additional messages in
    /// [`FLOOD_EVERY`] milliseconds.
    Flood,
    /// Writes with a clock that is an hour ahead.
    TimeShift,
    /// Sends digests of a state that no node has.
    LieDigest,
    /// Sends no signed message, not even its own.
    Omit,
    /// Sends everything except for what certain authors signed.
    Censor,
    /// Signs two different frames with the same sequence number and sends each to half of its
    /// peers.
    Equivocate,
    /// Keeps signing false suspicions of honest members. All adversaries of this kind name the same
    /// members at the same time.
    Suspect,
    /// Changes the signed messages of others so that they stay well-formed.
    Tamper,
    /// Keeps links to certain nodes and sends them only what adversaries of this kind signed.
    Eclipse,
    /// Answers nodes that recover their state with nothing, with old records or with forgeries.
    ColdBoot,
    /// Reports doubled numbers as an aggregator.
    Double,
}

/// There is no [`Kind`] of this name.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("there is no adversary `{0}`; use one of {all}", all = Kind::names())]
pub struct UnknownKind(String);

impl Kind {
    /// The kinds that work in every mesh.
    pub const ALL: [Kind; 13] = [
        Kind::Silent,
        Kind::Forge,
        Kind::Replay,
        Kind::Flood,
        Kind::TimeShift,
        Kind::LieDigest,
        Kind::Omit,
        Kind::Censor,
        Kind::Equivocate,
        Kind::Suspect,
        Kind::Tamper,
        Kind::Eclipse,
        Kind::ColdBoot,
    ];

    /// The name on the command line and in scenario files.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Kind::Silent => "silent",
            Kind::Forge => "forge",
            Kind::Replay => "replay",
            Kind::Flood => "flood",
            Kind::TimeShift => "time-shift",
            Kind::LieDigest => "lie-digest",
            Kind::Omit => "omit",
            Kind::Censor => "censor",
            Kind::Equivocate => "equivocate",
            Kind::Suspect => "suspect",
            Kind::Tamper => "tamper",
            Kind::Eclipse => "eclipse",
            Kind::ColdBoot => "cold-boot",
            Kind::Double => "double",
        }
    }

    fn names() -> String {
        Kind::ALL.map(Kind::name).join(", ")
    }

    /// Whether it acts against certain nodes, which have to be named.
    #[must_use]
    pub(crate) const fn has_targets(self) -> bool {
        matches!(self, Kind::Censor | Kind::Eclipse)
    }

    /// Whether it writes something when the measured update is written.
    #[must_use]
    pub(crate) const fn writes(self) -> bool {
        matches!(self, Kind::TimeShift | Kind::Equivocate)
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Kind {
    type Err = UnknownKind;
    fn from_str(text: &str) -> Result<Self, UnknownKind> {
        let kind = Kind::ALL.into_iter().find(|kind| kind.name() == text);
        kind.ok_or_else(|| UnknownKind(text.into()))
    }
}

/// The maximum number of messages that a flooding node adds in a period, counted once per receiver:
/// about twenty times what a busy node sends in an interval. Without a limit, flooding nodes that
/// answer each other would multiply their messages for ever.
pub const FLOOD_MOST: usize = 200;
/// The length of the period in milliseconds.
pub const FLOOD_EVERY: Ms = 100;
/// How many times a flooding node sends a message.
const FLOOD_TIMES: usize = 50;
/// How many old messages an adversary keeps.
const MAX_KEPT: usize = 32;

/// A message and its receivers.
pub(crate) type Sending = (Vec<PeerIx>, Lane, Message);

/// The context in which an adversary sends a message.
pub(crate) struct SendContext<'a> {
    pub(crate) ms: Ms,
    pub(crate) mesh: &'a MeshId,
    pub(crate) id_of: &'a dyn Fn(PeerIx) -> Option<NodeId>,
    pub(crate) rng: &'a mut Rng,
}

/// The behaviour of an adversary, and its state.
#[derive(Debug)]
pub(crate) struct Conduct {
    pub(crate) kind: Kind,
    /// The authors that it censors, or the nodes that it eclipses.
    targets: Vec<NodeId>,
    /// All nodes that take part in the eclipse.
    pub(crate) allies: Vec<NodeId>,
    /// Old signed messages.
    kept: Vec<Bytes>,
    /// The last period in which it flooded, and how many messages it added.
    flooded: (Ms, usize),
    tampering: Tampering,
}

impl Conduct {
    /// The conduct of a node whose secret key is `key`.
    pub(crate) fn new(kind: Kind, key: [u8; 32], targets: Vec<NodeId>) -> Self {
        let tampering = Tampering::new(key);
        Conduct { kind, targets, allies: Vec::new(), kept: Vec::new(), flooded: (0, 0), tampering }
    }

    /// What the adversary sends instead of `sending`.
    pub(crate) fn falsify(
        &mut self,
        sending: Sending,
        context: &mut SendContext<'_>,
    ) -> Vec<Sending> {
        let (to, lane, message) = sending;
        match (self.kind, message) {
            (Kind::Silent, _) | (Kind::Omit, Message::Signed(_)) => Vec::new(),
            (Kind::Forge, Message::Signed(bytes)) => {
                vec![(to, lane, Message::Signed(altered(&bytes, context.rng)))]
            }
            (Kind::Tamper, Message::Signed(bytes)) if !self.tampering.is_own(&bytes) => {
                let bytes = self.tampering.tamper(&bytes, context.mesh, context.rng);
                vec![(to, lane, Message::Signed(bytes))]
            }
            (Kind::Censor, Message::Signed(bytes)) if is_by(&bytes, &self.targets) => Vec::new(),
            (Kind::Suspect, Message::Signed(bytes)) if withdraws_suspicions(&bytes) => Vec::new(),
            (Kind::Eclipse, Message::Signed(bytes)) if !is_by(&bytes, &self.allies) => {
                let is_target = |&peer: &PeerIx| {
                    (context.id_of)(peer).is_some_and(|node| self.targets.contains(&node))
                };
                let others = to.into_iter().filter(|peer| !is_target(peer)).collect();
                vec![(others, lane, Message::Signed(bytes))]
            }
            (Kind::ColdBoot, Message::Signed(bytes)) => {
                let instead = self.outdated(lane, bytes, context.rng);
                instead.map(|bytes| (to, lane, Message::Signed(bytes))).into_iter().collect()
            }
            (Kind::ColdBoot, Message::Recovered(answer)) => {
                let nothing = Recovered { sent: 0, next: None, ..answer };
                vec![(to, lane, Message::Recovered(nothing))]
            }
            (Kind::LieDigest, Message::Digest(mut digest)) => {
                let random = context.rng.next_u64().to_le_bytes();
                digest.root = Root(core::array::from_fn(|i| random[i % 8] ^ i as u8));
                vec![(to, lane, Message::Digest(digest))]
            }
            (Kind::Double, Message::Report(report)) => {
                vec![(to, lane, Message::Report(report.doubled()))]
            }
            (Kind::Flood, message) => {
                let times = 1 + self.additional(context.ms, to.len());
                (0..times).map(|_| (to.clone(), lane, message.clone())).collect()
            }
            (Kind::Replay, message) => self.replayed(to, lane, message),
            (_, message) => vec![(to, lane, message)],
        }
    }

    /// The message, preceded by all old ones if it is a digest.
    fn replayed(&mut self, to: Vec<PeerIx>, lane: Lane, message: Message) -> Vec<Sending> {
        let mut out = Vec::new();
        if let Message::Signed(bytes) = &message
            && self.kept.len() < MAX_KEPT
        {
            self.kept.push(bytes.clone());
        }
        if let Message::Digest(_) = &message {
            let again = |old: &Bytes| (to.clone(), Lane::Delta, Message::Signed(old.clone()));
            out.extend(self.kept.iter().map(again));
        }
        out.push((to, lane, message));
        out
    }

    /// What a cold-boot adversary sends instead of a signed message. New records pass. Instead of
    /// old ones, which use the bulk lane, it sends nothing, the author's oldest message or a
    /// forgery.
    fn outdated(&mut self, lane: Lane, bytes: Bytes, rng: &mut Rng) -> Option<Bytes> {
        let author = author_of(&bytes);
        let oldest = self.kept.iter().find(|old| author_of(old) == author).cloned();
        if oldest.is_none() && self.kept.len() < MAX_KEPT {
            self.kept.push(bytes.clone());
        }
        match (lane, rng.below(8)) {
            (Lane::Bulk, 0) => Some(altered(&bytes, rng)),
            (Lane::Bulk, 1..4) => oldest,
            (Lane::Bulk, _) => None,
            _ => Some(bytes),
        }
    }

    /// How many extra copies of a message a flooding node may now send to `peers` peers.
    fn additional(&mut self, ms: Ms, peers: usize) -> usize {
        let period = ms / FLOOD_EVERY;
        if self.flooded.0 != period {
            self.flooded = (period, 0);
        }
        let times = ((FLOOD_MOST - self.flooded.1) / peers.max(1)).min(FLOOD_TIMES - 1);
        self.flooded.1 += times * peers;
        times
    }
}

fn is_by(bytes: &Bytes, authors: &[NodeId]) -> bool {
    author_of(bytes).is_some_and(|author| authors.contains(&author))
}

#[cfg(test)]
mod tests {
    use super::*;
    use knhk_mesh_core::config::{Config, Settings};
    use knhk_mesh_core::identity::{Keypair, ScopeId, Signer as _};
    use knhk_mesh_core::time::WallMs;

    /// The id of a peer begins with its index.
    fn id(peer: PeerIx) -> NodeId {
        NodeId([peer.index() as u8; 32])
    }

    fn adversary(kind: Kind, targets: Vec<NodeId>) -> Conduct {
        Conduct::new(kind, [9; 32], targets)
    }

    fn falsified(adversary: &mut Conduct, ms: Ms, sending: Sending) -> Vec<Sending> {
        let mesh = MeshId([3; 32]);
        let mut rng = Rng::new(1);
        let mut context =
            SendContext { ms, mesh: &mesh, id_of: &|peer| Some(id(peer)), rng: &mut rng };
        adversary.falsify(sending, &mut context)
    }

    fn peers(n: usize) -> Vec<PeerIx> {
        (0..n).map(|i| PeerIx::new(i, 0)).collect()
    }

    /// Two authors and a frame of each.
    fn signed() -> [(NodeId, Bytes); 2] {
        let settings = Settings::new(Config::default()).unwrap();
        [[1; 32], [2; 32]].map(|key| {
            let bytes = forked(&settings, &key, WallMs(5))[0].clone();
            (Keypair::from_secret(&key).node_id(), bytes)
        })
    }

    #[test]
    fn a_kind_parses_from_its_name() {
        for kind in Kind::ALL {
            assert_eq!(kind.to_string().parse(), Ok(kind));
        }
        let unknown = "kind".parse::<Kind>().map_err(|e| e.to_string());
        assert!(unknown.is_err_and(|text| text.contains("silent, forge")));
    }

    #[test]
    fn a_flood_is_limited_in_each_period() {
        let mut flooder = adversary(Kind::Flood, Vec::new());
        let mut sent = |ms| -> usize {
            let sending = (peers(3), Lane::Control, Message::Prune(ScopeId::MESH));
            falsified(&mut flooder, ms, sending).iter().map(|(to, ..)| to.len()).sum()
        };
        assert_eq!(sent(0), 3 * FLOOD_TIMES);
        let rest: usize = (1..FLOOD_EVERY).map(&mut sent).sum();
        let own = 3 * FLOOD_EVERY as usize;
        assert!((FLOOD_MOST - 3..=FLOOD_MOST).contains(&(3 * FLOOD_TIMES + rest - own)));
        assert_eq!(sent(FLOOD_EVERY), 3 * FLOOD_TIMES, "the next period");
    }

    #[test]
    fn a_censor_hides_its_target_and_nothing_else() {
        let [hidden, other] = signed();
        let mut censor = adversary(Kind::Censor, vec![hidden.0]);
        let mut sent =
            |message: Message| falsified(&mut censor, 0, (peers(1), Lane::Delta, message)).len();
        assert_eq!(sent(Message::Signed(hidden.1)), 0);
        assert_eq!(sent(Message::Signed(other.1)), 1);
        assert_eq!(sent(Message::Signed(Bytes::from_static(&[1, 9]))), 1, "a malformed message");
        assert_eq!(sent(Message::Prune(ScopeId::MESH)), 1);
    }

    #[test]
    fn an_eclipsed_node_receives_only_what_the_allies_signed() {
        let [ally, other] = signed();
        let mut adversary = adversary(Kind::Eclipse, vec![id(PeerIx::new(1, 0))]);
        adversary.allies = vec![ally.0];
        let mut receivers = |message: Message| -> Vec<usize> {
            let out = falsified(&mut adversary, 0, (peers(3), Lane::Bulk, message));
            out.iter().flat_map(|(to, ..)| to.iter().map(|peer| peer.index())).collect()
        };
        assert_eq!(receivers(Message::Signed(ally.1)), [0, 1, 2]);
        assert_eq!(receivers(Message::Signed(other.1)), [0, 2]);
        assert_eq!(receivers(Message::Prune(ScopeId::MESH)), [0, 1, 2]);
    }

    #[test]
    fn a_cold_boot_adversary_passes_new_records_and_denies_that_there_are_old_ones() {
        let [(_, bytes), _] = signed();
        let mut liar = adversary(Kind::ColdBoot, Vec::new());
        let new = (peers(1), Lane::Delta, Message::Signed(bytes.clone()));
        let new = falsified(&mut liar, 0, new);
        assert!(matches!(&new[..], [(_, _, Message::Signed(sent))] if *sent == bytes));
        let answer = |sent| Message::Recovered(Recovered { sent, region: ScopeId(3), next: None });
        let end = (peers(1), Lane::Bulk, answer(7));
        let end = falsified(&mut liar, 0, end);
        assert!(matches!(&end[..], [(_, _, nothing)] if *nothing == answer(0)));
    }
}
