//! The path of a link (direct, TCP or relayed), and the settings and counters of relaying.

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
    #[doc(hidden)]
    pub const fn cost(&self) -> u8 {
        match self {
            Path::Direct => 0,
            Path::Tcp => 1,
            Path::Relayed(_) => 2,
        }
    }
}

/// The default number of bytes a second that a node relays for one member.
pub const RELAY_BUDGET: u64 = 32 << 20;
/// The minimum budget. A smaller one would not let a handshake through.
pub const MIN_RELAY_BUDGET: u64 = 32 << 10;

/// What a node has relayed for others since its start.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Relaying {
    /// The bytes a second that it relays for each member; `None` if it does not relay.
    pub budget: Option<u64>,
    /// The packets that it passed on.
    pub packets: u64,
    /// The bytes in them.
    pub bytes: u64,
    /// The packets that it dropped because their sender was above its budget.
    pub over_budget: u64,
    /// The packets that it dropped because it had no link with their receiver, or a full one.
    pub undelivered: u64,
}

/// Whether a node relays, and whether it lets others relay for it.
#[derive(Clone, Copy, Debug)]
pub struct RelaySettings {
    /// Whether it relays for others.
    pub serves: bool,
    /// The rate limit for each member that it relays for.
    pub bytes_per_second: u64,
    /// Whether it reaches others through relays.
    pub uses_relays: bool,
}

impl RelaySettings {
    /// The budget of each member; `None` if the node does not relay.
    pub(crate) fn budget(self) -> Option<u64> {
        self.serves.then_some(self.bytes_per_second)
    }
}

impl Default for RelaySettings {
    fn default() -> Self {
        RelaySettings { serves: true, bytes_per_second: RELAY_BUDGET, uses_relays: true }
    }
}
