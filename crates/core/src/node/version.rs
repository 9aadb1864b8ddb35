//! The protocol version of the mesh. It decides what may be replicated, and it never falls
//! (ADR 0054).
//!
//! Each node decides for itself, from the member records. It moves to a version when it has seen
//! its mesh and all members read that version. It also follows more than half of the members, or
//! the operator's statement of the version at which the mesh began, because an outdated node may
//! have joined since. A node keeps the version in its own member record.

use core::time::Duration;

use super::{Node, NodeId, Now, Phase, Scope};
use crate::frame::Slot;
use crate::identity::{MeshId, Signer};
use crate::membership::{Announced, Founded};
use crate::messages::Sink;
use crate::partition::PartitionStatus;
use crate::time::Time;

/// How often a node reads all member records while its mesh is below the newest version.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// The state of the node's seeds and remembered peers, which tells whether it may have unknown
/// members.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Contacts {
    /// It has no seeds and remembers no peers.
    None,
    /// All its seeds have answered.
    #[default]
    Answered,
    /// A seed has never answered, so the nodes that it has met may not be the whole mesh.
    Unanswered,
}

/// What a node knows about the version of its mesh.
pub(super) struct MeshVersion {
    /// The version to which the mesh has moved.
    reached: u8,
    /// The version in the node's own member record.
    announced: u8,
    /// The operator's statement of the initial version. From version 3 on, every node that has
    /// verified it repeats it, so that its founder cannot take it back.
    founded: Option<Box<Founded>>,
    contacts: Contacts,
    /// A node that was alone assumes the newest version. Each outdated member that it meets lowers
    /// this to the version which that member reads.
    assumed: u8,
    /// The disk held other members at the start.
    knew_members: bool,
    check_at: Time,
}

impl MeshVersion {
    pub(super) fn new() -> Self {
        MeshVersion {
            reached: 1,
            announced: 1,
            founded: None,
            contacts: Contacts::default(),
            assumed: 1,
            knew_members: false,
            check_at: Time::ZERO,
        }
    }

    /// The versions for the node's next member record.
    pub(super) fn announce(&mut self) -> Announced {
        self.announced = self.reached;
        let mut announced = Announced::new(self.reached);
        announced.founded = self.founded.as_deref().cloned();
        announced
    }
}

impl Node {
    /// The protocol version of the mesh. A node that is alone assumes the newest one.
    #[must_use]
    pub const fn mesh_version(&self) -> u8 {
        let MeshVersion { assumed, reached, .. } = self.version;
        if assumed > reached { assumed } else { reached }
    }

    /// Whether the operator has stated that the mesh began at version 3 or later.
    #[must_use]
    pub fn began_with_version_3(&self) -> bool {
        self.version.founded.as_ref().is_some_and(|founded| founded.version >= 3)
    }

    /// Keeps the statement in a member record if it says so, and is valid.
    fn adopt_founding(&mut self, founded: Option<&Founded>) {
        if let (Some(founded), Some(operator)) = (founded, &self.settings.genesis.admission_key)
            && founded.version >= 3
            && self.version.founded.is_none()
            && founded.is_signed(operator, &self.settings.mesh)
        {
            self.version.founded = Some(Box::new(founded.clone()));
        }
    }

    /// What the member record of `node` says about versions.
    #[must_use]
    pub fn announced_by(&self, node: &NodeId) -> Option<Announced> {
        let live = self.store(Scope::Mesh).record(node, Slot::MEMBER)?;
        Some(self.corrected(node, Announced::decode_with_member(live.record.payload).ok()?.1))
    }

    /// Only version 3 reads a list of rights. So a limited member that announces an older version
    /// lies, and must not hold up the others.
    fn corrected(&self, node: &NodeId, mut announced: Announced) -> Announced {
        if announced.protocol < 3 && self.is_limited(node) {
            announced.protocol = 3;
        }
        announced
    }

    /// The other members and what they announce. Members that failed are included, because they may
    /// come back.
    pub fn announced_by_members(&self) -> impl Iterator<Item = (NodeId, Announced)> {
        let store = self.store(Scope::Mesh);
        let me = self.id();
        store.authors().filter(move |author| **author != me).filter_map(move |author| {
            let record = store.record(author, Slot::MEMBER)?.record;
            let (member, announced) = Announced::decode_with_member(record.payload).ok()?;
            let is_member = !member.left
                && (self.registry.is_known(author)
                    || (!self.is_ephemeral(author)
                        && self.admits(author, &member, record.head.hlc.wall())));
            is_member.then(|| (*author, self.corrected(author, announced)))
        })
    }

    /// Lets the mesh begin at the newest version. The founder calls this before its first input.
    pub fn found_mesh(&mut self, operator: &impl Signer) {
        let founded = Founded::sign(operator, &self.settings.mesh, self.tuning.protocol);
        self.version.founded = Some(Box::new(founded));
        self.version.reached = self.tuning.protocol;
    }

    /// Signs that `mesh` begins with signed tasks, for [`Node::begin_with_version_3`]. It names
    /// version 3, so that nodes of that version can be among the first.
    #[must_use]
    pub fn sign_version_3(operator: &impl Signer, mesh: &MeshId) -> [u8; 64] {
        Founded::sign(operator, mesh, 3).signature()
    }

    /// Like [`Node::found_mesh`], for a node that has only the operator's `signature`.
    pub fn begin_with_version_3(&mut self, signature: [u8; 64]) {
        self.adopt_founding(Some(&Founded::with_signature(3, signature)));
        if self.began_with_version_3() {
            self.version.reached = self.version.reached.max(3);
        }
    }

    /// Tells the node whether it has seeds, and whether they have answered.
    pub fn set_contacts(&mut self, contacts: Contacts) {
        if self.version.contacts != contacts {
            self.version.contacts = contacts;
            self.notice_solitude();
        }
    }

    /// Whether the node knows its mesh well enough to tell that no member is outdated.
    #[must_use]
    pub fn has_seen_mesh(&self) -> bool {
        self.has_seen_mesh_for(2)
    }

    /// Whether the node knows its mesh well enough to tell that all members read `version`.
    fn has_seen_mesh_for(&self, version: u8) -> bool {
        let MeshVersion { contacts, knew_members, .. } = self.version;
        let is_known = |peer| self.registry.get(peer).is_some_and(|peer| peer.is_member());
        // Under steady writes, a node may never agree with all its peers at once. One peer is
        // enough if the known members are more than a few new nodes that have only met each other.
        self.was_confirmed
            && self.partition() == PartitionStatus::Healthy
            && self.linked().all(is_known)
            && ((self.has_joined && contacts != Contacts::Unanswered)
                || knew_members
                || self.announced_by_members().any(|(_, other)| other.mesh >= version))
    }

    /// Whether there can be no members besides those that the node knows.
    pub(super) fn knows_all_members(&self) -> bool {
        self.version.contacts == Contacts::None || self.has_joined
    }

    /// Moves to a higher version now, if that is due. The node also checks this once a second.
    pub fn update_mesh_version(&mut self, now: Now, sink: &mut impl Sink) {
        self.raise_version_if_due(now, sink);
    }

    fn raise_version_if_due(&mut self, now: Now, sink: &mut dyn Sink) {
        if self.version.reached == self.tuning.protocol || self.phase != Phase::Ready {
            return;
        }
        self.version.check_at = now.mono + CHECK_EVERY;
        self.notice_solitude();
        if !self.has_seen_mesh() {
            return;
        }
        let others: Vec<Announced> = self.announced_by_members().map(|(_, one)| one).collect();
        let read_by_all = others.iter().map(|other| other.protocol).min().unwrap_or(1);
        // A member that has moved to an earlier version says nothing about who reads a later one.
        let read_by_all = (2..=read_by_all.min(self.tuning.protocol))
            .rfind(|version| self.has_seen_mesh_for(*version))
            .unwrap_or(1);
        let mut reached: Vec<u8> = others.iter().map(|other| other.mesh).collect();
        reached.push(self.version.reached);
        reached.sort_unstable();
        let of_majority = reached[(reached.len() - 1) / 2];
        self.move_to(now, read_by_all.max(of_majority), sink);
    }

    pub(super) fn version_timeout(&mut self, now: Now, sink: &mut dyn Sink) {
        if self.version.check_at <= now.mono {
            self.raise_version_if_due(now, sink);
        }
    }

    /// Reads the version from the records that were on disk.
    pub(super) fn restore_version(&mut self) {
        let knew_members = self.announced_by_members().next().is_some();
        self.version.knew_members = knew_members;
        self.remember_version();
        if self.version.founded.is_none() {
            let stated = self.announced_by_members().filter_map(|(_, other)| other.founded);
            for founded in Vec::from_iter(stated) {
                self.adopt_founding(Some(&founded));
            }
        }
    }

    /// Takes over what an earlier process of this node announced.
    fn remember_version(&mut self) {
        let Some(own) = self.announced_by(&self.id()) else { return };
        self.presences.own.was_below_3 |= own.was_below_version_3();
        self.version.reached = self.version.reached.max(own.mesh.min(self.tuning.protocol));
        self.version.founded = self.version.founded.take().or(own.founded.map(Box::new));
    }

    /// Handles a new member record of `author`.
    pub(super) fn version_announced(&mut self, now: Now, author: &NodeId, sink: &mut dyn Sink) {
        if *author == self.id() {
            return self.remember_version();
        }
        let is_member =
            self.registry.is_known(author) || self.presences.stopped.contains_key(author);
        if !is_member {
            return;
        }

        let Some(other) = self.announced_by(author) else { return };
        self.adopt_founding(other.founded.as_ref());
        self.version.assumed = self.version.assumed.min(other.protocol);
        if other.protocol < self.version.reached {
            self.announce_version(now, sink);
        }
        if let (Some(founded), Some(operator)) =
            (other.founded, &self.settings.genesis.admission_key)
            && founded.version.min(self.tuning.protocol) > self.version.reached
            && founded.is_signed(operator, &self.settings.mesh)
        {
            self.move_to(now, founded.version, sink);
        }
    }

    /// Assumes the newest version if the node has no other members: it is a new mesh, or the
    /// remains of an old one. It may also be a seed whose mesh has not dialled it yet, so the
    /// assumption is neither stored nor announced.
    fn notice_solitude(&mut self) {
        let MeshVersion { contacts, knew_members, assumed, .. } = self.version;
        if assumed < self.tuning.protocol
            && (contacts == Contacts::None || knew_members || self.has_joined)
            && self.phase != Phase::Recovering
            && self.links.is_empty()
            && self.announced_by_members().next().is_none()
        {
            self.version.assumed = self.tuning.protocol;
        }
    }

    fn move_to(&mut self, now: Now, version: u8, sink: &mut dyn Sink) {
        let version = version.min(self.tuning.protocol);
        if version <= self.version.reached {
            return;
        }
        self.version.reached = version;
        // Every member verifies the new record, which is too much work if hundreds of diskless
        // nodes start at once. So those write it only if other nodes may depend on it.
        let is_needed = self.settings.has_disk
            || self.announced_by_members().all(|(_, other)| other.mesh < version)
            || self.announced_by_members().any(|(_, other)| other.protocol < version);
        if is_needed {
            self.announce_version(now, sink);
        }
    }

    fn announce_version(&mut self, now: Now, sink: &mut dyn Sink) {
        if self.phase == Phase::Ready && self.version.announced < self.version.reached {
            self.announce(now, Scope::Mesh, false, sink);
        }
    }
}
