//! See `decoders::wal`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    knhk_mesh_fuzz::decoders::wal(input);
});
