//! The rules of presence without a node, and a mesh for the tests of the parts above.

use std::sync::Arc;

use super::*;
use crate::access::{self, AccessControl};
use crate::config::{Config, Settings};
use crate::crdt::{Store, ValueKind};
use crate::error::WriteError;
use crate::frame::{Chain, Kind, RecordHead, Slot, sign_frame};
use crate::identity::{Incarnation, Keypair, Scope, ScopeId, Signer as _};
use crate::links::Link;
use crate::membership::{Announced, Member};
use crate::messages::sink::{PersistId, WriteId};
use crate::messages::{Close, Lane, Message, Persist, Receipt, Sink};
use crate::peer_registry::PeerInfo;
use crate::telemetry::Event;
use crate::time::Hlc;
use crate::topics::Delivery;

const AT: WallMs = WallMs(1_000_000_000);
pub(crate) const TIMES: Times = Times { mono: Time::ZERO, mesh: AT, stamping: AT, verified: AT };

pub(crate) fn key(secret: u8) -> Keypair {
    Keypair::from_secret(&[secret; 32])
}

pub(crate) fn id(secret: u8) -> NodeId {
    key(secret).node_id()
}

/// What node 1 knows about the members of an open mesh.
pub(crate) struct Mesh {
    pub(crate) settings: Arc<Settings>,
    pub(crate) links: Links,
    store: Store,
    access: AccessControl,
    presences: Presences,
    pub(crate) registry: PeerRegistry,
}

impl Mesh {
    pub(crate) fn new() -> Self {
        let settings = Settings::new(Config::default()).unwrap();
        Mesh {
            links: Links::default(),
            store: Store::new(Arc::clone(&settings), ScopeId::MESH, 1),
            access: AccessControl::new(),
            presences: Presences::new(),
            registry: PeerRegistry::new(id(1), (&**settings).into()),
            settings,
        }
    }

    /// Adds a member whose record says `announced`.
    pub(crate) fn add(&mut self, secret: u8, announced: &Announced) -> PeerIx {
        let (name, region) = (format!("n{secret}"), self.settings.region.clone());
        let member = Member {
            wire_version: announced.protocol,
            name: name.clone(),
            region: region.clone(),
            ..Member::default()
        };
        let head = RecordHead::new(Slot::MEMBER, Kind::MEMBER, Hlc::at(AT));
        let record = head.encode(&announced.encode_with(member));
        let incarnation = Incarnation(1);
        let mut chain = Chain::start(ScopeId::MESH, incarnation, Default::default());
        let frame = sign_frame(&mut chain, &[record], &self.settings.mesh, &key(secret));
        self.store.merge(&frame, &mut Vec::new(), &mut |_, _| ()).unwrap();

        let (addresses, zone) = (Vec::new(), String::new());
        let info =
            PeerInfo { id: id(secret), name, addresses, region, zone, leads: false, incarnation };
        self.registry.register(info, Time::ZERO).unwrap()
    }

    /// Adds a member that reads the newest version, and a link with it.
    pub(crate) fn add_linked(&mut self, secret: u8) -> PeerIx {
        self.add_linked_with(secret, &Announced::new(1))
    }

    /// Adds a member whose record says `announced`, and a link with it.
    pub(crate) fn add_linked_with(&mut self, secret: u8, announced: &Announced) -> PeerIx {
        let peer = self.add(secret, announced);
        self.links.add(Link::new(peer, false));
        peer
    }

    pub(crate) fn roster(&self) -> Roster<'_> {
        let context = access::Context { me: id(1), settings: &self.settings, store: &self.store };
        Roster {
            presences: &self.presences,
            policy: self.access.policy(context),
            registry: &self.registry,
            links: &self.links,
            phase: Phase::Ready,
        }
    }
}

/// The effects of a part.
#[derive(Default)]
pub(crate) struct Effects {
    pub(crate) sent: Vec<Message>,
    pub(crate) persisted: Vec<PersistId>,
    pub(crate) refused: Vec<(WriteId, WriteError)>,
    pub(crate) dialled: Vec<NodeId>,
    pub(crate) delivered: usize,
}

impl Sink for Effects {
    fn send(&mut self, _: &[PeerIx], _: Lane, message: &Message) {
        self.sent.push(message.clone());
    }
    fn persist(&mut self, batch: Persist) {
        self.persisted.push(batch.id);
    }
    fn done(&mut self, id: WriteId, result: Result<Receipt, WriteError>) {
        self.refused.extend(result.err().map(|why| (id, why)));
    }
    fn connect(&mut self, node: NodeId, _: bool) {
        self.dialled.push(node);
    }
    fn deliver(&mut self, _: Scope, _: &Delivery) {
        self.delivered += 1;
    }
    fn changed(&mut self, _: Scope, _: ValueKind, _: &[u8]) {}
    fn disconnect(&mut self, _: PeerIx, _: Close) {}
    fn emit(&mut self, _: Event) {}
}

#[test]
fn a_member_that_has_stopped_is_listed_while_it_has_a_link_and_dialled_afterwards() {
    for is_linked in [true, false] {
        let mut mesh = Mesh::new();
        let mut announced = Announced::new(1);
        announced.conduct.stopped = true;
        let peer = mesh.add(2, &announced);
        if is_linked {
            mesh.links.add(Link::new(peer, false));
        }

        let mut rng = Rng::new(1);
        let settings = &*mesh.settings;
        let mut context = Context {
            now: Time::ZERO,
            times: TIMES,
            phase: Phase::Ready,
            policy: mesh.access.policy(access::Context { me: id(1), settings, store: &mesh.store }),
            links: &mesh.links,
            registry: &mut mesh.registry,
            membership: &mut Membership::new(settings, &mut rng, Time::ZERO),
            rng: &mut rng,
        };
        assert_eq!(mesh.presences.unlist_if_offline(&mut context, &id(2)), !is_linked);
        assert_eq!(mesh.presences.next_to_dial(&mut context, false).is_some(), !is_linked);

        assert_eq!(mesh.roster().is_listed(&id(2)), is_linked);
        assert_eq!(mesh.roster().presence(&id(2)), Some(Presence::Stopped));
    }
}
