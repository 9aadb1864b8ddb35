//! The table of a log as one value, and how it is fetched from another node.

use std::io;
use std::path::Path;

use knhk_mesh_core::identity::Scope;
use knhk_mesh_table::{CACHE_BYTES, Table};

use super::log::{DamagedLog, Log};
use crate::context::Context;
use crate::dropped::Dropped;
use crate::folder::{begin_download, read_table};
use crate::fs::blocking;

use crate::protocol::copies::{LogPosition, ShortGroupId};
use crate::protocol::{NodeKey, RequestError, typed};

/// The bytes of a copy in one answer.
pub(crate) const COPY_PART_BYTES: usize = 128 << 10;
/// How often one part is asked for.
const TRIES: usize = 3;

/// The claims and tasks of a log, after all its entries.
#[derive(Clone)]
pub struct LogCopy {
    pub(crate) position: LogPosition,
    /// The claims and tasks.
    pub table: Table,
}

impl LogCopy {
    /// Returns `None` if the log lacks a part of the table with which its group began.
    pub fn of(log: &Log) -> Option<LogCopy> {
        let state = log.state();
        let position = LogPosition::new(&log.owner.group, state.last_log_id());
        let table = state.with_unapplied();
        if table.is_open {
            return Some(LogCopy { position, table });
        }

        // A group that never opened has decided nothing, so its own position says nothing.
        let position = match log.owner.source.copy() {
            Some(position) => position,
            None => LogPosition { group: ShortGroupId { epoch: 0, random: 0 }, last: None },
        };
        state.inherited.is_open.then(|| LogCopy { position, table: state.inherited.clone() })
    }

    /// What is readable of the log of `scope` that was set aside last. Blocks on the disk.
    pub(crate) fn salvaged(folder: &Path, scope: Scope, region: &str) -> Option<LogCopy> {
        let log = DamagedLog::newest(folder, scope).filter(|it| it.owner.group.region == region)?;
        let table = log.salvage().or_warn("a damaged log cannot be salvaged")?;

        // It ranks just below a sound copy with the same entries.
        let mut last = log.state.last_log_id()?;
        last.index = last.index.saturating_sub(1);
        let position = LogPosition::new(&log.owner.group, Some(last));
        table.is_open.then_some(LogCopy { position, table })
    }
}

/// Why the copy of another node has not arrived.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    #[error("the member has stopped sending its copy: {0}")]
    Request(RequestError),
    #[error("the copy of the member is malformed, or cannot be stored here: {0}")]
    NotStored(#[from] io::Error),
}

/// The newest of the `offered` copies that arrives, and the node that had it.
pub(crate) async fn fetch_newest(
    context: &Context,
    scope: Scope,
    mut offered: Vec<(LogPosition, NodeKey)>,
) -> Result<Option<(LogCopy, NodeKey)>, FetchError> {
    offered.sort_unstable();
    let mut first_failure = None;
    while let Some((position, node)) = offered.pop() {
        match fetch_copy(context, scope, node, position).await {
            Ok(table) => return Ok(Some((LogCopy { position, table }, node))),
            Err(error) => first_failure = first_failure.or(Some(error)),
        }
    }
    first_failure.map_or(Ok(None), Err)
}

/// The table of the log on `node`, unless that has moved on from `position`.
pub(crate) async fn fetch_copy(
    context: &Context,
    scope: Scope,
    node: NodeKey,
    position: LogPosition,
) -> Result<Table, FetchError> {
    let blocks = context.blocks(scope).cloned();
    let mut data = begin_download(blocks.as_ref())?;
    let mut offset = 0;
    let mut failures = 0;
    loop {
        let request = typed::copy_part(context.region_of(scope).into(), position, offset);
        let part = match context.handle.ask(node, request, 20 * context.settings.failover).await {
            Ok(part) => part,
            Err(error) if failures + 1 == TRIES => return Err(FetchError::Request(error)),
            Err(_) => {
                failures += 1;
                continue;
            }
        };
        // Its blocks need as much again.
        if offset > CACHE_BYTES as u64 && blocks.as_ref().is_some_and(|it| !it.has_room_for(offset))
        {
            return Err(io::Error::from(io::ErrorKind::StorageFull).into());
        }
        data.write_all(&part)?;
        offset += part.len() as u64;
        failures = 0;
        if part.len() < COPY_PART_BYTES {
            return Ok(blocking(move || read_table(data, blocks.as_ref())).await?);
        }
    }
}
