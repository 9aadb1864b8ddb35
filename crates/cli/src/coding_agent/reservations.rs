//! Finds out whether other agents have reserved the files that an agent is about to change.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use knhk_mesh::Mesh;
use knhk_mesh_gateway::claims::Claim;
use knhk_mesh_gateway::operations::{GetStatus, ListClaims};

use super::sessions;
use crate::control::link::Link;
use crate::failure::Failure;
use crate::output::terminal::escaped;

/// The command of `knhk-mesh reserve` gets the names of its claims in this variable, one a line.
/// `KNHK_FENCE` identifies only one of them, because each path has a fence of its own.
pub(crate) const RESERVED_VARIABLE: &str = "KNHK_RESERVED";

/// For each project, the names of the claims that would reserve the edited files, and these files.
pub(crate) type Wanted = BTreeMap<String, BTreeMap<String, String>>;

/// Adds the claims of the file that has `path` within `project`.
pub(crate) fn add_claims(wanted: &mut Wanted, project: &str, path: &str) {
    for name in Mesh::claims_of_paths(project, &[path]).unwrap_or_default() {
        let root = name.split('/').next().unwrap_or_default().to_owned();
        wanted.entry(root).or_default().insert(name, path.to_owned());
    }
}

/// Describes each wanted file that somebody other than `agent` or its editing `subagent` has
/// reserved. A subagent may edit the paths of its parent, which reserves them and then delegates.
pub(crate) async fn conflicts(
    link: &Link,
    agent: Option<&str>,
    subagent: Option<&String>,
    wanted: &Wanted,
) -> Result<BTreeSet<String>, Failure> {
    let node = link.call(GetStatus::new()).await?.node;
    // The client, or the `work` that runs it, may be the command of `knhk-mesh reserve`.
    let reserved = std::env::var(RESERVED_VARIABLE).unwrap_or_default();
    let registry = sessions::folder(link);
    let subagents = agent.map(|it| sessions::subagent_paths(&registry, it)).unwrap_or_default();
    let other_holder = |claim: &Claim| {
        let holder = escaped(&claim.holder);
        let is_agent = claim.holder.split_once('@').is_some_and(|(name, _)| Some(name) == agent);
        let is_of_command = reserved.lines().any(|name| name == claim.name);
        if claim.node != node || !(is_agent || is_of_command) {
            return Some(holder);
        }
        subagents.get(&claim.name).filter(|owner| is_agent && Some(*owner) != subagent)?;
        Some(match subagent {
            Some(_) => format!("another subagent of {holder}"),
            None => "a subagent of yours (the tool `release` frees its path)".into(),
        })
    };

    let mut conflicts = BTreeSet::new();
    for scope in [link.clone(), link.in_region()] {
        for (root, files) in wanted {
            let claims = scope.call(ListClaims::new().prefix(root.clone())).await?;
            for claim in claims.iter().filter(|claim| claim.state == "held") {
                let Some(holder) = other_holder(claim) else { continue };
                // The reserved path was chosen by another member, and is not shown to the model.
                for (name, file) in files {
                    if Path::new(name).starts_with(&claim.name) {
                        conflicts.insert(format!("{file} is reserved by {holder}"));
                    }
                }
            }
        }

        // Voters of the region that do not answer must not hide a conflict in the mesh.
        if !conflicts.is_empty() {
            break;
        }
    }
    Ok(conflicts)
}
