//! The protocol version of the mesh. It decides what may be replicated, and it never falls
//! (ADR 0054).
//!
//! A node starts at [`OLDEST_PROTOCOL_VERSION`], whatever its disk says: it links with no node that
//! reads less. From there, each node decides for itself, from the member records. It moves to a
//! version when it has seen its mesh and all members read that version. It also follows more than
//! half of the members, or the operator's statement of the version at which the mesh began, because
//! an outdated node may have joined since. A node keeps the version in its own member record.

#[cfg(test)]
mod tests;

use core::time::Duration;

use crate::OLDEST_PROTOCOL_VERSION;
use crate::config::Settings;
use crate::identity::Signer;
use crate::membership::{Announced, Founded};
use crate::phase::Phase;
use crate::presence::Roster;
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
pub(crate) struct MeshVersion {
    /// The version to which the mesh has moved.
    reached: u8,
    /// The version in the node's own member record.
    announced: u8,
    /// The operator's statement of the initial version. Every node that has verified it repeats it,
    /// so that its founder cannot take it back. A mesh without one may have unsigned tasks.
    founded: Option<Box<Founded>>,
    contacts: Contacts,
    /// A node that was alone assumes the newest version. Each outdated member that it meets lowers
    /// this to the version which that member reads.
    assumed: u8,
    /// The disk held other members at the start.
    knew_members: bool,
    check_at: Time,
}

/// How far a node has got in joining its mesh.
#[derive(Clone, Copy)]
pub(crate) struct Joining {
    /// Whether a peer has had the same records as this process, with its member record.
    pub(crate) was_confirmed: bool,
    /// Whether this process has had all records of its peers.
    pub(crate) has_joined: bool,
    /// Whether the node has its quorum.
    pub(crate) is_healthy: bool,
}

/// What the mesh version reads during one call.
pub(crate) struct Context<'a> {
    /// The highest version that this node reads.
    pub(crate) newest: u8,
    pub(crate) roster: Roster<'a>,
    pub(crate) joining: Joining,
}

impl MeshVersion {
    pub(crate) fn new() -> Self {
        MeshVersion {
            reached: OLDEST_PROTOCOL_VERSION,
            announced: OLDEST_PROTOCOL_VERSION,
            founded: None,
            contacts: Contacts::default(),
            assumed: OLDEST_PROTOCOL_VERSION,
            knew_members: false,
            check_at: Time::ZERO,
        }
    }

    /// The versions for the node's next member record.
    pub(crate) fn announce(&mut self) -> Announced {
        self.announced = self.reached;
        let mut announced = Announced::new(self.reached);
        announced.founded = self.founded.as_deref().cloned();
        announced
    }

    /// The version that is in use.
    pub(crate) const fn current(&self) -> u8 {
        if self.assumed > self.reached { self.assumed } else { self.reached }
    }

    /// Whether the node's member record names an older version than the mesh has reached.
    pub(crate) const fn is_unannounced(&self) -> bool {
        self.announced < self.reached
    }

    pub(crate) fn began_with_version_3(&self) -> bool {
        self.founded.as_ref().is_some_and(|founded| founded.version >= 3)
    }

    /// Lets the mesh begin at `version`.
    pub(crate) fn found(&mut self, settings: &Settings, operator: &impl Signer, version: u8) {
        self.founded = Some(Box::new(Founded::sign(operator, &settings.mesh, version)));
        self.reached = version;
    }

    /// Notes that the mesh began with signed tasks, if the operator's `signature` says so.
    pub(crate) fn begin_with_version_3(&mut self, settings: &Settings, signature: [u8; 64]) {
        self.adopt_founding(settings, &Founded::with_signature(3, signature));
    }

    /// Keeps the first valid statement that the mesh began at version 3 or later.
    fn adopt_founding(&mut self, settings: &Settings, founded: &Founded) {
        if founded.version >= 3 && self.founded.is_none() && is_valid(founded, settings) {
            self.founded = Some(Box::new(founded.clone()));
        }
    }

    /// Reads the version from the records that were on disk. `own` is what the last process of this
    /// node announced.
    pub(crate) fn restore(&mut self, context: &Context<'_>, own: Option<Announced>) {
        let roster = context.roster;
        self.knew_members = roster.announced_by_members().next().is_some();
        if let Some(own) = own {
            self.on_own_record(own, context.newest);
        }

        if self.founded.is_none() {
            for founded in roster.announced_by_members().filter_map(|(_, other)| other.founded) {
                self.adopt_founding(roster.policy.settings, &founded);
            }
        }
    }

    /// Takes over what a process of this node has announced, up to the version `newest`.
    pub(crate) fn on_own_record(&mut self, own: Announced, newest: u8) {
        self.reached = self.reached.max(own.mesh.min(newest));
        if self.founded.is_none() {
            self.founded = own.founded.map(Box::new);
        }
    }

    /// Handles the new record of another member. Returns whether that member is outdated, so that
    /// this node has to announce the version.
    pub(crate) fn on_member_record(&mut self, settings: &Settings, other: &Announced) -> bool {
        if let Some(founded) = &other.founded {
            self.adopt_founding(settings, founded);
        }
        self.assumed = self.assumed.min(other.protocol);
        other.protocol < self.reached
    }

    /// Moves to the version at which the mesh began. Returns whether the node has to announce it.
    pub(crate) fn follow_founding(&mut self, context: &Context<'_>, founded: &Founded) -> bool {
        if founded.version.min(context.newest) <= self.reached {
            return false;
        }
        is_valid(founded, context.roster.policy.settings) && self.move_to(context, founded.version)
    }

    pub(crate) fn set_contacts(&mut self, context: &Context<'_>, contacts: Contacts) {
        if self.contacts != contacts {
            self.contacts = contacts;
            self.assume_newest_if_alone(context);
        }
    }

    /// Whether the node has no seeds and remembers no peers.
    pub(crate) fn has_no_contacts(&self) -> bool {
        self.contacts == Contacts::None
    }

    /// Whether the node has the member records of its whole mesh, as far as it can tell.
    pub(crate) fn has_seen_mesh(&self, roster: &Roster<'_>, joining: Joining) -> bool {
        // A node starts below the newest version that it reads, and moves only with its mesh. The
        // operator's statement also comes only from the mesh, or from the secret of its fleet.
        self.has_seen_mesh_if(roster, joining, |other| {
            other.mesh == other.protocol || other.founded.is_some()
        })
    }

    /// Like [`MeshVersion::has_seen_mesh`]. `is_of_mesh` says whether a record shows that its
    /// author is more than a new node that has met nobody.
    fn has_seen_mesh_if(
        &self,
        roster: &Roster<'_>,
        joining: Joining,
        is_of_mesh: impl Fn(&Announced) -> bool,
    ) -> bool {
        if !joining.was_confirmed || !joining.is_healthy {
            return false;
        }
        for link in roster.links.iter() {
            if !roster.registry.get(link.peer).is_some_and(|peer| peer.is_member()) {
                return false;
            }
        }

        // Under steady writes, a node may never agree with all its peers at once. One peer is
        // enough if the known members are more than a few new nodes that have only met each other.
        (joining.has_joined && self.contacts != Contacts::Unanswered)
            || self.knew_members
            || roster.announced_by_members().any(|(_, other)| is_of_mesh(&other))
    }

    /// Whether it is time for the regular call of [`MeshVersion::check`].
    pub(crate) fn is_check_due(&self, now: Time, newest: u8) -> bool {
        self.check_at <= now && self.reached != newest
    }

    /// Moves to a higher version if the members allow it. Returns whether the node has to announce
    /// it.
    pub(crate) fn check(&mut self, context: &Context<'_>, now: Time) -> bool {
        let Context { newest, roster, joining } = context;
        if self.reached == *newest || roster.phase != Phase::Ready {
            return false;
        }

        self.check_at = now + CHECK_EVERY;
        self.assume_newest_if_alone(context);
        if !self.has_seen_mesh(roster, *joining) {
            return false;
        }

        let others: Vec<Announced> = roster.announced_by_members().map(|(_, one)| one).collect();
        let read_by_all = others.iter().map(|other| other.protocol).min().unwrap_or(self.reached);
        // A member that has moved to an earlier version says nothing about who reads a later one.
        let read_by_all = (self.reached + 1..=read_by_all.min(*newest))
            .rfind(|version| self.has_seen_mesh_if(roster, *joining, |it| it.mesh >= *version))
            .unwrap_or(self.reached);

        let mut reached: Vec<u8> = others.iter().map(|other| other.mesh).collect();
        reached.push(self.reached);
        reached.sort_unstable();
        let of_majority = reached[(reached.len() - 1) / 2];

        self.move_to(context, read_by_all.max(of_majority))
    }

    /// Assumes the newest version if the node has no other members: it is a new mesh, or the
    /// remains of an old one. It may also be a seed whose mesh has not dialled it yet, so the
    /// assumption is neither stored nor announced.
    fn assume_newest_if_alone(&mut self, context: &Context<'_>) {
        let roster = &context.roster;
        if self.assumed < context.newest
            && (self.has_no_contacts() || self.knew_members || context.joining.has_joined)
            && roster.phase != Phase::Recovering
            && roster.links.is_empty()
            && roster.announced_by_members().next().is_none()
        {
            self.assumed = context.newest;
        }
    }

    /// Returns whether the node has to announce the new version.
    fn move_to(&mut self, context: &Context<'_>, version: u8) -> bool {
        let version = version.min(context.newest);
        if version <= self.reached {
            return false;
        }
        self.reached = version;

        // Every member verifies the new record, which is too much work if hundreds of diskless
        // nodes start at once. So those write it only if other nodes may depend on it.
        let roster = &context.roster;
        roster.policy.settings.has_disk
            || roster.announced_by_members().all(|(_, other)| other.mesh < version)
            || roster.announced_by_members().any(|(_, other)| other.protocol < version)
    }
}

/// Whether the operator of this mesh has signed the statement.
fn is_valid(founded: &Founded, settings: &Settings) -> bool {
    let operator = settings.genesis.admission_key.as_ref();
    operator.is_some_and(|operator| founded.is_signed(operator, &settings.mesh))
}
