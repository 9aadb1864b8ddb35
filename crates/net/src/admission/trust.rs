//! Decides whether a node is admitted. A node is checked during the TLS handshake; again after it,
//! because a resumed session skips the certificate verifier; and on every live link when denials or
//! roots change.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_base::future::boxed;
use knhk_mesh_core::admission::{Denial, NEVER, NotAdmitted, Pass, Rights, Terms};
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
use super::invitations::{self, Granted};
use super::legacy::Gate;
use super::{
    AdmissionError, Application, Credentials, InvitationRefused, Invitations, Membership, Outlook,
    Proven, StandingTerms, Unproven, certificates,
};
use crate::clock::WallClock;
use crate::dropped::Dropped;
use crate::fs::new_file;

/// The size of the cache of peers' passes, which resumed sessions need.
const MAX_PEER_PASSES: usize = 8_192;
/// How often a denied node that dials is sent its denial. In between, TLS refuses it.
const SEND_DENIAL_EVERY: Duration = Duration::from_secs(10);
/// The minimum time between requests for a new pass.
const RENEW_EVERY: Duration = Duration::from_secs(30);

/// The admission state of a node, shared by its transport and its node task.
pub struct Trust {
    /// This node's key.
    pub keypair: Arc<Keypair>,
    own: NodeId,
    /// The id of its mesh.
    pub mesh: MeshId,
    /// The id of the operator's key, if the mesh has one.
    admission_key: Option<NodeId>,
    /// The operator's key, at the node that founded the mesh.
    pub operator: Option<Arc<Keypair>>,
    /// What admits this node.
    pub credentials: Credentials,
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
    saving: Mutex<()>,
    /// Whether the stored denials have been loaded through [`Trust::deny`].
    knows_denials: AtomicBool,
    /// The channel for asking the node task about the mesh.
    pub outlook: OnceLock<mpsc::Sender<oneshot::Sender<Outlook>>>,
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
    /// When each denied node was last sent its denial.
    denial_sent: HashMap<NodeId, Instant>,
}

impl State {
    /// Whether an inviter on whom `pass` depends was denied.
    pub(super) fn has_denied_inviter(&self, pass: &Pass) -> bool {
        let mut denials = pass.inviters().filter_map(|node| self.denials.get(&node));
        denials.any(|denial| denial.voids(pass))
    }
}

/// The initial values of the fields of [`Trust`].
pub(crate) struct TrustSettings {
    pub(crate) keypair: Arc<Keypair>,
    pub(crate) mesh: MeshId,
    pub(crate) admission_key: Option<NodeId>,
    pub(crate) operator: Option<Arc<Keypair>>,
    pub(crate) credentials: Credentials,
    pub(crate) clock: WallClock,
    pub(crate) folder: Option<PathBuf>,
}

impl Trust {
    /// Reads the open invitations from the data folder. Blocks on the disk.
    pub(crate) fn open(settings: TrustSettings, gate: Gate) -> Result<Arc<Self>, AdmissionError> {
        let TrustSettings { keypair, mesh, admission_key, operator, credentials, clock, folder } =
            settings;
        let trust = Trust {
            own: keypair.node_id(),
            keypair,
            mesh,
            admission_key,
            operator,
            credentials,
            gate,
            clock,
            folder,
            state: Mutex::default(),
            doubts: Mutex::default(),
            anchors: RwLock::new(Arc::new(Anchors::SelfSigned)),
            changes: watch::Sender::new(0),
            update: Notify::new(),
            saving: Mutex::default(),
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
        if self.state.lock().has_denied_inviter(pass) {
            return Err(NotAdmitted::Denied);
        }
        let checked = pass.check(node, key, &self.mesh, now);
        if checked == Err(NotAdmitted::Expired) {
            pass.check(node, key, &self.mesh, WallMs(0))?;
            self.doubts.lock().note(*node, Doubt::Pass);
        }
        checked?;
        let mut state = self.state.lock();
        if state.peer_passes.len() >= MAX_PEER_PASSES {
            state.peer_passes.retain(|_, pass| pass.terms().until > now);
        }
        if state.peer_passes.len() >= MAX_PEER_PASSES
            && let Some(first) = state.peer_passes.keys().next().copied()
        {
            state.peer_passes.remove(&first);
        }
        state.peer_passes.insert(*node, pass.clone());
        Ok(())
    }

    /// Whether this node should ask for a new pass now.
    pub fn wants_renewal(&self) -> bool {
        let now = Instant::now();
        let wall = self.now();
        let mut state = self.state.lock();
        let wanted = state.pass.as_ref().is_some_and(|pass| pass.is_half_over(wall))
            && state.asked.is_none_or(|asked| now >= asked + RENEW_EVERY);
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
        if let Some(folder) = &self.folder {
            renewed.write(folder)?;
        }
        self.state.lock().pass = Some(renewed.pass);
        self.update.notify_one();
        Ok(())
    }

    /// Gives `node` a pass for the secret of an invitation. A counted use is on disk before this
    /// returns.
    pub async fn redeem(
        self: &Arc<Self>,
        node: NodeId,
        secret: &[u8; 16],
    ) -> Result<Membership, InvitationRefused> {
        self.check_node(&node).map_err(|_| InvitationRefused::Excluded)?;
        if self.state.lock().frozen.contains_key(&self.own) {
            return Err(InvitationRefused::Ended);
        }
        let granted = self.state.lock().invitations.redeem(secret, node, self.now())?;
        // An outdated member may have joined since the invitation was made.
        if !granted.rights.is_all() && !self.ask_outlook().await?.knows_rights {
            return Err(InvitationRefused::Outdated);
        }
        // If saving fails, the use stays reserved for the node, which can retry.
        let what = "the use of an invitation cannot be stored";
        if granted.counted && self.save_invitations().await.or_debug(what).is_none() {
            return Err(InvitationRefused::Busy);
        }
        let given = self.admit(node, granted, None)?;
        tracing::info!(target: "knhk_mesh", %node, "admitted a node");
        Ok(given)
    }

    /// Gives `node` a pass for a standing invitation. If this node cannot sign such a pass, it
    /// returns the addresses of other inviters.
    pub async fn apply(
        self: &Arc<Self>,
        node: NodeId,
        application: &Application,
    ) -> Result<Result<Membership, Vec<SocketAddr>>, InvitationRefused> {
        let StandingTerms { until, region, may_lead, ephemeral, rights, uses } =
            application.voucher.terms.clone();
        let is_signed = |key: NodeId| application.is_signed(&node, &key, &self.mesh);
        if until <= self.now() || !self.admission_key.is_some_and(is_signed) {
            return Err(InvitationRefused::Ended);
        }
        let outlook = self.ask_outlook().await?;
        let invitation = application.voucher.id;
        self.check_node(&invitation).map_err(|_| InvitationRefused::Revoked)?;
        if application.voucher.admin.as_ref().is_some_and(|admin| self.excludes(admin)) {
            return Err(InvitationRefused::Revoked);
        }
        self.check_node(&node).map_err(|_| InvitationRefused::Excluded)?;
        if !rights.is_all() && !outlook.knows_rights {
            return Err(InvitationRefused::Outdated);
        }
        let granted = Granted { region, may_lead, ephemeral, rights, ..Granted::default() };
        let Ok(given) = self.admit(node, granted, None) else { return Ok(Err(outlook.inviters)) };
        // Members of protocol version 1 would count an ephemeral one for the quorum.
        if !self.may_admit() || !outlook.is_informed || (ephemeral && outlook.version < 2) {
            return Err(InvitationRefused::Busy);
        }
        if let Some(uses) = uses {
            self.state.lock().invitations.count_standing(
                (invitation, uses, until),
                node,
                self.now(),
            )?;
            let saved = self.save_invitations().await;
            saved
                .or_debug("the use of an invitation cannot be stored")
                .ok_or(InvitationRefused::Busy)?;
        }
        // An audit log: if an invitation leaks, it shows whom to deny. The handshake rate limit
        // bounds it.
        tracing::info!(target: "knhk_mesh", %node, %invitation, "admitted a node");
        Ok(Ok(given))
    }

    /// Gives `node` a new pass for the valid one that it showed.
    pub(crate) fn renew(&self, node: NodeId, pass: &Pass) -> Result<Membership, InvitationRefused> {
        let valid = self.check_node(&node).and_then(|()| self.check_pass(&node, pass));
        valid.map_err(|_| InvitationRefused::Excluded)?;
        let Terms { region, inviter, .. } = pass.terms().clone();
        let may_lead = pass.may_lead();
        let ephemeral = pass.is_ephemeral();
        let rights = pass.rights().clone();
        self.admit(
            node,
            Granted { region, inviter, may_lead, ephemeral, rights, ..Granted::default() },
            Some(pass),
        )
    }

    /// Signs a pass, which may renew the pass `old`: with the operator's key if this node has it,
    /// so that the pass does not depend on this node.
    fn admit(
        &self,
        node: NodeId,
        Granted { region, inviter, may_lead, ephemeral, admin, rights, .. }: Granted,
        old: Option<&Pass>,
    ) -> Result<Membership, InvitationRefused> {
        let (Credentials::Membership(Membership { genesis, .. }), Some(own)) =
            (&self.credentials, self.pass())
        else {
            return Err(InvitationRefused::Ended);
        };
        // A frozen node is cut off, and so would miss revocations and denials.
        if self.state.lock().frozen.contains_key(&self.own) {
            return Err(InvitationRefused::Ended);
        }
        let lasts = if ephemeral { Pass::LASTS_EPHEMERAL } else { Pass::LASTS }.as_millis() as u64;
        let until = if inviter { NEVER } else { WallMs(self.now().0.saturating_add(lasts)) };
        let terms = Terms { node, region, inviter, may_lead, until };
        let (signer, own) = match &self.operator {
            Some(operator) => (operator, None),
            None => (&self.keypair, Some(own)),
        };
        let pass = match admin {
            true => Pass::for_admin(&**signer, own, &self.mesh, node),
            false => Pass::sign(&**signer, own, &self.mesh, terms, old),
        };
        let pass = if ephemeral { pass.into_ephemeral(&**signer, &self.mesh) } else { pass };
        let pass = pass.with_rights(rights, &**signer, &self.mesh);
        let given = Membership { genesis: genesis.clone(), pass };
        // This node may not be an inviter, or not one for this region.
        given.check(&node, self.now()).map_err(|_| InvitationRefused::Ended)?;
        Ok(given)
    }

    /// Adds a denial from the node's state.
    pub fn deny(&self, denial: Denial) {
        // Keep the link of a node that denies itself to leave: its goodbye is still in flight.
        let leaves = denial.is_of_itself();
        let mut state = self.state.lock();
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

    /// The encoded denial or freeze of the node with these certificates; empty if there is none.
    pub fn denial_of(&self, chain: &[CertificateDer<'_>]) -> Bytes {
        let node = chain.get(1).and_then(chain::public_key);
        let denial = node.and_then(|node| self.state.lock().denials.get(&node).cloned());
        let denial = denial.filter(Denial::is_for_ever);
        let denial = denial.or_else(|| self.state.lock().frozen.get(&node?).cloned());
        denial.map(|denial| Message::Denial(denial).encode()).unwrap_or_default()
    }

    /// Keeps `reason`, with which a peer closed a connection, if it is a valid denial of this node.
    pub(crate) fn receive_denial(&self, reason: &Bytes) {
        if let Ok(Message::Denial(denial)) = Message::decode(reason)
            && denial.node == self.own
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

    /// Handles a clock that was set back by `by_ms` from `since`: shortens the open invitations,
    /// which would otherwise last that much longer than intended.
    pub fn set_invitations_back(self: &Arc<Self>, since: WallMs, by_ms: u64) {
        if self.state.lock().invitations.set_back(since, by_ms) {
            let trust = Arc::clone(self);
            // After a failure they are written with the next invitation.
            tokio::spawn(boxed(async move { trust.save_invitations().await }));
        }
    }

    /// Writes the open invitations to the disk.
    pub async fn save_invitations(self: &Arc<Self>) -> Result<(), AdmissionError> {
        let Some(folder) = &self.folder else { return Ok(()) };
        let path = folder.join(invitations::FILE);
        let trust = Arc::clone(self);
        let write = move || {
            // Lock inside the blocking task, which keeps running if the caller is cancelled.
            let _one_at_a_time = trust.saving.lock();
            let bytes = trust.state.lock().invitations.to_file();
            new_file::replace(&path, &bytes)
                .map_err(|source| AdmissionError::Io { path: path.clone(), source })
        };
        tokio::task::spawn_blocking(write).await.unwrap_or(Err(AdmissionError::Stopped))
    }

    /// Reads this node's certificate, if an authority issues it. Blocks on the disk.
    pub fn certificate(&self) -> Result<Option<CertificateDer<'static>>, AdmissionError> {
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
