//! The file `restored.contents`, which a restore leaves beside `restored`. It holds the short
//! bodies, results and logs of the backup's tasks until a table has them. As blobs, each would take
//! syncs of its own, and count against the quota for files.
//!
//! ```text
//!   a sealed header with the BLAKE3 hash of all names | for each content: its name (41), its bytes
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::damaged;
use super::database::unusable;
use crate::fs::StoreError;
use crate::fs::aside::set_aside;
use crate::fs::new_file::{NewFile, remove_leftovers, sync_folder_of};
use crate::fs::sealed::{self, Unreadable};
use crate::protocol::files::Content;

/// The name of the file.
pub const FILE: &str = "restored.contents";
/// The longest content in it, which is the longest that a table stores.
pub const MAX_BYTES: u64 = 32 << 10;
const FORMAT: u32 = 2;
const HEADER_BYTES: usize = sealed::HEAD_BYTES + blake3::OUT_LEN + sealed::TAIL_BYTES;
const BUFFER_BYTES: usize = 1 << 20;

/// Whether a restore puts `content` into the file.
pub(super) const fn takes(content: &Content) -> bool {
    content.of_task && content.size <= MAX_BYTES
}

/// The verified file. Only its index is in memory.
pub struct RestoredContents {
    path: PathBuf,
    file: File,
    /// Where the bytes of each content begin.
    offsets: BTreeMap<Content, u64>,
}

impl RestoredContents {
    /// Opens the file in `folder`, if there is one, and verifies all of it. Blocks on the disk.
    pub fn open(folder: &Path) -> Result<Option<Self>, StoreError> {
        let path = folder.join(FILE);
        let file = match File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file.map_err(|reason| unusable(&path, reason))?,
        };

        match read_index(&file) {
            Ok(Ok(offsets)) => Ok(Some(RestoredContents { path, file, offsets })),
            Ok(Err(Unreadable::Newer(found))) => {
                Err(StoreError::Version { path, found: found.into(), known: FORMAT.into() })
            }
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => {
                Err(unusable(&path, error))
            }
            _ => Err(damaged(&path, &"it is cut off, or a checksum in it is wrong")),
        }
    }

    /// The names of its contents, sorted by scope.
    pub fn names(&self) -> impl Iterator<Item = Content> {
        self.offsets.keys().copied()
    }

    /// Whether it has `content`.
    pub fn contains(&self, content: &Content) -> bool {
        self.offsets.contains_key(content)
    }

    /// The verified bytes of `content`, if it has that. Blocks on the disk.
    pub fn get(&self, content: &Content) -> io::Result<Option<Arc<[u8]>>> {
        let Some(offset) = self.offsets.get(content) else { return Ok(None) };
        let mut bytes = vec![0; content.size as usize];
        self.file.read_exact_at(&mut bytes, *offset)?;
        if blake3::hash(&bytes) != content.hash {
            return Err(io::Error::other(damaged(&self.path, &"a checksum in it is wrong")));
        }
        Ok(Some(bytes.into()))
    }

    /// Deletes the file, after `restored` was deleted. Blocks on the disk.
    pub fn delete(&self) -> io::Result<()> {
        // A power failure must not bring `restored` back without its contents.
        sync_folder_of(&self.path)?;
        fs::remove_file(&self.path)
    }
}

fn read_index(file: &File) -> io::Result<Result<BTreeMap<Content, u64>, Unreadable>> {
    let mut from = BufReader::with_capacity(BUFFER_BYTES, file);
    let mut header = [0; HEADER_BYTES];
    from.read_exact(&mut header)?;
    let hash_of_names = match sealed::open(&header, FORMAT) {
        Ok((_, hash)) => hash,
        Err(unreadable) => return Ok(Err(unreadable)),
    };

    let mut offsets = BTreeMap::new();
    let mut names = blake3::Hasher::new();
    let mut offset = HEADER_BYTES as u64;
    let mut buffer = vec![0; MAX_BYTES as usize];
    while !from.fill_buf()?.is_empty() {
        let mut name = [0; Content::LEN];
        from.read_exact(&mut name)?;
        let Some((content, _)) = Content::decode(&name).filter(|(content, _)| takes(content))
        else {
            return Ok(Err(Unreadable::Damaged));
        };

        let bytes = &mut buffer[..content.size as usize];
        from.read_exact(bytes)?;
        if blake3::hash(bytes) != content.hash {
            return Ok(Err(Unreadable::Damaged));
        }

        names.update(&name);
        offsets.insert(content, offset + Content::LEN as u64);
        offset += Content::LEN as u64 + content.size;
    }

    let is_complete = names.finalize() == *hash_of_names;
    Ok(if is_complete { Ok(offsets) } else { Err(Unreadable::Damaged) })
}

/// Writes the file. If it is dropped unfinished, the folder is unchanged.
pub(super) struct ContentsWriter {
    folder: PathBuf,
    new: NewFile,
    file: BufWriter<File>,
    written: BTreeSet<Content>,
    names: blake3::Hasher,
}

impl ContentsWriter {
    pub(super) fn begin(folder: &Path) -> io::Result<Self> {
        remove_leftovers(&folder.join(FILE));
        let (new, file) = NewFile::create(&folder.join(FILE))?;
        let mut file = BufWriter::with_capacity(BUFFER_BYTES, file);
        file.write_all(&[0; HEADER_BYTES])?;

        let (written, names) = Default::default();
        Ok(ContentsWriter { folder: folder.into(), new, file, written, names })
    }

    /// Appends a content, whose `bytes` the caller has verified.
    pub(super) fn push(&mut self, content: Content, bytes: &[u8]) -> io::Result<()> {
        if !self.written.insert(content) {
            return Ok(());
        }

        let name = content.encode();
        self.names.update(&name);
        self.file.write_all(&name)?;
        self.file.write_all(bytes)
    }

    /// Syncs the file and gives it its name, unless it has no content.
    pub(super) fn finish(mut self) -> io::Result<()> {
        if self.written.is_empty() {
            return Ok(());
        }
        self.take_over_earlier_file()?;

        let file = self.file.into_inner()?;
        file.write_all_at(&sealed::seal(FORMAT, self.names.finalize().as_bytes()), 0)?;
        file.sync_all()?;

        let path = self.folder.join(FILE);
        fs::rename(self.new.temporary(), &path)?;
        sync_folder_of(&path)
    }

    /// An earlier restore may have brought the only copy of a content that the voters still need.
    fn take_over_earlier_file(&mut self) -> io::Result<()> {
        let earlier = match RestoredContents::open(&self.folder) {
            Ok(Some(earlier)) => earlier,
            Ok(None) => return Ok(()),
            Err(error) => {
                let reason = format!("They are the payloads of an earlier restore: {error}");
                return set_aside(&self.folder, FILE, &[FILE], &reason).map(drop);
            }
        };

        for content in earlier.names() {
            if let Some(bytes) = earlier.get(&content)? {
                self.push(content, &bytes)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use knhk_mesh_core::identity::Scope;

    use super::*;

    fn name_of(text: &str) -> Content {
        let hash = blake3::hash(text.as_bytes()).into();
        Content { of_task: true, scope: Scope::Mesh, hash, size: text.len() as u64 }
    }

    fn write(folder: &Path, texts: &[&str]) {
        let mut writer = ContentsWriter::begin(folder).unwrap();
        for text in texts {
            writer.push(name_of(text), text.as_bytes()).unwrap();
        }
        writer.finish().unwrap();
    }

    #[test]
    fn a_second_restore_keeps_the_contents_of_the_first() {
        let folder = tempfile::tempdir().unwrap();
        write(folder.path(), &["first", "both"]);
        write(folder.path(), &["both", "second"]);

        let contents = RestoredContents::open(folder.path()).unwrap().unwrap();
        assert_eq!(contents.names().count(), 3);
        for text in ["first", "both", "second"] {
            assert_eq!(*contents.get(&name_of(text)).unwrap().unwrap(), *text.as_bytes());
        }
    }

    #[test]
    fn each_flipped_bit_and_each_cut_is_noticed() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(FILE);
        write(folder.path(), &["first", "second"]);
        let whole = fs::read(&path).unwrap();

        for at in 0..whole.len() {
            let mut flipped = whole.clone();
            flipped[at] ^= 1;
            for bytes in [&flipped[..], &whole[..at]] {
                fs::write(&path, bytes).unwrap();
                let opened = RestoredContents::open(folder.path());
                assert!(matches!(opened, Err(StoreError::Damaged { .. })), "at {at}");
            }
        }

        write(folder.path(), &["third"]);
        assert!(folder.path().join("restored.contents.aside-1").join(FILE).exists());
        assert!(RestoredContents::open(folder.path()).unwrap().is_some());
    }
}
