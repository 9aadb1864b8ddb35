//! The [`Phase`] of the node, and every change of it.
//!
//! [`Phase::Recovering`] is not stored. It is the phase of a node that is starting while its
//! [repair](crate::records::repair) has a recovery, so the two cannot disagree.
//!
//! [`Phase::Left`] is final. A node that leaves keeps its links, so its recovery stays unfinished
//! for good: it must not act towards its peers or its disk as if it had its records.

use super::{Node, Phase, Restored};
use crate::records::repair::recovery::Recovery;

/// What is stored of the phase.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// The node recovers its records, or writes its incarnation to disk.
    Starting,
    Ready,
    Stopped(Stop),
}

/// Why a node takes no part in the mesh. See the variants of [`Phase`] with these names.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stop {
    Convicted,
    Denied,
    KeyInUse,
    Left,
}

impl Node {
    pub(super) const fn phase(&self) -> Phase {
        match self.stage {
            Stage::Starting if self.records.repair.is_recovering() => Phase::Recovering,
            Stage::Starting => Phase::Starting,
            Stage::Ready => Phase::Ready,
            Stage::Stopped(Stop::Convicted) => Phase::Convicted,
            Stage::Stopped(Stop::Denied) => Phase::Denied,
            Stage::Stopped(Stop::KeyInUse) => Phase::KeyInUse,
            Stage::Stopped(Stop::Left) => Phase::Left,
        }
    }

    /// Chooses the first phase of a process, once its own records and the denials are restored.
    pub(super) fn enter_first_phase(&mut self, restored: &Restored) {
        // An old key without an incarnation on disk has lost its records.
        let is_lost = restored.incarnation.is_none() && !restored.new_key;
        if self.is_denied(&self.id()) {
            self.halt(Stop::Denied);
        } else if is_lost || restored.outdated {
            self.begin_recovery();
        } else {
            self.stage = Stage::Starting;
        }
    }

    fn begin_recovery(&mut self) {
        self.stage = Stage::Starting;
        self.records.repair.begin_recovery();
    }

    /// Goes from [`Phase::Recovering`] on to [`Phase::Starting`]. Returns the recovery.
    pub(super) fn finish_recovery(&mut self) -> Option<Box<Recovery>> {
        if self.phase() != Phase::Recovering {
            return None;
        }
        self.records.repair.end_recovery()
    }

    /// Makes the writes of a ready node wait until its new incarnation is on disk.
    pub(super) fn await_incarnation(&mut self) {
        if self.stage == Stage::Ready {
            self.stage = Stage::Starting;
        }
    }

    /// Accepts writes, because the incarnation is on disk.
    pub(super) const fn become_ready(&mut self) {
        self.stage = Stage::Ready;
    }

    /// Stops taking part. That ends a recovery, unless the node leaves.
    pub(super) fn halt(&mut self, why: Stop) {
        if self.phase() == Phase::Left {
            return;
        }

        if why != Stop::Left {
            self.records.repair.end_recovery();
        }
        self.stage = Stage::Stopped(why);
    }

    /// Returns to the phase that a denial has `interrupted`. A recovery begins anew.
    pub(super) fn resume_phase(&mut self, interrupted: Phase) {
        match interrupted {
            Phase::Recovering => self.begin_recovery(),
            Phase::Starting => self.stage = Stage::Starting,
            Phase::Ready => self.become_ready(),
            Phase::Convicted => self.halt(Stop::Convicted),
            Phase::Denied => self.halt(Stop::Denied),
            Phase::KeyInUse => self.halt(Stop::KeyInUse),
            Phase::Left => self.halt(Stop::Left),
        }
    }
}
