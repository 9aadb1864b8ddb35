//! The table of a log as one value, and how it is fetched from another node.

use knhk_mesh_core::identity::Scope;
use knhk_mesh_table::Table;

use super::log::Log;
use crate::dropped::Dropped;
use crate::fs::blocking;
use crate::leaders::context::Context;

use crate::protocol::copies::LogPosition;
use crate::protocol::{NodeKey, RequestError, typed};

/// The bytes of a copy in one answer.
pub(crate) const COPY_PART_BYTES: usize = 128 << 10;
/// A table with the most claims and tasks is shorter.
pub(crate) const MAX_TABLE: u64 = 1 << 30;
/// How often one part is asked for.
const TRIES: usize = 3;

/// The claims and tasks of a log, after all its entries.
#[derive(Clone)]
pub(crate) struct LogCopy {
    pub(crate) position: LogPosition,
    pub(crate) table: Table,
}

impl LogCopy {
    /// Returns `None` if the log lacks a part of the table with which its group began.
    pub(crate) fn of(log: &Log) -> Option<LogCopy> {
        let state = log.state();
        let position = LogPosition::new(&log.owner.group, state.last_log_id());
        Some(LogCopy { position, table: state.newest_table() }).filter(|copy| copy.table.is_open)
    }
}

/// Why the copy of another node has not arrived.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    #[error("the member has stopped sending its copy: {0}")]
    Request(RequestError),
    #[error("the copy of the member is malformed or too long")]
    Malformed,
}

/// The table of the log on `node`, unless that has moved on from `position`.
pub(crate) async fn fetch_copy(
    context: &Context,
    scope: Scope,
    node: NodeKey,
    position: LogPosition,
) -> Result<Table, FetchError> {
    let mut bytes = Vec::new();
    let mut failures = 0;
    while (bytes.len() as u64) < MAX_TABLE {
        let region = context.region_of(scope).to_owned();
        let request = typed::copy_part(region, position, bytes.len() as u64);
        match context.handle.ask(node, request, 20 * context.settings.failover).await {
            Ok(part) if part.len() < COPY_PART_BYTES => {
                bytes.extend(part);
                let table = blocking(move || Table::decode(&bytes)).await;
                let table = table.or_warn("a member sent a malformed copy of the claims");
                return table.ok_or(FetchError::Malformed);
            }
            Ok(part) => {
                bytes.extend(part);
                failures = 0;
            }
            Err(error) => {
                failures += 1;
                if failures == TRIES {
                    return Err(FetchError::Request(error));
                }
            }
        }
    }
    Err(FetchError::Malformed)
}
