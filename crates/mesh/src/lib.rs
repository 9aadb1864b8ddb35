//! A peer-to-peer mesh for swarms of AI agents. Nodes find each other, share signed state that
//! merges, and need no coordinator.
//!
//! ```
//! use knhk_mesh::Mesh;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let ada = Mesh::builder().join().await?;
//! let bob = Mesh::builder().seed(ada.local_addr()).join().await?;
//!
//! let mut news = bob.watch("greeting").await?;
//! ada.set("greeting", "hello from ada").await?;
//! if let Some(change) = news.next().await {
//!     println!("bob sees {:?}", change?.value);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! [`Mesh`] is the handle of a node. Its documentation lists the types of values and what happens
//! when two nodes write at once. [`MeshBuilder`] has the settings of a node: its address, its
//! seeds, the nodes that it admits and its data folder. A node needs a tokio runtime.
//!
//! # Features
//!
//! No feature is enabled by default, and none changes the protocol.
//!
//! - `authority` lets the certificates of an X.509 authority admit nodes, and makes them
//!   (`admission::authority`).
//! - `config-file` starts a node from a YAML file, environment variables and flags (`config_file`).
#![forbid(unsafe_code)]

mod addresses;
pub mod admission;
mod agents;
mod builder;
pub mod clock;
#[cfg(feature = "config-file")]
pub mod config_file;
pub mod data_folder;
mod duration;
mod error;
pub mod health;
pub mod key_file;
pub mod leaders;
#[doc(hidden)]
pub mod lease;
mod legacy;
mod life;
mod mail;
mod mesh;
mod names;
mod network;
mod new_file;
mod node_task;
pub mod observer;
mod overview;
pub mod peer_registry;
mod seeds;
pub mod storage;
pub mod survey;
#[cfg(test)]
mod test_folder;
mod topics;
pub mod transport;
mod versions;
mod views;
mod watch;

pub use agents::{
    Agent, AgentError, AgentState, AggregateError, Attached, Filter, Found, FoundAgent,
};
pub use builder::{Identity, MeshBuilder, TransportKind};
pub use duration::{NotADuration, parse_duration};
pub use error::{JoinError, Stopped};
pub use health::Problem;
pub use knhk_mesh_core::crdt::{Entry, Key, Value, ValueKind};
pub use knhk_mesh_core::error::{WriteError, in_words};
pub use knhk_mesh_core::mail::{MailId, Sent, State as MailState};
pub use knhk_mesh_core::messages::Receipt;
pub use knhk_mesh_core::node::NotRetired;
pub use knhk_mesh_core::summary::{Aggregate, Stats, Totals};
pub use knhk_mesh_core::{PROTOCOL_VERSION, RELEASE};
#[doc(inline)]
pub use knhk_mesh_core::{config, identity};
pub use leaders::{Claim, ClaimError};
pub use legacy::UpgradeError;
#[allow(deprecated, reason = "it is deprecated for its users")]
pub use legacy::api::Options;
pub use life::{Handover, LeaveError, RetireError};
pub use mail::{DirectMessage, Inbox, SendError};
pub use mesh::Mesh;
pub use names::FindError;
pub use network::{LinkInfo, Network};
pub use overview::{MemberStatus, Overview, Presence};
pub use peer_registry::Peer;
pub use seeds::SeedStatus;
pub use topics::{Message, SubscribeError, Subscription};
pub use versions::{MemberVersion, VersionError, Versions};
pub use views::{Update, UpdateError};
pub use watch::{Change, Watch, WatchError};

// The paths at which release 5034089 had what still exists.
#[doc(hidden)]
pub use knhk_mesh_core::{
    self as core, codec, digest, frame, messages, node, partition, rng, telemetry, time,
};
#[doc(hidden)]
pub use transport::{Datagrams, Profile, Traffic};
#[doc(hidden)]
pub mod options {
    #[allow(deprecated, reason = "it is deprecated for its users")]
    pub use crate::{Identity, Options, TransportKind};
}
#[doc(hidden)]
pub mod crdt {
    pub use knhk_mesh_core::crdt::*;
    #[deprecated(note = "use `knhk_mesh::ValueKind`")]
    pub type Family = ValueKind;
}

/// The types in the status of a node.
pub mod status {
    pub use knhk_mesh_core::digest::Root;
    pub use knhk_mesh_core::error::Refused;
    pub use knhk_mesh_core::membership::Suspected;
    pub use knhk_mesh_core::node::{PeerDistance, Phase, Standing, Status, TopologyStatus};
    pub use knhk_mesh_core::partition::PartitionStatus;
    pub use knhk_mesh_core::peer_registry::RttStats;
    pub use knhk_mesh_core::security::Blame;
    pub use knhk_mesh_core::telemetry::{Cause, Counters, Regrouping};
}

/// The program of README.md compiles and runs.
#[cfg(doctest)]
#[doc = include_str!("../../../README.md")]
struct Readme;
