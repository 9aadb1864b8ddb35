//! The properties that the fuzz targets check, as plain functions, so that they can be tested
//! without the fuzzing engine.

pub use knhk_mesh::transport::batch as batch_format;

pub mod decoders;
pub mod forge;
pub mod git_task;
pub mod host;
pub mod node;
pub mod ranges;

/// The name of a target, and its function, which returns whether the input was valid.
pub type Target = (&'static str, fn(&[u8]) -> bool);

/// Every target.
pub const TARGETS: [Target; 15] = [
    ("codec_reader", decoders::codec_reader),
    ("signed", decoders::signed),
    ("message", decoders::message),
    ("record", decoders::record),
    ("value", decoders::value),
    ("member", decoders::member),
    ("admission", decoders::admission),
    ("batch", decoders::batch),
    ("postcard", decoders::postcard),
    ("relay", decoders::relay),
    ("hosts", decoders::hosts),
    ("git_task", git_task::run),
    ("wal", decoders::wal),
    ("node", node::run),
    ("ranges", ranges::run),
];
