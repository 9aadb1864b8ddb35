//! The errors that several layers return.

use std::path::PathBuf;

/// The maximum number of machines that an error message lists.
const MAX_LISTED: usize = 10;

/// The node stopped: `Mesh::leave` or `Mesh::close` was
/// called.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the node stopped")]
pub struct Stopped;

/// Why something that needs a protocol version cannot be used yet.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum VersionError {
    /// Some members do not read the version.
    #[error("protocol version {needed} needs an upgrade of knhk-mesh on {}", short_list(machines))]
    Outdated {
        /// The version.
        needed: u8,
        /// The names of these members, sorted.
        machines: Vec<String>,
    },
    /// All members that this node knows read the version, but there may be others.
    #[error(
        "protocol version {needed} begins when this node has reached its seeds and caught up with \
         its mesh"
    )]
    MeshNotSeen {
        /// The version.
        needed: u8,
    },
}

fn short_list(names: &[String]) -> String {
    let (named, rest) = names.split_at(names.len().min(MAX_LISTED));
    let more = if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) };
    named.join(", ") + &more
}

/// Why a data folder or a token of release 5034089 cannot be used. Its records were not changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum UpgradeError {
    /// The folder belongs to another mesh than the settings describe.
    #[error(
        "{path} was written by the prototype (before 0.1.0) for another mesh, not the one in this \
         configuration: start it once with the section `mesh:` that it ran with, including \
         `max_slots`, `max_payload`, `max_authors` and `committee`"
    )]
    OtherMesh {
        /// The file.
        path: PathBuf,
    },
    /// The folder holds more than one node can keep.
    #[error(
        "{path} holds {held} {what}, and this node has capacity for {room}: start it with the \
         prototype (before 0.1.0), copy some to other keys at another node, and delete the old \
         keys here. Wait an hour, restart it, let it run for two hours so that it drops the \
         deletions, and upgrade again"
    )]
    NoRoom {
        /// The file.
        path: PathBuf,
        /// The kind of records.
        what: &'static str,
        /// Their number.
        held: usize,
        /// How many fit.
        room: usize,
    },
    /// A backup whose counters might be counted twice beside the records that peers hold.
    #[error(
        "{path} is a backup with so many records that its counters could be counted twice: move \
         it away, and the node gets its records from its upgraded peers. If none of them has \
         any, restore it again with --newest"
    )]
    Ambiguous {
        /// The file.
        path: PathBuf,
    },
    /// A small file is damaged.
    #[error("{path} is damaged: {remedy}")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What to do.
        remedy: &'static str,
    },

    /// Admission is by token, and this node has no valid pass.
    #[error(
        "admission is by token, and {why}. Invitations replace tokens: put the admission key \
         into the data folder of one node as `operator.key`, run `knhk-mesh up` there, and run \
         the `knhk-mesh join` line that it prints with the data folder of each other node"
    )]
    NoPass {
        /// What is missing.
        why: String,
    },
    /// The folder was upgraded for its own mesh, and would have to change to another one.
    #[error(
        "{folder} comes from the prototype (before 0.1.0) and belongs to its mesh: start it with \
         `knhk-mesh run` and its configuration. If that mesh has an admission key, it can change \
         to invitations: put the key into the data folder of one node as `operator.key`, run \
         `knhk-mesh up` there, and join with its invitation"
    )]
    KeepsItsMesh {
        /// The data folder.
        folder: PathBuf,
    },
}
