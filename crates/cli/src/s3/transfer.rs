//! Moves a backup to and from a bucket, one part at a time. An object appears only when its last
//! part has arrived, and each backup has a new name, so no upload can harm an earlier one.

use std::fs::File;
use std::io::{self, Seek};
use std::time::Duration;

use indicatif::ProgressBar;
use jiff::Timestamp;
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStore, ObjectStoreExt};
use ring::rand::{SecureRandom, SystemRandom};

use super::bucket::{Bucket, Object, Owner};
use super::encryption::{Encryptor, HEADER_LEN, encrypted_size};
use super::names::{self, Name};
use crate::failure::{Failure, Local};
use crate::process::spawn_blocking;

/// S3 wants at least 5 MiB in a part, and at most 10,000 parts.
pub(super) const PART_SIZE: u64 = 8 << 20;
const MAX_PARTS: u64 = 10_000;
const ABORT_TIMEOUT: Duration = Duration::from_secs(3);

/// A multipart upload in progress. The caller owns it, so that it can abort it after a
/// cancellation.
#[derive(Default)]
pub(super) struct PendingUpload(Option<Box<dyn MultipartUpload>>);

impl PendingUpload {
    /// Deletes the uploaded parts, which would otherwise use storage without showing in a listing.
    pub(super) async fn abort(&mut self) {
        if let Some(mut upload) = self.0.take() {
            let _ = tokio::time::timeout(ABORT_TIMEOUT, upload.abort()).await;
        }
    }
}

pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    let done = spawn_blocking(work).await;
    done.map_err(|error| Failure::new(Local::Runtime, &error, "try again"))
}

pub(super) fn unreadable(error: &io::Error) -> Failure {
    let message = format!("cannot read the copy that the node has written: {error}");
    Failure::new(Local::Backup, &message, "check the disk, and run this as the user of the node")
}

/// Storages differ in the error code, but all name a header in their message.
fn demands_checksum(failure: &Failure) -> bool {
    let message = failure.message.to_ascii_lowercase();
    ["md5", "checksum"].iter().any(|word| message.contains(word))
}

/// A backup that the node has written to its data folder.
pub(super) struct Snapshot {
    /// The open file and its length.
    pub(super) file: (File, u64),
    pub(super) at: Timestamp,
    pub(super) is_scheduled: bool,
    pub(super) is_complete: bool,
}

/// A [`Snapshot`] in the bucket.
pub(super) struct Uploaded {
    pub(super) url: String,
    pub(super) bytes: u64,
}

impl Bucket {
    /// Names and uploads a backup of `owner`, whether it is manual or scheduled.
    pub(super) async fn upload_snapshot(
        &self,
        owner: &Owner,
        snapshot: Snapshot,
        pending: &mut PendingUpload,
        bar: &ProgressBar,
    ) -> Result<Uploaded, Failure> {
        let Snapshot { file, at, is_scheduled, is_complete } = snapshot;
        let name = Name { at, node: names::short(&owner.id).into(), is_scheduled, is_complete };
        let path = self.folder_of(owner).join(name.to_string());
        let bytes = self.upload(file, &path, pending, bar).await?;
        Ok(Uploaded { url: self.url(&path), bytes })
    }

    /// Encrypts `file` into the object at `path`, and returns the size of that.
    ///
    /// A bucket with Object Lock demands checksums, while some storages refuse them. So they are
    /// sent only on demand. The signature of a request covers its body in any case.
    pub(super) async fn upload(
        &self,
        (mut file, length): (File, u64),
        path: &Path,
        pending: &mut PendingUpload,
        bar: &ProgressBar,
    ) -> Result<u64, Failure> {
        let copy = file.try_clone().map_err(|error| unreadable(&error))?;
        match self.upload_to(&*self.store, (copy, length), path, pending, bar).await {
            Err(why) if demands_checksum(&why) => {
                pending.abort().await;
                file.rewind().map_err(|error| unreadable(&error))?;
                bar.set_position(0);
                let store = self.store_with_checksums()?;
                self.upload_to(&*store, (file, length), path, pending, bar).await
            }
            result => result,
        }
    }

    async fn upload_to(
        &self,
        store: &dyn ObjectStore,
        (file, length): (File, u64),
        path: &Path,
        pending: &mut PendingUpload,
        bar: &ProgressBar,
    ) -> Result<u64, Failure> {
        let mut salt = [0; 32];
        SystemRandom::new().fill(&mut salt).map_err(|_| {
            Failure::new(
                Local::Backup,
                &"the operating system returned no random numbers",
                "try again",
            )
        })?;
        let name = path.filename().unwrap_or_default();
        let encryptor = Encryptor::new((file, length), &self.secret, salt, name);
        let mut encryptor = encryptor.map_err(|error| unreadable(&error))?;
        let size = encrypted_size(length);
        let part_size = PART_SIZE.max(size.div_ceil(MAX_PARTS));
        let failed = |error| self.failed(&error);
        bar.set_length(size);
        if size > part_size {
            pending.0 = Some(store.put_multipart(path).await.map_err(failed)?);
        }
        for _ in 0..size.div_ceil(part_size) {
            let part;
            (part, encryptor) =
                blocking(move || (encryptor.part(part_size as usize), encryptor)).await?;
            let part = part.map_err(|error| unreadable(&error))?;
            let sent = part.len() as u64;
            match &mut pending.0 {
                Some(upload) => upload.put_part(part.into()).await.map_err(failed)?,
                None => drop(store.put(path, part.into()).await.map_err(failed)?),
            }
            bar.inc(sent);
        }
        if let Some(upload) = &mut pending.0 {
            upload.complete().await.map_err(failed)?;
        }
        pending.0 = None;
        Ok(size)
    }

    /// Decrypts an object into `file`. No node runs in this process, so the disk may block it.
    pub(super) async fn download(
        &self,
        one: &Object,
        file: &mut impl io::Write,
        bar: &ProgressBar,
    ) -> Result<(), Failure> {
        let url = self.url(&one.path);
        let mut decryptor = self.decryptor(one).await?.map_err(|why| why.failure(&url))?;
        bar.set_length(one.size);
        for start in (HEADER_LEN as u64..one.size).step_by(PART_SIZE as usize) {
            let end = one.size.min(start + PART_SIZE);
            let part = self.store.get_range(&one.path, start..end).await;
            let part = part.map_err(|error| self.failed(&error))?;
            decryptor.write(&part, file).map_err(|why| why.failure(&url))?;
            bar.set_position(end);
        }
        decryptor.finish().map_err(|why| why.failure(&url))
    }
}
