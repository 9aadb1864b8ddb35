//! Works around the limit of about 100 bytes on Unix socket paths, by going through
//! `/proc/self/fd`, or else through a temporary symbolic link.

use std::fs::{File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use tempfile::TempDir;

/// The longest `sun_path`: 108 bytes on Linux and 104 elsewhere, including the final NUL.
const MAX_PATH: usize = 103;
/// Where Linux lists the file descriptors of a process.
const OPEN_FILES: &str = "/proc/self/fd";

/// A name for a socket that fits into an address. It is valid in this process, until it is dropped.
#[derive(Debug)]
pub struct ShortPath {
    path: PathBuf,
    _folder: Option<File>,
    _link: Option<TempDir>,
}

impl ShortPath {
    /// Returns `path` itself if it is short, and otherwise a short path through its folder.
    ///
    /// # Errors
    /// The folder cannot be opened. [`io::ErrorKind::InvalidInput`] if the name of the socket
    /// itself is too long.
    pub fn to(path: &Path) -> io::Result<ShortPath> {
        if path.as_os_str().len() <= MAX_PATH {
            return Ok(ShortPath { path: path.into(), _folder: None, _link: None });
        }
        // Two slashes, and up to ten digits for the file descriptor.
        let fits = |name: &&std::ffi::OsStr| OPEN_FILES.len() + 12 + name.len() <= MAX_PATH;
        let name = path.file_name().filter(fits);
        let (folder, name) = path.parent().zip(name).ok_or_else(|| {
            io::Error::new(io::ErrorKind::InvalidInput, "the path is too long for a socket")
        })?;
        if !Path::new(OPEN_FILES).is_dir() {
            return ShortPath::through_link(folder, name.as_ref());
        }
        // Appending `.` makes `open` fail for anything but a folder, so a FIFO cannot block it.
        let folder = File::open(folder.join("."))?;
        let path = Path::new(OPEN_FILES).join(folder.as_raw_fd().to_string()).join(name);
        Ok(ShortPath { path, _folder: Some(folder), _link: None })
    }

    /// In /tmp, the link's path is no longer than one in /proc. TMPDIR is long on macOS.
    pub(super) fn through_link(folder: &Path, name: &Path) -> io::Result<ShortPath> {
        let mut private = tempfile::Builder::new();
        let private = private.permissions(Permissions::from_mode(0o700)).tempdir_in("/tmp")?;
        let link = private.path().join("d");
        symlink(std::path::absolute(folder)?, &link)?;
        Ok(ShortPath { path: link.join(name), _folder: None, _link: Some(private) })
    }
}

impl AsRef<Path> for ShortPath {
    fn as_ref(&self) -> &Path {
        &self.path
    }
}
