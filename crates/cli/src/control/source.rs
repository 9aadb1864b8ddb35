//! Reads a local file for an upload, and fails if the file is modified during the read.

use std::fs::{File, Metadata};
use std::io::{self, Read, Seek};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

/// Files in /proc and /sys report a false size of up to one page, so smaller sizes are not trusted.
/// An ordinary file of that size takes one read anyway.
const PAGE_SIZE: u64 = 4_096;
/// The coarsest timestamp resolution of any file system. A second change within this time may not
/// change the timestamp.
const MTIME_RESOLUTION: Duration = Duration::from_secs(2);

/// A file, a pipe or a device. Of a growing file, only the bytes that existed at the start are
/// read.
pub(crate) struct Source {
    file: File,
    opened: Metadata,
    was_just_written: bool,
    start: u64,
    size: Option<u64>,
    hasher: blake3::Hasher,
}

impl Source {
    /// Reads `file` from its current position on.
    pub(crate) fn new(mut file: File) -> io::Result<Source> {
        let opened = file.metadata()?;
        if opened.is_dir() {
            let why = "it is a folder, which `tar -c FOLDER` turns into one file";
            return Err(io::Error::other(why));
        }
        let has_size = opened.is_file() && opened.len() > PAGE_SIZE;
        let start = if has_size { file.stream_position()? } else { 0 };
        let size = has_size.then(|| opened.len().saturating_sub(start));
        let was_just_written = opened.modified()?.elapsed().unwrap_or_default() < MTIME_RESOLUTION;
        Ok(Source { file, opened, was_just_written, start, size, hasher: blake3::Hasher::new() })
    }

    /// The number of bytes that it will give, if that is known.
    pub(crate) const fn size(&self) -> Option<u64> {
        self.size
    }

    pub(crate) fn is_executable(&self) -> bool {
        self.opened.is_file() && self.opened.mode() & 0o100 != 0
    }

    /// Whether the file has bytes behind those that were read.
    pub(crate) fn has_grown(&self) -> bool {
        self.size.is_some() && self.file.metadata().is_ok_and(|now| now.len() > self.opened.len())
    }

    /// If the metadata suggest a change, hashes the file again, so that a mere append or rename is
    /// no error.
    fn check_unchanged(&mut self, size: u64) -> io::Result<()> {
        let stamp = |metadata: &Metadata| {
            (
                metadata.len(),
                metadata.mtime(),
                metadata.mtime_nsec(),
                metadata.ctime(),
                metadata.ctime_nsec(),
            )
        };
        if !self.was_just_written && stamp(&self.file.metadata()?) == stamp(&self.opened) {
            return Ok(());
        }
        self.file.seek(io::SeekFrom::Start(self.start))?;
        let again = blake3::Hasher::new().update_reader((&self.file).take(size))?.finalize();
        if again == self.hasher.finalize() { Ok(()) } else { Err(changed()) }
    }
}

fn changed() -> io::Error {
    io::Error::new(io::ErrorKind::ResourceBusy, "it changed while it was read")
}

impl Read for Source {
    /// The last bytes are returned only after the check, because they make the node store the
    /// upload.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(size) = self.size else { return self.file.read(buffer) };
        let left = size - self.hasher.count();
        if left == 0 || buffer.is_empty() {
            return Ok(0);
        }
        let read = (&self.file).take(left).read(buffer)?;
        if read == 0 {
            return Err(changed());
        }
        if self.hasher.update(&buffer[..read]).count() == size {
            self.check_unchanged(size)?;
        }
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    /// Reads a file of 10,000 bytes, to which `change` happens after the first 100.
    fn read_during(change: impl FnOnce(&File) -> io::Result<()>) -> io::Result<(Vec<u8>, bool)> {
        let file = tempfile::tempfile()?;
        file.write_all_at(&[1; 10_000], 0)?;
        file.set_modified(std::time::UNIX_EPOCH)?;
        let (mut source, mut bytes) = (Source::new(file.try_clone()?)?, vec![0; 100]);
        source.read_exact(&mut bytes)?;
        change(&file)?;
        source.read_to_end(&mut bytes)?;
        Ok((bytes, source.has_grown()))
    }

    #[test]
    fn a_file_that_is_overwritten_or_cut_is_refused_and_one_that_grows_gives_its_start() {
        let busy = io::ErrorKind::ResourceBusy;
        assert_eq!(read_during(|file| file.write_all_at(b"x", 0)).unwrap_err().kind(), busy);
        assert_eq!(read_during(|file| file.set_len(5_000)).unwrap_err().kind(), busy);
        let appended = read_during(|file| file.write_all_at(b"x", 10_000));
        assert_eq!(appended.unwrap(), (vec![1; 10_000], true));
        assert_eq!(read_during(|_| Ok(())).unwrap(), (vec![1; 10_000], false));
    }
}
