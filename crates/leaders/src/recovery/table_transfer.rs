//! Brings the table of a working leader to a member that makes a backup, and has no current copy
//! (ADR 0179). Unlike a log that a recovery fetches, this one goes on changing, and several members
//! may fetch it at once. So each transfer has a frozen table of its own.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::time::Duration;

use knhk_mesh_core::identity::Scope;
use knhk_mesh_core::messages::sink::Caller;
use knhk_mesh_node::node_task::budget::Class;
use knhk_mesh_table::{CACHE_BYTES, Table};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::context::Context;
use crate::dropped::Dropped;
use crate::fs::blocking;
use crate::group::voters::{ScopeGuard, Voters};
use crate::merge::superseded::{begin_file, bytes_of, finish_file, read_copy};
use crate::protocol::{Answer, NodeKey, typed};
use crate::raft::log::{self, read_part};
use crate::raft::log_copy::{COPY_PART_BYTES, FetchError, LogCopy};
use crate::refusal::RefusalCause;

/// The protocol version that has the request.
pub(super) const VERSION_OF_TRANSFERS: u8 = 8;
/// The most transfers that a node serves at once.
const MAX_TRANSFERS: usize = 32;
/// A frozen table keeps its blocks from being used again, so a transfer ends after such a pause.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// An offset, and where its part goes.
type PartRequest = (u64, oneshot::Sender<io::Result<Vec<u8>>>);

/// The transfers that this node serves.
#[derive(Default)]
pub struct TableSender {
    transfers: Mutex<BTreeMap<(NodeKey, u64), mpsc::Sender<PartRequest>>>,
}

impl TableSender {
    /// Answers with the next part of a transfer. A short part is the last.
    pub async fn on_table_part(
        &self,
        voters: &Voters,
        from: &Caller,
        region: &str,
        transfer: u64,
        offset: u64,
    ) -> Result<Answer, RefusalCause> {
        let context = voters.context();
        let key = (from.node.0, transfer);
        let running = self.transfers.lock().get(&key).cloned();
        let requests = match running {
            Some(requests) => requests,
            None if offset == 0 => self.begin(context, key, leading_copy(voters, from, region)?)?,
            None => return Err(RefusalCause::NotHere("that transfer")),
        };

        let (reply, part) = oneshot::channel();
        let ended = RefusalCause::NotHere("that part of the transfer");
        if requests.send((offset, reply)).await.is_err() {
            return Err(ended);
        }
        let part = part.await.map_err(|_| ended)??;
        context.handle.admit(from.node.0, Class::Log, part.len()).await;
        Ok(Answer::CopyPart(part))
    }

    fn begin(
        &self,
        context: &Context,
        key: (NodeKey, u64),
        copy: LogCopy,
    ) -> Result<mpsc::Sender<PartRequest>, RefusalCause> {
        let mut transfers = self.transfers.lock();
        transfers.retain(|_, requests| !requests.is_closed());
        if transfers.len() >= MAX_TRANSFERS {
            return Err(RefusalCause::NotHere("the capacity for another transfer"));
        }

        let (requests, received) = mpsc::channel(1);
        tokio::spawn(context.handle.background.watch("table transfer", serve(copy, received)));
        transfers.insert(key, requests.clone());
        Ok(requests)
    }
}

/// The copy of the group of `region` that this node leads, if `from` may have all of it.
fn leading_copy(voters: &Voters, from: &Caller, region: &str) -> Result<LogCopy, RefusalCause> {
    let running = voters.find(|owner| owner.group.region == region)?;
    running.voter.require_current()?;
    let copy = LogCopy::of(&running.voter.log).ok_or(RefusalCause::NotHere("an open table"))?;

    if !region.is_empty() && region != from.region {
        return Err(RefusalCause::CallerOutsideRegion);
    }
    if has_other_region(&copy.table, &voters.context().node.region, &from.region) {
        return Err(RefusalCause::TableHasOtherRegion);
    }
    Ok(copy)
}

/// Whether `table` has what must not get into `region` (ADR 0137). The claims of a region that
/// cannot have a group are stored anywhere.
fn has_other_region(table: &Table, of_leader: &str, region: &str) -> bool {
    if of_leader != region && table.has_claims_of(of_leader) {
        return true;
    }
    let regions = table.regions();
    regions.iter().any(|it| !it.is_empty() && it != region && table.tasks.has_region(it))
}

/// Encodes `copy` part by part. The last part that was sent may be asked for again.
async fn serve(copy: LogCopy, mut requests: mpsc::Receiver<PartRequest>) {
    let mut rest: Box<dyn Read + Send> = Box::new(blocking(move || bytes_of(&copy)).await);
    let mut part = Vec::new();
    let mut start = 0;
    while let Ok(Some((offset, reply))) = timeout(IDLE_TIMEOUT, requests.recv()).await {
        if offset == start + part.len() as u64 {
            start = offset;
            (rest, part) = match read_part(rest, COPY_PART_BYTES).await {
                Ok(read) => read,
                // The caller may have stopped waiting.
                Err(error) => return drop(reply.send(Err(error))),
            };
        } else if offset != start {
            return;
        }

        // The caller may have stopped waiting, and then asks again.
        let _ = reply.send(Ok(part.clone()));
        if part.len() < COPY_PART_BYTES {
            return;
        }
    }
}

/// Writes the copy of `leader` into the empty `file`, as a superseded log, and reads it from there.
/// Returns `None` if the table has what must not get into this region.
pub(super) async fn fetch_table(
    context: &Context,
    scope: Scope,
    leader: NodeKey,
    mut file: File,
) -> Result<Option<(LogCopy, File)>, FetchError> {
    let transfer = context.unique_random();
    file = blocking(move || begin_file(&mut file).map(|()| file)).await?;
    let mut offset = 0;
    loop {
        let request = typed::table_part(context.region_of(scope).into(), transfer, offset);
        let part = context.handle.ask(leader, request, 20 * context.settings.failover).await;
        let Some(part) = part.map_err(FetchError::Request)? else { return Ok(None) };
        let is_last = part.len() < COPY_PART_BYTES;
        offset += part.len() as u64;
        file = blocking(move || file.write_all(&part).map(|()| file)).await?;
        if is_last {
            break;
        }
    }

    let blocks = context.blocks(scope).cloned();
    let read = move || {
        if offset > CACHE_BYTES as u64 && blocks.as_ref().is_some_and(|it| !it.has_room_for(offset))
        {
            return Err(io::Error::from(io::ErrorKind::StorageFull));
        }
        finish_file(&mut file)?;
        Ok((read_copy(&file, blocks.as_ref())?, file))
    };
    Ok(Some(blocking(read).await?))
}

/// Returns the blocks of dropped copies to the file system. Where there is a log, its voter does.
pub(super) async fn free_blocks(voters: &Voters, guard: &ScopeGuard<'_>) {
    let scope = guard.scope();
    let Some(folder) = voters.context().folder.clone() else { return };
    if voters.voter(scope).is_some() || voters.log_fault(scope).is_some() {
        return;
    }

    let trim = move || {
        if folder.path.join(log::FILES[scope as usize]).exists() {
            return Ok(());
        }
        folder.blocks(scope).trim()
    };
    blocking(trim).await.or_warn("the free blocks of tasks are not returned");
}
