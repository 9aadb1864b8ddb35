//! The two clocks of a node. The node task reads them once for each input, because the core reads
//! no clock. The monotonic clock is tokio's, which tests can pause. Tests can also set the wall
//! clock.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use knhk_mesh::clock::{WallClock, WallMs};
//! let clock = WallClock::manual(WallMs(1_800_000_000_000));
//! let mesh = knhk_mesh::Mesh::builder().clock(clock.clone()).join().await?;
//! mesh.set_with_ttl("lease", "mine", std::time::Duration::from_secs(5)).await?;
//! clock.set(WallMs(1_800_000_006_000));
//! assert_eq!(mesh.get("lease").await?, None);
//! mesh.close().await;
//! # Ok(())
//! # }
//! ```

pub(crate) use knhk_mesh_base::clock::*;
pub use knhk_mesh_base::clock::{Hlc, WallClock, WallMs};
