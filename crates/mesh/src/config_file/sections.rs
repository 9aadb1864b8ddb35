//! Every key of the configuration: a struct for each section of the file, a field for each key.
//!
//! A field says what its key means, what it may hold, and what it is if nothing sets it. Error
//! messages, the JSON schema, the names of the environment variables and the table in
//! docs/reference/configuration.md are generated from that. Two schema extensions apply to a key or
//! a section:
//!
//! - `x-only-in`: it applies only to these topologies;
//! - `x-reloads`: a running node takes a new value without a restart.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;

use super::Origin;
pub use super::backup::Backup;
use super::reach::HOST;
pub use super::reach::Reach;
use super::values::{
    Admission, Compression, Dashboard, Detect, HostPort, Member, Mode, NodeName, NumberRange,
    Strategy, Topology, Transport,
};
use crate::storage::blob_store::FILE_QUOTA;

const REGIONAL: [Topology; 2] = [Topology::MultiRegionLeaders, Topology::Hierarchical];
const ONE_GROUP: [Topology; 2] = [Topology::FlatMesh, Topology::SingleRegionMesh];
const HIERARCHICAL: [Topology; 1] = [Topology::Hierarchical];

/// The configuration of a node, with a default for every key that nothing sets.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(title = "knhk-mesh configuration")]
pub struct NodeConfig {
    /// The shape of the mesh.
    pub topology: Topology,
    /// The expected number of agents. It decides how many links a node keeps.
    pub agent_count: Option<NumberRange>,
    /// The regions of the mesh.
    pub regions: Vec<Region>,
    /// How nodes exchange what they know.
    pub gossip: Gossip,
    /// How nodes are linked.
    pub network: Network,
    /// How nodes reach each other across networks.
    pub reach: Reach,
    /// Whom a node contacts first.
    pub bootstrap: Bootstrap,
    /// How the mesh and its regions elect their leaders.
    pub leaders: Leaders,
    /// How many nodes each level has.
    #[schemars(extend("x-only-in" = HIERARCHICAL))]
    pub hierarchy: Hierarchy,
    /// What a node demands of its peers.
    pub security: Security,
    /// Where telemetry goes.
    pub observability: Observability,
    /// What all nodes of the mesh have in common. Nodes that differ in it never meet.
    pub mesh: Mesh,
    /// What a node does while it is cut off from the majority.
    pub partition: Partition,
    /// What this node is.
    pub node: Node,
    /// Whether this node runs day and night. Such members are preferred as voters.
    pub always_on: bool,
    /// Whether members may store only a tenth of the usual amount. All nodes need the same value.
    pub small_room: bool,
    /// The socket for commands. The default is `control.sock` in the data folder.
    pub control_socket: Option<PathBuf>,
    /// A file with an invitation, with which this node joins unless it is a member.
    pub invitation_file: Option<PathBuf>,
    /// A file of `fleet found` or `fleet add`, with the key and the pass of this node.
    pub secret_file: Option<PathBuf>,
    /// The address, on any interface, for `/livez`, `/readyz`, `/startupz` and `/metrics`.
    #[schemars(extend("format" = "ip:port, such as 0.0.0.0:9464"))]
    pub probes: Option<SocketAddr>,
    /// The interface for programs on loopback.
    pub http: Http,
    /// What a node keeps on its disk.
    pub storage: Storage,
    /// Backups in object storage.
    pub backup: Backup,
    /// The format of the log of the command line.
    #[schemars(extend("enum" = ["text", "json"]))]
    pub log: Option<String>,
    /// Another file, whose keys apply unless this one sets them. A relative path begins at the
    /// folder of this file.
    pub extends: Option<PathBuf>,
    /// The name of the file, if there is one.
    #[serde(skip)]
    pub file: Option<String>,
    /// The file that has set each key, if there are several files.
    #[serde(skip)]
    pub(super) files: BTreeMap<String, String>,
    /// Where each value was set, by the path of its key.
    #[serde(skip)]
    pub(super) origins: BTreeMap<String, Origin>,
    /// `KNHK_MESH_*` variables that match no key.
    #[serde(skip)]
    pub(super) unused_variables: Vec<String>,
    /// The items of `node.advertise` that its field cannot hold.
    #[serde(skip)]
    pub(super) other_hosts: Vec<crate::host::Host>,
    /// The keys and values of release 5034089.
    #[serde(skip)]
    pub(super) former: super::former::LegacyKeys,
}

/// `http`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Http {
    /// The port on 127.0.0.1 for programs. With 0, each start takes a free one.
    #[schemars(range(min = 0, max = 65_535))]
    pub port: u16,
    /// A file with the token for programs, which is made if it is missing. Without it, each start
    /// makes a new token.
    pub token_file: Option<PathBuf>,
}

/// `storage`.
#[derive(Clone, Debug, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Storage {
    /// How many MiB files may take in the data folder. With 0, the node holds none.
    #[default(FILE_QUOTA >> 20)]
    #[schemars(range(min = 0, max = 1_073_741_824))]
    pub file_quota_mib: u64,
}

/// An entry of `regions`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Region {
    /// The name of the region.
    #[schemars(length(min = 1, max = 64))]
    pub name: String,
    /// A label that says where the region is.
    #[schemars(extend("x-reloads" = true))]
    pub location: Option<String>,
    /// The zones of the region.
    pub zones: Vec<String>,
    /// The expected number of agents in the region.
    #[schemars(extend("x-reloads" = true))]
    pub agents: Option<NumberRange>,
    /// The number of voters.
    #[schemars(extend("enum" = [1, 3, 5]))]
    pub leader_count: Option<u64>,
}

/// `gossip`.
#[derive(Clone, Debug, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Gossip {
    /// How many peers a node contacts in each round.
    #[default = 3]
    #[schemars(range(min = 1, max = 100), extend("x-only-in" = ONE_GROUP))]
    pub fanout: usize,
    /// The length of a round in milliseconds.
    #[default = 100]
    #[schemars(range(min = 10, max = 60_000), extend("x-only-in" = ONE_GROUP))]
    pub interval_ms: u64,
    /// The share of its peers that must agree with a node before it reports convergence.
    #[default = 0.99]
    #[schemars(range(min = 0, max = 1))]
    pub convergence_threshold: f64,
    /// How a node chooses the peers of a round.
    pub strategy: Strategy,
    /// Rounds inside a region.
    #[schemars(extend("x-only-in" = REGIONAL))]
    pub intra_region: IntraRegion,
    /// Rounds among the voters of different regions.
    #[schemars(extend("x-only-in" = REGIONAL))]
    pub inter_region: InterRegion,
    /// How many peers an edge node contacts in each round.
    #[default = 10]
    #[schemars(range(min = 1, max = 100), extend("x-only-in" = HIERARCHICAL))]
    pub edge_to_edge: usize,
    /// How many aggregators an edge node reports to.
    #[default = 5]
    #[schemars(range(min = 1, max = 100))]
    #[schemars(extend("x-only-in" = HIERARCHICAL))]
    pub edge_to_aggregator: u64,
    /// How many coordinators an aggregator reports to.
    #[default = 3]
    #[schemars(range(min = 1, max = 100))]
    #[schemars(extend("x-only-in" = HIERARCHICAL))]
    pub aggregator_to_coordinator: u64,
    /// The length of a round at each level.
    #[schemars(extend("x-only-in" = HIERARCHICAL))]
    pub intervals: Intervals,
}

/// `gossip.intra_region`.
#[derive(Clone, Debug, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct IntraRegion {
    /// How many peers of its region a node contacts in each round.
    #[default = 20]
    #[schemars(range(min = 1, max = 100))]
    pub fanout: usize,
    /// The length of a round inside a region in milliseconds.
    #[default = 100]
    #[schemars(range(min = 10, max = 60_000))]
    pub interval_ms: u64,
}

/// `gossip.inter_region`.
#[derive(Clone, Debug, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct InterRegion {
    /// How many leaders of other regions a leader contacts in each round.
    #[default = 3]
    #[schemars(range(min = 1, max = 100))]
    pub fanout: usize,
    /// The length of a round between regions in milliseconds.
    #[default = 500]
    #[schemars(range(min = 10, max = 60_000))]
    pub interval_ms: u64,
}

/// `gossip.intervals`, each in milliseconds.
#[derive(Clone, Debug, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Intervals {
    /// The length of a round of edge nodes in milliseconds.
    #[default = 100]
    #[schemars(range(min = 10, max = 60_000))]
    pub edge_ms: u64,
    /// The time between two reports of an aggregator, and between its rounds with other regions,
    /// in milliseconds.
    #[default = 500]
    #[schemars(range(min = 10, max = 60_000))]
    pub aggregator_ms: u64,
    /// The shortest time between two totals of a coordinator in milliseconds.
    #[default = 1_000]
    #[schemars(range(min = 10, max = 60_000))]
    pub global_ms: u64,
}

/// `network`.
#[derive(Clone, Debug, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Network {
    /// The transport of the links.
    pub transport: Transport,
    /// Whether links are encrypted. QUIC always is, TCP never.
    pub tls: Option<bool>,
    /// The port to listen on.
    #[schemars(range(min = 1, max = 65_535))]
    pub port: Option<u16>,
    /// Ports of which a node takes the first free one.
    pub port_range: Option<NumberRange>,
    /// The age in hours at which a node renews its TLS key. Without it this is 24.
    #[schemars(range(min = 1, max = 168))]
    pub cert_rotation_hours: Option<u64>,
    /// Whether others reach this node through an accelerator, at the address in `node.advertise`.
    pub global_accelerator: bool,
    /// How batches of messages are compressed.
    pub compression: Compression,
    /// Whether one signature covers several records.
    #[default = true]
    pub batching: bool,
    /// How many records one signature covers at most.
    #[default = 128]
    #[schemars(range(min = 1, max = 256))]
    pub batch_size: usize,
    /// Whether open admission and unencrypted links are allowed beyond loopback.
    pub insecure: bool,
    /// Whether a node greets peers that it has met before with its first packet.
    #[default = true]
    pub zero_rtt: bool,
}

/// `bootstrap`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Bootstrap {
    /// The first contacts of this node.
    #[schemars(length(max = 64), extend("x-reloads" = true))]
    pub seeds: Vec<HostPort>,
    /// How many members of each region a node remembers, to dial them when it has no link.
    #[schemars(range(min = 1, max = 64))]
    #[schemars(extend("x-only-in" = REGIONAL))]
    pub seeds_per_region: Option<usize>,
    /// The first contacts in other regions.
    #[schemars(extend("x-only-in" = REGIONAL))]
    pub global_seeds: Vec<HostPort>,
    /// The first contacts at the top level.
    #[schemars(extend("x-only-in" = HIERARCHICAL))]
    pub global_coordinators: Vec<HostPort>,
}

/// `leaders`.
#[derive(Clone, Debug, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Leaders {
    /// How leaders are elected.
    #[default("raft".into())]
    #[schemars(extend("enum" = ["raft"]))]
    pub election: String,
    /// The time between two heartbeats of a leader in milliseconds.
    #[default = 400]
    #[schemars(range(min = 10, max = 10_000))]
    pub heartbeat_ms: u64,
    /// How long a region may be without a leader, in milliseconds.
    #[default = 1_000]
    #[schemars(range(min = 30, max = 60_000))]
    pub failover_timeout_ms: u64,
}

/// `hierarchy`.
#[derive(Clone, Debug, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Hierarchy {
    /// The number of levels.
    #[default = 3]
    #[schemars(extend("enum" = [3]))]
    pub levels: u64,
    /// The top level.
    pub level1_global: GlobalLevel,
    /// The level of the regions.
    pub level2_regional: RegionalLevel,
    /// The level of the agents.
    pub level3_edge: EdgeLevel,
}

/// `hierarchy.level1_global`.
#[derive(Clone, Debug, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct GlobalLevel {
    /// The number of coordinators that `dev` starts. Up to five vote; the others are spares.
    #[default = 10]
    #[schemars(range(min = 1, max = 100))]
    pub coordinators: u64,
    /// The number of regions.
    #[default = 10]
    #[schemars(range(min = 1, max = 1_000))]
    pub regions: u64,
}

/// `hierarchy.level2_regional`.
#[derive(Clone, Debug, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RegionalLevel {
    /// The number of aggregators in each region. Up to five work at a time; the others are spares.
    #[default = 5]
    #[schemars(range(min = 1, max = 100))]
    pub aggregators_per_region: u64,
    /// The number of agents below each aggregator.
    #[default = 20_000]
    #[schemars(range(min = 1, max = 1_000_000))]
    pub agents_per_aggregator: u64,
}

/// `hierarchy.level3_edge`.
#[derive(Clone, Debug, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct EdgeLevel {
    /// The number of edge nodes below each aggregator.
    #[default = 10]
    #[schemars(range(min = 1, max = 1_000))]
    pub edge_nodes_per_aggregator: u64,
    /// The number of agents at each edge node.
    #[default = 2_000]
    #[schemars(range(min = 1, max = 2_000))]
    pub agents_per_edge: u64,
}

/// `security`.
#[derive(Clone, Debug, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Security {
    /// Whether both ends of a link prove their key. With QUIC they always do, with TCP never.
    pub mtls: Option<bool>,
    /// How records are signed.
    #[default("ed25519".into())]
    #[schemars(extend("enum" = ["ed25519"]))]
    pub signature_algo: String,
    /// How many messages of one peer a node processes in a second.
    #[default = 1_000]
    #[schemars(range(min = 1, max = 1_000_000))]
    pub rate_limit_per_peer: u32,
    /// The reputation below which a peer is rarely chosen for gossip.
    #[default = 0.5]
    #[schemars(range(min = 0, max = 1))]
    pub byzantine_threshold: f64,
    /// The only cipher suite that is allowed. Without it the defaults of TLS 1.3 apply.
    #[schemars(extend("enum" = ["AES-256-GCM"]))]
    pub encryption: Option<String>,
    /// The same as `network.cert_rotation_hours`; the smaller of the two applies.
    #[schemars(range(min = 1, max = 168))]
    pub key_rotation_hours: Option<u64>,
}

/// `observability`.
#[derive(Clone, Debug, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Observability {
    /// The collector that receives telemetry over OTLP, as `host:port`, `http://host:port` or with
    /// TLS `https://host:port`; `{region}` stands for the name of the region.
    pub otel_endpoint: Option<String>,
    /// A collector for each region.
    pub otel_endpoints: Vec<BTreeMap<String, String>>,
    /// Whether each region has its own collector, so that `otel_endpoint` has to contain
    /// `{region}`.
    pub otel_collector_per_region: bool,
    /// The share of the writes, messages, questions, tasks and rounds that begins a trace.
    #[schemars(range(min = 0, max = 1))]
    pub trace_sample_rate: f64,
    /// The time between two exports of metrics in seconds.
    #[default = 10]
    #[schemars(range(min = 1, max = 3_600))]
    pub metrics_interval_sec: u64,
    /// Whether an aggregator exports the numbers of its region's agents in place of each node.
    pub aggregation: bool,
    /// The address on loopback at which `/metrics` is served for Prometheus.
    pub metrics_bind: Option<SocketAddr>,
    /// The Grafana dashboards that are served at `/dashboards/NAME.json` beside `/metrics`.
    pub dashboards: Vec<Dashboard>,
}

/// `mesh`.
#[derive(Clone, Debug, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Mesh {
    /// The name of the mesh.
    #[default("default".into())]
    #[schemars(length(min = 1, max = 64))]
    pub name: String,
    /// Who may be a member.
    pub admission: Admission,
    /// The node id of the key that signs denials. A membership names it by itself.
    pub admission_key: Option<Member>,
    /// The file of the trusted root certificates (PEM), with admission by certificate.
    pub ca_file: Option<PathBuf>,
}

/// `partition`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Partition {
    /// What a node may do while it is cut off from the majority.
    pub mode: Option<Mode>,
    /// How much traffic the detection of partitions may cost.
    pub detect: Option<Detect>,
}

/// `node`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Node {
    /// The name of this node. The default is the name of the host.
    pub name: Option<NodeName>,
    /// The region of this node.
    #[schemars(length(min = 1, max = 64))]
    pub region: Option<String>,
    /// The zone of this node inside its region.
    #[schemars(length(min = 1, max = 64))]
    pub zone: Option<String>,
    /// What this node is meant to lead: nothing (the default), its region or the mesh.
    #[schemars(extend("enum" = ["edge", "aggregator", "coordinator"]))]
    #[schemars(extend("x-only-in" = HIERARCHICAL))]
    pub level: Option<String>,
    /// A seed node at the level above.
    #[schemars(extend("x-only-in" = HIERARCHICAL))]
    pub parent: Option<HostPort>,
    /// The address to listen on.
    #[schemars(extend("format" = "ip:port, such as 127.0.0.1:9000"))]
    pub bind: Option<SocketAddr>,
    /// The names or addresses at which others reach this node. The default port is its own.
    #[serde(deserialize_with = "super::reach::addresses")]
    #[schemars(length(max = 4), extend("items" = { "type": "string", "format": HOST }))]
    pub advertise: Vec<SocketAddr>,
    /// The file of this node's key.
    pub identity: Option<PathBuf>,
    /// The folder of this node's key and records.
    pub data_dir: Option<PathBuf>,
    /// The file of this node's certificate, with admission by certificate.
    pub certificate: Option<PathBuf>,
}
