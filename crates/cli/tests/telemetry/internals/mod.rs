//! Tests of private modules of knhk-mesh-telemetry. Their source is included here, which costs less
//! than compiling that library again for unit tests.
#![allow(dead_code, unreachable_pub, reason = "the tests use only a part of each module")]

#[path = "../../../../telemetry/src/export/failure.rs"]
mod failure;
#[path = "../../../../telemetry/src/recorder/names.rs"]
mod names;
#[path = "../../../../telemetry/src/settings/mod.rs"]
mod settings;

mod label_names;
mod retries;
mod variables;
