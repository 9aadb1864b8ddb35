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
//! # Logging
//!
//! Errors that no call can return are [`tracing`] events with the target `knhk_mesh`. Faults of
//! this machine are warnings. What peers can cause has the level `debug`.
//!
//! # Features
//!
//! No feature is enabled by default, and none changes the protocol.
//!
//! - `authority` lets the certificates of an X.509 authority admit nodes, and makes them
//!   (`admission::authority`).
//! - `config-file` starts a node from a YAML file, environment variables and flags (`config_file`).
#![forbid(unsafe_code)]

// The layers, from the top. A module uses only those below its own (ARCHITECTURE.md).
#[cfg(feature = "config-file")]
pub mod config_file;

mod api;
#[doc(hidden)]
pub mod fuzzing;

mod start;

mod dispatch;
mod monitor;

mod agents;
mod blobs;
mod invitations;
pub mod leaders;
mod life;
mod multiplexer;
#[doc(hidden)]
pub mod survey;
mod task_storage;

mod discovery;
mod members;

mod node_task;

pub mod storage;
#[doc(hidden)]
pub mod transport;

pub mod admission;

pub mod health;
pub mod key_file;
#[doc(hidden)]
pub mod lease;
mod protocol;

pub mod clock;

use knhk_mesh_base::{dropped, error, fs, host};

pub use agents::{AgentError, Found, FoundAgent};
pub use api::address::Address;
pub use api::agents::{AggregateError, Attached};
pub use api::audit::{MAX_CHANGES, NodeChange, NodeChanges};
pub use api::condition::{Condition, NotAVersion, Version};
pub use api::files::{FileInfo, FileReader, FileWriter, StoredFile};
pub use api::freezing::{FreezeError, ValueChange};
pub use api::health::Overview;
pub use api::inbox::{Consumer, Inbox};
pub use api::invitations::{InvitationList, RevokeError};
pub use api::life::LeaveError;
pub use api::mail::SendError;
pub use api::many::{BatchError, MAX_BATCH};
#[allow(deprecated, reason = "it is deprecated for its users")]
pub use api::options::Options;
pub use api::peer_registry::Peer;
pub use api::questions::AskError;
pub use api::retire::RetireError;
#[doc(hidden)]
pub use api::streams;
pub use api::tasks;
pub use api::update::{Update, UpdateError};
pub use api::usage::Usage;
pub use api::versions::{MemberVersion, Versions};
pub use api::{Mesh, peer_registry};
pub use error::{Stopped, UpgradeError, VersionError};
pub use health::Problem;
pub use host::{Host, NotAHost};
#[doc(hidden)]
pub use knhk_mesh_base::background;
pub use knhk_mesh_base::clock::duration::{NotADuration, parse_duration};
pub use knhk_mesh_base::protocol::files::{MAX_FILE_NAME, MAX_FILE_SIZE};
#[doc(hidden)]
pub use knhk_mesh_base::refusals;
pub use knhk_mesh_core::admission::{InvalidRight, MissingRight, Right, Rights, Verb};
pub use knhk_mesh_core::crdt::{Entry, Key, Value, ValueKind};
pub use knhk_mesh_core::error::WriteError;
#[doc(hidden)]
pub use knhk_mesh_core::error::in_words;
pub use knhk_mesh_core::mail::{MailId, Sent, State as MailState};
pub use knhk_mesh_core::messages::Receipt;
pub use knhk_mesh_core::node::NotRetired;
pub use knhk_mesh_core::summary::{Aggregate, Stats, Totals};
pub use knhk_mesh_core::{PROTOCOL_VERSION, RELEASE};
#[doc(inline)]
pub use knhk_mesh_core::{config, identity};
pub use knhk_mesh_store::blob_store::{FILE_QUOTA, FileError};
pub use knhk_mesh_store::repeats::REMEMBERED_WRITES;
pub use leaders::{Claim, ClaimError};
pub use life::Handover;
pub use members::{FindError, MemberStatus, Presence};
pub use node_task::inboxes::{DirectMessage, ReplyError};
pub use node_task::position::{NotAPosition, Position};
pub use node_task::seeds::SeedStatus;
pub use node_task::topics::{Message, SubscribeError, Subscription};
pub use node_task::watch::{Change, Watch, WatchError};
pub use node_task::{LinkInfo, Network, observer};
pub use protocol::{Agent, AgentState, Filter, NotATraceparent, TraceContext, Unanswerable};
pub use start::{Identity, JoinError, MeshBuilder, data_folder};
#[doc(inline)]
pub use transport::{
    BindError, Datagrams, DialError, NotAProxy, Path, Profile, Proxy, Relaying, TcpStatus, Traffic,
    TransportKind, memory::MemoryHub,
};

// The paths at which release 5034089 had what still exists.
#[doc(hidden)]
pub use knhk_mesh_core::{
    self as core, codec, digest, frame, messages, node, partition, rng, telemetry, time,
};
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
#[doc = include_str!("../README.md")]
struct Readme;
