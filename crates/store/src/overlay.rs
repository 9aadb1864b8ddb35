//! A copy-on-write backend for redb, which lets it open a file without changing it or reading all
//! of it into memory. Pages that redb writes are kept in memory, and hide those of the file.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::ops::Range;

use parking_lot::Mutex;
use redb::{BackendError, StorageBackend};

const PAGE: u64 = 4_096;

/// The part of a file that is a database.
#[derive(Clone, Copy)]
pub(super) struct Section<'a> {
    pub(super) file: &'a File,
    pub(super) start: u64,
    pub(super) max_len: u64,
}

impl<'a> Section<'a> {
    pub(super) const fn whole(file: &'a File) -> Self {
        Section { file, start: 0, max_len: u64::MAX }
    }
}

#[derive(Debug)]
pub(super) struct Overlay(Mutex<Content>);

#[derive(Debug)]
struct Content {
    file: File,
    start: u64,
    /// The visible length of the file. Zeros follow up to `len`.
    visible: u64,
    len: u64,
    written: BTreeMap<u64, Vec<u8>>,
}

impl Overlay {
    pub(super) fn over(Section { file, start, max_len }: Section<'_>) -> io::Result<Self> {
        let len = file.metadata()?.len().saturating_sub(start).min(max_len);
        let file = file.try_clone()?;
        Ok(Overlay(Mutex::new(Content {
            file,
            start,
            visible: len,
            len,
            written: BTreeMap::new(),
        })))
    }
}

impl Content {
    fn read_file(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let visible = self.visible.saturating_sub(offset).min(out.len() as u64);
        let (of_file, beyond) = out.split_at_mut(visible as usize);
        beyond.fill(0);
        let mut file = &self.file;
        file.seek(SeekFrom::Start(self.start + offset))?;
        file.read_exact(of_file)
    }

    /// The pages that hold these bytes.
    fn pages(&self, offset: u64, len: usize) -> io::Result<Range<u64>> {
        match offset.checked_add(len as u64).filter(|end| *end <= self.len) {
            Some(end) => Ok(offset / PAGE..end.div_ceil(PAGE)),
            None => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }
}

/// The intersection of a page with `len` bytes at `offset`, as a range in each of the two.
fn overlap(page: u64, offset: u64, len: usize) -> (Range<usize>, Range<usize>) {
    let start = offset.max(page * PAGE);
    let end = (offset + len as u64).min((page + 1) * PAGE);
    let from = |base: u64| (start - base) as usize..(end - base) as usize;
    (from(page * PAGE), from(offset))
}

impl StorageBackend for Overlay {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.lock().len)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let content = self.0.lock();
        let pages = content.pages(offset, out.len())?;
        content.read_file(offset, out)?;
        for (page, bytes) in content.written.range(pages) {
            let (in_page, in_out) = overlap(*page, offset, out.len());
            out[in_out].copy_from_slice(&bytes[in_page]);
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut content = self.0.lock();
        content.len = len;
        content.visible = content.visible.min(len);
        content.written.split_off(&len.div_ceil(PAGE));
        if let Some(last) = content.written.get_mut(&(len / PAGE)) {
            last[(len % PAGE) as usize..].fill(0);
        }
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let mut content = self.0.lock();
        for page in content.pages(offset, data.len())? {
            let mut bytes = content.written.remove(&page).unwrap_or_default();
            if bytes.is_empty() {
                bytes.resize(PAGE as usize, 0);
                content.read_file(page * PAGE, &mut bytes)?;
            }
            let (in_page, in_data) = overlap(page, offset, data.len());
            bytes[in_page].copy_from_slice(&data[in_data]);
            content.written.insert(page, bytes);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use knhk_mesh_core::rng::Rng;

    use super::*;

    #[test]
    fn it_reads_like_a_copy_and_leaves_the_file_as_it_is() {
        let mut rng = Rng::new(1);
        let original = (0..20_000).map(|_| rng.next_u64() as u8).collect::<Vec<_>>();
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(&original).unwrap();
        let overlay = Overlay::over(Section::whole(file.as_file())).unwrap();
        let mut copy = original.clone();
        for step in 0..300 {
            if step % 10 == 9 {
                copy.resize(1 + rng.below(30_000) as usize, 0);
                overlay.set_len(copy.len() as u64).unwrap();
            }
            let at = rng.below(copy.len() as u32) as usize;
            let len = rng.below((copy.len() - at).min(9_000) as u32) as usize;
            copy[at..at + len].fill(step as u8);
            overlay.write(at as u64, &copy[at..at + len]).unwrap();
            let mut read = vec![1; copy.len()];
            overlay.read(0, &mut read).unwrap();
            assert!(read == copy, "step {step}");
        }
        assert!(overlay.read(copy.len() as u64, &mut [0]).is_err());
        assert!(std::fs::read(file.path()).unwrap() == original);
    }
}
