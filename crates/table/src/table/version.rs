//! The version of a table, which says by which rules it applies its log.
//!
//! An old entry has to give the same table wherever it is replayed. So the first command of each
//! version marks the table, and only a marked table follows the rules of that version, or has its
//! section in a snapshot.

use super::Table;

impl Table {
    /// The last protocol version that has changed the rules of a table. A leader raises its table
    /// to this one, once the mesh has it.
    pub const NEWEST_VERSION: u8 = 8;

    /// The protocol version whose rules the table follows.
    pub fn version(&self) -> u8 {
        if self.tasks.has_version_8() {
            8
        } else if self.tasks.has_version_4() && self.tasks.has_version_7() {
            7
        } else if self.tasks.has_version_4() && self.tasks.has_version_6() {
            6
        } else if self.tasks.has_version_4() && self.tasks.has_version_5() {
            5
        } else if self.tasks.has_version_4() {
            4
        } else if self.tasks.has_version_3() {
            3
        } else if self.has_version_2() {
            2
        } else {
            1
        }
    }

    /// Whether the table follows the rules of protocol version 2 or later.
    pub(super) const fn has_version_2(&self) -> bool {
        self.is_version_2
    }
}
