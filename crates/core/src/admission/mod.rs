//! Who may be a member. The operator's key signs the [`Pass`] of each inviter, and inviters sign
//! the passes of all other nodes. An [`Invitation`] is exchanged for a pass, and a [`Denial`]
//! excludes a node.
//!
//! ```text
//!   operator's key ──signs──► pass of an inviter, without an end
//!                                └──signs──► pass of a node, for 90 days, renewed by any inviter
//!                  ──signs──► denial of a node
//!                  ──signs──► pass of an admin, which signs all of these in the key's place
//! ```
//!
//! A pass embeds its inviter's pass, like a certificate chain. It can therefore be verified with
//! the mesh's genesis alone, and the operator's key is not needed for daily operation.

mod admitted;
mod denial;
mod invitation;
mod pass;
mod rights;

pub use admitted::{Admitted, Proof};
pub use denial::{Denial, ListRoot};
pub use invitation::{Invitation, NotAnInvitation};
pub use pass::{Pass, Terms};
pub use rights::{CATALOGUE, InvalidRight, Right, Rights};

pub use crate::error::{MissingRight, Verb};

use crate::error::Refused;
use crate::identity::NodeId;
use crate::time::WallMs;

/// The expiry time of a pass that never expires.
pub const NEVER: WallMs = WallMs(u64::MAX);

/// The reason why a node, a pass or a denial was refused. Nothing was changed.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NotAdmitted {
    /// The bytes are not a pass or a denial.
    #[error("it is incomplete or was altered")]
    Malformed,
    /// It is signed by neither the operator nor an inviter.
    #[error("neither the operator of this mesh nor an inviter signed it")]
    Signature,
    /// The pass is for another node.
    #[error("it is for another node")]
    OtherNode,
    /// The pass has expired.
    #[error("it has expired")]
    Expired,
    /// The pass is for another region.
    #[error("it is for another region")]
    Region,
    /// The node or its inviter was excluded, or the node left for good.
    #[error("the node was excluded, or it left for good")]
    Denied,
}

impl From<Refused> for NotAdmitted {
    fn from(_: Refused) -> Self {
        NotAdmitted::Malformed
    }
}

fn check_signature(
    key: &NodeId,
    statement: &[u8],
    signature: &[u8; 64],
) -> Result<(), NotAdmitted> {
    if key.has_signed(statement, signature) { Ok(()) } else { Err(NotAdmitted::Signature) }
}

#[cfg(test)]
mod rights_tests;
#[cfg(test)]
mod tests;
