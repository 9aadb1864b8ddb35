//! Refuses an edit of a path that another agent has reserved. If the reservations cannot be read,
//! the edit goes through with a notice, because a node that is down must not stop all work.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use knhk_mesh::Mesh;
use knhk_mesh_gateway::claims::Claim;
use knhk_mesh_gateway::operations::{GetStatus, ListClaims};
use serde_json::{Value as Json, json};
use tokio::time::timeout;

use super::hook::Input;
use crate::control::link::Link;
use crate::control::project::{self, Project};
use crate::control::sessions;
use crate::failure::{Failure, Local};
use crate::flags::ConnectionFlags;
use crate::output::stdout;
use crate::output::terminal::escaped;
use crate::process::block_on_current_thread;

/// How long an edit waits for the node. The clients give the hook longer.
const TIMEOUT: Duration = Duration::from_secs(4);
/// The lines of a patch of Codex that name a file.
const PATCH_HEADERS: [&str; 4] =
    ["*** Add File: ", "*** Update File: ", "*** Delete File: ", "*** Move to: "];

/// For each project, the names of the claims that would reserve the edited files, and these files.
type Wanted = BTreeMap<String, BTreeMap<String, String>>;

/// Prints the decision about the tool call in `input`, unless there is nothing to say. `agent`
/// finds the editing agent in a folder of sessions.
pub(super) fn check(
    input: &Input,
    connection: &ConnectionFlags,
    agent: impl Fn(&Path) -> Option<String>,
) -> Result<(), Failure> {
    // What a task changes becomes its result, and nobody could answer its refusal.
    if std::env::var_os("KNHK_TASK").is_some() {
        return Ok(());
    }
    let wanted = claims_of(&input.cwd, &edited_files(&input.tool_input));
    if wanted.is_empty() {
        return Ok(());
    }
    let conflicts = block_on_current_thread(async {
        let link = Link::to(connection)?;
        let agent = agent(&sessions::folder(&link.socket, connection.number));
        timeout(TIMEOUT, conflicts(&link, agent.as_deref(), &wanted)).await.map_err(|_| {
            let message = format!("no answer within {} s", TIMEOUT.as_secs());
            Failure::new(Local::Timeout, &message, "")
        })?
    });
    let mut output = json!({ "hookSpecificOutput": { "hookEventName": "PreToolUse" } });
    match conflicts {
        Ok(conflicts) if conflicts.is_empty() => return Ok(()),
        Ok(conflicts) => {
            let reason = format!(
                "{}, so nothing was changed. Work on other files, or ask the holder with the tool \
                 `send` of the server mesh. Do not change it in another way.",
                Vec::from_iter(conflicts).join(", and ")
            );
            output["hookSpecificOutput"]["permissionDecision"] = "deny".into();
            output["hookSpecificOutput"]["permissionDecisionReason"] = reason.into();
        }
        Err(why) => {
            // The cause may quote other members, so only the user sees it.
            let notice = "knhk-mesh could not check whether another agent has reserved this file";
            output["hookSpecificOutput"]["additionalContext"] =
                format!("{notice}, because the mesh does not answer.").into();
            let cause = escaped(&why.message);
            output["systemMessage"] = format!("{notice}: {cause}; see `knhk-mesh status`").into();
        }
    }
    stdout::print_line(&output)
}

/// The files that a tool with these arguments changes.
fn edited_files(arguments: &Json) -> Vec<&str> {
    let named = ["file_path", "notebook_path"].into_iter().filter_map(|it| arguments[it].as_str());
    let patch = arguments["command"].as_str().filter(|text| text.contains("*** Begin Patch"));
    let patched = patch.unwrap_or_default().lines().filter_map(|line| {
        PATCH_HEADERS.iter().find_map(|header| line.trim().strip_prefix(header))
    });
    named.chain(patched).collect()
}

/// A file counts in the project of the session, and in the repository that holds it. These differ
/// in a submodule, and after the agent has changed its folder.
fn claims_of(cwd: &Path, files: &[&str]) -> Wanted {
    let (mut wanted, mut projects) = (Wanted::new(), BTreeMap::new());
    let started_in = std::env::var_os("CLAUDE_PROJECT_DIR").map(PathBuf::from);
    for file in files {
        let file = project::resolve(cwd, file.as_ref());
        let repository = file.ancestors().find(|folder| folder.join(".git").exists());
        for folder in [started_in.as_deref(), Some(cwd), repository].into_iter().flatten() {
            let project = projects.entry(folder.to_owned());
            let Ok(project) = project.or_insert_with(|| Project::at(folder, None)) else {
                continue;
            };
            for path in project.inside(&[&file]).unwrap_or_default() {
                for name in Mesh::claims_of_paths(&project.name, &[&path]).unwrap_or_default() {
                    let root = name.split('/').next().unwrap_or_default().to_owned();
                    wanted.entry(root).or_default().insert(name, path.clone());
                }
            }
        }
    }
    wanted
}

/// Describes each wanted file that somebody other than `agent` has reserved.
async fn conflicts(
    link: &Link,
    agent: Option<&str>,
    wanted: &Wanted,
) -> Result<BTreeSet<String>, Failure> {
    let node = link.call(GetStatus::new()).await?.status.node;
    // The client may be the command of `knhk-mesh reserve`.
    let fence = std::env::var("KNHK_FENCE").ok().and_then(|fence| fence.parse().ok());
    let is_own = |claim: &Claim| {
        let holder = claim.holder.split_once('@').map(|(agent, _)| agent);
        claim.node == node && (Some(claim.fence) == fence || (agent.is_some() && holder == agent))
    };
    let mut conflicts = BTreeSet::new();
    for (root, files) in wanted {
        let claims = link.call(ListClaims::new().prefix(root.clone())).await?;
        for claim in claims.iter().filter(|claim| claim.state == "held" && !is_own(claim)) {
            // The reserved path was chosen by another member, and is not shown to the model.
            let covered = files.iter().filter(|(name, _)| Path::new(name).starts_with(&claim.name));
            let holder = escaped(&claim.holder);
            conflicts.extend(covered.map(|(_, file)| format!("{file} is reserved by {holder}")));
        }
    }
    Ok(conflicts)
}
