//! The temporary exceptions: faults of the product that are known, and not mended yet. Each goes
//! with its fault. `make explore STRICT=1` turns them off.

use std::collections::BTreeSet;

use parking_lot::Mutex;

use crate::report;
use crate::timeline::note;

/// The variable that turns the temporary exceptions off.
pub const STRICT: &str = "EXPLORE_STRICT";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Known {
    /// A node whose disk went back gives the slot of a forgotten record to a new one. Peers return
    /// the old record from memory, so a restart before they have met loses it without a report.
    DisplacedRecord,
    /// Such a node replaces a value that has expired on its old disk by a deletion, which takes
    /// the place of the later value.
    StaleExpiry,
    /// The sender shows a message as read that was lost with the disk of its receiver.
    LostMessageIsRead,
}

static USED: Mutex<BTreeSet<Known>> = Mutex::new(BTreeSet::new());

impl Known {
    /// Whether the run goes on. Call it only if a rule would break otherwise, because it counts.
    pub(crate) fn is_excused(self) -> bool {
        if std::env::var_os(STRICT).is_some() {
            report::note_known_fault(format!("{self:?}"));
            return false;
        }
        if USED.lock().insert(self) {
            note!("temporary exception: {self:?}");
            report::add_count(&format!("runs with the temporary exception {self:?}"), 1);
        }
        true
    }
}
