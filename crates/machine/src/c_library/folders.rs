//! Creates, renames, deletes and lists the files of a disk.

use std::collections::BTreeMap;
use std::ffi::{CStr, OsStr, c_char, c_int};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use libc::{DIR, dirent64};

use super::files::{begin_operation, with_disk};
use crate::kernel::{IS_SIMULATED, Kernel, with_kernel};

/// By the address of each open folder: its entries, and how many of them were returned.
static LISTINGS: Mutex<BTreeMap<usize, (Vec<dirent64>, usize)>> = Mutex::new(BTreeMap::new());

unsafe fn path_of<'a>(path: *const c_char) -> &'a Path {
    Path::new(OsStr::from_bytes(CStr::from_ptr(path).to_bytes()))
}

fn is_on_disk(path: &Path) -> bool {
    with_disk(|disk, _| path.starts_with(&disk.folder)) == Some(true)
}

/// Runs a `call` that changes what `paths` name, and records what they named before.
fn change_names(paths: &[&Path], call: impl FnOnce() -> c_int) -> c_int {
    if !paths.iter().any(|path| is_on_disk(path)) {
        return call();
    }
    begin_operation();
    let is_folder = paths[0].is_dir();
    let before =
        with_disk(|disk, _| paths.iter().map(|it| (it.to_path_buf(), disk.file_at(it))).collect());

    let result = call();
    if result >= 0 {
        with_disk(|disk, now| {
            if is_folder {
                disk.sync(None, disk.last_change, now);
            } else {
                disk.record_names(before.unwrap_or_default(), now);
            }
        });
    }
    result
}

#[unsafe(no_mangle)]
unsafe extern "C" fn open64(name: *const c_char, flags: c_int, mode: libc::mode_t) -> c_int {
    let open = || real!(open64(name, flags, mode) -> c_int);
    let path = path_of(name);
    if flags & libc::O_ACCMODE == libc::O_RDONLY || !is_on_disk(path) {
        return open();
    }

    let descriptor = if path.exists() { open() } else { change_names(&[path], open) };
    if descriptor >= 0 {
        let created = with_kernel(Kernel::wall_clock).unwrap_or_default();
        with_disk(|disk, _| match disk.file_at(path) {
            Some(file) if flags & libc::O_TRUNC != 0 => disk.record_cut(file, 0),
            Some(_) => {}
            None => {
                let added = disk.add_file(path, created);
                assert!(added.is_ok(), "the real disk has failed: {added:?}");
            }
        });
    }
    descriptor
}

#[unsafe(no_mangle)]
unsafe extern "C" fn rename(from: *const c_char, to: *const c_char) -> c_int {
    change_names(&[path_of(from), path_of(to)], || real!(rename(from, to) -> c_int))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn unlink(path: *const c_char) -> c_int {
    change_names(&[path_of(path)], || real!(unlink(path) -> c_int))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn linkat(
    from_folder: c_int,
    from: *const c_char,
    to_folder: c_int,
    to: *const c_char,
    flags: c_int,
) -> c_int {
    change_names(&[path_of(to)], || real!(linkat(from_folder, from, to_folder, to, flags) -> c_int))
}

/// Lists a folder by name, because the order of its file system differs between machines.
#[unsafe(no_mangle)]
unsafe extern "C" fn readdir64(folder: *mut DIR) -> *mut dirent64 {
    let next = with_kernel(|_| {
        let mut listings = LISTINGS.lock().unwrap_or_else(PoisonError::into_inner);
        let (entries, returned) =
            listings.entry(folder as usize).or_insert_with(|| (sorted_entries(folder), 0));
        *returned += 1;
        entries.get_mut(*returned - 1).map_or(std::ptr::null_mut(), std::ptr::from_mut)
    });
    next.unwrap_or_else(|| real!(readdir64(folder) -> *mut dirent64))
}

unsafe fn sorted_entries(folder: *mut DIR) -> Vec<dirent64> {
    let mut entries = Vec::new();
    loop {
        let entry = readdir64(folder);
        if entry.is_null() {
            entries.sort_by_key(|entry: &dirent64| entry.d_name);
            return entries;
        }
        // An entry is only as long as its name needs.
        let mut copy: dirent64 = std::mem::zeroed();
        let len = usize::from((*entry).d_reclen).min(size_of::<dirent64>());
        entry.cast::<u8>().copy_to((&raw mut copy).cast(), len);
        entries.push(copy);
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn closedir(folder: *mut DIR) -> c_int {
    if IS_SIMULATED.get() {
        LISTINGS.lock().unwrap_or_else(PoisonError::into_inner).remove(&(folder as usize));
    }
    real!(closedir(folder) -> c_int)
}
