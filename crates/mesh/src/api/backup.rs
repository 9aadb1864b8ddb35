//! Writes the backup of a running node.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use knhk_mesh_base::future::{BoxFuture, boxed};
use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_core::membership::Presence;
use knhk_mesh_core::node::Node;

use super::Mesh;
use super::backup_files::needed_contents;
use crate::error::Stopped;
use crate::fs::blocking;
use crate::fs::new_file::NewFile;
use crate::leaders::recovery::backup::{SaveError, save_claims};
use crate::storage::backup::{BackupError, Contents, Keys, Summary, own_records};
use crate::storage::packed::PackedFiles;
use crate::storage::restored::Note;

/// The node task encodes about this many bytes of records before it does other work.
const BYTES_PER_TURN: usize = 256 << 10;

/// # Backups
impl Mesh {
    /// Writes the new file `to`, with the records of this node and of all others, its direct
    /// messages, the claims and the files, but without keys: see [`Mesh::back_up_with`]. It has
    /// every write that was acknowledged before. [`crate::storage::backup::restore`] restores it.
    ///
    /// # Errors
    /// [`BackupError`]; no file is left behind.
    pub async fn back_up(&self, to: impl Into<PathBuf>) -> Result<Summary, BackupError> {
        Ok(self.back_up_with(to, Keys::LeftOut).await?.own)
    }

    /// Does what [`Mesh::back_up`] does, with or without the keys, and says what the file holds.
    /// The claims are those of the leader, or those in this node's log if no leader answers.
    ///
    /// # Errors
    /// [`BackupError`]; no file is left behind.
    pub async fn back_up_with(
        &self,
        to: impl Into<PathBuf>,
        keys: Keys,
    ) -> Result<Contents, BackupError> {
        let mesh = self.clone();
        let to = to.into();
        // A caller that stops waiting must not leave a part of the file behind.
        let written = tokio::spawn(boxed(async move { mesh.write_backup(to, keys).await }));
        written.await.unwrap_or(Err(BackupError::Stopped))
    }

    fn write_backup(
        &self,
        to: PathBuf,
        keys: Keys,
    ) -> BoxFuture<'_, Result<Contents, BackupError>> {
        Box::pin(async move {
            let stopped = |Stopped| BackupError::Stopped;
            let trust = self.handle().trust().await.ok_or(BackupError::Stopped)?;
            let folder = trust.folder.clone().ok_or(BackupError::NoStore)?;
            let failed = |reason: String| BackupError::Io { path: to.clone(), reason };
            let new = NewFile::named(&to).map_err(|error| failed(error.to_string()))?;
            let part = new.temporary().to_owned();
            let pause = self.inner.blobs.store.as_ref().map(|store| store.pause_removal());
            // The claims come first, so that the backup has every write that preceded a claim's
            // completion.
            let leaders = &self.inner.leaders;
            // The file has a name while it grows, so that the caller can show the progress.
            let (staged, file) = NewFile::create(&to).map_err(|error| failed(error.to_string()))?;
            let mut pinned = knhk_mesh_table::Contents::default();
            let claims =
                match save_claims(&leaders.voters, &leaders.client, file, &mut pinned).await {
                    Ok(claims) => claims,
                    Err(SaveError::Destination(error)) => return Err(failed(error.to_string())),
                    Err(SaveError::Source(error)) => {
                        return Err(BackupError::Source { folder, reason: error.to_string() });
                    }
                };
            let summary = match self.handle().back_up(part).await {
                Err(BackupError::Io { reason, .. }) => return Err(failed(reason)),
                own => own?,
            };
            let (messages, was_alone) = self.records_of_others().await.map_err(stopped)?;
            let note = Note { was_alone, claims };
            let state = self
                .handle()
                .read(|view| (Arc::clone(view.node.settings()), view.now, view.mesh_time()));
            let (settings, now, time) = state.await.ok_or(BackupError::Stopped)?;
            let node = self.node_id();
            let mesh = self.mesh_id();

            let mut contents =
                Contents::new(node, mesh, summary, &note.head(), keys == Keys::Included);
            contents.lost_tasks = note.claims.as_ref().map_or(0, |saved| saved.tasks.lost);
            contents.unmerged = self.report_unmerged();
            let pack = move || {
                let files = PackedFiles::gather(&folder, &trust.keypair, mesh, &messages, keys)?;
                files.add_to(new.temporary(), note.content()).map_err(io::Error::other)?;
                drop((files, staged));
                // The running node has changed since, so the list of files comes from the backup's
                // records.
                let own = own_records(new.temporary()).map_err(io::Error::other)?;
                let signer = Box::new(Arc::clone(&trust.keypair));
                let restored = Node::restoring(settings, signer, own, messages, 0, now);
                io::Result::Ok((new, needed_contents(&restored, time, note.claims.as_ref())?))
            };
            let finish = async {
                let (new, needed) = blocking(pack).await?;
                let (new, head) = self.add_files(new, to.clone(), needed, pause, pinned).await?;
                blocking(move || new.finish()).await.map(|()| head)
            };
            match finish.await {
                Ok(head) => Ok(contents.with_files(head)),
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                    Err(BackupError::Exists { path: to })
                }
                Err(error) => Err(failed(error.to_string())),
            }
        })
    }

    /// Returns the number of lines in `unmerged.jsonl`, and warns that a backup lacks them.
    fn report_unmerged(&self) -> u64 {
        let lines = self.inner.leaders.voters.superseded.unmerged.lines();
        if lines > 0 {
            let help = "until all its lines are merged, keep a copy of it and of `unmerged/`";
            tracing::warn!(target: "knhk_mesh", lines, help, "the backup lacks unmerged.jsonl");
        }
        lines
    }

    /// Exports all records of other nodes as messages. Also returns whether this node is the only
    /// member.
    async fn records_of_others(&self) -> Result<(Vec<bytes::Bytes>, bool), Stopped> {
        let first = self.handle().read(|view| {
            let node = view.node;
            let of = |scope| node.store(scope).authors().map(move |author| (scope, *author));
            let others = Scope::ALL.into_iter().flat_map(of).filter(|author| author.1 != node.id());
            let left: Vec<(Scope, NodeId)> = others.collect();
            let is_member = |id| node.presence(id).is_some_and(|is| is != Presence::Gone);
            let is_alone = !left.iter().any(|(_, author)| is_member(author));
            (node.besides_records(), left, is_alone)
        });
        let (mut messages, mut left, is_alone) = first.await.ok_or(Stopped)?;
        while !left.is_empty() {
            // The records of one author are read at once, because they move between slots.
            let turn = self.handle().read(move |view| {
                let mut part = Vec::new();
                let mut bytes = 0;
                while bytes < BYTES_PER_TURN
                    && let Some((scope, author)) = left.pop()
                {
                    let store = view.node.store(scope);
                    let exported = store.export(&store.entries_by(&author), usize::MAX);
                    bytes += exported.len;
                    part.extend(exported.messages);
                }
                (part, left)
            });
            let part;
            (part, left) = turn.await.ok_or(Stopped)?;
            messages.extend(part);
        }
        Ok((messages, is_alone))
    }
}
