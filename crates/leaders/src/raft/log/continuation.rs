//! Writes the log with which a single voter goes on from the copy of a member (ADR 0181).

use std::io;
use std::sync::Arc;

use knhk_mesh_table::Table;
use openraft::{Entry, Vote};

use super::{Log, Meta, OWNER, Owner, VOTE};
use crate::folder::LogFolder;
use crate::protocol::{Types, encode};

/// A log for the same seat in the same group, which begins with the table of a copy.
pub(crate) struct Continuation {
    pub(crate) owner: Owner,
    /// The highest term of the old log and of the copy.
    pub(crate) term: u64,
    /// The last entry of the copy, and its members.
    pub(crate) meta: Meta,
    pub(crate) table: Table,
    /// The entries of the old log that follow the copy.
    pub(crate) entries: Vec<Entry<Types>>,
}

impl Continuation {
    /// Replaces the closed log `old`. The table, the vote, the entries and the mark as the original
    /// are one commit, so a crash leaves either the old log or the whole new one.
    pub(crate) async fn write(self, folder: &LogFolder, old: Option<Log>) -> io::Result<Log> {
        let Continuation { owner, term, meta, table, entries } = self;
        let scope = owner.group.scope();
        let old = old.filter(|old| old.owner.id == owner.id);
        let old_snapshot = old.map(|old| old.state().snapshot.meta.clone());

        let log = Log::in_file(folder, owner).await?;
        let vote = Vote::new(term, log.owner.id);
        let mut rows = vec![(OWNER, encode(&log.owner)), (VOTE, encode(&vote))];
        rows.extend(entries.iter().map(|entry| (entry.log_id.index, encode(entry))));

        let written = async {
            match old_snapshot {
                // Its parts have to stay until the commit.
                Some(old) => log.state().snapshot.meta = old,
                None => log.store(|file| file.replace(Vec::new())).await?,
            }
            log.keep_snapshot(&meta, Arc::new(table.freeze()), rows).await
        };
        let written = written.await;
        log.close().await;
        written?;

        drop((log, table));
        let opened = Log::open(folder, scope).await.map_err(io::Error::other)?;
        Ok(opened.ok_or(io::ErrorKind::NotFound)?.0)
    }
}
