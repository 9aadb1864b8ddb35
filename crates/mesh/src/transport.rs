//! The transports of `knhk-mesh-net`. The one in memory connects nodes without sockets:
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use knhk_mesh::transport::memory::MemoryHub;
//! use knhk_mesh::{Mesh, TransportKind};
//! let hub = MemoryHub::new();
//! let node = || Mesh::builder().transport(TransportKind::Memory(hub.clone()));
//! let ada = node().join().await?;
//! let bob = node().seed(ada.local_addr()).join().await?;
//! # Ok(())
//! # }
//! ```

pub(crate) use knhk_mesh_net::transport::*;
pub use knhk_mesh_net::transport::{
    BindError, Counters, Datagrams, DialError, Down, EVENT_CAPACITY, Event, HandshakeLimits, Link,
    LinkId, NotAProxy, Path, Profile, Proxy, RELAY_BUDGET, ROTATE_EVERY, Refusal, Relaying,
    SendError, Settings, Target, TcpStatus, Traffic, Transport, TransportKind, batch, memory, tcp,
};

/// The transport over QUIC.
pub mod quic {
    pub(crate) use knhk_mesh_net::transport::quic::*;
    pub use knhk_mesh_net::transport::quic::{Quic, SOCKET_BUFFER_BYTES, faults};
}
