//! How the peers are reached, as part of `/v1/status`, `/v1/nodes` and the picture.

use std::collections::BTreeMap;

use knhk_mesh::identity::NodeId;
use knhk_mesh::{Mesh, Stopped};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// How a peer is reached.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Path {
    /// `direct`, `relayed`, or `tcp` if UDP does not get through; null without a link.
    pub path: Option<String>,
    /// The name of the member that relays.
    pub relay: Option<String>,
}

impl Path {
    /// Describes the path to a person. Returns `None` without a link.
    #[must_use]
    pub fn in_words(&self) -> Option<String> {
        Some(match (self.path.as_deref()?, &self.relay) {
            (_, Some(relay)) => format!("relayed by {relay}"),
            ("tcp", None) => "over TCP".into(),
            (path, None) => path.into(),
        })
    }
}

/// Returns the path of each link of `node`.
pub(super) async fn of(node: &Mesh) -> Result<BTreeMap<NodeId, Path>, Stopped> {
    let paths = node.paths().await?;
    let is_relayed = paths.values().any(|path| path.relay().is_some());
    let names = if is_relayed { node.names().await? } else { BTreeMap::new() };
    let name_of = |id: NodeId| names.get(&id).cloned().unwrap_or_else(|| id.short());
    let describe = |path: knhk_mesh::Path| Path {
        path: Some(path.name().into()),
        relay: path.relay().map(name_of),
    };
    Ok(paths.into_iter().map(|(id, path)| (id, describe(path))).collect())
}
