//! Replaces a file by a finished download, and preserves its owner, mode and extended attributes.
//! The download is renamed if that can preserve them, and otherwise copied into the file.

use std::fs::File;
use std::io::{self, Seek};
use std::os::fd::BorrowedFd;
use std::path::Path;

use rustix::fs::{self, Access, AtFlags, Gid, Mode, OFlags, Stat, Uid};
use rustix::io::Errno;

/// Where a download goes.
pub(crate) struct Target<'a> {
    /// The folder from which relative paths start.
    pub(crate) folder: BorrowedFd<'a>,
    /// Not a symbolic link.
    pub(crate) path: &'a Path,
    /// Whether the other hard links of the target get the new bytes too.
    pub(crate) keeps_links: bool,
}

impl Target<'_> {
    fn stat(&self) -> io::Result<Option<Stat>> {
        match fs::statat(self.folder, self.path, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => Ok(None),
            old => Ok(Some(old?)),
        }
    }

    fn open(&self, flags: OFlags) -> io::Result<File> {
        let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        Ok(fs::openat(self.folder, self.path, flags, Mode::empty())?.into())
    }

    /// Fails if the target is write-protected, and makes `part` as private as the target is.
    pub(crate) fn prepare(&self, part: &File) -> io::Result<()> {
        if let Some(old) = self.stat()? {
            fs::accessat(self.folder, self.path, Access::WRITE_OK, AtFlags::empty())?;
            // Some file systems have no modes.
            let _ = fs::fchmod(part, Mode::from_raw_mode(old.st_mode & 0o666 | 0o600));
        }
        Ok(())
    }

    /// Gives the target the bytes of `part`, which is open for reading and has the path `from`.
    pub(crate) fn replace(&self, part: &File, from: &Path, executable: bool) -> io::Result<()> {
        let (old, new) = (self.stat()?, fs::fstat(part)?);
        let mode = old.as_ref().unwrap_or(&new).st_mode & 0o777;
        // Whoever may read a program may run it.
        let mode = Mode::from_raw_mode(if executable { mode | (mode & 0o444) >> 2 } else { mode });
        if let Some(old) = old {
            let (owner, group) = (Uid::from_raw(old.st_uid), Gid::from_raw(old.st_gid));
            let has_owner = (old.st_uid, old.st_gid) == (new.st_uid, new.st_gid);
            let is_kept = self.copy_attributes(part).is_ok()
                && (has_owner || fs::fchown(part, Some(owner), Some(group)).is_ok());
            if if old.st_nlink > 1 { self.keeps_links } else { !is_kept } {
                return self.overwrite(part, from, mode);
            }
        }
        if Mode::from_raw_mode(fs::fstat(part)?.st_mode) != mode {
            // Some file systems have no modes.
            let _ = fs::fchmod(part, mode);
        }
        part.sync_all()?;
        match fs::renameat(self.folder, from, self.folder, self.path) {
            // The target is a mount point, as a single file in a container is.
            Err(Errno::BUSY | Errno::XDEV) => self.overwrite(part, from, mode),
            renamed => Ok(renamed?),
        }
    }

    fn overwrite(&self, mut part: &File, from: &Path, mode: Mode) -> io::Result<()> {
        let (mut target, size) = (self.open(OFlags::WRONLY)?, part.metadata()?.len());
        // A full disk has to show before the old bytes are gone.
        #[cfg(target_os = "linux")]
        let reserved = fs::fallocate(&target, fs::FallocateFlags::KEEP_SIZE, 0, size);
        // On macOS, this also sets the size, so a smaller one would truncate.
        #[cfg(not(target_os = "linux"))]
        let reserved = match size > target.metadata()?.len() {
            true => fs::fallocate(&target, fs::FallocateFlags::empty(), 0, size),
            false => Ok(()),
        };
        if let Err(full @ (Errno::NOSPC | Errno::DQUOT)) = reserved {
            return Err(full.into());
        }
        part.rewind()?;
        io::copy(&mut part, &mut target)?;
        target.set_len(size)?;
        // Only the owner can change the mode.
        let _ = fs::fchmod(&target, mode);
        target.sync_all()?;
        Ok(fs::unlinkat(self.folder, from, AtFlags::empty())?)
    }

    /// Copies the extended attributes, which hold access control lists and security labels.
    fn copy_attributes(&self, part: &File) -> io::Result<()> {
        let old = self.open(OFlags::RDONLY)?;
        let (mut names, mut value) = (vec![0_u8; 64 << 10], vec![0_u8; 64 << 10]);
        let listed = match fs::flistxattr(&old, &mut names[..]) {
            Err(Errno::NOTSUP) => 0,
            listed => listed?,
        };
        // Like the setuid bit, capabilities were granted to the old bytes.
        let is_kept = |name: &&[u8]| !name.is_empty() && *name != b"security.capability";
        for name in names[..listed].split(|byte| *byte == 0).filter(is_kept) {
            let len = fs::fgetxattr(&old, name, &mut value[..])?;
            fs::fsetxattr(part, name, &value[..len], fs::XattrFlags::empty())?;
        }
        Ok(())
    }
}
