//! A peer-to-peer mesh for swarms of AI agents. Nodes find each other, share signed state that
//! merges, exchange messages and divide work through queues, with no server to install.
//!
//! The node runs inside your process, on a tokio runtime. [`Mesh::builder`] starts it, [`Mesh`] is
//! its handle, and [`Mesh::close`] stops it. The examples need tokio with the features `macros`,
//! `rt-multi-thread` and `signal`.
//!
//! | you want to | begin with |
//! |---|---|
//! | [share values](#share-values) | [`Mesh::set`], [`Mesh::get`], [`Mesh::watch`] |
//! | [talk](#talk) | [`Mesh::send`], [`Mesh::inbox`], [`Mesh::publish`], [`Mesh::ask`] |
//! | [divide work](#divide-work) | [`Mesh::queue`], [`tasks::Worker`] |
//! | [join two machines](#join-two-machines) | [`Mesh::invite`], [`MeshBuilder::invitation`] |
//! | [stop and start again](#stop-and-start-again) | [`MeshBuilder::data_dir`], [`Mesh::close`] |
//! | [see what happens](#logging) | [`Mesh::events`], [`Mesh::health`] |
//!
//! [A complete worker](#a-complete-worker) combines the last three, for a mesh of `knhk-mesh up`.
//! [Components](#components) leads to the layers below these calls, and
//! [Build settings](#build-settings) has lines for your `Cargo.toml`.
//!
//! # Share values
//!
//! Every node has a copy of the values of the mesh. A read is local, and a write reaches the other
//! nodes in the background. Without any setting, a node listens on loopback, admits only the
//! nodes of its own user, and keeps no data on disk.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use knhk_mesh::Mesh;
//!
//! let ada = Mesh::builder().join().await?;
//! let bob = Mesh::builder().seed(ada.local_addr()).join().await?;
//!
//! let mut changes = bob.watch("greeting").await?;
//! ada.set("greeting", "hello").await?;
//!
//! // Wait until the write has reached bob.
//! changes.next().await.ok_or("the node has stopped")??;
//! let greeting = bob.get("greeting").await?.ok_or("no such key")?;
//! assert_eq!(greeting.value, "hello");
//!
//! bob.close().await;
//! ada.close().await;
//! # Ok(())
//! # }
//! ```
//!
//! [`Mesh`] lists the other types of values, such as counters and sets, and what happens when two
//! nodes write at once. For more than 64,000 bytes, use [`Mesh::put_file`].
//!
//! # Talk
//!
//! A direct message waits for its one receiver. A message on a topic goes to all subscribers.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use knhk_mesh::Mesh;
//! use knhk_mesh::admission::Grant;
//!
//! let ada = Mesh::builder().name("ada").found().join().await?;
//! let mut inbox = ada.inbox();
//! let mut builds = ada.subscribe("build/*").await?;
//!
//! let invitation = ada.invite(Grant::default()).await?;
//! let bob = Mesh::builder().name("bob").invitation(invitation).join().await?;
//!
//! bob.send("ada", "please review parser.rs").await?;
//! assert_eq!(inbox.next().await?.payload, "please review parser.rs");
//!
//! bob.publish("build/done", "all green").await?;
//! let message = builds.next().await.ok_or("the node has stopped")??;
//! assert_eq!(message.payload, "all green");
//!
//! bob.close().await;
//! ada.close().await;
//! # Ok(())
//! # }
//! ```
//!
//! [`Mesh::ask`] waits for an answer. [`Mesh::attach`] gives an agent a name and an inbox of its
//! own, and [`Mesh::find`] finds agents by their skills.
//!
//! # Divide work
//!
//! Any node adds tasks to a [`Queue`](tasks::Queue), and a [`Worker`](tasks::Worker) on any node
//! runs a function for each. A task can run more than once, but only one result counts. Queues are
//! stored by [voters](leaders), and the node that [founds](MeshBuilder::found) a mesh is the first.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use knhk_mesh::Mesh;
//! use knhk_mesh::tasks::{NewTask, Stop, Work, Worker};
//!
//! async fn shout(work: Work) -> Result<String, Stop> {
//!     Ok(String::from_utf8(work.body)?.to_uppercase())
//! }
//!
//! let mesh = Mesh::builder().found().join().await?;
//! let queue = mesh.queue("shout");
//! let first = queue.add(NewTask::new("one")).await?;
//! let second = queue.add(NewTask::new("two")).await?;
//!
//! // Without `until_empty`, a worker goes on waiting for new tasks.
//! Worker::new([queue.clone()]).concurrency(4).until_empty().run(shout).await?;
//!
//! let mut finished = queue.in_order([first, second]);
//! let mut results = Vec::new();
//! while let Some(task) = finished.next().await? {
//!     let result = task.result.ok_or("the task has failed")?;
//!     results.push(String::from_utf8(queue.read(&result).await?)?);
//! }
//! assert_eq!(results, ["ONE", "TWO"]);
//!
//! mesh.close().await;
//! # Ok(())
//! # }
//! ```
//!
//! For a lock without a queue, use [`Mesh::claim`].
//!
//! # Join two machines
//!
//! The first node founds the mesh, as `knhk-mesh up` does. Others join with an invitation, which is
//! a secret line of text such as `knhk-mesh invite` prints. They have to reach the inviter's UDP
//! port.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use knhk_mesh::Mesh;
//! use knhk_mesh::admission::{Grant, InvitationLine};
//!
//! // A node on loopback reaches no other machine. On real ones, use `([0, 0, 0, 0], 9000)`.
//! let address = ([127, 0, 0, 1], 0);
//!
//! // On the first machine:
//! let ada = Mesh::builder().name("ada").bind(address).found().join().await?;
//! let invitation = ada.invite(Grant::default()).await?;
//! let text = ada.invitation_line(invitation).await?.to_string();
//!
//! // On the second machine. `via` passes on the host names in the line, if it has any.
//! let line: InvitationLine = text.parse()?;
//! let builder = Mesh::builder().name("bob").bind(address);
//! let bob = builder.invitation(line.invitation).via(line.hosts).join().await?;
//! assert_eq!(bob.mesh_id(), ada.mesh_id());
//!
//! bob.close().await;
//! ada.close().await;
//! # Ok(())
//! # }
//! ```
//!
//! If the first machine's public address is not on one of its interfaces, name it with
//! [`MeshBuilder::advertise_host`]. If something does not work, [`Mesh::health`] says why.
//!
//! # Stop and start again
//!
//! A data folder keeps a node's key, its membership, its data and the addresses of its peers. After
//! [`Mesh::close`] or a crash, the node starts from that folder as the same member, and needs no
//! invitation. Settings such as [`name`](MeshBuilder::name) and [`bind`](MeshBuilder::bind) are
//! given at every start. A node that others dial should keep its port.
//!
//! **[`Mesh::leave`] and [`Mesh::depart`] end the membership for good**, so do not use them to shut
//! a program down.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # use knhk_mesh::Mesh;
//! # use knhk_mesh::admission::Grant;
//! # use knhk_mesh::tasks::{NewTask, Stop, Work, Worker};
//! # async fn shout(work: Work) -> Result<String, Stop> {
//! #     Ok(String::from_utf8(work.body)?.to_uppercase())
//! # }
//! # let temporary = tempfile::tempdir()?;
//! # let folder = temporary.path();
//! let ada = Mesh::builder().data_dir(folder.join("ada")).always_on(true).found().join().await?;
//! let invitation = ada.invite(Grant::default()).await?;
//! let task = ada.queue("shout").add(NewTask::new("still here")).await?;
//!
//! let bob = Mesh::builder().data_dir(folder.join("bob")).invitation(invitation).join().await?;
//! let node_id = bob.node_id();
//! bob.close().await;
//!
//! let bob = Mesh::builder().data_dir(folder.join("bob")).join().await?;
//! assert_eq!(bob.node_id(), node_id);
//!
//! // The node reconnects in the background, and the worker waits for that.
//! Worker::new([bob.queue("shout")]).until_empty().run(shout).await?;
//! assert_eq!(ada.queue("shout").wait(&task).await?.result, Some("STILL HERE".into()));
//!
//! bob.close().await;
//! ada.close().await;
//! # Ok(())
//! # }
//! ```
//!
//! # A complete worker
//!
//! This program joins a mesh of the command `knhk-mesh`, and serves a queue until Ctrl-C. It is a
//! member of its own, also on a machine where the command runs a node, so it needs its own data
//! folder and port. This crate does not connect to the node of another process as a client.
//!
//! ```no_run
//! use knhk_mesh::Mesh;
//! use knhk_mesh::admission::{InvitationLine, Membership};
//! use knhk_mesh::tasks::{Stop, Work, Worker};
//!
//! async fn shout(work: Work) -> Result<String, Stop> {
//!     Ok(String::from_utf8(work.body)?.to_uppercase() + "\n")
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let mut builder = Mesh::builder().name("worker").data_dir("data").bind(([0, 0, 0, 0], 0));
//!     if let Some(text) = std::env::args().nth(1) {
//!         let line: InvitationLine = text.parse()?;
//!         builder = builder.invitation(line.invitation).via(line.hosts);
//!     } else if Membership::read("data")?.is_none() {
//!         return Err("the first start needs the line of `knhk-mesh invite`".into());
//!     }
//!     let mesh = builder.join().await?;
//!
//!     let worker = Worker::new([mesh.queue("shout")]).concurrency(4);
//!     let outcome = tokio::select! {
//!         outcome = worker.run(shout) => outcome.map(drop),
//!         _ = tokio::signal::ctrl_c() => Ok(()),
//!     };
//!
//!     mesh.close().await;
//!     Ok(outcome?)
//! }
//! ```
//!
//! ```text
//! cloud$ knhk-mesh up --detach --always-on
//! cloud$ knhk-mesh invite                         # prints knhk1...
//! bob$   cargo run -- knhk1...                    # later starts need no invitation
//! cloud$ echo hello | knhk-mesh task run shout
//! HELLO
//! ```
//!
//! The tasks of a worker that stops return to the queue, at the latest when their leases expire.
//!
//! The mesh and each region have their own voters. Among the members of each, those with
//! `--always-on` are preferred, and those without a data folder vote only if no other can. So
//! give workers the region of a machine that stays on. Workers that are often killed should get
//! [ephemeral invitations](Mesh::invite_ephemeral): they never vote, and the mesh forgets them.
//!
//! # Components
//!
//! Each node runs all of these, except for telemetry. Aggregation and the leaders of regions need
//! the default [feature](#features) `queues`. [`MeshBuilder::configure`] changes the settings.
//!
//! | component | calls | settings |
//! |---|---|---|
//! | peer registry | [`Mesh::peer_registry`], [`Mesh::member_states`] | [`MeshBuilder::seed`] |
//! | gossip | [`Mesh::set`], [`Mesh::watch`], [`Mesh::digest`] | [`config::Config::fanout`] |
//! | topology | [`Mesh::topology`], [`Mesh::links`] | [`config::Strategy`] |
//! | partitions | [`Mesh::status`], [`Mesh::events`] | [`config::Detect`], [`config::Mode`] |
//! | validation | [`Entry::author`], [`Mesh::standings`], [`Mesh::deny`] | [`admission`] |
//! | regions | [`Mesh::region`], [`Mesh::leaders`] | [`MeshBuilder::region`] |
//! | aggregation | [`Mesh::report`], [`Mesh::aggregate`] | [`config::Level`] |
//! | telemetry | `Telemetry::observe` of the crate knhk-mesh-telemetry | `Telemetry::start` |
//!
//! One example uses them all, with nine nodes in three regions. In a checkout:
//!
//! ```text
//! cargo run -p knhk-mesh-telemetry --example components
//! ```
//!
//! # Build settings
//!
//! Cargo does not let a library choose how its dependencies are compiled. Unoptimised, they take
//! milliseconds for each signature, so add this to the `Cargo.toml` of your workspace:
//!
//! ```toml
//! [profile.dev.package]
//! blake3.opt-level = 3
//! chacha20.opt-level = 3
//! curve25519-dalek.opt-level = 3
//! ed25519-dalek.opt-level = 3
//! sha2.opt-level = 3
//! # Without debug information, the dependencies build sooner, and the program is much smaller.
//! "*".debug = false
//! ```
//!
//! On a processor with AVX-512, signatures and the state root are faster with this in your
//! `.cargo/config.toml`. The program still runs on all others. Cargo ignores these lines while the
//! variable `RUSTFLAGS` is set.
//!
//! ```toml
//! [target.'cfg(target_arch = "x86_64")']
//! rustflags = ["--cfg", 'curve25519_dalek_backend="avx512"', "--cfg", "chacha20_avx512"]
//! ```
//!
//! # Logging
//!
//! The log consists of [`tracing`] events whose targets begin with `knhk_mesh`. Faults of this
//! machine and a partition are warnings. The level `info` has each event of [`Mesh::events`], and
//! at the voters each expired lease and each task that fails for good. `debug` adds links, repairs,
//! each change of a task, and what peers can cause. The events of the dependency openraft are left
//! out, unless the filter has `openraft=debug`.
//!
//! # Features
//!
//! Only `queues` is enabled by default, and no feature changes the protocol. `cargo doc` shows
//! their modules with `--all-features`.
//!
//! - `queues` has all that needs voters: claims, tasks, totals, `update_with` and conditional
//!   writes. [Gossip alone](#gossip-alone) says what is left without it.
//! - `authority` lets the certificates of an X.509 authority admit nodes, and makes them
//!   (`admission::authority`).
//! - `config-file` starts a node from a YAML file, environment variables and flags (`config_file`).
//! - `opentelemetry` makes the spans of a program and those of the mesh one trace (`otel`).
//! - `parallel-hashes` hashes the records of a batch with vector instructions. It uses a call that
//!   blake3 may change in any release, so it suits a program with a lock file.
//!
//! # Gossip alone
//!
//! With `default-features = false`, a program builds neither Raft nor the tasks. It has values,
//! topics, messages, files, members, agents, regions, partitions and the peer registry. The same
//! line works for knhk-mesh-telemetry. Such a node joins any mesh:
//!
//! - It never votes, keeps no copy of tasks, and its agents do not count in totals. The voters do
//!   not wait for it. A region with only such nodes has no queues of its own.
//! - A mesh that it founds has no voters, until a member with the feature calls
//!   [`Mesh::init_leaders`] or runs `knhk-mesh leaders init`, as an admin or with the operator's
//!   key.
//! - It refuses a data folder that has a voter's log or stored tasks, and the secret of the node
//!   that starts the first voters of a fleet. So do not run `knhk-mesh up` on its folder, which
//!   would store a copy of the tasks there.
//! - In a mesh with voters, its backups are incomplete, and [`Mesh::deny`] refuses, because it
//!   could keep no results. Use a member with the feature for both. A denial that is made in
//!   another region keeps the regional values of its member only if a member there has the feature.
//! - After a restore, it writes again when a peer has answered. If no other member is left, restore
//!   it with [`Trust::Newest`](storage::backup::Trust::Newest).
#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

// The layers, from the top. A module uses only those below its own (ARCHITECTURE.md).
#[cfg(feature = "config-file")]
#[cfg_attr(docsrs, doc(cfg(feature = "config-file")))]
pub mod config_file;

mod api;
#[cfg(feature = "queues")]
#[doc(hidden)]
pub mod fuzzing;

mod start;

mod dispatch;
mod monitor;

mod queues;

mod sync_verdict;
#[cfg(feature = "queues")]
mod task_storage;

mod blobs;
mod member_names;
pub mod observer;
mod request_class;

mod invitations;
pub mod leaders;
mod life;
#[doc(hidden)]
pub mod survey;

pub mod storage;
#[doc(hidden)]
pub mod transport;

pub mod admission;
pub mod events;
#[cfg(feature = "opentelemetry")]
pub mod otel;

pub mod health;
pub mod key_file;

pub mod clock;

use knhk_mesh_base::{dropped, error, fs, host};

pub use api::address::Address;
pub use api::agents::Attached;
pub use api::audit::{MAX_CHANGES, NodeChange, NodeChanges};
pub use api::condition::{Condition, NotAVersion, Version};
pub use api::denying::DenialOutcome;
#[cfg(feature = "queues")]
pub use api::files::with_queues::ReplaceError;
pub use api::files::{FileInfo, FileReader, FileWriter, StoredFile};
pub use api::freezing::{FreezeError, ValueChange};
pub use api::health::Overview;
pub use api::inbox::{Consumer, Inbox};
pub use api::invitations::{InvitationList, RevokeError};
pub use api::life::LeaveError;
#[cfg(feature = "queues")]
pub use api::locked_update::{LockedUpdate, LockedUpdateError};
pub use api::mail::SendError;
pub use api::many::{BatchError, MAX_BATCH};
pub use api::peer_registry::Peer;
pub use api::questions::AskError;
pub use api::retire::RetireError;
#[doc(hidden)]
pub use api::streams;
#[cfg(feature = "queues")]
pub use api::tasks;
#[cfg(feature = "queues")]
pub use api::totals::AggregateError;
pub use api::update::{Update, UpdateError};
pub use api::usage::Usage;
pub use api::versions::{MemberVersion, Versions};
pub use api::{Mesh, peer_registry};
pub use error::{Stopped, UpgradeError, VersionError};
pub use health::{Problem, Warning};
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
pub use knhk_mesh_core::{OLDEST_PROTOCOL_VERSION, PROTOCOL_VERSION, RELEASE};
#[doc(inline)]
pub use knhk_mesh_core::{config, identity};
#[cfg(feature = "queues")]
#[doc(hidden)]
pub use knhk_mesh_leaders::lease;
#[cfg(feature = "queues")]
pub use knhk_mesh_leaders::{Claim, ClaimError};
#[cfg(feature = "queues")]
pub use knhk_mesh_node::agents::by_node::NodeTotals;
pub use knhk_mesh_node::agents::{AgentError, Found, FoundAgent};
pub use knhk_mesh_node::members::{FindError, MemberStatus, Presence};
pub use knhk_mesh_node::node_task::inboxes::{DirectMessage, ReplyError};
pub use knhk_mesh_node::node_task::position::{NotAPosition, Position};
pub use knhk_mesh_node::node_task::seeds::SeedStatus;
pub use knhk_mesh_node::node_task::topics::{Message, SubscribeError, Subscription};
pub use knhk_mesh_node::node_task::watch::{Change, Watch, WatchError};
pub use knhk_mesh_node::node_task::{LinkInfo, Network};
pub use knhk_mesh_node::protocol::{
    Agent, AgentState, Filter, NotATraceparent, TraceContext, Unanswerable,
};
pub use knhk_mesh_store::blob_store::{FILE_QUOTA, FileError};
pub use knhk_mesh_store::repeats::REMEMBERED_WRITES;
pub use life::{Handover, LeftBehind};
#[doc(hidden)]
pub use start::data_folder;
pub use start::{Identity, JoinError, MeshBuilder};
#[doc(inline)]
pub use transport::{
    BindError, Datagrams, DialError, NotAProxy, Path, Profile, Proxy, Relaying, TcpStatus, Traffic,
    TransportKind, memory::MemoryHub,
};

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

#[cfg(test)]
mod tests;

/// The program of README.md compiles and runs.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
