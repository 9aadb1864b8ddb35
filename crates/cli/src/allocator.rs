//! The memory allocator of the command (ADR 0112).

use mimalloc::sys::{
    mi_option_allow_thp, mi_option_arena_purge_immediate_size, mi_option_arena_reserve,
    mi_option_disallow_arena_alloc,
};
use mimalloc::{MiMalloc, option_get, option_set};

#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

const FIRST_ARENA_KIB: std::ffi::c_long = 64 << 10;
/// Larger blocks return to the system as soon as they are freed, which lowers the peak memory.
const PURGE_ABOVE_KIB: std::ffi::c_long = 512;

pub(crate) fn configure() {
    option_set(mi_option_arena_purge_immediate_size, PURGE_ABOVE_KIB);
    reserve_first_arena();
}

/// Asks for no transparent huge pages in the first 64 MiB of the heap, because they would double
/// the heap of a small process. `.cargo/config.toml` keeps mimalloc from reserving an arena before.
///
/// The crate's feature `no_thp` would also turn huge pages off for all child processes.
fn reserve_first_arena() {
    let first = [(mi_option_allow_thp, 0), (mi_option_arena_reserve, FIRST_ARENA_KIB)];
    let usual = first.map(|(option, _)| (option, option_get(option)));
    first.into_iter().for_each(|(option, value)| option_set(option, value));
    option_set(mi_option_disallow_arena_alloc, 0);
    // No page has blocks of this size yet, so this needs an arena.
    drop(std::hint::black_box(Vec::<u8>::with_capacity(32 << 10)));
    usual.into_iter().for_each(|(option, value)| option_set(option, value));
}
