//! The requests and the state of fault injection in `knhk-mesh dev`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::error::Error;

/// The longest delay, and the longest jitter.
pub const MAX_DELAY_MS: u64 = 10_000;

/// Selects nodes.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Whom {
    /// By numbers, or by the first characters of node ids.
    Nodes(Vec<String>),
    /// This many random nodes.
    Count(usize),
    /// This share of the running nodes at random, 0-1.
    Share(f64),
    /// All nodes of a region.
    Region(String),
}

/// What the task that makes faults has to do. `POST /v1/faults` takes those that make a fault, such
/// as `{"kill":{"count":2}}`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Order {
    /// Tell which faults are in force.
    #[serde(skip)]
    Show,
    /// End all faults, and restart the killed nodes.
    #[serde(skip)]
    Heal,
    /// Stop the nodes without a goodbye, as kill -9 does.
    Kill(Whom),
    /// Drop everything between the nodes and all others.
    Partition {
        /// The nodes on one side.
        #[serde(flatten)]
        whom: Whom,
        /// Whether only what they send is dropped, so that they still receive.
        #[serde(default)]
        one_way: bool,
    },
    /// Make this many aggregators of each region report doubled numbers.
    Lie(usize),
    /// Delay or drop what the nodes send and receive.
    Delay {
        /// The delay of each datagram.
        #[schemars(range(max = MAX_DELAY_MS))]
        ms: u64,
        /// Each datagram is delayed by up to this much more.
        #[serde(default)]
        #[schemars(range(max = MAX_DELAY_MS))]
        jitter_ms: u64,
        /// The share of the datagrams that is dropped, 0-1.
        #[serde(default)]
        #[schemars(range(min = 0, max = 1))]
        loss: f64,
        /// The nodes, by numbers or the first characters of ids; empty for all.
        #[serde(default)]
        nodes: Vec<String>,
    },
}

/// The faults in force.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct InForce {
    /// The process id of the `dev`.
    pub pid: u32,
    /// The transport of the links.
    pub transport: String,
    /// The number of nodes, killed ones included.
    pub agents: usize,
    /// The number of nodes that run.
    pub running: usize,
    /// The numbers of the killed nodes.
    pub killed: Vec<usize>,
    /// The numbers of the nodes that report doubled numbers.
    pub lying: Vec<usize>,
    /// The partition.
    pub partition: Option<Cut>,
    /// Delay and loss.
    pub delay: Option<Delay>,
    /// Whether the nodes detect partitions.
    pub detects: bool,
}

/// Nodes that are cut off from all others.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Cut {
    /// Their numbers.
    pub nodes: Vec<usize>,
    /// Whether they still receive.
    pub one_way: bool,
}

/// Delay and loss of datagrams.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Delay {
    /// The delay of each datagram.
    pub ms: u64,
    /// Each datagram is delayed by up to this much more.
    pub jitter_ms: u64,
    /// The share of the datagrams that is dropped, 0-1.
    pub loss: f64,
    /// The nodes that it applies to; null means all.
    pub nodes: Option<Vec<usize>>,
}

/// An order, and the channel for its answer.
#[derive(Debug)]
pub struct Asked {
    /// The order.
    pub order: Order,
    /// Takes the faults that are in force afterwards.
    pub reply: oneshot::Sender<Result<InForce, Error>>,
}
