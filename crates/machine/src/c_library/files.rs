//! Writes and syncs. Those to the disk of the caller's machine are recorded, and can fail.

use std::ffi::{c_char, c_int, c_uint, c_void};
use std::slice::from_raw_parts;
use std::time::Duration;

use super::fail;
use super::threads::block;
use crate::disk::{Disk, DiskFault};
use crate::kernel::{IS_SIMULATED, NEVER, with_kernel};

/// Runs `work` on the disk of the caller's machine, with the time; `None` if it has none.
pub(super) fn with_disk<R>(work: impl FnOnce(&mut Disk, Duration) -> R) -> Option<R> {
    with_kernel(|kernel| {
        let now = kernel.now;
        Some(work(&mut kernel.machine()?.disk, now))
    })?
}

/// Counts an operation. If the machine is to halt before it, this never returns.
pub(super) fn begin_operation() {
    let halts = with_kernel(|kernel| {
        let Some(machine) = kernel.machine() else { return false };
        match &mut machine.disk.operations_left {
            Some(0) => machine.paused_until = NEVER,
            Some(left) => *left -= 1,
            None => {}
        }
        machine.paused_until == NEVER
    });
    if halts == Some(true) {
        block(None, NEVER);
    }
}

/// The file of the caller's disk that is open as `descriptor`, and its size.
unsafe fn file_of(descriptor: c_int) -> Option<(usize, u64)> {
    with_disk(|disk, _| {
        let status = status_of(descriptor);
        Some((disk.file_with(status.st_ino)?, status.st_size as u64))
    })?
}

unsafe fn status_of(descriptor: c_int) -> libc::stat64 {
    let mut status = std::mem::zeroed();
    // A pipe or terminal may have the number of an inode on another device.
    if descriptor > libc::STDERR_FILENO {
        libc::fstat64(descriptor, &mut status);
    }
    status
}

/// Records a write, or returns the error with which it fails.
fn prepare_write((file, size): (usize, u64), offset: u64, bytes: &[u8]) -> Option<c_int> {
    begin_operation();
    with_disk(|disk, now| match disk.fault {
        Some(DiskFault::Failing) => Some(libc::EIO),
        Some(DiskFault::Full) if offset + bytes.len() as u64 > size => Some(libc::ENOSPC),
        _ => disk.record_write(file, (offset, bytes), size, now).err()?.raw_os_error(),
    })?
}

#[unsafe(no_mangle)]
unsafe extern "C" fn write(descriptor: c_int, bytes: *const c_void, len: usize) -> isize {
    if let Some((file, size)) = file_of(descriptor) {
        let appends = libc::fcntl(descriptor, libc::F_GETFL) & libc::O_APPEND != 0;
        let offset = if appends { size } else { libc::lseek(descriptor, 0, libc::SEEK_CUR) as u64 };
        if let Some(error) = prepare_write((file, size), offset, from_raw_parts(bytes.cast(), len))
        {
            return fail(error);
        }
    }
    real!(write(descriptor, bytes, len) -> isize)
}

/// Writes only the first buffer that has bytes, as any write may be short.
#[unsafe(no_mangle)]
unsafe extern "C" fn writev(descriptor: c_int, buffers: *const libc::iovec, count: c_int) -> isize {
    let buffers = from_raw_parts(buffers, count as usize);
    let first = buffers.iter().find(|buffer| buffer.iov_len > 0);
    first.map_or(0, |buffer| write(descriptor, buffer.iov_base, buffer.iov_len))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite64(
    descriptor: c_int,
    bytes: *const c_void,
    len: usize,
    offset: u64,
) -> isize {
    if let Some(file) = file_of(descriptor)
        && let Some(error) = prepare_write(file, offset, from_raw_parts(bytes.cast(), len))
    {
        return fail(error);
    }
    real!(pwrite64(descriptor, bytes, len, offset) -> isize)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ftruncate64(descriptor: c_int, len: u64) -> c_int {
    if let Some((file, size)) = file_of(descriptor) {
        if let Some(error) = prepare_write((file, size), len, &[]) {
            return fail(error);
        }
        with_disk(|disk, _| disk.record_cut(file, len));
    }
    real!(ftruncate64(descriptor, len) -> c_int)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fsync(descriptor: c_int) -> c_int {
    if !IS_SIMULATED.get() {
        return real!(fsync(descriptor) -> c_int);
    }
    let file = file_of(descriptor).map(|(file, _)| file);
    if file.is_none() && status_of(descriptor).st_mode & libc::S_IFMT != libc::S_IFDIR {
        return 0;
    }

    begin_operation();
    let Some((last, time)) = with_disk(|disk, _| (disk.last_change, disk.sync_time)) else {
        return 0;
    };
    let jitter = with_kernel(|kernel| kernel.rng.part_of(time / 2));
    block(None, time / 2 + jitter.unwrap_or_default());

    if with_disk(|disk, _| disk.fault) == Some(Some(DiskFault::Failing)) {
        return fail(libc::EIO);
    }
    with_disk(|disk, now| disk.sync(file, last, now));
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fdatasync(descriptor: c_int) -> c_int {
    fsync(descriptor)
}

/// Without this call and the next, `io::copy` falls back on `write`.
#[unsafe(no_mangle)]
extern "C" fn copy_file_range() -> isize {
    fail(libc::ENOSYS)
}

#[unsafe(no_mangle)]
extern "C" fn sendfile64() -> isize {
    fail(libc::ENOSYS)
}

/// Reports the virtual time at which a file was created.
#[unsafe(no_mangle)]
unsafe extern "C" fn statx(
    folder: c_int,
    path: *const c_char,
    flags: c_int,
    mask: c_uint,
    into: *mut libc::statx,
) -> c_int {
    let result = real!(statx(folder, path, flags, mask, into) -> c_int);
    if result == 0 {
        with_disk(|disk, _| {
            let status = &mut *into;
            let created = disk.file_with(status.stx_ino).map(|file| disk.created(file));
            status.stx_mask |= libc::STATX_BTIME;
            status.stx_btime.tv_sec = created.unwrap_or_default().as_secs() as i64;
            status.stx_btime.tv_nsec = created.unwrap_or_default().subsec_nanos();
        });
    }
    result
}
