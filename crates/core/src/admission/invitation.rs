//! Invitations: one line of text that people copy to another machine. The node that issued an
//! invitation knows its secret, and exchanges it for a pass.
//!
//! ```text
//!   knhk1 + base32 of:  mesh id (32)  inviter (32)  secret (16)  expiry in seconds (4)
//!                       for many (1)  addresses (4 or 6, ip, port)*  checksum (4)
//! ```
//!
//! The secret of an invitation for an admin or a limited member begins with a tag, and the text
//! then has the mesh id inverted.

use core::fmt;
use core::str::FromStr;
use std::net::{IpAddr, SocketAddr};

use sha2::{Digest as _, Sha256};

use crate::codec::{Reader, Writer};
use crate::error::Refused;
use crate::identity::{MeshId, NodeId, from_base32, to_base32};
use crate::time::WallMs;

/// The prefix by which people and secret scanners recognise an invitation.
const PREFIX: &str = "knhk1";
const CHECKSUM_BYTES: usize = 4;
/// An upper bound on the length of an invitation, in characters.
const MAX_TEXT: usize = 512;
/// The maximum number of occurrences of [`PREFIX`] in a text that are tried as an invitation.
const MAX_CANDIDATES: usize = 16;
/// The tags at the start of a secret. They leave 96 random bits, and grant nothing by themselves.
const FOR_ADMIN: [u8; 4] = *b"adm3";
/// Only decoded: earlier releases have issued it.
const FOR_MEMBER: [u8; 4] = *b"mem3";
const FOR_LIMITED: [u8; 4] = *b"lim3";

/// A bearer token for joining a mesh; the node that issued it limits its uses and its lifetime.
/// [`fmt::Display`] shows the secret, and [`fmt::Debug`] does not.
#[derive(Clone, PartialEq, Eq)]
pub struct Invitation {
    /// The mesh.
    pub mesh: MeshId,
    /// The node that made the invitation. Only this node can exchange it for a pass.
    pub inviter: NodeId,
    /// The secret.
    pub secret: [u8; 16],
    /// When it expires, in whole seconds.
    pub until: WallMs,
    /// Whether any number of nodes may use it. A node that joined with it can show it again.
    pub for_many: bool,
    /// Addresses of the inviter and of other members, at most [`Invitation::MAX_ADDRESSES`].
    pub addresses: Vec<SocketAddr>,
}

/// The text is not an [`Invitation`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "this is not a complete invitation: copy the line again, from `{PREFIX}` to its last character"
)]
pub struct NotAnInvitation;

impl From<Refused> for NotAnInvitation {
    fn from(_: Refused) -> Self {
        NotAnInvitation
    }
}

impl Invitation {
    /// The maximum number of addresses.
    pub const MAX_ADDRESSES: usize = 8;

    /// Whether it says that it makes the node an admin.
    #[must_use]
    pub fn is_for_admin(&self) -> bool {
        self.secret.starts_with(&FOR_ADMIN)
    }

    /// Whether it says that it gives the node only some rights.
    #[must_use]
    pub fn is_limited(&self) -> bool {
        self.secret.starts_with(&FOR_LIMITED)
    }

    /// Tags a new invitation as one that gives only some rights.
    #[doc(hidden)]
    pub fn mark_limited(&mut self) {
        self.secret[..FOR_LIMITED.len()].copy_from_slice(&FOR_LIMITED);
    }

    /// Tags a new invitation as one that makes an admin.
    #[doc(hidden)]
    pub fn mark_admin(&mut self) {
        self.secret[..FOR_ADMIN.len()].copy_from_slice(&FOR_ADMIN);
    }

    /// Converts a mesh id to the one in the text, and back.
    fn masked(mesh: MeshId, secret: &[u8; 16]) -> MeshId {
        let is_tagged =
            [FOR_ADMIN, FOR_MEMBER, FOR_LIMITED].iter().any(|it| secret.starts_with(it));
        if is_tagged { MeshId(mesh.0.map(|byte| !byte)) } else { mesh }
    }

    fn decode(bytes: &[u8]) -> Result<Self, NotAnInvitation> {
        let (content, sum) = bytes.split_last_chunk::<CHECKSUM_BYTES>().ok_or(NotAnInvitation)?;
        if *sum != checksum(content) {
            return Err(NotAnInvitation);
        }
        let mut r = Reader::new(content);
        let mesh = MeshId(r.array()?);
        let inviter = NodeId(r.array()?);
        let secret = r.array()?;
        let mesh = Self::masked(mesh, &secret);
        let until = WallMs(u64::from(r.u32()?) * 1_000);
        let for_many = r.u8()? != 0;
        let mut addresses = Vec::new();
        while r.remaining() > 0 {
            let ip = match r.u8()? {
                4 => IpAddr::from(r.array::<4>()?),
                6 => IpAddr::from(r.array::<16>()?),
                _ => return Err(NotAnInvitation),
            };
            addresses.push(SocketAddr::new(ip, r.u16()?));
        }
        if addresses.len() > Self::MAX_ADDRESSES {
            return Err(NotAnInvitation);
        }
        Ok(Invitation { mesh, inviter, secret, until, for_many, addresses })
    }
}

fn checksum(content: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let hash: [u8; 32] = Sha256::digest(content).into();
    [hash[0], hash[1], hash[2], hash[3]]
}

impl fmt::Display for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut w = Writer::with_capacity(128);
        w.bytes(&Self::masked(self.mesh, &self.secret).0);
        w.bytes(&self.inviter.0).bytes(&self.secret);
        w.u32(u32::try_from(self.until.0 / 1_000).unwrap_or(u32::MAX)).u8(self.for_many.into());
        for address in self.addresses.iter().take(Self::MAX_ADDRESSES) {
            match address.ip() {
                IpAddr::V4(ip) => w.u8(4).bytes(&ip.octets()),
                IpAddr::V6(ip) => w.u8(6).bytes(&ip.octets()),
            };
            w.u16(address.port());
        }
        let content = w.into_vec();
        write!(f, "{PREFIX}{}", to_base32(&[&content[..], &checksum(&content)].concat()))
    }
}

impl FromStr for Invitation {
    type Err = NotAnInvitation;
    /// Finds the invitation in pasted text. Upper case, line breaks, quotes and surrounding words
    /// are tolerated, because the checksum shows where it ends. A text with two different
    /// invitations is refused.
    fn from_str(text: &str) -> Result<Self, NotAnInvitation> {
        let mut joined = String::new();
        let mut ends = Vec::new();
        for word in text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty())
        {
            joined.push_str(&word.to_ascii_lowercase());
            ends.push(joined.len());
        }
        let mut found = joined.match_indices(PREFIX).take(MAX_CANDIDATES).filter_map(|(at, _)| {
            let start = at + PREFIX.len();
            let later = &ends[ends.partition_point(|end| *end <= start)..];
            let mut near = later.iter().take_while(|end| **end - start <= MAX_TEXT);
            near.find_map(|end| Self::decode(&from_base32(&joined[start..*end])?).ok())
        });
        let first = found.next().ok_or(NotAnInvitation)?;
        if found.all(|other| other == first) { Ok(first) } else { Err(NotAnInvitation) }
    }
}

impl fmt::Debug for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Invitation(to {:?} by {:?})", self.mesh, self.inviter)
    }
}
