//! The path at which the node can open the file of `--key`. `/dev/stdin` and `/dev/fd/N` would be
//! its own descriptors, and not those of this process.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use knhk_mesh::storage::text_file;
use tempfile::TempDir;

use super::absolute_path;
use crate::failure::{Code, Failure};

/// A path that is valid in other processes of this user, until it is dropped.
pub(super) struct KeyPath {
    pub(super) path: PathBuf,
    _folder: Option<TempDir>,
}

impl KeyPath {
    pub(super) fn of(key: &Path) -> Result<KeyPath, Failure> {
        let stdin = (key == Path::new("/dev/stdin")).then_some(Path::new("0"));
        let Some(descriptor) = stdin.or_else(|| key.strip_prefix("/dev/fd").ok()) else {
            return Ok(KeyPath { path: absolute_path(key)?, _folder: None });
        };
        let open_files = PathBuf::from(format!("/proc/{}/fd", std::process::id()));
        if open_files.is_dir() {
            return Ok(KeyPath { path: open_files.join(descriptor), _folder: None });
        }
        text_file::read_bytes(key, text_file::MAX_BYTES).and_then(through_fifo).map_err(|error| {
            let message = format!("cannot pass {} to the node: {error}", key.display());
            Failure::new(Code::Usage, &message, "name a copy of operator.key")
        })
    }
}

/// Offers `bytes` to one reader, without writing them to a disk.
fn through_fifo(bytes: Vec<u8>) -> io::Result<KeyPath> {
    let folder = tempfile::tempdir()?;
    let path = std::path::absolute(folder.path().join("key"))?;
    // rustix has no such function for macOS.
    let made = Command::new("mkfifo").args(["-m", "600"]).arg(&path).output()?;
    if !made.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&made.stderr).trim()));
    }
    let fifo = path.clone();
    std::thread::Builder::new().spawn(move || {
        let mut file = OpenOptions::new().write(true).open(&fifo)?;
        // A second reader would wait for ever.
        fs::remove_file(&fifo)?;
        file.write_all(&bytes)
    })?;
    Ok(KeyPath { path, _folder: Some(folder) })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{FileTypeExt, MetadataExt};

    use super::*;

    #[test]
    fn without_proc_a_key_passes_through_a_private_fifo_once() {
        let key = through_fifo(b"secret".into()).unwrap();
        let fifo = key.path.metadata().unwrap();
        assert!(fifo.file_type().is_fifo() && fifo.mode() & 0o077 == 0);
        assert_eq!(fs::read(&key.path).unwrap(), b"secret");
        assert!(!key.path.exists());
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_process_substitution_names_a_descriptor_of_this_process() {
        let key = KeyPath::of("/dev/fd/63".as_ref()).unwrap();
        assert_eq!(key.path, Path::new(&format!("/proc/{}/fd/63", std::process::id())));
    }
}
