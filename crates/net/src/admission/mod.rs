//! Admission control: which nodes may have links, and the invitations for new ones.
//!
//! ```text
//!   membership (genesis, own pass) or certificate ─┐        ┌─ during and after each handshake
//!                                                  ├─ Trust ┤
//!   the node's state: denials ─────────────────────┘        └─ on live links, after a change
//! ```
//!
//! Passes, invitations and denials are defined in [`knhk_mesh_core::admission`].

mod admins;
mod armor;
#[cfg(feature = "authority")]
pub mod authority;
pub(crate) mod certificates;
mod chain;
mod doubts;
mod ended;
mod ends;
mod invitations;
mod inviters;
mod issuing;
pub mod legacy;
mod line;
mod membership;
mod node_secret;
mod proof;
mod renewals;
mod rights;
mod standing;
mod trust;
mod user_key;
mod users;

use std::path::PathBuf;

use knhk_mesh_core::error::StoreFault;
use knhk_mesh_core::identity::MeshId;

use crate::fs::advice;
use crate::fs::key_file::KeyFileError;
use crate::fs::sealed::Unreadable;

pub use certificates::CertificateError;
pub use ends::CredentialKind;
pub use invitations::{Grant, OpenInvitation, invitation_id};
pub use knhk_mesh_core::admission::{
    Denial, Invitation, NEVER, NotAdmitted, NotAnInvitation, Pass, Terms,
};
pub use line::InvitationLine;
pub use membership::Membership;
pub use node_secret::{NodeSecret, NodeSecretError};
pub use standing::{NotAStandingInvitation, StandingInvitation, StandingTerms};

pub(crate) use chain::{Anchors, Proven, Unproven, names};
pub use doubts::Doubt;
pub use invitations::{Invitations, MAX_USES};
pub use inviters::{addresses_of_inviter, inviters};
pub use line::port_of;
pub use node_secret::FirstGroup;
pub use rights::of_query as rights_of_query;
pub use standing::{Application, Outlook};
pub use trust::Trust;
pub(crate) use trust::TrustSettings;
pub use user_key::UserKey;
pub(crate) use user_key::{Role, UserProof};
pub use users::{UserAdmission, Users};

/// The file with the operator's key, in the data folder of the founder.
pub const OPERATOR_FILE: &str = "operator.key";

/// What proves that a node is admitted.
#[derive(Clone, Debug, Default)]
pub enum Credentials {
    /// No membership, so this is for loopback. The node admits the nodes of its own user, unless
    /// its admission is open.
    #[default]
    None,
    /// The pass of a membership. The data folder keeps it.
    Membership(Membership),
    /// A certificate under an operator's roots.
    Certificate {
        /// PEM file of the roots that are trusted.
        roots: PathBuf,
        /// PEM file of this node's certificate.
        certificate: PathBuf,
    },
}

/// Why a node cannot prove or check admission. Nothing was started or changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AdmissionError {
    /// The mesh has no operator, and denials are signed by the operator's key.
    #[error("this mesh has no operator's key")]
    NoKey,
    /// The mesh is open, or its nodes have certificates.
    #[error("the nodes of this mesh have no passes")]
    NoPasses,
    /// The data folder holds no membership, and there is no invitation.
    #[error(
        "this node is not a member of a mesh yet: join one with `knhk-mesh join INVITATION`, or \
         found one with `knhk-mesh up`"
    )]
    NotAMember,
    /// The key was used, but the folder holds no membership. Nothing was founded.
    #[error(
        "the key in this data folder was used before, but its file `membership` is missing: put it \
         back, join again with `knhk-mesh join INVITATION`, or found a mesh in another folder"
    )]
    UsedKey,
    /// Admission by pass or certificate needs TLS.
    #[error("admission by pass or certificate needs QUIC")]
    NeedsQuic,
    /// The pass of this node does not admit it any more.
    #[error(
        "the pass of this node does not admit it: {0}. Join again with a new invitation and the \
         same data folder, which keeps all data"
    )]
    OwnPass(NotAdmitted),
    /// The node left the mesh for good, or it is ephemeral and was off for ten minutes, or offline
    /// until its pass expired.
    #[error(
        "this node left the mesh for good, or was ephemeral. `knhk-mesh join INVITATION` makes the \
         machine a new member, and a new mesh needs another data folder"
    )]
    Left,
    /// The data folder belongs to another mesh than the invitation.
    #[error(
        "the invitation is not for the mesh of the data folder, which belongs to {0}: use another \
         folder"
    )]
    OtherMesh(MeshId),
    /// The file is damaged. It was not changed.
    #[error("{path} is damaged; {}", advice::for_damage(path))]
    Damaged {
        /// The file.
        path: PathBuf,
    },
    /// A pass or denial was refused.
    #[error(transparent)]
    Refused(#[from] NotAdmitted),
    /// The invitation was refused.
    #[error(transparent)]
    Invitation(#[from] InvitationRefused),
    /// A certificate could not be read.
    #[error(transparent)]
    Certificate(#[from] certificates::CertificateError),
    /// The certificate does not admit this node.
    #[error("{path} does not admit this node to this mesh: {reason}")]
    NotOurs {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// The denial is in force and was sent to peers, but this node could not store it.
    #[error("not stored: {0}")]
    NotStored(StoreFault),
    /// The node stopped.
    #[error("the node stopped")]
    Stopped,
    /// The data folder could not be read or written.
    #[error("{path}: {source}")]
    Io {
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: std::io::Error,
    },
    /// A newer release wrote the file. It was not changed.
    #[error("{}; {}", advice::newer(path, *found, *known), advice::FOR_NEWER)]
    Newer {
        /// The file.
        path: PathBuf,
        /// Its format.
        found: u64,
        /// The newest format that this release reads.
        known: u64,
    },
    /// The pass of this node is not that of an admin, or is void.
    #[error("only an admin or the operator's key can remove nodes, and this node is not an admin")]
    NotAnAdmin,
    /// The node to deny has appointed this admin.
    #[error("the pass of this node depends on that admin, so this node would be excluded too")]
    OwnInviter,
    /// The node is a member already, and has rights that the invitation does not give.
    #[error(
        "this node is a member already, with more rights than the invitation gives, and the rights \
         of a pass cannot be withdrawn. Run `knhk-mesh leave` here, and then join again"
    )]
    WiderRights,
    /// The key that admits the nodes of this user cannot be read or created.
    #[error(
        "the key of this user cannot be used: {0}. If you delete that file and restart this \
         user's nodes, they make a new one"
    )]
    UserKey(KeyFileError),
    /// A denial at this node would withhold the results of the tasks that the member has done.
    #[error(
        "this node was built without the feature `queues`, so it cannot keep the results of that \
         member. Deny it at a node that has the feature, or accept the loss with \
         `Mesh::deny_with_key`"
    )]
    NeedsQueues,
}

impl AdmissionError {
    fn unreadable(path: PathBuf, why: Unreadable, known: u32) -> Self {
        match why {
            Unreadable::Damaged => Self::Damaged { path },
            Unreadable::Newer(found) => {
                Self::Newer { path, found: found.into(), known: known.into() }
            }
        }
    }
}

/// Why an invitation did not lead to a pass. Each text says what to do next.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InvitationRefused {
    /// It has expired, or the node that made it does not know it.
    #[error("the invitation has expired, was revoked or is unknown: ask for a new one")]
    Ended,
    /// As many nodes have used it as it allows.
    #[error("the invitation was used by as many nodes as it allows: ask for a new one")]
    Used,
    /// The node was excluded, or it left for good.
    #[error(
        "this node was excluded from the mesh, or it left for good: join with another data folder"
    )]
    Excluded,
    /// The node that made it cannot store its use at the moment.
    #[error(
        "the node that made the invitation is still starting, or cannot store its use: try again, \
         and check its disk"
    )]
    Busy,
    /// Members answered, but not the node that made it.
    #[error(
        "the node that made the invitation cannot be reached: start it, or ask for an invitation \
         from another node"
    )]
    Away,
    /// No address answered.
    #[error(
        "no answer from {0}: check that the node that made the invitation runs, and that its \
         firewall lets UDP or TCP through to this port. If it has another address, join via that"
    )]
    NoAnswer(String),
    /// The mesh at its addresses is another one, or runs another version.
    #[error(
        "another mesh or another version answers at {0}: use the same version on both machines, \
         or ask for a new invitation"
    )]
    OtherMesh(String),
    /// The clocks of the two machines are so far apart that they refuse each other.
    #[error(
        "{}. If this machine's clock is right, set the other one. Then use the invitation again",
        crate::clock::far_off(*ahead_ms, *shows, "the node that made the invitation")
    )]
    Clock {
        /// This machine's clock is at least this many milliseconds ahead; negative if behind.
        ahead_ms: i64,
        /// What it shows.
        shows: crate::clock::WallMs,
    },
    /// The standing invitation was revoked.
    #[error("the invitation was revoked, or the admin that signed it is gone: ask for a new one")]
    Revoked,
    /// No inviter has redeemed the standing invitation, for these causes. One may do so later.
    #[error("no inviter has admitted this node: {0}. Check the seeds, and that an inviter runs")]
    NoInviter(String),
    /// An inviter of release 0.1.6 gives no limited rights while it knows a member of 0.1.1 or
    /// older.
    #[error(
        "the invitation limits the rights of this node, and a member runs an older release, which \
         does not support rights: upgrade the machines that `knhk-mesh status` names at a member"
    )]
    Outdated,
}

/// Why a node cannot invite others.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InviteError {
    /// The mesh is open, or its nodes have certificates.
    #[error("nobody needs an invitation to this mesh: it was not founded with `up`")]
    NotNeeded,
    /// The pass of this node does not allow it.
    #[error(
        "this node may not invite: use the node that founded the mesh, or one that joined with \
         `invite --admin` or `--inviter`"
    )]
    NotAnInviter,
    /// The operator denied this node.
    #[error("this node was removed from the mesh")]
    Denied,
    /// Only the operator's key and admins make inviters and admins.
    #[error(
        "only an admin or the node with the operator's key can appoint inviters and admins: use \
         one that `knhk-mesh status` lists, or the one that founded the mesh"
    )]
    NoOperatorKey,
    /// This node may invite to its own region only.
    #[error("this node may invite to the region {0} only")]
    Region(String),
    /// The grant is out of range.
    #[error("an invitation is for 1 to 1000 nodes or without a limit, and for at least a second")]
    OutOfRange,
    /// The operating system returned no random numbers.
    #[error(transparent)]
    Randomness(KeyFileError),
    /// The invitation could not be stored.
    #[error(transparent)]
    Admission(#[from] AdmissionError),
    /// An ephemeral member cannot invite others.
    #[error("an ephemeral member cannot invite others")]
    EphemeralInviter,
    /// The grant for an admin names a region, or does not let it lead.
    #[error("an admin acts for the whole mesh, so it has no limit to a region, and may lead")]
    LimitedAdmin,
    /// This admin is the last of the longest chain that a pass can hold.
    #[error(
        "this node is the last of {} admins that appointed each other, and cannot appoint another",
        Pass::MAX_ADMINS
    )]
    ChainTooLong,
    /// The grant makes an inviter or an admin, and limits its rights.
    #[error("a member with limited rights cannot invite others")]
    LimitedInviter,
    /// This node is frozen.
    #[error("this node is frozen, so it admits nobody")]
    Frozen,
}

/// Whether the mesh has an operator's key, and `signature` is that key's for `statement`.
pub fn is_signed_by_operator(
    settings: &knhk_mesh_core::config::Settings,
    statement: &[u8],
    signature: &[u8],
) -> bool {
    let signed = settings.genesis.admission_key.zip(<[u8; 64]>::try_from(signature).ok());
    signed.is_some_and(|(key, signature)| key.has_signed(statement, &signature))
}
