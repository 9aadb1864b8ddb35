//! Threads, futexes, clocks and randomness.

use std::ffi::{c_int, c_long, c_uint, c_void};
use std::ptr::null_mut;
use std::sync::LazyLock;
use std::time::Duration;

use libc::{clockid_t, pthread_attr_t, pthread_t, timespec};

use super::fail;
use crate::kernel::{IS_SIMULATED, Kernel, NEVER, Thread, with_kernel};

/// Time stands still while a thread runs, so one that reads it this often is in an endless loop.
const MAX_CLOCK_READS: u64 = 3_000_000;

type ThreadFunction = unsafe extern "C" fn(*mut c_void) -> *mut c_void;

/// Lets other threads run until `key` is woken or the time is over. Returns whether it was woken.
pub(super) fn block(key: Option<usize>, timeout: Duration) -> bool {
    let switch = with_kernel(|kernel| (kernel.suspend(key, timeout), kernel.schedule()));
    let Some((own, next)) = switch else { return false };
    if next.id != own.id {
        next.turn.post();
        await_turn(own);
    }
    with_kernel(|kernel| kernel.running.waits_for.is_none()) == Some(true)
}

fn await_turn(own: Thread) {
    own.turn.wait();
    with_kernel(|kernel| {
        if let Some(ended) = kernel.ended.take() {
            // SAFETY: no simulated thread is detached, and each is joined only here.
            unsafe { libc::pthread_join(ended, null_mut()) };
        }
    });
}

struct NewThread {
    thread: Thread,
    function: ThreadFunction,
    argument: *mut c_void,
}

/// glibc runs the destructor of a key after those of Rust's thread-local values, which may block.
static END_OF_THREAD: LazyLock<libc::pthread_key_t> = LazyLock::new(|| {
    let mut key = 0;
    // SAFETY: the pointer is valid.
    unsafe { libc::pthread_key_create(&mut key, Some(end_thread)) };
    key
});

unsafe extern "C" fn begin_thread(new: *mut c_void) -> *mut c_void {
    IS_SIMULATED.set(true);
    await_turn((*new.cast::<NewThread>()).thread);
    // Any value but null has its destructor called.
    libc::pthread_setspecific(*END_OF_THREAD, new);
    let NewThread { function, argument, .. } = *Box::from_raw(new.cast());
    function(argument)
}

unsafe extern "C" fn end_thread(_: *mut c_void) {
    let next = with_kernel(|kernel| {
        kernel.wake(kernel.running.id, usize::MAX);
        kernel.ended = Some(libc::pthread_self());
        kernel.schedule()
    });
    IS_SIMULATED.set(false);
    if let Some(next) = next {
        next.turn.post();
    }
}

/// The handle of a simulated thread is its id, because glibc reuses its own after the join.
#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_create(
    handle: *mut pthread_t,
    attributes: *const pthread_attr_t,
    function: ThreadFunction,
    argument: *mut c_void,
) -> c_int {
    let created = with_kernel(|kernel| {
        let thread = kernel.add_thread();
        let new = Box::into_raw(Box::new(NewThread { thread, function, argument }));
        let error = pthread_create(handle, attributes, begin_thread, new.cast());
        assert_eq!(error, 0, "the system starts no further thread");
        *handle = thread.id as pthread_t;
        0
    });
    created
        .unwrap_or_else(|| real!(pthread_create(handle, attributes, function, argument) -> c_int))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_join(handle: pthread_t, result: *mut *mut c_void) -> c_int {
    let id = handle as usize;
    let Some(runs) = with_kernel(|kernel| kernel.waiting.iter().any(|it| it.id == id)) else {
        return real!(pthread_join(handle, result) -> c_int);
    };
    if runs {
        block(Some(id), NEVER);
    }
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_detach(handle: pthread_t) -> c_int {
    if IS_SIMULATED.get() { 0 } else { real!(pthread_detach(handle) -> c_int) }
}

/// std and parking_lot reach futexes through this function, and getrandom 0.2 its system call.
#[unsafe(no_mangle)]
unsafe extern "C" fn syscall(
    number: c_long,
    a: usize,
    b: usize,
    c: usize,
    d: usize,
    e: usize,
    f: usize,
) -> c_long {
    match number {
        libc::SYS_futex if IS_SIMULATED.get() => futex(a, b as c_int, c as u32, d as _),
        libc::SYS_getrandom if IS_SIMULATED.get() => getrandom(a as _, b, 0) as c_long,
        _ => real!(syscall(number, a, b, c, d, e, f) -> c_long),
    }
}

unsafe fn futex(address: usize, operation: c_int, value: u32, time: *const timespec) -> c_long {
    let operation = operation & !libc::FUTEX_PRIVATE_FLAG;
    let timeout = match operation {
        libc::FUTEX_WAIT => duration(time),
        libc::FUTEX_WAIT_BITSET => time_until(time),
        libc::FUTEX_WAKE => {
            if with_kernel(|kernel| kernel.wake_at_once(address)) == Some(true) {
                block(None, Duration::ZERO);
                return 1;
            }
            return with_kernel(|kernel| kernel.wake(address, value as usize)).unwrap_or(0) as _;
        }
        _ => return fail(libc::ENOSYS),
    };
    if *(address as *const u32) != value {
        return fail(libc::EAGAIN);
    }

    // std waits with the other operation.
    with_kernel(|kernel| kernel.running.preempts_waker = operation == libc::FUTEX_WAIT);
    if block(Some(address), timeout) { 0 } else { fail(libc::ETIMEDOUT) }
}

unsafe fn duration(time: *const timespec) -> Duration {
    time.as_ref().map_or(NEVER, |time| Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
}

/// The time that is left until a `deadline` of the monotonic clock.
unsafe fn time_until(deadline: *const timespec) -> Duration {
    if deadline.is_null() {
        return NEVER;
    }
    duration(deadline).saturating_sub(with_kernel(Kernel::monotonic_clock).unwrap_or_default())
}

#[unsafe(no_mangle)]
unsafe extern "C" fn nanosleep(time: *const timespec, left: *mut timespec) -> c_int {
    match clock_nanosleep(libc::CLOCK_MONOTONIC, 0, time, left) {
        0 => 0,
        error => fail(error),
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_nanosleep(
    clock: clockid_t,
    flags: c_int,
    time: *const timespec,
    left: *mut timespec,
) -> c_int {
    if !IS_SIMULATED.get() {
        return real!(clock_nanosleep(clock, flags, time, left) -> c_int);
    }
    block(None, if flags == libc::TIMER_ABSTIME { time_until(time) } else { duration(time) });
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, into: *mut timespec) -> c_int {
    let read = with_kernel(|kernel| {
        kernel.clock_reads += 1;
        let is_wall = clock == libc::CLOCK_REALTIME;
        (if is_wall { kernel.wall_clock() } else { kernel.monotonic_clock() }, kernel.clock_reads)
    });
    let Some((time, reads)) = read else { return real!(clock_gettime(clock, into) -> c_int) };
    assert!(reads != MAX_CLOCK_READS, "a thread is in a busy loop");
    *into = timespec { tv_sec: time.as_secs() as _, tv_nsec: time.subsec_nanos().into() };
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(into: *mut u8, len: usize, flags: c_uint) -> isize {
    let filled = with_kernel(|kernel| {
        for index in 0..len {
            into.add(index).write(kernel.entropy.next_u64() as u8);
        }
        len as isize
    });
    filled.unwrap_or_else(|| real!(getrandom(into, len, flags) -> isize))
}
