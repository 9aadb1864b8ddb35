//! The ways on which the packets of a link travel.

use knhk_mesh_core::identity::NodeId;

/// How a peer is reached. With QUIC, TLS is between the two nodes on every path.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum Path {
    /// Without another member in between, over the transport of the node.
    Direct,
    /// Over a TCP connection with the peer, because UDP does not get through.
    Tcp,
    /// Through this member, which has a link with both nodes and cannot read what it carries.
    Relayed(NodeId),
}

impl Path {
    /// The name in the status and in metrics: `direct`, `tcp` or `relayed`.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Path::Direct => "direct",
            Path::Tcp => "tcp",
            Path::Relayed(_) => "relayed",
        }
    }

    /// The member that relays, if there is one.
    #[must_use]
    pub const fn relay(&self) -> Option<NodeId> {
        match self {
            Path::Relayed(relay) => Some(*relay),
            Path::Direct | Path::Tcp => None,
        }
    }

    /// Of two paths that work, both ends keep the one with the lower cost.
    pub(crate) const fn cost(&self) -> u8 {
        match self {
            Path::Direct => 0,
            Path::Tcp => 1,
            Path::Relayed(_) => 2,
        }
    }
}
