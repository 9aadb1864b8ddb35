//! The deprecated way to start a node, kept for programs written against release 5034089.
#![allow(deprecated, reason = "this module defines what is deprecated")]

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use knhk_mesh_core::config::{Admission, Config};

use super::Mesh;
use crate::admission::Credentials;
use crate::clock::WallClock;
use crate::start::{Identity, JoinError, MeshBuilder};
use crate::transport::{Profile, TransportKind};

/// The settings for [`Mesh::join`]. [`MeshBuilder`] has a method for each field.
#[deprecated(note = "use `Mesh::builder()`, which has a method for each field")]
#[derive(Debug)]
pub struct Options {
    /// The settings of the protocol.
    pub config: Config,
    /// The transport of the links.
    pub transport: TransportKind,
    /// The address to listen on.
    pub bind: SocketAddr,
    /// The nodes to dial first.
    pub seeds: Vec<SocketAddr>,
    /// The folder of the key and the records.
    pub data_dir: Option<PathBuf>,
    /// The key of the node.
    pub identity: Identity,
    /// What proves that the node is admitted.
    pub credentials: Credentials,
    /// Whether known peers get a digest as early data.
    pub zero_rtt: bool,
    /// Whether open admission and plaintext are allowed beyond loopback.
    pub insecure: bool,
    /// Whether batches are compressed.
    pub compression: bool,
    /// The age at which the TLS key is renewed.
    pub rotate_every: Duration,
    /// Whether TLS is restricted to AES-256-GCM.
    pub aes_256_only: bool,
    /// How much memory a connection uses at rest.
    pub profile: Profile,
    /// The wall clock of the node.
    pub clock: WallClock,
    /// Fixes the random choices of the node.
    pub random_seed: Option<u64>,
}

impl Default for Options {
    fn default() -> Self {
        let usual = MeshBuilder::new();
        Options {
            config: usual.config,
            transport: usual.transport,
            bind: usual.bind,
            seeds: Vec::new(),
            data_dir: usual.data_dir,
            identity: usual.identity,
            credentials: usual.credentials,
            zero_rtt: usual.zero_rtt,
            insecure: usual.insecure,
            compression: usual.compression,
            rotate_every: usual.rotate_every,
            aes_256_only: usual.aes_256_only,
            profile: usual.profile,
            clock: usual.clock,
            random_seed: usual.random_seed,
        }
    }
}

impl Mesh {
    /// Starts a node like [`MeshBuilder::join`].
    ///
    /// # Errors
    /// [`JoinError`]; no node was started.
    #[deprecated(note = "use `Mesh::builder()` and `MeshBuilder::join`")]
    pub async fn join(options: Options) -> Result<Mesh, JoinError> {
        let mut builder = MeshBuilder::new()
            .configure(|all| *all = options.config)
            .transport(options.transport)
            .bind(options.bind)
            .seeds(options.seeds)
            .identity(options.identity)
            .credentials(options.credentials)
            .zero_rtt(options.zero_rtt)
            .insecure(options.insecure)
            .compression(options.compression)
            .rotate_every(options.rotate_every)
            .aes_256_only(options.aes_256_only)
            .profile(options.profile)
            .clock(options.clock);
        builder.data_dir = options.data_dir;
        builder.random_seed = options.random_seed;
        if let Admission::Proofs(list) = &builder.config.admission {
            builder.former.listed = Some(list.clone());
        }
        builder.join().await
    }
}
