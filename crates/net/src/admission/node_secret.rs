//! The key and the pass of a permanent node, which the operator creates before its first start (ADR
//! 0079). With them a node keeps its identity even if it loses its disk.

use std::fmt;
use std::str::FromStr;

use knhk_mesh_core::codec::{Reader, Writer};
use knhk_mesh_core::error::Refused;
use knhk_mesh_core::identity::{Genesis, Keypair, MeshId, NodeId, Signer};
use knhk_mesh_core::node::Node;
use knhk_mesh_core::time::WallMs;

use super::{Membership, NEVER, Pass, Terms, armor};
use crate::fs::key_file::{self, KeyFileError};
use crate::protocol::group_id::GroupId;

const PREFIX: &str = "knhkn1";
/// The start of the line with [`NodeSecret::founded`]. It has the form of a comment.
const FOUNDED: &str = "# founded ";

/// The operator's permission for one node to start the first group of leaders.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FirstGroup {
    /// The signed id of that group.
    pub group: GroupId,
    /// The other nodes with which the mesh was founded. None of them may know of a group.
    pub others: Vec<NodeId>,
}

/// The identity and credentials of a permanent node that may also invite: see
/// `MeshBuilder::secret`. Whoever has it can act as the node. [`fmt::Display`] shows it as the
/// content of a file, and [`fmt::Debug`] does not.
#[derive(Clone, PartialEq, Eq)]
pub struct NodeSecret {
    name: String,
    key: [u8; 32],
    #[doc(hidden)]
    pub membership: Membership,
    /// Until this time, an empty disk may mean that the mesh is new. It is 0 for a node that was
    /// added later.
    #[doc(hidden)]
    pub founding_ends: WallMs,
    #[doc(hidden)]
    pub first_group: Option<FirstGroup>,
    /// The operator's signature that the mesh began with signed tasks.
    #[doc(hidden)]
    pub founded: Option<[u8; 64]>,
}

/// Why no [`NodeSecret`] was made or read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NodeSecretError {
    /// The text is not the secret of a node.
    #[error("this is not the complete secret of a node, which begins with `{PREFIX}`")]
    Malformed,
    /// The name is not valid.
    #[error("{0:?} is not a name: use up to 64 letters, digits, `-`, `_` and `.`")]
    Name(String),
    /// There are too few names or too many, or one is repeated.
    #[error(
        "a mesh is founded with 3 to 64 nodes of different names, so that it survives a lost disk"
    )]
    Count,
    /// The operating system returned no random numbers.
    #[error(transparent)]
    Randomness(KeyFileError),
}

impl NodeSecret {
    /// Creates the secret of an additional node for the mesh of this operator and `genesis`.
    ///
    /// # Errors
    /// Fails if the name is not valid, or there are no random numbers.
    pub fn sign(
        operator: &Keypair,
        genesis: &Genesis,
        name: &str,
    ) -> Result<Self, NodeSecretError> {
        Self::new(name, |node| Membership::found(operator, genesis.clone(), node))
    }

    /// Does the same as [`NodeSecret::sign`] with the `key` and the membership of an admin.
    ///
    /// # Errors
    /// Fails like [`NodeSecret::sign`].
    pub fn sign_as_admin(
        key: &Keypair,
        own: &Membership,
        name: &str,
    ) -> Result<Self, NodeSecretError> {
        Self::new(name, |node| {
            let terms = Terms { node, region: None, inviter: true, may_lead: true, until: NEVER };
            let pass = Pass::by_inviter(key, own.pass.clone(), &own.mesh_id(), terms);
            Membership { genesis: own.genesis.clone(), pass }
        })
    }

    fn new(name: &str, admit: impl FnOnce(NodeId) -> Membership) -> Result<Self, NodeSecretError> {
        if !knhk_mesh_core::config::is_name(name) {
            return Err(NodeSecretError::Name(name.into()));
        }
        let key = key_file::fresh().map_err(NodeSecretError::Randomness)?;
        let membership = admit(key.node_id());
        let (name, key) = (name.into(), key.secret());
        Ok(NodeSecret {
            name,
            key,
            membership,
            founding_ends: WallMs(0),
            first_group: None,
            founded: None,
        })
    }

    /// Creates the secrets of a new mesh's first nodes. The first node starts the Raft group once
    /// all of them run and none knows of a group, provided that this happens before `until`.
    ///
    /// # Errors
    /// Fails unless there are 3 to 64 different and valid names.
    pub fn found(
        operator: &Keypair,
        names: &[impl AsRef<str>],
        until: WallMs,
    ) -> Result<Vec<Self>, NodeSecretError> {
        let different: std::collections::BTreeSet<&str> = names.iter().map(AsRef::as_ref).collect();
        if different.len() != names.len() || !(3..=64).contains(&names.len()) {
            return Err(NodeSecretError::Count);
        }
        let all = names.iter().map(|name| Self::sign(operator, &Genesis::default(), name.as_ref()));
        let mut all = all.collect::<Result<Vec<_>, _>>()?;
        let mut group = GroupId::new(0, String::new(), all[0].node_id().0, 0);
        group.sign(&all[0].mesh_id(), operator);
        let others = all[1..].iter().map(Self::node_id).collect();
        all[0].first_group = Some(FirstGroup { group, others });
        let founded = Some(Node::sign_version_3(operator, &all[0].mesh_id()));
        for secret in &mut all {
            (secret.founding_ends, secret.founded) = (until, founded);
        }
        Ok(all)
    }

    /// The name of the node.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The id of the node.
    #[must_use]
    pub const fn node_id(&self) -> NodeId {
        self.membership.pass.terms().node
    }

    /// The id of its mesh.
    #[must_use]
    pub fn mesh_id(&self) -> MeshId {
        self.membership.mesh_id()
    }

    #[doc(hidden)]
    pub fn keypair(&self) -> Keypair {
        Keypair::from_secret(&self.key)
    }

    fn encode(&self) -> Vec<u8> {
        let mut w = Writer::default();
        let membership = self.membership.encode();
        w.text(&self.name).bytes(&self.key).u16(membership.len() as u16).bytes(&membership);
        w.u64(self.founding_ends.0);
        if let Some(FirstGroup { group, others }) = &self.first_group {
            w.u64(group.random).bytes(&group.signature);
            for other in others {
                w.bytes(&other.0);
            }
        }
        w.into_vec()
    }

    fn decode(bytes: &[u8]) -> Result<Self, Refused> {
        let mut r = Reader::new(bytes);
        let (name, key) = (r.text()?.to_owned(), r.array()?);
        let len = usize::from(r.u16()?);
        let membership = Membership::decode(r.take(len)?).map_err(|_| Refused::Malformed)?;
        let founding_ends = WallMs(r.u64()?);
        let mut secret =
            NodeSecret { name, key, membership, founding_ends, first_group: None, founded: None };
        if r.remaining() > 0 {
            let (random, signature) = (r.u64()?, r.take(64)?.to_vec());
            let group = GroupId { epoch: 0, random, region: String::new(), signature };
            let mut others = Vec::new();
            while r.remaining() > 0 {
                others.push(NodeId(r.array()?));
            }
            secret.first_group = Some(FirstGroup { group, others });
        }
        let checked = secret.membership.check(&secret.keypair().node_id(), WallMs(0));
        checked.map(|()| secret).map_err(|_| Refused::Malformed)
    }
}

impl FromStr for NodeSecret {
    type Err = NodeSecretError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bytes = armor::decode(PREFIX, text);
        let secret = bytes.and_then(|bytes| Self::decode(&bytes).ok());
        let signature =
            |line| armor::decode("", str::strip_prefix(line, FOUNDED)?)?.try_into().ok();
        let founded = text.lines().find_map(signature);
        Ok(NodeSecret { founded, ..secret.ok_or(NodeSecretError::Malformed)? })
    }
}

impl fmt::Display for NodeSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "# knhk-mesh secret of {}, the node {}", self.name, self.node_id())?;
        writeln!(f, "# Whoever reads it is the node, and can invite others.")?;
        if let Some(signature) = &self.founded {
            writeln!(f, "{}", armor::encode(FOUNDED, signature))?;
        }
        writeln!(f, "{}", armor::encode(PREFIX, &self.encode()))
    }
}

impl fmt::Debug for NodeSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeSecret({} of {:?})", self.name, self.mesh_id())
    }
}
