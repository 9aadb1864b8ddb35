//! The steps of Raft replicas, which `make explore` checks against each other and against the
//! simulated disks.

use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use crate::protocol::group_id::{GroupId, NodeKey};

/// Gets the group and the id of a replica with each step. It runs in the process of that replica.
pub type Observer = Box<dyn Fn(&GroupId, u64, Step) + Send + Sync>;

static OBSERVER: OnceLock<Observer> = OnceLock::new();

/// A term with its candidate or leader. A greater one deposes a smaller one.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Term {
    /// The number of the term.
    pub number: u64,
    /// The id of the voter.
    pub leader: u64,
}

/// An entry of a log.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    /// Its position.
    pub index: u64,
    /// The term in which it was made.
    pub term: Term,
    /// Whether it has commands.
    pub is_batch: bool,
    /// As they are stored.
    pub bytes: Vec<u8>,
}

/// An entry that a replica has applied.
pub struct Applied {
    /// The entry.
    pub entry: Entry,
    /// The term that the replica is in.
    pub term: Term,
    /// The sets of voters that may have committed it. There are several while the voters change.
    pub voters: Vec<Vec<NodeKey>>,
    /// The hash of the outcomes of its commands.
    pub outcomes: [u8; 32],
    /// The hash of the table afterwards. Only some indexes have one.
    pub table: Option<[u8; 32]>,
}

/// What a replica does.
pub enum Step {
    /// It adds an entry to its log.
    Appended(Entry),
    /// It tells Raft that an entry is stored. Only from then on does a leader send that entry.
    Reported(Entry),
    /// It tells the leader that it has an entry.
    Acknowledged(Entry),
    /// It tells a peer of its vote, which is stored as these bytes.
    Voted(Term, Vec<u8>),
    /// It has applied an entry.
    Applied(Applied),
    /// It answers a caller.
    Answered {
        /// The last entry that the answer depends on.
        entry: Entry,
        /// The learners that are in sync.
        learners: Vec<NodeKey>,
    },
    /// It has replaced the entries on its disk by a snapshot.
    SnapshotStored {
        /// The last entry of the snapshot.
        index: u64,
        /// The file with the blocks that the snapshot refers to, if there are any.
        blocks: Option<PathBuf>,
        /// How long it has taken to store the snapshot.
        elapsed: Duration,
    },
}

/// Sets the observer of this process.
pub fn set_observer(observer: Observer) {
    OBSERVER.get_or_init(|| observer);
}

/// `None` outside a simulation.
#[inline]
pub fn observer() -> Option<&'static Observer> {
    if super::is_running() { OBSERVER.get() } else { None }
}
