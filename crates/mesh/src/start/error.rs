//! Why a node could not start.

use knhk_mesh_core::config::OutOfRange;

use crate::admission::AdmissionError;
use crate::error::UpgradeError;
use crate::fs::StoreError;
use crate::fs::key_file::KeyFileError;
use crate::leaders::FoundError;
use crate::transport::BindError;

/// Why a node could not start. No address is bound. A key file or data folder that was created
/// remains, and the next start uses it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// A setting is outside its range.
    #[error(transparent)]
    Config(#[from] OutOfRange),
    /// The node is not a member, and could not become one.
    #[error(transparent)]
    Admission(#[from] AdmissionError),
    /// The key file could not be read or created.
    #[error(transparent)]
    Key(#[from] KeyFileError),
    /// The data folder could not be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// What release 5034089 left in the data folder could not be used.
    #[error(transparent)]
    Upgrade(#[from] UpgradeError),
    /// The address could not be bound, or every node could join from outside.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The mesh was founded, but its first leader could not start.
    #[error(transparent)]
    Leaders(#[from] FoundError),
    /// The operating system returned no random numbers.
    #[error("the operating system returned no random numbers: {0}")]
    Randomness(String),
}
