//! See `git_task::run`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    knhk_mesh_fuzz::git_task::run(input);
});
