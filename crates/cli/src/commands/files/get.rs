//! `file get`: downloads into a partial file beside the target, and renames that when it is
//! complete. Its name derives from the path and the content's hash, so the same command can resume
//! it.

use std::fs::{self, OpenOptions};
use std::io::{self, Seek, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use knhk_mesh_gateway::files::File;

use super::{Get, bar, is_dash};
use crate::control::link::Link;
use crate::control::transfer;
use crate::failure::{Code, Failure};
use crate::output::stdout::{self, Reader};
use crate::output::terminal::{EscapedStream, escaped_json};
use crate::replace::Target;

/// The file is flushed after this many bytes, because the commits of a node may share its disk.
const FLUSH_BYTES: u64 = 64 << 20;
/// The maximum number of symbolic links that are followed, as in Linux.
const MAX_LINKS: usize = 40;

pub(super) async fn run(link: &Link, get: &Get, json: bool) -> Result<(), Failure> {
    if json && is_dash(&get.path) {
        let message = "the file and the JSON cannot both go to standard output";
        return Err(Failure::new(Code::Usage, &message, "name a path, or leave out -o json"));
    }
    let file = transfer::find_as_typed(link, &get.name).await?;
    if is_dash(&get.path) {
        return to_standard_output(link, &file).await;
    }
    let resumed_at = match destination(&get.path).map_err(|error| unwritable(&get.path, &error))? {
        Destination::Stream(mut stream) => {
            let write = |bytes: &[u8]| stream.write_all(bytes).map(|()| Reader::Present);
            fetch(link, &file, 0, write, &get.path).await.map(|()| 0)?
        }
        Destination::File(target) => to_path(link, &file, &get.path, &target).await?,
    };
    if json {
        let mut object = serde_json::json!(file);
        object["resumed_at"] = resumed_at.into();
        stdout::print_line(&escaped_json(&object.to_string()))?;
    }
    Ok(())
}

/// What a path leads to.
enum Destination {
    /// A device, a pipe or an open descriptor, which must not be replaced.
    Stream(fs::File),
    /// A plain file, or nothing yet.
    File(PathBuf),
}

/// Follows symbolic links, also those whose target does not exist yet.
fn destination(path: &Path) -> io::Result<Destination> {
    let descriptors = fs::canonicalize("/dev/fd").ok();
    let mut path = std::path::absolute(path)?;
    for _ in 0..MAX_LINKS {
        let folder = path.parent().and_then(|folder| fs::canonicalize(folder).ok());
        if folder.is_some() && folder == descriptors {
            // A duplicate shares the position with the shell that has opened it.
            return Ok(Destination::Stream(
                match path.file_name().and_then(|name| name.to_str()) {
                    Some("1") => io::stdout().as_fd().try_clone_to_owned()?.into(),
                    Some("2") => io::stderr().as_fd().try_clone_to_owned()?.into(),
                    _ => OpenOptions::new().append(true).open(&path)?,
                },
            ));
        }
        // For a folder, the open fails with a suitable error.
        if fs::metadata(&path).is_ok_and(|there| !there.is_file()) && !path.is_symlink() {
            return OpenOptions::new().write(true).open(&path).map(Destination::Stream);
        }
        match fs::read_link(&path) {
            // Links in /proc to pipes and sockets have targets that are not paths.
            Ok(_) if path.starts_with("/proc") && !path.is_file() => {
                return OpenOptions::new().write(true).open(&path).map(Destination::Stream);
            }
            Ok(next) => path = folder.unwrap_or_default().join(next),
            Err(_) => return Ok(Destination::File(path)),
        }
    }
    Err(rustix::io::Errno::LOOP.into())
}

fn unwritable(path: &Path, error: &io::Error) -> Failure {
    let message = format!("cannot write {}: {error}", path.display());
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            Failure::new(Code::DiskFull, &message, "free space on that disk, or choose another one")
        }
        io::ErrorKind::NotFound => {
            Failure::new(Code::Output, &message, "its folder does not exist: create that first")
        }
        _ => Failure::new(Code::Output, &message, "name a file in a folder that you can write to"),
    }
}

async fn to_standard_output(link: &Link, file: &File) -> Result<(), Failure> {
    let is_terminal = stdout::is_terminal();
    let mut text = EscapedStream::default();
    let write = |bytes: &[u8]| {
        let written = if is_terminal {
            stdout::write(text.push(bytes, false).as_bytes())
        } else {
            stdout::write(bytes)
        };
        written.map_err(|failure| io::Error::other(failure.message))
    };
    fetch(link, file, 0, write, Path::new("-")).await
}

/// Gives the bytes from `offset` on to `write`, and shows the progress.
async fn fetch(
    link: &Link,
    file: &File,
    offset: u64,
    mut write: impl FnMut(&[u8]) -> io::Result<Reader>,
    path: &Path,
) -> Result<(), Failure> {
    let bar = bar("fetching", Some(file.size)).with_position(offset);
    if is_dash(path) && stdout::is_terminal() {
        bar.set_draw_target(indicatif::ProgressDrawTarget::hidden());
    }
    bar.reset_eta();
    transfer::fetch(link, file, offset, |bytes| {
        bar.inc(bytes.len() as u64);
        Ok(write(bytes).map_err(|error| unwritable(path, &error))? == Reader::Present)
    })
    .await
}

/// Downloads to a file, and returns the offset at which it resumed.
async fn to_path(link: &Link, file: &File, path: &Path, target: &Path) -> Result<u64, Failure> {
    let part = part_of(target, file);
    let target = Target { folder: rustix::fs::CWD, path: target, keeps_links: true };
    let mut open = open_part(&part).map_err(|error| unwritable(path, &error))?;
    if matches!(open.try_lock(), Err(fs::TryLockError::WouldBlock)) {
        let message = format!("another command is writing {}", path.display());
        return Err(Failure::new(Code::Conflict, &message, "wait for it, or choose another path"));
    }
    let completed = async {
        target.prepare(&open).map_err(|error| unwritable(path, &error))?;
        let resumed_at = complete(link, file, &mut open, path).await?;
        target.replace(&open, &part, file.executable).map_err(|error| unwritable(path, &error))?;
        Ok::<_, Failure>(resumed_at)
    };
    let completed = completed.await;
    completed.map_err(|mut failure| {
        let has_bytes = open.metadata().is_ok_and(|part| part.len() > 0);
        if has_bytes && failure.is_any(&[Code::Unreachable, Code::Unavailable]) {
            failure.help += &format!("; the same command resumes with {}", part.display());
        } else {
            // Nothing more can be done about a part that stays.
            let _ = fs::remove_file(&part);
        }
        failure
    })
}

fn part_of(target: &Path, file: &File) -> PathBuf {
    let name = target.file_name().unwrap_or_default().as_encoded_bytes();
    let hash = blake3::hash(&[name, file.hash.as_bytes()].concat()).to_hex();
    target.with_file_name(format!(".knhk-mesh-{}.part", &hash[..16]))
}

/// Opens the partial file. Its name is predictable, so in a shared folder another user could have
/// planted a link or a file there.
#[cfg(unix)]
fn open_part(part: &Path) -> io::Result<fs::File> {
    use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
    let mut options = OpenOptions::new();
    options.read(true).write(true).custom_flags(rustix::fs::OFlags::NOFOLLOW.bits().cast_signed());
    match options.clone().create_new(true).open(part) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        new => return new,
    }
    let file = options.open(part)?;
    let about = file.metadata()?;
    let is_own = about.uid() == rustix::process::geteuid().as_raw() && about.nlink() == 1;
    let in_the_way =
        || io::Error::other(format!("{} already exists, and cannot be replaced", part.display()));
    (is_own && about.is_file()).then_some(file).ok_or_else(in_the_way)
}

#[cfg(not(unix))]
fn open_part(part: &Path) -> io::Result<fs::File> {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).open(part)
}

/// Appends what `part` lacks, and returns how much it had. The node has verified the new bytes, but
/// the old ones may have changed, so a resumed file is checked as a whole.
async fn complete(
    link: &Link,
    file: &File,
    part: &mut fs::File,
    path: &Path,
) -> Result<u64, Failure> {
    let failed = |error| unwritable(path, &error);
    loop {
        let mut hasher = blake3::Hasher::new();
        let had = hasher.update_reader(&*part).map_err(failed)?.count();
        let mut unflushed = 0;
        let write = |bytes: &[u8]| {
            part.write_all(bytes)?;
            if had > 0 {
                hasher.update(bytes);
            }
            unflushed += bytes.len() as u64;
            if unflushed >= FLUSH_BYTES {
                unflushed = 0;
                part.sync_data()?;
            }
            Ok(Reader::Present)
        };
        fetch(link, file, had, write, path).await?;
        if had == 0 || *hasher.finalize().to_hex() == *file.hash {
            return Ok(had);
        }
        part.set_len(0).and_then(|()| part.rewind()).map_err(failed)?;
    }
}
