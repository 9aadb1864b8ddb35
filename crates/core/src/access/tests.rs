//! The rules of access control, without a node.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::*;
use crate::admission::{Denial, NEVER, Terms};
use crate::config::Config;
use crate::error::Refused;
use crate::frame::{Chain, Kind, RecordHead, sign_frame};
use crate::identity::{Genesis, Incarnation, Keypair, ScopeId, Signer as _};
use crate::phase::Phase;
use crate::time::Hlc;

const AT: WallMs = WallMs(1_000_000);
const OPERATOR: u8 = 9;

fn key(secret: u8) -> Keypair {
    Keypair::from_secret(&[secret; 32])
}

fn id(secret: u8) -> NodeId {
    key(secret).node_id()
}

/// The settings and the store of node 1, in a mesh with passes.
struct Mesh {
    settings: Arc<Settings>,
    store: Store,
}

impl Mesh {
    fn new() -> Self {
        let genesis = Genesis { admission_key: Some(id(OPERATOR)), ..Genesis::default() };
        let config = Config { genesis, admission: Admission::Passes, ..Config::default() };
        let settings = Settings::new(config).unwrap();
        Mesh { store: Store::new(Arc::clone(&settings), ScopeId::MESH, 1), settings }
    }

    fn context(&self) -> Context<'_> {
        Context { me: id(1), settings: &self.settings, store: &self.store }
    }

    fn proof(&self, signer: u8, node: NodeId, inviter: bool) -> Proof {
        let terms = Terms { node, region: None, inviter, may_lead: true, until: NEVER };
        let proof = Pass::by_operator(&key(signer), &self.settings.mesh, terms).encode().into();
        Proof { node, at: AT, proof }
    }
}

#[test]
fn a_proof_that_the_operator_has_not_signed_admits_nobody() {
    let (mesh, mut control) = (Mesh::new(), AccessControl::new());
    let proofs = [mesh.proof(OPERATOR, id(2), false), mesh.proof(3, id(3), false)];

    assert_eq!(control.on_proofs(&mesh.settings, &proofs), Err(Refused::Signature));
    let policy = control.policy(mesh.context());
    assert_eq!([1, 2, 3].map(|node| policy.is_admitted(&id(node))), [true, true, false]);
}

#[test]
fn only_the_list_of_an_inviter_retires_a_member() {
    for is_inviter in [true, false] {
        let (mut mesh, mut control) = (Mesh::new(), AccessControl::new());
        assert!(control.admit(&mesh.settings, &mesh.proof(OPERATOR, id(2), is_inviter)));

        let nodes = BTreeSet::from([id(3)]);
        let payload = control.policy(mesh.context()).retirement_payload(&nodes, None);
        let record = RecordHead::new(Slot::RETIRED, Kind::RETIRED, Hlc::at(AT)).encode(&payload);
        let mut chain = Chain::start(ScopeId::MESH, Incarnation(1), Default::default());
        let frame = sign_frame(&mut chain, &[record], &mesh.settings.mesh, &key(2));
        mesh.store.merge(&frame, &mut Vec::new(), &mut |_, _| ()).unwrap();

        let changed = control.read_retirements(mesh.context(), &id(2));
        assert_eq!(changed.len(), usize::from(is_inviter));
        assert_eq!(control.policy(mesh.context()).is_retired(&id(3)), is_inviter);
    }
}

#[test]
fn a_second_denial_keeps_the_phase_that_the_first_has_interrupted() {
    let (mesh, mut control) = (Mesh::new(), AccessControl::new());
    let denial = Denial::sign(&key(OPERATOR), &mesh.settings.mesh, id(1), AT);

    for (phase, is_first) in [(Phase::Recovering, true), (Phase::Denied, false)] {
        let interruption = Interruption { denial: denial.clone(), phase, recovers_silently: false };
        assert_eq!(control.interrupt(interruption), is_first);
    }
    assert_eq!(control.interrupted_phase(), Some(Phase::Recovering));
    assert!(control.policy(mesh.context()).is_denied(&id(1)));
}
