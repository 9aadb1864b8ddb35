//! Decides whether a node is admitted. A node is checked during the TLS handshake; again after it,
//! because a resumed session skips the certificate verifier; and on every live link when denials or
//! roots change.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_core::admission::{Denial, NEVER, NotAdmitted, Pass, Rights};
use knhk_mesh_core::identity::{Keypair, MeshId, NodeId, Signer};
use knhk_mesh_core::messages::Message;
use knhk_mesh_core::time::WallMs;
use parking_lot::{Mutex, RwLock};
use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::Instant;
use webpki::KeyUsage;

use super::chain::{self, Anchors};
use super::doubts::{Doubt, Doubts};
use super::ended::Seen;
use super::legacy::Gate;
use super::renewals::Renewals;
use super::users::{UserAdmission, UserPeers};
use super::{
    AdmissionError, Credentials, Invitations, Membership, Outlook, Proven, Unproven, certificates,
};
use crate::clock::WallClock;

/// The size of the cache of peers' passes, which resumed sessions need.
const MAX_PEER_PASSES: usize = 8_192;
/// How often a denied node that dials is sent its denial. In between, TLS refuses it.
const SEND_DENIAL_EVERY: Duration = Duration::from_secs(10);
/// The minimum time between requests for a new pass.
const RENEW_EVERY: Duration = Duration::from_secs(30);
/// The same while the node has no links, because the renewer of its pass was denied.
const REPLACE_EVERY: Duration = Duration::from_secs(4);

/// Whether `pass` is ephemeral and has expired. Such a node is refused anyway, so the maps drop
/// their entries for it before they grow.
fn is_of_former_ephemeral(pass: &Pass, now: WallMs) -> bool {
    pass.is_ephemeral() && pass.terms().until <= now
}

/// The admission state of a node, shared by its transport and its node task.
pub struct Trust {
    /// This node's key.
    pub keypair: Arc<Keypair>,
    pub(super) own: NodeId,
    /// The id of its mesh.
    pub mesh: MeshId,
    /// The id of the operator's key, if the mesh has one.
    pub(super) admission_key: Option<NodeId>,
    /// The operator's key, at the node that founded the mesh.
    pub operator: Option<Arc<Keypair>>,
    /// What admits this node.
    pub credentials: Credentials,
    /// What admits it in place of credentials.
    pub(crate) user: Option<UserAdmission>,
    /// The rules of release 5034089.
    pub gate: Gate,
    clock: WallClock,
    /// The data folder, if there is one.
    pub folder: Option<PathBuf>,
    /// What changes while the node runs.
    pub state: Mutex<State>,
    /// The findings about peers' clocks and credentials.
    pub doubts: Mutex<Doubts>,
    anchors: RwLock<Arc<Anchors>>,
    /// Incremented whenever every live link has to be checked again.
    pub(super) changes: watch::Sender<u64>,
    /// Notifies the node task of a new own proof or a denial of this node.
    pub update: Notify,
    /// Notified when an invitation may have ended.
    pub invitation_ended: Notify,
    /// What this process has last written into the file of invitations.
    pub(super) saved_invitations: Mutex<Vec<u8>>,
    /// Whether the stored denials have been loaded through [`Trust::deny`].
    knows_denials: AtomicBool,
    /// The channel for asking the node task about the mesh.
    pub outlook: OnceLock<mpsc::Sender<(NodeId, oneshot::Sender<Outlook>)>>,
}

/// The mutable part of [`Trust`].
#[derive(Default)]
pub struct State {
    /// The denials in the node's state.
    pub(super) denials: HashMap<NodeId, Denial>,
    /// The freezes that are in force.
    pub(super) frozen: HashMap<NodeId, Denial>,
    /// A denial of this node that a peer sent when it closed a connection.
    own_denial: Option<Denial>,
    /// This node's open invitations.
    pub invitations: Invitations,
    pub(super) seen_invitations: Seen,
    pub(super) renewals: Renewals,
    pub(super) pass: Option<Pass>,
    /// The rights in this node's certificate.
    pub(super) certified_rights: Rights,
    /// See [`Trust::ignore_own_rights`].
    pub(super) ignores_rights: bool,
    /// When this node last asked for a new pass.
    asked: Option<Instant>,
    /// This node's TLS certificates, encoded as its proof of admission.
    pub(crate) chain: Bytes,
    /// When the last root expires.
    pub(crate) roots_end: Option<WallMs>,
    /// The valid passes that peers presented.
    pub(super) peer_passes: HashMap<NodeId, Pass>,
    pub(super) user_peers: UserPeers,
    /// When each denied node was last sent its denial.
    denial_sent: HashMap<NodeId, Instant>,
}

impl State {
    /// The denial of an inviter on whom `pass` depends.
    fn denial_of_inviter(&self, pass: &Pass) -> Option<&Denial> {
        let mut denials = pass.inviters().filter_map(|node| self.denials.get(&node));
        denials.find(|denial| denial.voids(pass))
    }

    pub(super) fn has_denied_inviter(&self, pass: &Pass) -> bool {
        self.denial_of_inviter(pass).is_some()
    }

    /// Whether `pass` is void only because a node that renewed it was denied.
    pub(super) fn is_replaceable(&self, pass: &Pass) -> bool {
        let mut denials = pass.inviters().filter_map(|node| self.denials.get(&node));
        self.has_denied_inviter(pass) && !denials.any(|denial| denial.excludes_holder_of(pass))
    }

    /// The denial or freeze of `node`, or else the denial of its inviter.
    fn denial_of(&self, node: &NodeId) -> Option<&Denial> {
        let own = self.denials.get(node).filter(|it| it.is_for_ever());
        own.or_else(|| self.frozen.get(node)).or_else(|| {
            self.denial_of_inviter(self.peer_passes.get(node)?).filter(|it| it.is_exclusion())
        })
    }
}

/// The initial values of the fields of [`Trust`].
pub(crate) struct TrustSettings {
    pub(crate) keypair: Arc<Keypair>,
    pub(crate) mesh: MeshId,
    pub(crate) admission_key: Option<NodeId>,
    pub(crate) operator: Option<Arc<Keypair>>,
    pub(crate) credentials: Credentials,
    pub(crate) user: Option<UserAdmission>,
    pub(crate) clock: WallClock,
    pub(crate) folder: Option<PathBuf>,
}

impl Trust {
    /// Reads the open invitations from the data folder. Blocks on the disk.
    pub(crate) fn open(settings: TrustSettings, gate: Gate) -> Result<Arc<Self>, AdmissionError> {
        let TrustSettings { keypair, mesh, admission_key, operator, credentials, .. } = settings;
        let trust = Trust {
            own: keypair.node_id(),
            keypair,
            mesh,
            admission_key,
            operator,
            credentials,
            user: settings.user,
            gate,
            clock: settings.clock,
            folder: settings.folder,
            state: Mutex::default(),
            doubts: Mutex::default(),
            anchors: RwLock::new(Arc::new(Anchors::SelfSigned)),
            changes: watch::Sender::new(0),
            update: Notify::new(),
            invitation_ended: Notify::new(),
            saved_invitations: Mutex::default(),
            knows_denials: AtomicBool::new(false),
            outlook: OnceLock::new(),
        };
        match &trust.credentials {
            Credentials::None => {}
            Credentials::Membership(membership) => {
                // Ignore expiry here, since the clock may be wrong. It is reported as a health
                // problem.
                membership.check(&trust.own, WallMs(0)).map_err(AdmissionError::OwnPass)?;
                let mut state = trust.state.lock();
                state.pass = Some(membership.pass.clone());
                state.invitations = trust.load_invitations()?;
                state.seen_invitations = Seen::at_start(&state.invitations, trust.now());
                state.renewals = trust.folder.as_deref().map(Renewals::open).unwrap_or_default();
            }
            Credentials::Certificate { roots, .. } => {
                trust.note_end_of_roots(roots);
                let roots = Anchors::Roots(trust.mesh, certificates::read_roots(roots)?);
                *trust.anchors.write() = Arc::new(roots);
            }
        }
        Ok(Arc::new(trust))
    }

    fn load_invitations(&self) -> Result<Invitations, AdmissionError> {
        self.folder.as_deref().map_or_else(|| Ok(Invitations::default()), Invitations::open)
    }

    /// The wall clock's time.
    pub fn now(&self) -> WallMs {
        self.clock.now()
    }

    /// Changes whenever every live link has to be checked again.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Verifies a certificate chain, and returns the node that it identifies.
    pub(crate) fn prove(
        &self,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
        usage: KeyUsage,
    ) -> Result<Proven, Unproven> {
        let wall = WallMs(now.as_secs().saturating_mul(1_000));
        self.gate.prove(&self.anchors(), chain, wall, |anchors| anchors.prove(chain, now, usage))
    }

    /// Like [`Trust::prove`] during a handshake; also records a chain that is outside its validity.
    pub(crate) fn prove_peer(
        &self,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
        usage: KeyUsage,
    ) -> Result<Proven, Unproven> {
        let proven = self.prove(chain, now, usage);
        if proven == Err(Unproven::Expired) {
            self.doubt_dates(chain, WallMs(now.as_secs().saturating_mul(1_000)));
        }
        proven
    }

    fn anchors(&self) -> Arc<Anchors> {
        self.anchors.read().clone()
    }

    /// Checks a node against denials and the legacy lists, regardless of its pass.
    pub(crate) fn check_node(&self, node: &NodeId) -> Result<(), NotAdmitted> {
        // Not `Denied`, because there is no signed denial to send to the node.
        if self.gate.refuses(node) {
            return Err(NotAdmitted::OtherNode);
        }
        let state = self.state.lock();
        let denied = state.denials.get(node).is_some_and(Denial::is_for_ever);
        if denied || state.frozen.contains_key(node) { Err(NotAdmitted::Denied) } else { Ok(()) }
    }

    /// Whether a node that proved its key is admitted now, and until when.
    pub(crate) fn admits(&self, node: &NodeId) -> Result<WallMs, NotAdmitted> {
        self.check_node(node)?;
        if !self.admits_user_of(node) {
            return Err(NotAdmitted::OtherNode);
        }
        if !self.uses_passes() {
            return Ok(NEVER);
        }
        let state = self.state.lock();
        let pass = state.peer_passes.get(node).ok_or(NotAdmitted::OtherNode)?;
        if state.has_denied_inviter(pass) {
            return Err(NotAdmitted::Denied);
        }
        let until = pass.terms().until;
        if until <= self.now() { Err(NotAdmitted::Expired) } else { Ok(until) }
    }

    /// Checks whether the node with these certificates is admitted now, and until when. TLS may
    /// have verified them long ago.
    pub(crate) fn admits_chain(&self, chain: &[CertificateDer<'_>]) -> Result<Proven, NotAdmitted> {
        let proven = self.identify(chain)?;
        let until = self.admits(&proven.node)?.min(proven.until);
        Ok(Proven { until, ..proven })
    }

    /// Identifies the node behind certificates that TLS has verified. It may still have to present
    /// a pass.
    pub(crate) fn identify(&self, chain: &[CertificateDer<'_>]) -> Result<Proven, NotAdmitted> {
        let now = self.now();
        let again = |anchors: &Anchors| anchors.prove_again(chain, now);
        let proven =
            self.gate.prove(&self.anchors(), chain, now, again).map_err(|why| match why {
                Unproven::Expired => NotAdmitted::Expired,
                Unproven::BadProof | Unproven::NotIssued => NotAdmitted::Signature,
            })?;
        self.check_node(&proven.node).map(|()| proven)
    }

    /// Whether peers have to present a pass when a link opens.
    pub fn uses_passes(&self) -> bool {
        matches!(self.credentials, Credentials::Membership(_))
    }

    /// The pass of this node, if it has one.
    pub fn pass(&self) -> Option<Pass> {
        self.state.lock().pass.clone()
    }

    /// Verifies and caches a pass that `node` presented.
    pub(crate) fn check_pass(&self, node: &NodeId, pass: &Pass) -> Result<(), NotAdmitted> {
        let key = self.admission_key.as_ref().ok_or(NotAdmitted::Signature)?;
        let now = self.now();
        let checked = pass.check(node, key, &self.mesh, now);
        if checked == Err(NotAdmitted::Expired) {
            pass.check(node, key, &self.mesh, WallMs(0))?;
            self.doubts.lock().note(*node, Doubt::Pass);
        }
        checked?;
        let mut state = self.state.lock();
        if state.peer_passes.len() == state.peer_passes.capacity() {
            state.peer_passes.retain(|_, pass| !is_of_former_ephemeral(pass, now));
        }
        if state.peer_passes.len() >= MAX_PEER_PASSES {
            state.peer_passes.retain(|_, pass| pass.terms().until > now);
        }
        if state.peer_passes.len() >= MAX_PEER_PASSES
            && let Some(first) = state.peer_passes.keys().next().copied()
        {
            state.peer_passes.remove(&first);
        }
        // A void pass is cached too, so that its holder is sent the denial of its inviter.
        state.peer_passes.insert(*node, pass.clone());
        if state.has_denied_inviter(pass) { Err(NotAdmitted::Denied) } else { Ok(()) }
    }

    /// Whether peers refuse this node's pass only because a node that renewed it was denied.
    pub fn is_renewer_denied(&self) -> bool {
        let state = self.state.lock();
        state.pass.as_ref().is_some_and(|pass| state.is_replaceable(pass))
    }

    /// Whether this node should ask for a new pass now.
    pub fn wants_renewal(&self) -> bool {
        let now = Instant::now();
        let wall = self.now();
        let mut state = self.state.lock();
        let pause = match &state.pass {
            Some(pass) if state.is_replaceable(pass) => REPLACE_EVERY,
            Some(pass) if pass.is_half_over(wall) => RENEW_EVERY,
            _ => return false,
        };
        let wanted = state.asked.is_none_or(|asked| now >= asked + pause);
        if wanted {
            state.asked = Some(now);
        }
        wanted
    }

    /// Stores a new pass of this node. Blocks on the disk.
    pub fn store_pass(&self, pass: Pass) -> Result<(), AdmissionError> {
        let Credentials::Membership(Membership { genesis, .. }) = &self.credentials else {
            return Err(AdmissionError::NoPasses);
        };
        let renewed = Membership { genesis: genesis.clone(), pass };
        renewed.check(&self.own, self.now())?;
        if self.state.lock().has_denied_inviter(&renewed.pass) {
            return Err(NotAdmitted::Denied.into());
        }
        if let Some(folder) = &self.folder {
            renewed.write(folder)?;
        }
        self.state.lock().pass = Some(renewed.pass);
        self.update.notify_one();
        Ok(())
    }

    /// Adds a denial from the node's state.
    pub fn deny(&self, denial: Denial) {
        // Keep the link of a node that denies itself to leave: its goodbye is still in flight.
        let leaves = denial.is_of_itself();
        let now = self.now();
        let mut state = self.state.lock();
        if state.denials.len() == state.denials.capacity() {
            state.denials.retain(|_, held| {
                !held.own_pass().is_some_and(|it| is_of_former_ephemeral(it, now))
            });
        }
        if denial.is_final() {
            state.denials.retain(|_, held| !denial.revokes(held));
        }
        state.denials.insert(denial.node, denial);
        drop(state);
        if !leaves {
            self.changes.send_modify(|count| *count += 1);
        }
    }

    /// Allows issuing passes. Call it once the stored denials have been loaded.
    pub fn begin_to_admit(&self) {
        self.knows_denials.store(true, Ordering::Release);
    }

    /// Whether this node may give passes.
    pub(crate) fn may_admit(&self) -> bool {
        self.knows_denials.load(Ordering::Acquire)
    }

    /// The encoded denial or freeze of the node with these certificates, or the denial of its
    /// inviter; empty if there is none.
    pub(crate) fn denial_of(&self, chain: &[CertificateDer<'_>]) -> Bytes {
        let node = chain.get(1).and_then(chain::public_key);
        let denial = node.and_then(|node| self.state.lock().denial_of(&node).cloned());
        denial.map(|denial| Message::Denial(denial).encode()).unwrap_or_default()
    }

    /// Keeps `reason`, with which a peer closed a connection, if it is a valid denial of this node
    /// or of its inviter.
    pub(crate) fn receive_denial(&self, reason: &Bytes) {
        let is_inviter =
            |node| self.pass().is_some_and(|pass| pass.inviters().any(|it| it == node));
        if let Ok(Message::Denial(denial)) = Message::decode(reason)
            && (denial.node == self.own || (denial.is_exclusion() && is_inviter(denial.node)))
            && !denial.admin().is_some_and(|admin| self.excludes(admin))
            && self.admission_key.is_some_and(|key| denial.check(&key, &self.mesh).is_ok())
        {
            self.state.lock().own_denial = Some(denial);
            self.update.notify_one();
        }
    }

    /// Takes the denial of this node that a peer sent when it closed a connection.
    pub fn take_own_denial(&self) -> Option<Denial> {
        self.state.lock().own_denial.take()
    }

    /// Checks a dialling node during the handshake. A denied node is let through once in
    /// [`SEND_DENIAL_EVERY`], so that it can be sent its denial.
    pub(crate) fn may_dial(&self, node: &NodeId) -> Result<(), NotAdmitted> {
        let may = self.check_node(node);
        if may != Err(NotAdmitted::Denied) {
            return may;
        }
        let now = Instant::now();
        let mut state = self.state.lock();
        // There are no more entries than denials.
        match state.denial_sent.insert(*node, now) {
            Some(last) if now < last + SEND_DENIAL_EVERY => {
                state.denial_sent.insert(*node, last);
                may
            }
            _ => Ok(()),
        }
    }

    /// Waits until the node has to look at [`Trust::own_proof`] and [`Trust::take_own_denial`]
    /// again.
    pub async fn updated(&self) {
        self.update.notified().await;
    }

    /// Reads this node's certificate, if an authority issues it. Blocks on the disk.
    pub(crate) fn certificate(&self) -> Result<Option<CertificateDer<'static>>, AdmissionError> {
        let Credentials::Certificate { certificate: path, .. } = &self.credentials else {
            return Ok(self.gate.certificate(&self.keypair)?);
        };
        let first = certificates::read(path)?.into_iter().next();
        Ok(first)
    }

    /// Checks this node's own certificates as a peer would.
    pub(crate) fn check_own(&self, chain: &[CertificateDer<'_>]) -> Result<(), AdmissionError> {
        let now = UnixTime::since_unix_epoch(Duration::from_millis(self.now().0));
        let reason = match self.prove(chain, now, KeyUsage::client_auth()) {
            Ok(proven) if proven.node == self.own => return Ok(()),
            Ok(_) => "it is for another node".to_owned(),
            Err(why @ Unproven::Expired) => format!(
                "{why} by this machine's clock, which shows {}. Set the clock if that is wrong",
                crate::clock::in_utc(self.now())
            ),
            Err(why) => why.to_string(),
        };
        let path = match &self.credentials {
            Credentials::Certificate { certificate, .. } => certificate.clone(),
            _ => PathBuf::new(),
        };
        Err(AdmissionError::NotOurs { path, reason })
    }

    /// Reads the roots again and checks every link. Blocks on the disk.
    pub(crate) fn reload_roots(&self) -> Result<(), AdmissionError> {
        if let Credentials::Certificate { roots, .. } = &self.credentials {
            self.note_end_of_roots(roots);
            let roots = Anchors::Roots(self.mesh, certificates::read_roots(roots)?);
            *self.anchors.write() = Arc::new(roots);
            self.changes.send_modify(|count| *count += 1);
        }
        Ok(())
    }
}

impl std::fmt::Debug for Trust {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Trust({:?})", self.credentials)
    }
}
