//! Refuses an edit of a path that another agent has reserved. If the reservations cannot be read,
//! the edit goes through with a notice, because a node that is down must not stop all work.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value as Json, json};
use tokio::time::timeout;

use super::hook::Input;
use super::patch;
use crate::coding_agent::project::{self, Project};
use crate::coding_agent::reservations::{Wanted, add_claims, conflicts};
use crate::coding_agent::sessions;
use crate::control::link::Link;
use crate::failure::{Failure, Local};
use crate::flags::ConnectionFlags;
use crate::output::stdout;
use crate::output::terminal::escaped;
use crate::process::block_on_current_thread;

/// How long an edit waits for the node. The clients give the hook longer.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(4);
const UNCHECKED: &str = "knhk-mesh could not check whether another agent has reserved this file";

/// Prints the decision about the tool call in `input`, unless there is nothing to say. `agent`
/// finds the editing agent in a folder of sessions.
pub(super) fn check(
    input: &Input,
    connection: &ConnectionFlags,
    agent: impl Fn(&Path) -> Option<String>,
) -> Result<(), Failure> {
    let files = edited_files(&input.tool_input);
    let (wanted, has_unknown) = (claims_of(input, &files), files.contains(&None));
    if wanted.is_empty() && !has_unknown {
        return Ok(());
    }
    let conflicts = block_on_current_thread(async {
        let link = Link::to(connection)?;
        let agent = agent(&sessions::folder(&link));
        let reading = conflicts(&link, agent.as_deref(), input.agent_id.as_ref(), &wanted);
        let limit = connection.timeout.unwrap_or(DEFAULT_TIMEOUT);
        timeout(limit, reading).await.map_err(|_| {
            let message = format!("no answer within {} s", limit.as_secs_f32());
            Failure::new(Local::Timeout, &message, "")
        })?
    });
    let mut output = json!({ "hookSpecificOutput": { "hookEventName": "PreToolUse" } });
    match conflicts {
        Ok(conflicts) if conflicts.is_empty() && has_unknown => {
            let notice = format!("{UNCHECKED}, because the command computes its folder");
            output["hookSpecificOutput"]["additionalContext"] =
                format!("{notice}. Use the tool apply_patch.").into();
            output["systemMessage"] = notice.into();
        }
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
            output["hookSpecificOutput"]["additionalContext"] =
                format!("{UNCHECKED}, because the mesh does not answer.").into();
            let cause = escaped(&why.message);
            output["systemMessage"] =
                format!("{UNCHECKED}: {cause}; see `knhk-mesh status`").into();
        }
    }
    stdout::print_line(&output)
}

/// The files that a tool with these arguments changes; `None` for one in an unknown folder.
fn edited_files(arguments: &Json) -> Vec<Option<PathBuf>> {
    let named = ["file_path", "notebook_path"].into_iter().filter_map(|it| arguments[it].as_str());
    let patched = patch::files(arguments["command"].as_str().unwrap_or_default());
    named.map(|file| Some(PathBuf::from(file))).chain(patched).collect()
}

/// A file counts in the project of the session, and in each repository around it. These differ
/// in a submodule, and after the agent has changed its folder.
fn claims_of(input: &Input, files: &[Option<PathBuf>]) -> Wanted {
    let (mut wanted, mut projects) = (Wanted::new(), BTreeMap::new());
    let variable = |name: &str| std::env::var_os(name).map(PathBuf::from);
    let started_in = input.workspace_cwd.clone().or_else(|| variable("CLAUDE_PROJECT_DIR"));
    let (cwd, worktree) = (input.cwd.as_path(), variable("KNHK_WORKTREE"));
    for file in files.iter().flatten() {
        let file = project::resolve(cwd, file);
        // What a git task changes there becomes a branch, and a refusal would cost it an attempt.
        if worktree.as_ref().is_some_and(|own| own.is_absolute() && file.starts_with(own)) {
            continue;
        }
        let repositories = file.ancestors().filter(|folder| folder.join(".git").exists());
        for folder in started_in.as_deref().into_iter().chain([cwd]).chain(repositories) {
            let project = projects.entry(folder.to_owned());
            let Ok(project) = project.or_insert_with(|| Project::at(folder, None)) else {
                continue;
            };
            for path in project.inside(&[&file]).unwrap_or_default() {
                add_claims(&mut wanted, &project.name, &path);
            }
        }
    }
    wanted
}
