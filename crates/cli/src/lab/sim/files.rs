//! Reads and writes the files of `sim`.

use std::fs::Permissions;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use knhk_mesh::storage::text_file;
use tempfile::NamedTempFile;

use super::usage_failure;
use crate::failure::{Failure, Local};

/// Largest file that is read, in bytes. A report of a thousand rounds and regions fits.
const MAX_BYTES: u64 = 64 << 20;

/// The text of a file. If it cannot be read, `help` says which file to give.
pub(super) fn read(path: &Path, help: &str) -> Result<String, Failure> {
    let wrong = |e: &dyn std::fmt::Display| {
        usage_failure(Local::Unreadable, &format!("{}: {e}", path.display()), help)
    };
    text_file::read_up_to(path, MAX_BYTES).map_err(|e| wrong(&e))
}

/// A file that is written under another name and then renamed. So an existing file is replaced only
/// by a complete one, and a run that fails leaves no file behind.
pub(super) struct OutputFile {
    file: NamedTempFile,
    path: PathBuf,
}

impl OutputFile {
    pub(super) fn open(path: &Path) -> Result<Self, Failure> {
        let wrong = |e: &dyn std::fmt::Display| {
            let help = "choose a file in a folder that this user may write to";
            usage_failure(Local::Unwritable, &format!("{}: {e}", path.display()), help)
        };
        if path.file_name().is_none() || path.is_dir() {
            return Err(wrong(&"not the name of a file"));
        }

        // A report is no secret, so the umask decides who may read it.
        let mut builder = tempfile::Builder::new();
        builder.suffix(".part").permissions(Permissions::from_mode(0o666));
        let file = builder.tempfile_in(path.parent().unwrap_or(path)).map_err(|e| wrong(&e))?;
        Ok(OutputFile { file, path: path.into() })
    }

    pub(super) fn write(mut self, text: &str) -> Result<(), Failure> {
        let written = self.file.write_all(text.as_bytes());
        let named = written.and_then(|()| Ok(self.file.persist(&self.path)?));
        named.map(drop).map_err(|e| {
            let message = format!("{}: {e}", self.path.display());
            Failure::new(
                Local::Unwritable,
                &message,
                "free space on the disk, or choose another file",
            )
        })
    }
}
