//! The enums and validated types of configuration values.

use std::fmt;
use std::net::SocketAddr;

use knhk_mesh_core::config::is_name;
use knhk_mesh_core::identity::NodeId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub(super) use crate::host::is_one_host;

/// The shape of a mesh.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Topology {
    /// One group of nodes, on one machine or in one team.
    #[default]
    FlatMesh,
    /// One group of nodes in one region.
    SingleRegionMesh,
    /// Several regions with elected leaders.
    MultiRegionLeaders,
    /// Edge nodes below aggregators below coordinators.
    Hierarchical,
}

/// How the peers of a round are chosen.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Strategy {
    /// Uniformly among all links.
    Random,
    /// Among the peers with the shortest round trips, and one in 16 among all.
    Latency,
    /// Four in five among the peers with the shortest round trips, and one among all.
    #[default]
    Hybrid,
    /// In the own zone or else the own region, and one in 16 among all.
    Geographic,
}

/// The transport of the links.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "UPPERCASE")]
pub enum Transport {
    /// QUIC, which always encrypts.
    #[default]
    #[serde(alias = "quic")]
    Quic,
    /// TCP without encryption.
    #[serde(alias = "tcp")]
    Tcp,
}

/// How batches of messages are compressed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Compression {
    /// Zstandard.
    #[default]
    Zstd,
    /// Not at all.
    None,
}

/// The nodes that may become members.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Admission {
    /// The nodes of the user who runs this one.
    #[default]
    User,
    /// Every node.
    Open,
    /// Nodes that joined with an invitation.
    Pass,
    /// Nodes with a certificate.
    Ca,
}

/// What a node may do while it is cut off from the majority.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Read and write.
    Available,
    /// Read.
    ReadOnly,
}

/// How much traffic the detection of partitions may cost.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Detect {
    /// Enough to notice a partition within a second.
    Fast,
    /// A twelfth of that, to notice it within ten seconds.
    Thrifty,
}

/// A dashboard for Grafana.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Dashboard {
    /// The whole mesh.
    GlobalOverview,
    /// One region.
    RegionalHealth,
    /// The nodes that serve agents.
    EdgePerformance,
}

impl fmt::Display for Topology {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl fmt::Display for Admission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// A number or a range of numbers, written as `100` or `10-100`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
#[schemars(extend("type" = ["string", "integer"], "format" = "a number or a range such as 10-100"))]
pub struct NumberRange {
    /// The smallest number; at least 1.
    pub min: u64,
    /// The largest number; at least `min`.
    pub max: u64,
}

impl TryFrom<String> for NumberRange {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let (min, max) = text.split_once('-').unwrap_or((&text, &text));
        match (min.trim().parse(), max.trim().parse()) {
            (Ok(min), Ok(max)) if 1 <= min && min <= max => Ok(NumberRange { min, max }),
            _ => Err("not a number or a range"),
        }
    }
}

impl From<NumberRange> for String {
    fn from(range: NumberRange) -> Self {
        range.to_string()
    }
}

impl fmt::Display for NumberRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.min)?;
        if self.max > self.min { write!(f, "-{}", self.max) } else { Ok(()) }
    }
}

/// The name or IP address of a host and a port, such as `mesh-seed-1.internal:9000`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String")]
#[schemars(!try_from, extend("format" = "host:port"))]
pub struct HostPort(String);

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl TryFrom<String> for HostPort {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let is_name = |host: &str| {
            !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
        };
        let valid = match text.parse::<SocketAddr>() {
            Ok(address) => is_one_host(address),
            Err(_) => text
                .rsplit_once(':')
                .is_some_and(|(host, port)| is_name(host) && port.parse::<u16>().is_ok()),
        };
        if valid { Ok(HostPort(text)) } else { Err("not the host and port of a node") }
    }
}

/// The name of a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String")]
#[schemars(!try_from, extend("format" = "up to 64 letters, digits, '-', '_' and '.'"))]
pub struct NodeName(pub String);

impl TryFrom<String> for NodeName {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        if is_name(&text) { Ok(NodeName(text)) } else { Err("not the name of a node") }
    }
}

/// The id of a node, as `knhk-mesh keygen` prints it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
#[schemars(extend("format" = "a node id, as `knhk-mesh keygen` prints it"))]
pub struct Member(pub NodeId);

impl TryFrom<String> for Member {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse().map(Member).map_err(|_| "not a node id")
    }
}

impl From<Member> for String {
    fn from(member: Member) -> Self {
        member.0.to_string()
    }
}
