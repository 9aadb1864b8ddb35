//! Makes a copy of a content on the shelf of this node, or completes one.

use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_core::identity::NodeId;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::Blobs;
use super::download::Download;
use super::securing::deadline_after;
use crate::dropped::Dropped;
use crate::fs::blocking;
use crate::protocol::files::{Content, Declined, Reply};
use crate::storage::blob_store::{BlobStore, FileError, Part};

/// The most copies that are made at once: for all other nodes, and for one or for this one.
const MOST: usize = 12;
const MOST_FOR_ONE: usize = 4;
/// How many ranges of a part are checked between two reports of progress.
const CHECKED_AT_ONCE: u32 = 256;
/// How long a failure is remembered, so that the asker learns of it.
const FAILED_FOR: Duration = Duration::from_secs(1);
/// The time in which the keeper removes a file that has just been deleted or replaced.
const REMOVAL: Duration = Duration::from_millis(500);

/// A copy that is being made.
pub(super) struct Copying {
    /// `None` if this node completes a part by itself.
    asker: Option<NodeId>,
    state: watch::Receiver<Reply>,
}

impl Blobs {
    /// Begins a copy, unless it is under way. Returns its state, or `None` if there are too many.
    pub(super) fn begin_copy(
        self: &Arc<Self>,
        content: Content,
        asker: Option<NodeId>,
    ) -> Option<watch::Receiver<Reply>> {
        let (shelf, all) = (self.shelf.clone()?, &mut self.lock().copying);
        if let Some(copying) = all.get(&content) {
            return Some(copying.state.clone());
        }
        let is_full = asker.is_some() && all.len() >= MOST;
        if is_full || all.values().filter(|it| it.asker == asker).count() >= MOST_FOR_ONE {
            return None;
        }
        let (tell, state) = watch::channel(Reply::Copying(0));
        all.insert(content, Copying { asker, state: state.clone() });
        let blobs = Arc::clone(self);
        tokio::spawn(async move {
            match blobs.copy(&shelf, (content, asker), &tell).await {
                Ok(()) => drop(tell.send_replace(Reply::Kept)),
                Err(error) => {
                    let why = declined(&error);
                    if why == Declined::Disk {
                        blocking(move || remove_part(&shelf, &content)).await;
                    }
                    Err::<(), _>(error).or_debug("a file was not copied");
                    tell.send_replace(Reply::Declined(why));
                    sleep(FAILED_FOR).await;
                }
            }
            blobs.lock().copying.remove(&content);
            if content.of_task {
                blobs.task_content_added.notify_one();
            }
        });
        Some(state)
    }

    async fn copy(
        self: &Arc<Self>,
        shelf: &Arc<BlobStore>,
        (content, asker): (Content, Option<NodeId>),
        tell: &watch::Sender<Reply>,
    ) -> Result<(), FileError> {
        let begin = || {
            let shelf = Arc::clone(shelf);
            blocking(move || Part::begin(&shelf, content))
        };
        let mut begun = begin().await;
        if begun.is_err() {
            sleep(REMOVAL).await;
            begun = begin().await;
        }
        let Some(mut part) = begun? else { return Ok(()) };
        let (mut missing, mut done) = (Vec::new(), 0);
        for first in (0..content.ranges()).step_by(CHECKED_AT_ONCE as usize) {
            let end = content.ranges().min(first + CHECKED_AT_ONCE);
            let found;
            (found, part) = blocking(move || (part.missing(first..end), part)).await;
            done += end - first - found.len() as u32;
            missing.extend(found);
            tell.send_replace(Reply::Copying(done));
        }
        let mut download = Download::new(Arc::clone(self), (content, asker), missing.into_iter());
        let (begun, before) = (Instant::now(), done);
        // A copy that trickles would keep its place from others. Its part stays for the next try.
        let too_slow = |_| FileError::Unavailable("its holders are too slow".into());
        while let Some(range) = timeout_at(deadline_after(begun, done - before), download.next())
            .await
            .map_err(too_slow)??
        {
            part = blocking(move || part.write(&range).map(|()| part)).await?;
            done += 1;
            tell.send_replace(Reply::Copying(done));
        }
        blocking(move || part.finish()).await?;
        if content.of_task {
            return Ok(());
        }
        // The keeper tries again.
        self.announce(vec![(content, true)]).await.or_debug("a copy was not announced");
        self.changed.notify_one();
        Ok(())
    }
}

const fn declined(error: &FileError) -> Declined {
    match error {
        FileError::Quota { .. } | FileError::TooMany(_) => Declined::Quota,
        FileError::DiskFull(_) | FileError::Disk { .. } => Declined::Disk,
        _ => Declined::NotFetched,
    }
}

/// An unfinished copy must not keep the disk full. A damaged one may have the last right ranges.
fn remove_part(shelf: &BlobStore, content: &Content) {
    if shelf.item(content).is_some_and(|item| !item.is_whole && !item.was_whole) {
        shelf.remove(content, u64::MAX);
    }
}
