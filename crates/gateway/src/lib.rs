//! The interface of a node for other programs on its machine: HTTP, JSON and server-sent events on
//! a Unix socket, and with a token on loopback. docs/CLI.md lists the paths. The command line is
//! the first client.
//!
//! ```text
//!   Client ──GET /v1/keys/greeting──> [socket] ──> server ──> routes ──> keys, peers ... ──> Mesh
//!          <────── JSON or events ───
//! ```
//!
//! The types of the JSON are here once; server and client share them.
#![forbid(unsafe_code)]

mod admission;
pub mod agents;
mod attached;
mod backup;
pub mod claims;
mod client;
mod data;
mod error;
mod events;
pub mod faults;
pub mod health;
mod keys;
pub mod life;
mod loopback;
mod mail;
mod nodes;
mod openapi;
mod operations;
mod page;
pub mod peers;
mod picture;
mod routes;
mod seen;
mod server;
mod short_path;
mod status;
mod topics;
pub mod topology;
mod versions;
mod watch;

pub use admission::{Grant, Invited};
pub use client::{Client, Events, Request};
pub use data::{Content, Data};
pub use error::Error;
pub use hyper::Method;
pub use keys::{Change, Item, Written};
pub use loopback::{Access, Loopback};
pub use mail::{Letter, Outcome, Queued, Unread};
pub use nodes::Nodes;
pub use routes::MAX_BODY;
pub use server::{Served, serve};
pub use short_path::ShortPath;
pub use status::{Digest, Status};
pub use topics::{Heard, Message};
pub use versions::{Release, Versions};
pub use watch::Event;
