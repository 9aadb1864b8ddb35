//! The state of the comparison of a single voter's log with its copies (ADR 0114). `rollback.rs`
//! does the comparing.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;

use openraft::LogId;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::log::Log;
use crate::protocol::{NodeKey, VoterId};

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    Asking,
    Electing,
    #[default]
    Done,
}

/// What a voter knows about the other copies of its log.
#[derive(Default)]
pub struct Comparison {
    stage: watch::Sender<Stage>,
    /// The members whose logs are a part of this one; `None` if this one needs no comparison.
    agreed: Mutex<Option<BTreeSet<NodeKey>>>,
    /// The entry that named the voters when the voter started.
    pub(crate) members_at_start: Option<LogId<VoterId>>,
    /// The members that may have a newer log, and were not compared yet.
    pub unanswered: Mutex<BTreeSet<NodeKey>>,
    /// Whether the group has gone on with another history, so that this log has to be given up.
    pub(crate) is_outdated: AtomicBool,
    /// Whether the fences have yet to skip those that a lost part of this log may have issued. No
    /// comparison rules that out, because the copies may all have been offline at that time.
    pub(crate) must_skip_fences: AtomicBool,
}

impl Comparison {
    /// If `log` has a single voter, it may not lead before its comparison at the start has run.
    pub(crate) fn of(log: &Log) -> Self {
        let mut state = log.state();
        let members = state.members();
        if !members.voter_ids().eq([log.owner.id]) {
            return Comparison::default();
        }
        state.end_term();
        Comparison {
            stage: watch::Sender::new(Stage::Asking),
            agreed: Mutex::new(Some(BTreeSet::new())),
            members_at_start: *members.log_id(),
            must_skip_fences: true.into(),
            ..Comparison::default()
        }
    }

    pub(crate) fn is_asking(&self) -> bool {
        *self.stage.borrow() == Stage::Asking
    }

    pub(crate) async fn until_started(&self) {
        if *self.stage.borrow() != Stage::Done {
            // The sender is a part of `self`.
            let _ = self.stage.subscribe().wait_for(|stage| *stage == Stage::Done).await;
        }
    }

    /// The copies have answered, or their time is up.
    pub(crate) fn end_asking(&self) {
        self.stage.send_replace(Stage::Electing);
    }

    /// The log of `node` is a part of this one.
    pub(super) fn note_agreement(&self, node: NodeKey) {
        if let Some(agreed) = &mut *self.agreed.lock() {
            agreed.insert(node);
        }
        self.unanswered.lock().remove(&node);
    }

    /// Lets the requests go on that wait for the start.
    pub(crate) fn end_start(&self) {
        self.stage.send_replace(Stage::Done);
    }

    /// Another voter leads, so Raft's own rules protect the copies from now on.
    pub(crate) fn end(&self) {
        *self.agreed.lock() = None;
        self.unanswered.lock().clear();
    }

    pub(crate) fn started_alone(&self) -> Option<LogId<VoterId>> {
        self.agreed.lock().as_ref().and(self.members_at_start)
    }

    /// Whether `node` may get entries.
    pub(crate) fn allows(&self, node: NodeKey) -> bool {
        self.agreed.lock().as_ref().is_none_or(|agreed| agreed.contains(&node))
    }
}
