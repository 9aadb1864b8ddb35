//! Adds the files of the mesh, and the long bodies, results and logs of its tasks, to a backup.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::File;
use std::io::{self, Seek, SeekFrom, Write};
use std::path::PathBuf;
use std::sync::Arc;

use knhk_mesh_base::future::boxed;
use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::node::Node;
use knhk_mesh_core::time::WallMs;
use knhk_mesh_node::members::{Presence, presence};
use knhk_mesh_node::protocol::files::{Content, RANGE};
use tokio::task::JoinHandle;

use super::Mesh;
use crate::blobs::catalogue;
use crate::blobs::download::Download;
use crate::dropped::Dropped;
use crate::fs::blocking;
use crate::fs::new_file::NewFile;
use crate::queues::{Needed, Pinned, Saved};
use crate::storage::blob_store::ranges::Range;
use crate::storage::blob_store::{FileError, RemovalPause};
use crate::storage::with_files::Head;

/// After this many failed downloads, only local files are added, because each failure takes
/// seconds.
const MAX_FAILURES: usize = 3;
/// The backup is synced after this many ranges, so that the node's own commits do not wait long.
const FLUSH_EVERY: u32 = 128;
/// So many downloads run at once, because each takes a few round trips, whatever its size.
const MAX_DOWNLOADS: usize = 32;
/// No further download begins while those that run have so many bytes, which a slow link can carry
/// before they time out.
const MAX_DOWNLOAD_BYTES: u64 = 4 * RANGE;

/// A download with the outcome of its first range.
type Begun = (Download, Result<Option<Range>, FileError>);

/// A content that is not in the backup yet.
struct Pending {
    needed: Needed,
    /// What it takes of the quota.
    fetched_bytes: u64,
    /// Ends with `None` if nobody offers the content.
    begun: JoinHandle<Option<Begun>>,
}

/// The contents that a backup needs, each once and the newest first. `restored` is a node that was
/// built from the backup's records.
pub(super) fn needed_contents(
    restored: &Node,
    now: WallMs,
    saved: &Saved,
) -> io::Result<Vec<Needed>> {
    let mut files: Vec<_> = catalogue::all(restored, now).collect();
    files.sort_by_key(|file| Reverse(file.entry.clock));
    let mut seen = BTreeSet::new();
    files.retain(|file| seen.insert(file.content));
    let mut needed = Vec::from_iter(files.into_iter().map(|file| (file.content, None)));
    saved.for_each_content(|content, origin| {
        if seen.insert(content) {
            needed.push((content, Some(origin)));
        }
    })?;
    Ok(needed)
}

impl Mesh {
    /// Returns a backup with `database` and the `needed` files, or else `database` itself.
    /// Those that this node does not hold are fetched, as far as they would fit into its quota.
    pub(super) async fn add_files(
        &self,
        database: NewFile,
        to: PathBuf,
        needed: Vec<Needed>,
        pause: Option<RemovalPause>,
        in_tables: Pinned,
    ) -> io::Result<(NewFile, Head)> {
        let blobs = &self.inner.blobs;
        let pinned = |item: Needed| (item, pause.as_ref().and_then(|pause| pause.pin(item.0)));
        let mut needed: Vec<_> = needed.into_iter().map(pinned).collect();
        drop(pause);
        // Other nodes remove a file soon after it is replaced, so theirs are fetched first.
        needed.sort_by_key(|(_, pin)| pin.is_some());
        let store = match blobs.store.as_ref() {
            Some(store) if !needed.is_empty() => store,
            _ => return Ok((database, Head::default())),
        };

        let (new, mut file, mut head) = blocking(move || {
            let (new, mut file) = NewFile::create(&to)?;
            Head::default().write(&mut file)?;
            let database_bytes = io::copy(&mut File::open(database.temporary())?, &mut file)?;
            io::Result::Ok((new, file, Head { database_bytes, ..Head::default() }))
        })
        .await?;
        let mut free_bytes = store.quota.saturating_sub(store.used());
        let mut failures = BTreeMap::new();
        let mut pending = VecDeque::new();
        // The pins stay until all contents are added.
        let mut rest = needed.iter().peekable();
        while rest.peek().is_some() || !pending.is_empty() {
            let pending_bytes: u64 = pending.iter().map(|it: &Pending| it.needed.0.size).sum();
            let may_begin = pending.len() < MAX_DOWNLOADS && pending_bytes < MAX_DOWNLOAD_BYTES;
            if may_begin && let Some(&((content, origin), ref pin)) = rest.next() {
                let is_held = pin.is_some() || blobs.tables.contains(&content);
                // The catalogue has no holders for the contents of tasks, so their failures count
                // per origin.
                let may_fetch = content.size <= free_bytes
                    && failures.get(&origin).is_none_or(|count| *count < MAX_FAILURES);

                if let Some(bytes) = in_tables.get(&content) {
                    let record = [&content.encode()[..], &bytes].concat();
                    file = blocking(move || file.write_all(&record).map(|()| file)).await?;
                    head.files += 1;
                } else if is_held || may_fetch {
                    let needed = (content, origin);
                    let fetched_bytes = if is_held { 0 } else { content.size };
                    free_bytes -= fetched_bytes;
                    let begun = tokio::spawn(boxed(self.clone().begin_download(needed, is_held)));
                    pending.push_back(Pending { needed, fetched_bytes, begun });
                } else {
                    head.missing += 1;
                }
            } else if let Some(Pending { needed, fetched_bytes, begun }) = pending.pop_front() {
                let mut is_added = false;
                if let Some(begun) = begun.await.map_err(io::Error::other)? {
                    (file, is_added) = append_download(file, needed.0, begun).await?;
                    *failures.entry(needed.1).or_insert(0) += usize::from(!is_added);
                }
                free_bytes += if is_added { 0 } else { fetched_bytes };
                head.files += u64::from(is_added);
                head.missing += u64::from(!is_added);
            }
        }
        blocking(move || head.write(&mut file)).await?;
        Ok((new, head))
    }

    /// Reads the first range of a content, unless it is known to be unavailable.
    async fn begin_download(self, (content, origin): Needed, is_held: bool) -> Option<Begun> {
        if !is_held {
            // A file whose holders are away must not use up the tries of the others.
            let is_offered = self.handle().read(move |view| {
                let is_here =
                    |node: &NodeId| presence(view, node, view.has_link(node)) == Presence::Here;
                content.of_task || catalogue::holders(view, &content).iter().any(is_here)
            });
            if !is_offered.await? || self.inner.queues.is_cleared(&content).await {
                return None;
            }
        }

        let blobs = Arc::clone(&self.inner.blobs);
        let mut download = Download::new(blobs, content, origin, 0..content.ranges());
        let first = download.next().await;
        Some((download, first))
    }
}

/// Appends one content. Returns false if that is not available; the backup is then unchanged.
async fn append_download(
    mut file: File,
    content: Content,
    (mut download, mut next): Begun,
) -> io::Result<(File, bool)> {
    let start = file.stream_position()?;
    file = blocking(move || file.write_all(&content.encode()).map(|()| file)).await?;
    while let Some(range) = next.or_warn("a file is missing from a backup") {
        let Some(range) = range else { return Ok((file, true)) };
        file = blocking(move || {
            file.write_all(&range.bytes)?;
            if (range.index + 1).is_multiple_of(FLUSH_EVERY) {
                file.sync_data()?;
            }
            io::Result::Ok(file)
        })
        .await?;
        next = download.next().await;
    }
    blocking(move || {
        file.set_len(start)?;
        file.seek(SeekFrom::Start(start))?;
        Ok((file, false))
    })
    .await
}
