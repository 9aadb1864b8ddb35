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

/// The file that is in a data folder while a restore is incomplete.
pub const RESTORING: &str = "restoring";

/// How claims and tasks go on at a node that has lost its log. `stem` is the name of its files.
pub fn for_lost_log(stem: &str) -> String {
    let scope = if stem == "leaders" { "" } else { " --scope region" };
    format!(
        "If most voters are other nodes, they send the claims and tasks again within a minute. If \
         not, those stay stopped until you run `knhk-mesh leaders recover --yes{scope}`. If no \
         other member has a copy, that begins without any, and finished work can run again. To \
         avoid that, first stop the node and run `knhk-mesh restore BACKUP --queues`"
    )
}

/// The same if its tasks or its write-ahead log are damaged, so that the rest can be read.
pub fn for_damaged_log(stem: &str) -> String {
    let scope = if stem == "leaders" { "" } else { " --scope region" };
    format!(
        "The node takes an intact copy by itself, from most voters or from a learner. If tasks \
         stay stopped although all members run, run `knhk-mesh leaders recover --yes{scope}`, \
         which keeps all that is readable"
    )
}

/// The remedy for the damaged file at `path`, which depends on its name.
pub fn for_damage(path: &Path) -> String {
    let stem = path.file_stem().and_then(|stem| stem.to_str()).unwrap_or_default();
    match path.file_name().and_then(|name| name.to_str()).unwrap_or_default() {
        "leaders.redb" | "leaders-region.redb" => format!(
            "move it away and start the node again, which sets {stem}.wal and {stem}.tasks \
             aside. {}",
            for_lost_log(stem)
        ),
        "leaders.wal" | "leaders-region.wal" | "leaders.tasks" | "leaders-region.tasks" => format!(
            "if this folder is a copy, copy {stem}.redb, {stem}.wal and {stem}.tasks again while \
             the node is stopped. Otherwise start the node, which sets these files aside. {}",
            for_damaged_log(stem)
        ),
        RESTORING => "run the same `knhk-mesh restore` again".into(),
        "state.wal" => "it holds the latest writes of the node. If this folder is a copy, copy \
            state.redb and state.wal again while the node is stopped. Otherwise move state.redb \
            away to some FILE, and run `knhk-mesh restore FILE`, which also takes all that is \
            readable of state.wal. The node then gets the rest from its peers. If it has no \
            peers, add `--newest`; the damaged writes are then lost"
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
        "restored.contents" => {
            "restore the backup again, in an empty folder. Or move it away: the \
            payloads of up to 32 KiB that only the backup has are then lost"
                .into()
        }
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
