//! Lets a machine that has left or was retired join again with the same data folder. The files of
//! its former node are kept in a folder inside that one.

use std::io;
use std::path::{Path, PathBuf};

use knhk_mesh::admission::Membership;
use knhk_mesh::clock::WallClock;
use knhk_mesh::identity::{MeshId, NodeId, Signer as _};
use knhk_mesh::key_file::{self, KEY_FILE};
use knhk_mesh::storage::text_file;

use crate::failure::{Failure, Local};
use crate::process::spawn_blocking;

/// Marker file: the node of this folder is no longer a member.
const LEFT_MARKER: &str = "left";
const LEFT_TEXT: &str = "This node has left its mesh, or was retired.\n";
/// File with the reason why an ephemeral node stopped without handing over its data.
const HANDOVER_FAILURE: &str = "not-handed-over";
const START_AGAIN: &str = "start it again within ten minutes, while another member is online";
const JOIN_AGAIN: &str = "its pass has expired, so `knhk-mesh join INVITATION` makes it a new \
                          member, without those records";
/// The file with the hashes of agent tokens.
pub(crate) const AGENT_TOKENS_FILE: &str = "agent-tokens";
/// Name prefixes of the files that belong to one node key.
pub(crate) const IDENTITY_FILES: [&str; 10] = [
    "state.",
    "initial-sync",
    "others.",
    "leaders",
    "region",
    "peers",
    "invitations",
    AGENT_TOKENS_FILE,
    "membership",
    KEY_FILE,
];

/// Writes or removes the marker that the node of `folder` has left its mesh.
///
/// Errors are ignored: without the marker, `join` says that it needs another folder.
pub(crate) async fn mark(folder: Option<&Path>, is_gone: bool) {
    let text = is_gone.then_some(LEFT_TEXT);
    write_or_remove(folder, LEFT_MARKER, text).await;
}

/// Records why an ephemeral node stopped without leaving. `None` clears the record.
///
/// Errors are ignored: the log has the same text.
pub(crate) async fn set_handover_failure(folder: Option<&Path>, why: Option<&str>) {
    write_or_remove(folder, HANDOVER_FAILURE, why).await;
}

/// Uses a blocking thread, so that a stalled disk holds up neither signals nor timeouts.
async fn write_or_remove(folder: Option<&Path>, name: &str, text: Option<&str>) {
    let Some(path) = folder.map(|folder| folder.join(name)) else { return };
    let text = text.map(str::to_owned);
    let _ = spawn_blocking(move || match text {
        Some(text) => std::fs::write(path, text),
        None => std::fs::remove_file(path),
    })
    .await;
}

/// Fails if the node that has just stopped in `folder` has data that no other member has.
pub(crate) fn check_handover(folder: &Path) -> Result<(), Failure> {
    match text_file::read(folder.join(HANDOVER_FAILURE)) {
        Ok(why) => Err(Failure::new(Local::NotHandedOver, &why, handover_remedy(Some(folder)))),
        Err(_) => Ok(()),
    }
}

/// What can be done for an ephemeral node that has stopped without handing over its data.
pub(crate) fn handover_remedy(folder: Option<&Path>) -> &'static str {
    let membership = folder.and_then(|folder| Membership::read(folder).ok().flatten());
    match membership {
        Some(kept) if kept.pass.terms().until <= WallClock::system().now() => JOIN_AGAIN,
        _ => START_AGAIN,
    }
}

/// Whether the node of `folder` is known to be gone from its mesh.
pub(crate) fn is_marked(folder: &Path) -> bool {
    folder.join(LEFT_MARKER).exists()
}

/// Where the data folder keeps the files of its former `node`.
pub(crate) fn archive_of(folder: &Path, node: NodeId) -> PathBuf {
    folder.join(format!("former-{}", node.short()))
}

/// Moves the files of a node that is gone out of the way, before the machine joins `mesh`. Returns
/// where they are, if there was one. The caller holds the lock of the folder.
pub(crate) fn archive_former_node(
    folder: Option<&Path>,
    mesh: MeshId,
) -> Result<Option<PathBuf>, Failure> {
    let Some(folder) = folder.filter(|folder| is_marked(folder)) else { return Ok(None) };
    // The key moves last, so a move that was interrupted goes on into the same folder.
    let moved = match key_file::load(&folder.join(KEY_FILE)) {
        Ok(key) => move_files(folder, &archive_of(folder, key.node_id()), mesh),
        Err(_) => Ok(None),
    };
    moved.and_then(|moved| std::fs::remove_file(folder.join(LEFT_MARKER)).map(|()| moved)).map_err(
        |why| {
            let message = format!("{}: the files of the former node stay: {why}", folder.display());
            Failure::new(Local::DataDir, &message, "join with another folder: --data-dir DIR")
                .caused_by(&why)
        },
    )
}

fn move_files(folder: &Path, to: &Path, mesh: MeshId) -> io::Result<Option<PathBuf>> {
    std::fs::create_dir_all(to)?;
    let names = std::fs::read_dir(folder)?.map(|entry| Ok(entry?.file_name()));
    let names = names.collect::<io::Result<Vec<_>>>()?;
    // An ephemeral node leaves at every stop, and the agents beside it keep running.
    let is_ephemeral = Membership::read(folder).is_ok_and(|kept| {
        kept.is_some_and(|kept| kept.pass.is_ephemeral() && kept.mesh_id() == mesh)
    });
    for start in IDENTITY_FILES.into_iter().filter(|it| !(is_ephemeral && *it == AGENT_TOKENS_FILE))
    {
        for name in names.iter().filter(|name| name.to_string_lossy().starts_with(start)) {
            std::fs::rename(folder.join(name), to.join(name))?;
        }
    }
    Ok(Some(to.into()))
}

/// Takes back [`archive_former_node`], unless the machine has become a member since. Otherwise `up`
/// would found a new mesh in the folder.
pub(crate) fn put_back(folder: &Path, archive: &Path) -> io::Result<()> {
    if folder.join("membership").exists() {
        return Ok(());
    }
    std::fs::write(folder.join(LEFT_MARKER), LEFT_TEXT)?;
    for entry in std::fs::read_dir(archive)? {
        let name = entry?.file_name();
        std::fs::rename(archive.join(&name), folder.join(name))?;
    }
    std::fs::remove_dir(archive)
}
