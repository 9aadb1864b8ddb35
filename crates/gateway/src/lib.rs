//! The interface of a node for other programs on its machine: HTTP, JSON and server-sent events on
//! a Unix socket, and with a token on loopback. docs/reference/http.md describes it.
//!
//! Each of the [`operations`] is declared once. Its route, its part of the OpenAPI document and its
//! call through a [`Client`] follow from that declaration.
//!
//! ```no_run
//! use knhk_mesh_gateway::operations::{GetKey, SetKey};
//! use knhk_mesh_gateway::{Client, Code};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let mut client = Client::connect("data/control.sock".as_ref()).await?;
//! client.call(SetKey::new("greeting", "hello").ttl_ms(60_000)).await?;
//! match client.call(GetKey::new("greeting")).await {
//!     Ok(item) => println!("{:?}", item.value),
//!     Err(error) if error.kind() == Code::NotFound => println!("it has expired"),
//!     Err(error) => return Err(error.into()),
//! }
//! # Ok(())
//! # }
//! ```
//!
//! What this example uses keeps working in later releases, as the HTTP interface does. All other
//! Rust items of this crate are internal: they serve the command `knhk-mesh`, and any release may
//! change them.
//!
//! Each module uses only those in the lines below it:
//!
//! ```text
//! server                 listeners; dispatch from HTTP and the long connection to operations
//! operations             all operations, each with its handler
//! proxy                  HTTP to the servers that agents expose
//! client                 a connection to a node
//! operation              the `Operation` trait, independent of the transport
//! state                  the nodes that are served, and the state kept for their clients
//! types                  JSON that the state or several operations need
//! error  wire            the format and codes of errors | the messages of the long connection
//! ```
#![forbid(unsafe_code)]

mod client;
mod error;
mod operation;
pub mod operations;
mod proxy;
mod server;
mod state;
mod types;
mod wire;

pub use client::{Client, EventStream, Events, Json, Pieces, Request, ShortPath};
pub use error::{Code, Error, MAX_BODY};
pub use hyper::Method;
pub use operation::{Download, Operation, Scope, Streamed, Upload};
pub use operations::admission::{Denied, Excluded, Grant, Invited};
pub use operations::backup::{BackedUp, Backup};
pub use operations::inbox::Lent;
pub use operations::keys::{Change, Item, Written};
pub use operations::mail::{Letter, Outcome, Queued, Unread};
pub use operations::paths::{Path, Reach};
pub use operations::status::{Digest, Status};
pub use operations::topics::{Heard, Message};
pub use operations::versions::{Release, Versions};
pub use operations::watch::Event;
pub use operations::{
    agents, budget, changes, claims, conversations, exposed, files, health, inspection, life,
    lists, logs, merge, peers, progress, queues, reservations, results, steps, tasks, throttles,
    tokens, topology, workers,
};
pub use proxy::{Forwarder, PoolOptions};
pub use server::{Loopback, Token, serve};
pub use state::{AGENT_TOKEN_PREFIX, MAX_CONNECTIONS, MAX_TOKENS, Nodes, Served, TokenRights};
pub use types::{Access, Content, Copies, Data, Problem, Recovery, faults};
