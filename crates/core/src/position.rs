//! The position of a node: how far it had written when it handed on a lock, a message, a task or a
//! result (ADR 0167). The receiving node hands these out once it has reached that position.

use crate::codec::{Reader, Writer};
use crate::error::Refused;
use crate::identity::{Incarnation, NodeId, ScopeId, Seq};

/// The protocol version from which positions are sent.
pub const VERSION: u8 = 8;

/// The end of a range of one author's records in one scope. All records of earlier incarnations
/// are below it.
pub type End = (Incarnation, Seq);

/// The end of no records.
pub const NOTHING: End = (Incarnation(0), Seq(0));
/// The end of all records that an author can write.
pub const EVERYTHING: End = (Incarnation(u64::MAX), Seq(u64::MAX));

/// How far `author` had written.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Position {
    /// The node that wrote.
    pub author: NodeId,
    /// The ends of its writes.
    pub written: Written,
}

/// A position without its author, for a message whose sender is known. The default has no writes,
/// so every node has reached it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Written {
    /// The end of the writes in the scope of the mesh.
    pub mesh: End,
    /// The scope of the author's region. Nodes of other regions ignore `region`.
    pub region_id: ScopeId,
    /// The end of the writes in that scope.
    pub region: End,
}

impl Default for Written {
    fn default() -> Self {
        Written { mesh: NOTHING, region_id: ScopeId(0), region: NOTHING }
    }
}

impl Written {
    /// The length of the encoding in bytes.
    pub(crate) const LEN: usize = 40;

    /// Whether there are no writes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.mesh == NOTHING && self.region == NOTHING
    }

    /// The later of two positions of one author, in each scope.
    #[must_use]
    pub fn later(self, other: Written) -> Written {
        let in_region = if other.region > self.region { other } else { self };
        Written { mesh: self.mesh.max(other.mesh), ..in_region }
    }

    /// The ends by scope, for a node whose region has the scope `region_id`.
    #[must_use]
    pub fn ends_in(&self, region_id: ScopeId) -> [End; 2] {
        [self.mesh, if self.region_id == region_id { self.region } else { NOTHING }]
    }

    /// The form for formats that serde writes.
    #[must_use]
    pub const fn to_words(self) -> [u64; 5] {
        let Written { mesh, region_id, region } = self;
        [mesh.0.0, mesh.1.0, region_id.0, region.0.0, region.1.0]
    }

    /// The inverse of [`Written::to_words`]. All words are valid.
    #[must_use]
    pub const fn from_words(words: [u64; 5]) -> Self {
        Written {
            mesh: (Incarnation(words[0]), Seq(words[1])),
            region_id: ScopeId(words[2]),
            region: (Incarnation(words[3]), Seq(words[4])),
        }
    }

    pub(crate) fn write(self, w: &mut Writer) {
        for word in self.to_words() {
            w.u64(word);
        }
    }

    pub(crate) fn read(r: &mut Reader<'_>) -> Result<Self, Refused> {
        Ok(Self::from_words([r.u64()?, r.u64()?, r.u64()?, r.u64()?, r.u64()?]))
    }
}
