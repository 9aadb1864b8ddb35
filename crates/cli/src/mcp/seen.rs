//! What the callers of a session have read or written. A caller replaces a note or a shared file
//! only in a state that it had seen when it made the call. A model can send several calls at once,
//! and has then read none of their answers.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use knhk_mesh_gateway::operations::ListLeaders;
use parking_lot::Mutex;
use rmcp::model::RequestId;
use serde::{Deserialize, Serialize};

use super::caller::Owner;
use super::kept::Holding;
use super::session::Session;
use super::tool::Call;
use crate::failure::{Code, Failure};

/// A session that has seen so many forgets them, and has to read them again.
const MAX_SEEN: usize = 4_096;
/// The node waits 30 s for the lock, and 15 s for the last write of another node.
pub(super) const LOCK_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a write is tried while others come between the read and its check.
pub(super) const MAX_TRIES: usize = 8;
pub(super) const UNCHECKED: &str = "Only this node has checked for other writes. Read it again \
                                    later, to check that yours was kept.";

/// A note or a file, by its name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Shared {
    Note(String),
    File(String),
}

/// The content that a caller has seen last.
#[derive(Clone)]
struct Content {
    hash: String,
    /// When the caller was told of it. Other processes compare it too, so it is no `Instant`.
    since: SystemTime,
    /// The call that shows it, until its answer is sent.
    pending: Option<RequestId>,
}

impl Content {
    fn was_known(&self, hash: &str, at: SystemTime) -> bool {
        self.hash == hash && self.pending.is_none() && self.since <= at
    }
}

#[derive(Default)]
pub(super) struct Seen(Mutex<HashMap<(Owner, Shared), Content>>);

impl Seen {
    fn insert(&self, owner: Owner, shared: Shared, content: Content) {
        let mut seen = self.0.lock();
        if seen.len() >= MAX_SEEN {
            seen.clear();
        }

        // To see the same content again changes nothing for the calls that are on their way.
        let key = (owner, shared);
        if !seen.get(&key).is_some_and(|old| old.was_known(&content.hash, content.since)) {
            seen.insert(key, content);
        }
    }

    /// Adds what another process of this agent has shown.
    pub(super) fn adopt(&self, owner: Owner, shared: Shared, hash: String, since: SystemTime) {
        self.insert(owner, shared, Content { hash, since, pending: None });
    }

    /// Notes that the answer to `call` is being sent.
    pub(super) fn mark_answered(&self, call: &RequestId) {
        let now = SystemTime::now();
        for content in self.0.lock().values_mut() {
            if content.pending.as_ref() == Some(call) {
                content.pending = None;
                content.since = now;
            }
        }
    }

    /// Forgets that content, unless the caller has seen another one since.
    pub(super) fn forget(&self, owner: &Owner, shared: &Shared, hash: &str) {
        let mut seen = self.0.lock();
        let key = (owner.clone(), shared.clone());
        if seen.get(&key).is_some_and(|content| content.hash == hash) {
            seen.remove(&key);
        }
    }

    pub(super) fn kept(&self) -> Vec<Holding> {
        let mut all = Vec::new();
        for ((owner, shared), Content { hash, since, .. }) in self.0.lock().clone() {
            all.push(Holding::Seen { owner, shared, hash, since });
        }
        all
    }
}

/// Whether the caller knew this content when it made `call`.
pub(super) fn was_known(call: &Call, shared: Shared, hash: &str) -> bool {
    let seen = call.session.seen.0.lock();
    let content = seen.get(&(call.owner.clone(), shared));
    content.is_some_and(|content| content.was_known(hash, call.arrived))
}

/// Notes that the answer to `call` shows or confirms these contents, unless it is cancelled.
pub(super) fn show(call: &Call, contents: Vec<(Shared, String)>) {
    let owner = call.owner.clone();
    for (shared, hash) in contents.clone() {
        let content = Content { hash, since: SystemTime::now(), pending: Some(call.id.clone()) };
        call.session.seen.insert(owner.clone(), shared, content);
    }

    call.session.undo.on_cancel(call.id.clone(), |session| async move {
        for (shared, hash) in contents {
            session.seen.forget(&owner, &shared, &hash);
        }
    });
}

/// Whether there are voters to check a write in the whole mesh. Otherwise only the node checks it,
/// and the answer says so with [`UNCHECKED`].
pub(super) async fn has_voters(session: &Session) -> Result<bool, Failure> {
    Ok(!session.link.call(ListLeaders::new()).await?.is_empty())
}

/// Whether a conditional write has failed because the voters do not answer.
pub(super) fn lacks_voters(why: &Failure) -> bool {
    why.is_any(&[Code::NoLeaders, Code::NoMajority])
}
