//! The options of `up` and `join`, kept in the data folder, so that `up` alone starts the same node
//! again: with its name, and at the port where the other members look for it.
//!
//! The file is a configuration file, which flags override as usual. People may edit it, and an edit
//! looks like damage. So a file that fails its check is used with a warning, unless one bit differs
//! or its end is missing: without `bind`, for example, the node would listen on all interfaces.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use knhk_mesh::config_file::{NodeConfig, Origin};
use knhk_mesh::data_folder::Finding;
use knhk_mesh::storage::text_file::{self, Condition};
use serde_json::Value as Json;

use crate::exit;
use crate::failure::Failure;

const FILE: &str = "node.yaml";

/// The file in `folder`, if there is one.
pub(crate) fn find(folder: &Path) -> Option<PathBuf> {
    Some(folder.join(FILE)).filter(|file| file.exists())
}

/// What to do about a file that was changed.
pub(crate) const IF_CHANGED: &str = "if you did not edit it, it is damaged: correct it, or give \
    --name, --bind and --region to `knhk-mesh up` again";

const IF_DAMAGED: &str = "move it away, and give --name, --bind and --region to `knhk-mesh up` as \
    at the first start. If you made this change yourself, remove the lines that begin with #";

/// Checks `file`, and returns a warning if it was changed since the node wrote it.
///
/// # Errors
/// It is damaged, or a newer release wrote it.
pub(crate) fn check(file: &Path) -> Result<Option<String>, Failure> {
    // Loading the file reports why it cannot be read.
    let Ok(bytes) = std::fs::read(file) else { return Ok(None) };
    let name = file.display();
    let (message, help) = match text_file::condition(&bytes) {
        Condition::Intact => return Ok(None),
        Condition::Newer(found) => {
            let newer = Finding::newer(file, found.into(), text_file::FORMAT.into());
            (newer.problem, newer.advice)
        }
        Condition::Cut => (format!("{name} is damaged: its end is missing"), IF_DAMAGED.into()),
        Condition::Flipped => (format!("{name} is damaged: one bit differs"), IF_DAMAGED.into()),
        _ => return Ok(Some(format!("{name} was changed since the node wrote it"))),
    };
    Err(Failure::new("bad_configuration", &message, &help).ending_with(exit::BAD_CONFIGURATION))
}

/// Writes the options in `config` and the port on which the node listens.
pub(super) fn write(folder: &Path, config: &NodeConfig, port: u16) -> io::Result<()> {
    let mut text = "# The options of `knhk-mesh up` or `join`. New ones replace them.\n".to_owned();
    let node = &config.node;
    let bind = node.bind.filter(|bind| !bind.ip().is_unspecified());
    if bind.is_none() {
        text.push_str(&format!("network:\n  port: {port}\n"));
    }
    let region = node.region.clone();
    let region = region.filter(|_| config.origin("node.region") != Origin::Default);
    let options = [
        ("name", node.name.as_ref().map(|name| name.0.clone())),
        ("region", region),
        ("bind", bind.map(|bind| SocketAddr::new(bind.ip(), port).to_string())),
    ];
    text.push_str("node:\n");
    for (key, value) in options {
        // JSON quotes a text as YAML does.
        let value = value.map(Json::from);
        text.extend(value.map(|value| format!("  {key}: {value}\n")));
    }
    text_file::write(&folder.join(FILE), &text)
}
