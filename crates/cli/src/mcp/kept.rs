//! `--keep-holdings`: the processes of one agent share what it holds through a file (ADR 0105).
//!
//! Several may run at once, so each merges its changes into the file before and after a call. The
//! file has only the nonces and fences. Whether a lease still holds, the voters decide.

use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use knhk_mesh::storage::{new_file, text_file};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout_at};

use super::caller::Owner;
use super::seen::Shared;
use super::session::Session;
use super::topics::{self, Cursor};
use super::{claims, paths, tasks};
use crate::coding_agent::sessions;
use crate::control::claimant::PathSet;
use crate::failure::{Failure, Local};

const LOCK_INTERVAL: Duration = Duration::from_millis(20);

/// What another process needs to take over a lease.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Grant {
    pub(super) owner: Owner,
    pub(super) nonce: u64,
    pub(super) fence: Option<u64>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Holding {
    Claim {
        name: String,
        grant: Grant,
    },
    Task {
        queue: String,
        id: String,
        grant: Grant,
    },
    Paths {
        project: String,
        paths: Vec<String>,
        #[serde(default)]
        also: Vec<PathSet>,
        grant: Grant,
    },
    Cursor {
        topic: String,
        cursor: Cursor,
        #[serde(default)]
        owner: Owner,
    },
    Seen {
        owner: Owner,
        shared: Shared,
        hash: String,
        since: SystemTime,
    },
}

/// Whether a renewal shows that a lease still holds. Fails if that is not known.
pub(super) fn still_holds(renewed: Result<bool, Failure>) -> Result<bool, Failure> {
    renewed.or_else(|why| if why.is_transient() { Err(why) } else { Ok(false) })
}

pub(super) struct Kept {
    file: PathBuf,
    /// What both this process and the file had after the last merge.
    merged: Mutex<BTreeSet<Holding>>,
}

impl Kept {
    pub(super) fn new(registry: &Path, agent: &str) -> Kept {
        Kept { file: sessions::state_file(registry, agent, "holdings"), merged: Mutex::default() }
    }

    /// Waits until no other call of this agent changes its claims or paths. The lock lasts until
    /// the file is dropped.
    pub(super) async fn lock_claims(&self, within: Duration) -> Result<File, Failure> {
        self.lock_beside("turn", Instant::now() + within).await
    }

    async fn lock_beside(&self, extension: &str, end: Instant) -> Result<File, Failure> {
        let file = File::create(self.file.with_extension(extension));
        let file = file.map_err(|error| self.failure(&error))?;
        loop {
            match file.try_lock() {
                Ok(()) => return Ok(file),
                Err(TryLockError::Error(error)) => return Err(self.failure(&error)),
                Err(_) if Instant::now() < end => sleep(LOCK_INTERVAL).await,
                Err(_) => {
                    let message = "another call of this agent is still waiting for the node";
                    return Err(Failure::new(Local::Timeout, &message, "repeat the call"));
                }
            }
        }
    }

    /// Stores what `session` has taken and given up since the last merge, and does in `session`
    /// what other processes have done. With `adopts`, it renews and takes over what they hold.
    pub(super) async fn merge(
        &self,
        session: &Arc<Session>,
        adopts: bool,
        within: Duration,
    ) -> Result<(), Failure> {
        let end = Instant::now() + within;
        let _lock = self.lock_beside("merge", end).await?;
        let stored = self.read().map_err(|error| self.failure(&error))?;
        let before = self.merged.lock().clone();
        for ended in before.difference(&stored) {
            forget(session, ended);
        }
        let own = holdings(session);
        let all = &(&stored - &before) | &own;
        if all != stored {
            self.write(&all).map_err(|error| self.failure(&error))?;
        }
        self.merged.lock().clone_from(&own);
        if !adopts {
            return Ok(());
        }

        for holding in Vec::from_iter(all.difference(&own).cloned()) {
            timeout_at(end, adopt(session, holding.clone())).await.unwrap_or_else(|_| {
                let message = "the voters have not confirmed your claims, tasks and paths";
                let help = "repeat the call; `whoami` shows the problems of the node";
                Err(Failure::new(Local::Timeout, &message, help))
            })?;
            // One that turned out to be lost leaves the file at the next merge.
            self.merged.lock().insert(holding);
        }
        Ok(())
    }

    fn read(&self) -> io::Result<BTreeSet<Holding>> {
        match text_file::read(&self.file) {
            // A power failure can leave half a file. Its leases then expire.
            Ok(text) => Ok(serde_json::from_str(&text).unwrap_or_default()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
            Err(error) => Err(error),
        }
    }

    fn write(&self, all: &BTreeSet<Holding>) -> io::Result<()> {
        new_file::replace(&self.file, &serde_json::to_vec(all)?)
    }

    fn failure(&self, error: &io::Error) -> Failure {
        let message = format!("{}: {error}", self.file.display());
        Failure::new(Local::DataDir, &message, "check that the folder is writable and has space")
    }
}

/// What `session` holds, without what it knows to be lost.
fn holdings(session: &Session) -> BTreeSet<Holding> {
    let Session { claims, tasks, paths, cursors, seen, .. } = session;
    let all = [claims.kept(), tasks.kept(), paths.kept(), topics::kept(cursors), seen.kept()];
    all.into_iter().flatten().collect()
}

fn forget(session: &Session, holding: &Holding) {
    match holding {
        Holding::Claim { name, grant } => session.claims.forget(name, grant.nonce),
        Holding::Task { grant, .. } => session.tasks.forget(grant.nonce),
        Holding::Paths { paths, grant, .. } => session.paths.forget(paths, grant),
        Holding::Seen { owner, shared, hash, .. } => session.seen.forget(owner, shared, hash),
        // The newer position is adopted.
        Holding::Cursor { topic, cursor, owner } => {
            let key = (owner.clone(), topic.clone());
            session.cursors.lock().retain(|other, own| *other != key || own != cursor);
        }
    }
}

async fn adopt(session: &Arc<Session>, holding: Holding) -> Result<(), Failure> {
    match holding {
        Holding::Claim { name, grant } => claims::adopt(session, name, grant).await,
        Holding::Task { queue, id, grant } => tasks::adopt(session, &queue, id, grant).await,
        Holding::Paths { project, paths, also, grant } => {
            paths::adopt(session, PathSet::new(project, paths), also, grant).await
        }
        Holding::Seen { owner, shared, hash, since } => {
            session.seen.adopt(owner, shared, hash, since);
            Ok(())
        }
        Holding::Cursor { topic, cursor, owner } => {
            session.cursors.lock().insert((owner, topic), cursor);
            Ok(())
        }
    }
}
