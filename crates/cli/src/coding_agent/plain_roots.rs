//! The folders without git in which paths have been reserved at a node. Nothing else marks the root
//! of such a project, so this is how one learns of another that lies around or inside it.

use std::ffi::OsString;
use std::fs::{self, DirBuilder};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use knhk_mesh::storage::new_file;

/// A root is forgotten so long after its last reservation.
const MAX_AGE: Duration = Duration::from_secs(30 * 86_400);

/// Records `root` in the folder of the sessions, and returns all other roots. It writes before it
/// reads, so of two processes that begin at once, at least one finds the other.
pub(super) fn add_and_list_others(registry: &Path, root: &Path) -> Vec<PathBuf> {
    let folder = registry.join(".roots");
    let bytes = root.as_os_str().as_bytes();
    let own = folder.join(blake3::hash(bytes).to_string());
    // A container may have only the socket, or a read-only folder. Others then miss this root.
    let _ = DirBuilder::new().recursive(true).mode(0o700).create(&folder);
    let _ = new_file::replace(&own, bytes);

    let mut others = Vec::new();
    for entry in fs::read_dir(&folder).into_iter().flatten().flatten() {
        let file = entry.path();
        // A file with an extension is still being written.
        if file == own || file.extension().is_some() {
            continue;
        }

        let modified = file.metadata().and_then(|about| about.modified());
        if modified.is_ok_and(|at| at.elapsed().is_ok_and(|age| age > MAX_AGE)) {
            // Another process may have removed it.
            let _ = fs::remove_file(&file);
        } else if let Ok(other) = fs::read(&file) {
            others.push(PathBuf::from(OsString::from_vec(other)));
        }
    }
    others
}
