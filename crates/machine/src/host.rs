//! Calls of the real operating system.
#![allow(unsafe_code, reason = "std has no semaphore and no affinity")]

use std::cell::UnsafeCell;
use std::fs;
use std::path::Path;

/// A POSIX semaphore. glibc waits for it without a function that the simulation replaces.
pub(crate) struct Semaphore(UnsafeCell<libc::sem_t>);

// SAFETY: a semaphore is made to be shared between threads.
unsafe impl Sync for Semaphore {}

impl Semaphore {
    /// It is never freed, because the threads of a killed process wait for ever.
    pub(crate) fn leaked() -> &'static Semaphore {
        // SAFETY: `sem_t` is plain bytes, and is initialised at its final address.
        unsafe {
            let semaphore = Box::leak(Box::new(Semaphore(std::mem::zeroed())));
            libc::sem_init(semaphore.0.get(), 0, 0);
            semaphore
        }
    }

    pub(crate) fn post(&self) {
        // SAFETY: it is initialised.
        unsafe { libc::sem_post(self.0.get()) };
    }

    pub(crate) fn wait(&self) {
        // SAFETY: it is initialised. Only a signal makes the call fail.
        while unsafe { libc::sem_wait(self.0.get()) } != 0 {}
    }
}

/// Keeps this thread, and those that it starts, on one of its cores. Only one of them runs at a
/// time, and waking a thread on another core is much slower. A failure costs only that speed.
pub fn pin_to_core(number: usize) {
    let size = size_of::<libc::cpu_set_t>();
    // SAFETY: the set is plain bytes of that size, and all indexes are within it.
    unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        libc::sched_getaffinity(0, size, &mut set);
        let cores = Vec::from_iter((0..8 * size).filter(|core| libc::CPU_ISSET(*core, &set)));
        if let Some(core) = cores.get(number % cores.len().max(1)) {
            libc::CPU_ZERO(&mut set);
            libc::CPU_SET(*core, &mut set);
            libc::sched_setaffinity(0, size, &set);
        }
        // A thread that is woken would otherwise preempt the one that is about to wait anyway.
        libc::sched_setscheduler(0, libc::SCHED_BATCH, &libc::sched_param { sched_priority: 0 });
    }
}

/// Closes the descriptors of all files below `folder`, which releases their locks.
///
/// # Safety
/// The threads that own them must never run again.
pub(crate) unsafe fn close_files_below(folder: &Path) {
    let folder = std::env::current_dir().unwrap_or_default().join(folder);
    for entry in fs::read_dir("/proc/self/fd").into_iter().flatten().flatten() {
        if fs::read_link(entry.path()).is_ok_and(|file| file.starts_with(&folder))
            && let Ok(descriptor) = entry.file_name().to_string_lossy().parse()
        {
            // SAFETY: see above.
            unsafe { libc::close(descriptor) };
        }
    }
}
