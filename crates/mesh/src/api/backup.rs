//! Writes the backup of a running node.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_base::future::{BoxFuture, boxed};
use knhk_mesh_core::admission::Pass;
use knhk_mesh_core::identity::{Keypair, NodeId, Scope};
use knhk_mesh_core::membership::Presence;
use knhk_mesh_core::node::Node;
use tokio::time::timeout;

use super::Mesh;
use super::backup_files::needed_contents;
use crate::admission::Membership;
use crate::error::Stopped;
use crate::fs::blocking;
use crate::fs::new_file::NewFile;
use crate::health::Problem;
use crate::storage::backup::{BackupError, Contents, Keys, Summary, own_records};
use crate::storage::packed::PackedFiles;

/// The node task encodes about this many bytes of records before it does other work.
const BYTES_PER_TURN: usize = 256 << 10;
/// How long a backup waits for a node that has just started to catch up with its peers.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// # Backups
impl Mesh {
    /// Writes the new file `to`, with the records of this node and of all others, its direct
    /// messages, the claims, the files and [its key](Keys::OfNode), so the file is a secret. It has
    /// every write that was acknowledged before. [`crate::storage::backup::restore_with_keys`]
    /// restores it.
    ///
    /// # Errors
    /// [`BackupError::Incomplete`] if the file lacks something. Other errors leave no file behind.
    pub async fn back_up(&self, to: impl Into<PathBuf>) -> Result<Summary, BackupError> {
        let contents = self.back_up_with(to, Keys::OfNode).await?;
        let mut gaps = contents.gaps();
        gaps.needs_feature = gaps.queues && self.inner.queues.cannot_read_work().await;
        if !gaps.is_empty() {
            return Err(BackupError::Incomplete(gaps));
        }
        Ok(contents.own)
    }

    /// Does what [`Mesh::back_up`] does, with a choice of keys, and says what the file holds and
    /// [lacks](Contents::gaps). The claims are those of the leader, or those in this node's log if
    /// no leader answers. Without the feature `queues`, it has none.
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
            let lacks_records = self.may_lack_records().await.map_err(stopped)?;
            let pause = self.inner.blobs.store.as_ref().map(|store| store.pause_removal());
            // The claims come first, so that the backup has every write that preceded a claim's
            // completion.
            let queues = &self.inner.queues;
            // The file has a name while it grows, so that the caller can show the progress.
            let (staged, file) = NewFile::create(&to).map_err(|error| failed(error.to_string()))?;
            let (mut note, pinned) = queues.back_up(file, &folder, &to).await?;
            let summary = match self.handle().back_up(part).await {
                Err(BackupError::Io { reason, .. }) => return Err(failed(reason)),
                own => own?,
            };
            let (messages, was_alone) = self.records_of_others().await.map_err(stopped)?;
            note.set_alone(was_alone);
            let state = self
                .handle()
                .read(|view| (Arc::clone(view.node.settings()), view.now, view.mesh_time()));
            let (settings, now, time) = state.await.ok_or(BackupError::Stopped)?;
            let node = self.node_id();
            let mesh = self.mesh_id();

            let mut gaps = queues.gaps(&note);
            gaps.records = lacks_records;
            let contents = Contents::new(node, mesh, summary, &note.head(), keys != Keys::LeftOut);
            let pack = move || {
                let mut files =
                    PackedFiles::gather(&folder, &trust.keypair, mesh, &messages, keys)?;
                files.set_gaps(gaps);
                if let (Keys::OfNode, Some(operator)) = (keys, &trust.operator) {
                    pack_admin_pass(&mut files, &folder, operator)?;
                }
                let added =
                    files.add_to(new.temporary(), (note.head(), note.content()), note.tables());
                added.map_err(io::Error::other)?;
                drop((files, staged));
                // The running node has changed since, so the list of files comes from the backup's
                // records.
                let own = own_records(new.temporary()).map_err(io::Error::other)?;
                let signer = Box::new(Arc::clone(&trust.keypair));
                let restored = Node::restoring(settings, signer, own, messages, 0, now);
                io::Result::Ok((new, needed_contents(&restored, time, &note)?))
            };
            let finish = async {
                let (new, needed) = blocking(pack).await?;
                let (new, head) = self.add_files(new, to.clone(), needed, pause, pinned).await?;
                blocking(move || new.finish()).await.map(|()| head)
            };
            match finish.await {
                Ok(head) => Ok(contents.with_gaps(gaps).with_files(head)),
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                    Err(BackupError::Exists { path: to })
                }
                Err(error) => Err(failed(error.to_string())),
            }
        })
    }

    /// Whether the peers may have values that this node lacks. One that has just started gets a
    /// moment to catch up.
    async fn may_lack_records(&self) -> Result<bool, Stopped> {
        let Ok(caught_up) = timeout(CATCH_UP_TIMEOUT, self.until_caught_up()).await else {
            return Ok(true);
        };
        caught_up?;

        let health = self.health().await?;
        let status = self.status().await?;
        let is_behind = health.problems.iter().any(|it| matches!(it, Problem::Behind { .. }));
        let is_filling = health.initial_sync().is_some() && status.links > 0 && !status.converged;

        // A single voter has all tasks and claims, and its laptops may sleep at every backup. Any
        // other node cannot tell what it has missed while it reaches nobody.
        let is_cut_off = self.inner.queues.has_other_voters().await && status.links == 0;

        Ok(!health.can_write || is_behind || is_filling || is_cut_off)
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

/// Makes the restored node an admin. Without the operator's key, it could not recover its queues,
/// and as the only member it would never write again.
fn pack_admin_pass(files: &mut PackedFiles, folder: &Path, operator: &Keypair) -> io::Result<()> {
    let Some(mut membership) = Membership::read(folder).map_err(io::Error::other)? else {
        return Ok(());
    };

    let node = membership.pass.terms().node;
    membership.pass = Pass::for_admin(operator, None, &membership.mesh_id(), node);
    files.set_membership(membership.to_file());
    Ok(())
}
