//! The outcome of recent writes, for the health report.

use knhk_mesh_core::error::WriteError;
use knhk_mesh_core::messages::Receipt;
use tokio::time::Instant;

/// Whether the disk answers, and the last refusal that the node's state does not show.
#[derive(Default)]
pub(super) struct Writes {
    /// Since when a batch has waited for the disk. This is real time, because the disk thread does
    /// not follow tokio's clock, which tests pause.
    pub(super) disk_silent: Option<std::time::Instant>,
    pub(super) refused: Option<(WriteError, Instant)>,
}

impl Writes {
    pub(super) fn disk_asked(&mut self) {
        self.disk_silent.get_or_insert_with(std::time::Instant::now);
    }

    pub(super) fn disk_answered(&mut self, owes_more: bool) {
        self.disk_silent = owes_more.then(std::time::Instant::now);
    }

    pub(super) fn ended(&mut self, result: &Result<Receipt, WriteError>) {
        match result {
            Ok(_) => self.refused = None,
            // The other refusals are the caller's fault, or the state of the node shows them.
            Err(why @ WriteError::WrongClock { .. }) => {
                self.refused = Some((why.clone(), Instant::now()));
            }
            Err(_) => {}
        }
    }
}
