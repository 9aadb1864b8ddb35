//! The updates that have their lock, and wait for the new value from their client. Each has a
//! stream, so the limit on streams bounds them.

use std::collections::HashMap;
use std::sync::Arc;

use knhk_mesh::LockedUpdate;
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// What an update is about. Only a request about the same may commit it.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Subject {
    pub(crate) key: Vec<u8>,
    pub(crate) scope: &'static str,
    pub(crate) agent: Option<String>,
}

#[derive(Debug)]
struct Waiting {
    subject: Subject,
    update: LockedUpdate,
    /// Dropping this ends the stream.
    _is_waiting: oneshot::Sender<()>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Updates(Arc<Mutex<HashMap<String, Waiting>>>);

impl Updates {
    pub(crate) fn add(&self, subject: Subject, update: LockedUpdate) -> OpenUpdate {
        let id = update.id().to_owned();
        let (is_waiting, taken) = oneshot::channel();
        self.0.lock().insert(id.clone(), Waiting { subject, update, _is_waiting: is_waiting });
        OpenUpdate { updates: self.clone(), id, taken }
    }

    pub(crate) fn take(&self, id: &str, subject: &Subject) -> Option<LockedUpdate> {
        let mut updates = self.0.lock();
        if updates.get(id)?.subject != *subject {
            return None;
        }
        updates.remove(id).map(|waiting| waiting.update)
    }

    /// The id of the update about `subject` that has its lock, if there is one.
    pub(crate) fn id_of(&self, subject: &Subject) -> Option<String> {
        let updates = self.0.lock();
        let (id, _) = updates.iter().find(|(_, waiting)| waiting.subject == *subject)?;
        Some(id.clone())
    }
}

/// Frees the lock of an update when it is dropped, unless a commit has taken that.
pub(crate) struct OpenUpdate {
    updates: Updates,
    id: String,
    taken: oneshot::Receiver<()>,
}

impl OpenUpdate {
    pub(crate) fn id(&self) -> &str {
        &self.id
    }

    pub(crate) async fn until_taken(mut self) {
        // The sender is only ever dropped.
        let _ = (&mut self.taken).await;
    }
}

impl Drop for OpenUpdate {
    fn drop(&mut self) {
        self.updates.0.lock().remove(&self.id);
    }
}
