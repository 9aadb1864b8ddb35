//! The functions of the C library that are replaced. The linker prefers these to glibc's.
//!
//! Each has the contract of the function that it replaces, which is what makes its use of the
//! caller's pointers sound. Variadic ones are declared with all their arguments, which the 64-bit
//! ABIs of Linux pass in the same registers.
#![allow(unsafe_code, unsafe_op_in_unsafe_fn, reason = "these are C functions")]

use std::ffi::c_int;

/// Calls glibc's function `$name`. The arguments must have exactly its types.
macro_rules! real {
    ($name:ident($($argument:ident),*) -> $result:ty) => {{
        use std::sync::atomic::{AtomicPtr, Ordering::Relaxed};
        // A `OnceLock` could wait for a futex, and so call a replaced function.
        static ADDRESS: AtomicPtr<libc::c_void> = AtomicPtr::new(std::ptr::null_mut());
        if ADDRESS.load(Relaxed).is_null() {
            let name = concat!(stringify!($name), "\0");
            ADDRESS.store(libc::dlsym(libc::RTLD_NEXT, name.as_ptr().cast()), Relaxed);
        }
        let function: unsafe extern "C" fn($($argument: _),*) -> $result =
            std::mem::transmute(ADDRESS.load(Relaxed));
        function($($argument),*)
    }};
}

mod files;
mod folders;
mod threads;

/// Sets `errno`, and returns -1.
fn fail<T: From<i8>>(error: c_int) -> T {
    // SAFETY: each thread has its own `errno`.
    unsafe { *libc::__errno_location() = error };
    T::from(-1)
}
