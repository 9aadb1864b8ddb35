//! The promises of docs/UPGRADING.md, tested with what releases printed and stored. Each
//! release has a folder in tests/released, which never changes.

#[cfg(target_os = "linux")]
mod accidents;
mod additions;
#[cfg(target_os = "linux")]
mod folders;
mod interface;
mod joining;
mod older;
mod rolling_upgrade;

use std::path::{Path, PathBuf};
use std::process::Command;

use knhk_mesh_testkit::isolated;

/// The releases whose interface and data are kept, the oldest first.
const RELEASES: [&str; 3] = ["dbad84a2", "a472501b", "2a32d8d6"];

/// A file in the folder of a release.
fn released(release: &str, file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(release).join(file)
}

/// Returns the command that starts one binary.
type Binary = fn() -> Command;

/// The binary of the last release, in the same environment as that of today.
fn last_release() -> Command {
    isolated(std::env::var_os("RELEASED_BIN").expect("`make compat` sets RELEASED_BIN"))
}
