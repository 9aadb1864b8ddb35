//! The parts of `backup` and `restore` that concern a bucket.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::time::Duration;

use indicatif::ProgressBar;
use knhk_mesh::config_file::sections::Backup;
use knhk_mesh_gateway::operations::GetStatus;
use serde_json::{Value, json};

use super::bucket::{Bucket, Owner};
use super::encryption::{DecryptError, Decryptor, HEADER_LEN, Secret};
use super::names;
use super::staging::Staged;
use super::transfer::{PART_SIZE, PendingUpload, Snapshot, unreadable};
use crate::control::backup::{self, Written};
use crate::control::link::Link;
use crate::failure::{Code, Failure, Local};
use crate::output::bar;
use crate::process::{StopSignals, block_on_current_thread};

/// Runs `work` until a signal arrives, and then drops it, so that its partial files are removed.
async fn until_signal<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let mut signals = StopSignals::listen()?;
    tokio::select! {
        result = work => result,
        _ = signals.next() => Err(Failure::interrupted()),
    }
}

/// Lets the node write a backup with its keys into `folder`, and uploads it. Returns the answer of
/// the node, with the URL of the object as its `file`.
pub(crate) fn back_up(
    link: Link,
    folder: &Path,
    url: &str,
    keys: &Backup,
) -> Result<(Value, Written), Failure> {
    let bucket = Bucket::open(url, keys)?;
    block_on_current_thread(async {
        let mut pending = PendingUpload::default();
        let result = until_signal(upload(link, folder, &bucket, &mut pending)).await;
        pending.abort().await;
        result
    })
}

async fn upload(
    mut link: Link,
    folder: &Path,
    bucket: &Bucket,
    pending: &mut PendingUpload,
) -> Result<(Value, Written), Failure> {
    let status = link.call(GetStatus::new()).await?;
    let owner = Owner { name: status.name.clone(), id: status.node.clone() };
    let spinner = ProgressBar::new_spinner().with_finish(indicatif::ProgressFinish::AndClear);
    spinner.set_message("looking at the bucket");
    spinner.enable_steady_tick(Duration::from_millis(100));
    let before = bucket.list_own(&owner).await?;
    spinner.set_message("the node writes its copy");
    let staged = Staged::new(folder, &std::process::id().to_string());
    link.connection.timeout.get_or_insert(Duration::MAX);
    let written = backup::write(&link, &status, &staged.path(), true).await?;
    let file = staged.take().map_err(|error| unreadable(&error))?;
    drop(spinner);
    let snapshot = Snapshot {
        file,
        at: names::time_after(before.first().and_then(|one| one.name.as_ref())),
        is_scheduled: false,
        is_complete: written.incomplete.is_none(),
    };
    let bar = bar("uploading", Some(0));
    let uploaded = bucket.upload_snapshot(&owner, snapshot, pending, &bar).await?;
    let mut answer = json!(written.answer);
    answer["file"] = uploaded.url.into();
    answer["bytes"] = uploaded.bytes.into();
    answer["has_operator_key"] = super::has_operator_key(folder).into();
    answer["complete"] = written.incomplete.is_none().into();
    Ok((answer, written))
}

/// Decrypts the backup that `source` names into `folder`. Calls `then` with the decrypted file and
/// with JSON fields that describe its origin, and removes the file afterwards.
pub(crate) fn restore(
    source: &Path,
    folder: &Path,
    keys: &Backup,
    then: impl FnOnce(&Path, Value) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut staged = Staged::new(folder, "restore");
    let origin = match super::url(source) {
        Some(url) => {
            let bucket = Bucket::open(url, keys)?;
            block_on_current_thread(until_signal(download(&bucket, &mut staged)))?
        }
        None => {
            let secret = Secret::read(keys.secret_file.as_deref())?;
            let name = source.display().to_string();
            decrypt(source, &secret, &mut create(&mut staged)?)
                .map_err(|why| why.failure(&name))?;
            json!({ "from": name, "skipped": [], "last_complete": null })
        }
    };
    then(&staged.path(), origin)
}

fn create(staged: &mut Staged) -> Result<File, Failure> {
    staged.create().map_err(|error| {
        let message = format!("cannot write {}: {error}", staged.path().display());
        Failure::new(Local::DataDir, &message, "choose a folder that this user can write to")
    })
}

/// Takes the newest backup that is not damaged. Any other failure ends the search, so that a wrong
/// secret or a bad network never leads to an older one.
pub(super) async fn download(bucket: &Bucket, staged: &mut Staged) -> Result<Value, Failure> {
    let (candidates, mut skipped) = bucket.candidates().await?;
    for (at, one) in candidates.iter().enumerate() {
        let (older, from) = (&candidates[at + 1..], bucket.url(&one.path));
        let fetched =
            bucket.download(one, &mut create(staged)?, &bar("downloading", Some(0))).await;
        match fetched {
            Err(why) if why.is(Local::Damaged) && !older.is_empty() => {
                skipped.push(from);
            }
            Err(mut why) => {
                if !why.is(Code::Unreachable)
                    && let Ok(Err(cause)) = bucket.decryptor(one).await
                    && !matches!(cause, DecryptError::Archived)
                    && let Some(url) = bucket.first_authentic(older).await
                {
                    why.help += &format!(". If no node wrote it, restore this older one: {url}");
                }
                return Err(why);
            }
            Ok(()) => {
                let mut complete = candidates[at..].iter();
                let complete =
                    complete.find(|one| one.name.as_ref().is_some_and(|n| n.is_complete));
                let complete = complete.map(|one| bucket.url(&one.path)).filter(|url| *url != from);
                return Ok(json!({ "from": from, "skipped": skipped, "last_complete": complete }));
            }
        }
    }
    Err(Failure::new(Local::Backup, &"there is no backup", "check the name"))
}

/// Decrypts a copy of an object on this machine.
fn decrypt(source: &Path, secret: &Secret, to: &mut File) -> Result<(), DecryptError> {
    let file = File::open(source).map_err(DecryptError::Io)?;
    let size = file.metadata().map_err(DecryptError::Io)?.len();
    let mut file = bar("decrypting", Some(size)).wrap_read(file);
    let mut next = |most: u64| -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        file.by_ref().take(most).read_to_end(&mut bytes).map(|_| bytes)
    };
    let mut decryptor =
        Decryptor::new(&next(HEADER_LEN as u64).map_err(DecryptError::Io)?, size, secret, None)?;
    for _ in 0..size.div_ceil(PART_SIZE) {
        decryptor.write(&next(PART_SIZE).map_err(DecryptError::Io)?, to)?;
    }
    decryptor.finish()
}
