//! What the callers of a session have read or written. A caller replaces a note or a shared file
//! only in a state that it has seen.

use std::collections::HashMap;
use std::time::Duration;

use knhk_mesh_gateway::EventStream;
use knhk_mesh_gateway::operations::BeginUpdate;
use knhk_mesh_gateway::operations::updates::BegunUpdate;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::caller::Owner;
use super::kept::Holding;
use super::session::Session;
use super::tool::Call;
use crate::failure::{Code, Failure};

/// A session that has seen so many forgets them, and has to read them again.
const MAX_SEEN: usize = 4_096;
/// The node asks the voters for 10 s, and waits 15 s for the last write of another node.
pub(super) const LOCK_TIMEOUT: Duration = Duration::from_secs(20);
pub(super) const UNCHECKED: &str = "Only this node has checked for other writes. Read it again \
                                    later, to check that yours was kept.";

/// A note or a file, by its name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Shared {
    Note(String),
    File(String),
}

/// The hash of the content that each caller has seen last.
#[derive(Default)]
pub(super) struct Seen(Mutex<HashMap<(Owner, Shared), String>>);

impl Seen {
    pub(super) fn add(&self, owner: Owner, shared: Shared, hash: String) {
        let mut seen = self.0.lock();
        if seen.len() >= MAX_SEEN {
            seen.clear();
        }
        seen.insert((owner, shared), hash);
    }

    pub(super) fn has(&self, owner: &Owner, shared: &Shared, hash: &str) -> bool {
        self.0.lock().get(&(owner.clone(), shared.clone())).is_some_and(|seen| seen == hash)
    }

    /// Forgets that content, unless the caller has seen another one since.
    pub(super) fn forget(&self, owner: &Owner, shared: &Shared, hash: &str) {
        let mut seen = self.0.lock();
        let key = (owner.clone(), shared.clone());
        if seen.get(&key).is_some_and(|seen| seen == hash) {
            seen.remove(&key);
        }
    }

    pub(super) fn kept(&self) -> Vec<Holding> {
        let mut all = Vec::new();
        for ((owner, shared), hash) in self.0.lock().clone() {
            all.push(Holding::Seen { owner, shared, hash });
        }
        all
    }
}

/// Notes that the answer to `call` shows these contents, unless the client cancels it.
pub(super) fn show(call: &Call, contents: Vec<(Shared, String)>) {
    let owner = call.owner.clone();
    for (shared, hash) in contents.clone() {
        call.session.seen.add(owner.clone(), shared, hash);
    }

    call.session.undo.on_cancel(call.id.clone(), |session| async move {
        for (shared, hash) in contents {
            session.seen.forget(&owner, &shared, &hash);
        }
    });
}

/// The lock of a name, which ends with its stream.
pub(super) struct Lock {
    pub(super) id: String,
    _stream: EventStream<BegunUpdate>,
}

/// Gets the lock of [`BeginUpdate`], so that no other agent writes between a check and a write. Its
/// holder has the last update of any node. Returns `None` if there are no voters to grant it, or
/// the caller has no right to it. The write itself still needs its right.
pub(super) async fn lock(session: &Session, name: &str) -> Result<Option<Lock>, Failure> {
    let link = session.link.with_extra_timeout(LOCK_TIMEOUT);
    match link.stream(BeginUpdate::new(name)).await {
        Ok(mut stream) => {
            let id = stream.next().await?.parse()?.id;
            Ok(Some(Lock { id, _stream: stream }))
        }
        Err(why) if why.is_any(&[Code::NoLeaders, Code::NoMajority, Code::Denied]) => Ok(None),
        Err(why) => Err(why),
    }
}
