//! Advice for a file in a data folder that is damaged or was written by a newer release. The
//! library's errors, the start of a node and `doctor` share these texts.

use std::path::Path;

/// The remedy for a file of a newer release.
pub const FOR_NEWER: &str =
    "start the node with that release or a later one; the file was not changed";

/// What is wrong with a file of a newer release.
pub fn newer(path: &Path, found: u64, known: u64) -> String {
    format!(
        "{} was written by a newer release of knhk-mesh (it has the format {found}, and this \
         release reads up to {known})",
        path.display()
    )
}

/// The remedy for the damaged file at `path`, which depends on its name.
pub fn for_damage(path: &Path) -> String {
    let recover = |what: &str, scope| {
        format!(
            "move {what} away and start the node again. If most voters are other nodes, they send \
             the claims again within a minute. If not, claims stay stopped until you run \
             `knhk-mesh leaders recover --yes{scope}`. If no other member has a copy, that forgets \
             which tasks are done, so that they can run again, unless you first put a copy of the \
             file in its place"
        )
    };
    let recover_log = |name, scope| {
        format!(
            "it holds the latest claims and tasks of {name}.redb. If this folder is a copy, copy \
             both files again while the node is stopped. Otherwise {}",
            recover(&format!("{name}.redb"), scope)
        )
    };
    let recover_tasks = |name, scope| {
        format!(
            "it holds the tasks of {name}.redb. If this folder is a copy, copy both files again \
             while the node is stopped. Otherwise {}",
            recover(&format!("{name}.redb"), scope)
        )
    };
    match path.file_name().and_then(|name| name.to_str()).unwrap_or_default() {
        "leaders.redb" => recover("it", ""),
        "leaders-region.redb" => recover("it", " --scope region"),
        "leaders.wal" => recover_log("leaders", ""),
        "leaders-region.wal" => recover_log("leaders-region", " --scope region"),
        "leaders.tasks" => recover_tasks("leaders", ""),
        "leaders-region.tasks" => recover_tasks("leaders-region", " --scope region"),
        "state.wal" => "it holds the latest writes of the node. If this folder is a copy, copy \
            state.redb and state.wal again while the node is stopped. Otherwise move state.redb \
            away, which lacks only those writes, and run `knhk-mesh restore FILE` with it: the \
            node then gets its newest records from its peers. If it has no peers, add `--newest`"
            .into(),
        "membership" => "put a copy of it back. Or move it away, and run `knhk-mesh up` if the \
            folder has the file operator.key, and otherwise `knhk-mesh join` with a new invitation"
            .into(),
        "invitations" => "move it away and start the node again. The invitations that this node \
            made then admit nobody, so make new ones. Do not put a copy back: used ones would \
            admit again"
            .into(),
        "restored" => "restore the backup again, in an empty folder. Or move it away: the claims \
            of the backup are then lost, and fences can repeat"
            .into(),
        "operator.key" => "put a copy of it back. Or move it away: the node then runs without it, \
            and cannot remove nodes, make inviters or recover the voters"
            .into(),
        "node.key" => "put a copy of it back. Without one this node is lost: move its whole data \
            folder away, and join again with an invitation"
            .into(),
        _ => "move it away and start with the same key file: the node then gets its records back \
            from its peers before it writes. If it has no peers, restore a backup before that \
            start, with `knhk-mesh restore FILE --newest`, or else begin again in a new data folder"
            .into(),
    }
}
