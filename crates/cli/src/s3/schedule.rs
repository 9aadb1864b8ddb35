//! Backs up a running node at intervals, and prunes its old backups. A failure never stops the
//! node; it shows as a health problem until a backup succeeds.

use std::path::PathBuf;
use std::time::Duration;

use indicatif::ProgressBar;
use jiff::Timestamp;
use knhk_mesh::Mesh;
use knhk_mesh::config_file::NodeConfig;
use knhk_mesh::config_file::sections::Backup;
use knhk_mesh::storage::backup::Keys;
use knhk_mesh_core::backoff::Backoff;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::bucket::{Bucket, Owner};
use super::names;
use super::staging::Staged;
use super::transfer::{PendingUpload, Snapshot, Uploaded, blocking, unreadable};
use crate::failure::{Failure, Local};

/// The pauses after failures. None exceeds the interval of the backups.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(900));
/// How long a backup waits for a node that is not ready, as after its start.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

const INCOMPLETE: &str = "the newest one is incomplete";
const INCOMPLETE_HELP: &str = "the log says what it lacks; this ends with the next complete one";

/// The state of the backups after a look at the bucket.
struct Round {
    /// The time until the next backup is due.
    pause: Duration,
    /// Whether the newest scheduled backup is complete.
    is_complete: bool,
}

pub(crate) struct Schedule(Option<(oneshot::Sender<()>, JoinHandle<()>)>);

impl Schedule {
    pub(crate) fn start(mesh: &Mesh, config: &NodeConfig) -> Self {
        let Some(url) = config.backup.to.clone() else { return Schedule(None) };
        let folder = config.node.data_dir.clone();
        let scheduler = Scheduler { mesh: mesh.clone(), folder, url, keys: config.backup.clone() };
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(mesh.background().watch("scheduled backups", async move {
            let mut pending = PendingUpload::default();
            tokio::select! {
                () = scheduler.run(&mut pending) => {}
                _ = stopped => {}
            }
            pending.abort().await;
        }));
        Schedule(Some((stop, task)))
    }

    /// Gives up a backup that is under way.
    pub(crate) async fn stop(&mut self) {
        if let Some((stop, task)) = self.0.take() {
            drop(stop);
            let _ = task.await;
        }
    }
}

struct Scheduler {
    mesh: Mesh,
    folder: Option<PathBuf>,
    url: String,
    keys: Backup,
}

impl Scheduler {
    fn interval(&self) -> Duration {
        Duration::from_secs(self.keys.interval_sec)
    }

    /// When the store of the node was made, if the file system says so.
    fn store_created_at(&self) -> Timestamp {
        let made = || self.folder.as_ref()?.join("state.redb").metadata().ok()?.created().ok();
        made().and_then(|at| at.try_into().ok()).unwrap_or(Timestamp::MIN)
    }

    async fn run(&self, pending: &mut PendingUpload) {
        // Each ephemeral node would leave backups that nobody prunes, and other members have all
        // its data anyway.
        if self.mesh.is_ephemeral().await == Ok(true) {
            return tracing::info!("an ephemeral node makes no scheduled backups");
        }
        if self.folder.as_deref().is_some_and(super::has_operator_key) {
            let help = super::MOVE_OPERATOR_KEY;
            tracing::warn!(help, "the scheduled backups contain the operator's key");
        }
        let mut backoff = BACKOFF;
        loop {
            let result = self.back_up_if_due(pending).await;
            pending.abort().await;
            let pause = match result {
                Ok(Round { pause, is_complete }) => {
                    let problem = (INCOMPLETE.into(), INCOMPLETE_HELP.into());
                    self.mesh.report_backups(if is_complete { None } else { Some(problem) });
                    backoff.reset();
                    pause
                }
                Err(Failure { message, help, .. }) => {
                    tracing::warn!(why = message.as_str(), "a scheduled backup failed");
                    self.mesh.report_backups(Some((message, help)));
                    backoff.next_delay().min(self.interval())
                }
            };
            sleep(pause).await;
        }
    }

    /// Makes a backup if one is due. The time of the last one comes from the bucket, so a restart
    /// neither adds nor delays a backup.
    async fn back_up_if_due(&self, pending: &mut PendingUpload) -> Result<Round, Failure> {
        let began = Instant::now();
        // The secret and the credentials are read each time, so that they can be replaced.
        let (url, keys) = (self.url.clone(), self.keys.clone());
        let bucket = blocking(move || Bucket::open(&url, &keys)).await??;
        let owner = Owner { name: self.mesh.name().into(), id: self.mesh.node_id().to_string() };
        let before = bucket.list_own(&owner).await?;
        let last = before.iter().find(|one| one.name.as_ref().is_some_and(|n| n.is_scheduled));
        let age = last
            .and_then(|one| one.name.as_ref())
            .and_then(|name| Duration::try_from(Timestamp::now().duration_since(name.at)).ok());
        let left = age.and_then(|age| self.interval().checked_sub(age));
        let round = match left.zip(last) {
            // A backup that the current secret cannot decrypt does not count.
            Some((left, last)) if bucket.decryptor(last).await?.is_ok() => {
                let is_complete = last.name.as_ref().is_some_and(|name| name.is_complete);
                Round { pause: left, is_complete }
            }
            _ => {
                let at = names::time_after(before.first().and_then(|one| one.name.as_ref()));
                let is_complete = self.back_up(&bucket, &owner, at, pending).await?;
                // Backups that take longer than the interval must not follow without a pause.
                let pause =
                    self.interval().saturating_sub(began.elapsed()).max(self.interval() / 10);
                Round { pause, is_complete }
            }
        };
        let deleted = bucket
            .prune(&owner, self.keys.keep as usize, self.store_created_at())
            .await
            .map_err(|mut why| {
                why.message = format!("they are made, but old ones are not deleted: {why}");
                why
            })?;
        if deleted > 0 {
            tracing::info!(deleted, "old backups deleted");
        }
        Ok(round)
    }

    /// Returns whether the backup is complete.
    async fn back_up(
        &self,
        bucket: &Bucket,
        owner: &Owner,
        at: Timestamp,
        pending: &mut PendingUpload,
    ) -> Result<bool, Failure> {
        let Some(folder) = self.folder.clone() else {
            let help = "start the node with --data-dir";
            return Err(Failure::new(Local::DataDir, &"the node has no data folder", help));
        };
        let ready = async {
            while self.mesh.health().await.is_ok_and(|health| !health.is_ready()) {
                sleep(Duration::from_millis(500)).await;
            }
        };
        let _ = timeout(READY_TIMEOUT, ready).await;
        let failed = |why: &dyn std::fmt::Display| {
            Failure::new(Local::Backup, why, "the data folder needs space for a copy of the backup")
        };
        let staged = blocking(move || Staged::new(&folder, "schedule")).await?;
        let done = self.mesh.back_up_with(staged.path(), Keys::Included).await;
        let file = blocking(move || staged.take()).await?;
        let done = done.map_err(|why| failed(&why))?;
        let file = file.map_err(|error| unreadable(&error))?;
        let gaps = done.gaps();
        let snapshot = Snapshot { file, at, is_scheduled: true, is_complete: gaps.is_empty() };
        let Uploaded { url, bytes } =
            bucket.upload_snapshot(owner, snapshot, pending, &ProgressBar::hidden()).await?;

        let to = url.as_str();
        if gaps.is_empty() {
            tracing::info!(to, bytes, "backed up");
        } else {
            let (lacks, help) = (gaps.to_string(), gaps.remedy());
            tracing::warn!(to, bytes, lacks, help, "backed up partially");
        }
        Ok(gaps.is_empty())
    }
}
