//! Finds the process of the coding client above an `mcp` or a hook, by which the two find each
//! other. Wrappers may stand in between, and the client may itself be a command of another client.

use std::os::unix::process::parent_id;

use crate::supervisor;
use crate::supervisor::tree::{Process, ancestors};

const MAX_ANCESTORS: usize = 8;
/// If no ancestor of a hook is known as a client, it may be behind a shell and a wrapper.
const MAX_GUESSES: usize = 3;

fn id(process: &Process) -> u32 {
    process.pid.as_raw_nonzero().get().unsigned_abs()
}

fn is_client(Process { name, .. }: &Process) -> bool {
    // The installer of Claude Code names the file after its version.
    let is_version = name.split('.').map(|part| part.parse::<u32>().is_ok()).eq([true; 3]);
    is_version
        || ["claude", "claude.exe", "codex"].contains(&name.as_str())
        || ["codex-x86_64", "codex-aarch64"].iter().any(|start| name.starts_with(start))
}

/// The client of this `mcp`, which has introduced itself as `name`.
pub(crate) fn of_server(name: &str) -> u32 {
    if !name.starts_with("claude-code") && !name.starts_with("codex") {
        return parent_id();
    }

    // If `claim` is a wrapper, its supervisor has left the session, but its command has not.
    let mut all = ancestors(MAX_ANCESTORS);
    all.retain(|process| process.name != supervisor::PROCESS_NAME);

    // A client runs its shell commands in sessions of their own, and its servers in its session.
    let mut near = all.iter().take_while(|process| process.session == all[0].session);
    near.find(|process| is_client(process)).map_or_else(parent_id, id)
}

/// The processes that may be the client of this hook, the parent first. None is above a client.
pub(crate) fn of_hook() -> Vec<u32> {
    let named: Option<u32> = std::env::var("CLAUDE_PID").ok().and_then(|pid| pid.parse().ok());
    let all = ancestors(MAX_ANCESTORS);
    let client = all.iter().position(|process| is_client(process) || Some(id(process)) == named);
    let above = all.iter().take(client.map_or(MAX_GUESSES, |at| at + 1)).skip(1).map(id);
    std::iter::once(parent_id()).chain(above).collect()
}
