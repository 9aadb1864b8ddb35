//! The promises of docs/UPGRADING.md, tested with what releases printed and stored. Each
//! release has a folder in tests/released, which never changes.

#[cfg(target_os = "linux")]
mod accidents;
mod additions;
#[cfg(target_os = "linux")]
mod alone;
mod default_nodes;
#[cfg(target_os = "linux")]
mod folders;
#[cfg(target_os = "linux")]
mod history;
mod interface;
#[cfg(target_os = "linux")]
mod jobs;
mod joining;
mod member;
#[cfg(target_os = "linux")]
mod parent_worker;
#[cfg(target_os = "linux")]
mod payloads;
#[cfg(target_os = "linux")]
mod repairs;
mod rolling_upgrade;
#[cfg(target_os = "linux")]
mod version_2;
#[cfg(target_os = "linux")]
mod voters;

use std::path::{Path, PathBuf};
use std::process::Command;

use knhk_mesh_testkit::{Run, isolated, json};

/// The releases whose interface and data are kept, the oldest first.
const RELEASES: [&str; 7] =
    ["dbad84a2", "a472501b", "2a32d8d6", "ee0a84f4", "bcd54e0e", "7597a79f", "1758f2cb"];

/// A file in the folder of a release.
fn released(release: &str, file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(release).join(file)
}

/// Returns the command that starts one binary.
type Binary = fn() -> Command;

/// The highest protocol version that `binary` reads.
fn protocol_of(binary: Binary) -> u64 {
    let version = binary().args(["-o", "json", "--version"]).succeed();
    json(version.as_bytes())["protocol"].as_u64().unwrap()
}

/// The binary of the last release, in the same environment as that of today.
fn last_release() -> Command {
    isolated(std::env::var_os("RELEASED_BIN").expect("`make compat` sets RELEASED_BIN"))
}
