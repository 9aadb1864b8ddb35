//! Whether a coding agent can be woken. The hook that waits for its mail holds a shared lock on a
//! file beside that of the session, and `mcp` reports an agent without such a waiter (ADR 0104).

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use knhk_mesh::storage::text_file;

use super::client_process;
use super::sessions::{is_locked, state_file};
use crate::control::claimant::random_nonce;
use crate::control::link::Link;

/// The start of the note of an agent without a waiter. Nodes of all releases pass only the note
/// on, and their commands and web pages look for these words, so they must not change.
pub(crate) const CANNOT_BE_WOKEN: &str = "cannot be woken";
/// The shortest time between two wake-ups of an agent, each of which costs a turn of its model.
pub(crate) const MIN_WAKE_INTERVAL: Duration = Duration::from_secs(10);
/// How the MCP clients that wait at a prompt begin their names. Others are programs, which decide
/// themselves when to read their inbox.
const CODING_CLIENTS: [&str; 6] =
    ["claude-code", "codex", "cursor", "gemini-cli", "opencode", "visual studio code"];

/// The registration of a process that waits for the mail of an agent.
pub(crate) struct Waiter {
    path: PathBuf,
    nonce: String,
    _lock: File,
}

impl Waiter {
    /// Registers this process, in place of an earlier waiter.
    pub(crate) fn register(sessions: &Path, agent: &str) -> Option<Waiter> {
        let path = state_file(sessions, agent, "waiter");
        let file = File::options().write(true).create(true).truncate(false).open(&path).ok()?;
        file.lock_shared().ok()?;
        // With one write of a fixed length, exactly one of two simultaneous hooks remains.
        let nonce = format!("{:020}", random_nonce());
        file.write_all_at(nonce.as_bytes(), 0).ok()?;
        Some(Waiter { path, nonce, _lock: file })
    }

    /// Whether it has been neither replaced nor dismissed.
    pub(crate) fn is_current(&self) -> bool {
        text_file::read(&self.path).is_ok_and(|nonce| nonce == self.nonce)
    }
}

/// Makes the waiter of `agent` end.
pub(crate) fn dismiss(sessions: &Path, agent: &str) {
    // If the file cannot be written, no waiter has registered in it.
    let _ = fs::write(state_file(sessions, agent, "waiter"), "");
}

pub(crate) fn has_waiter(sessions: &Path, agent: &str) -> bool {
    is_locked(&state_file(sessions, agent, "waiter"))
}

/// How long ago `agent` was last told of mail.
pub(crate) fn since_woken(sessions: &Path, agent: &str) -> Option<Duration> {
    fs::metadata(state_file(sessions, agent, "told")).ok()?.modified().ok()?.elapsed().ok()
}

/// The note of `agent`, which has the MCP client `client` and holds what `held` lists.
pub(crate) fn note(sessions: &Path, agent: &str, client: &str, held: String) -> String {
    let client = client.to_lowercase();
    // A hook of Claude Code ends to wake its agent, and the turn then starts the next one.
    let is_waking = || since_woken(sessions, agent).is_some_and(|ago| ago < MIN_WAKE_INTERVAL);
    let has_prompt = CODING_CLIENTS.iter().any(|name| client.starts_with(name));
    if !has_prompt || has_waiter(sessions, agent) || is_waking() {
        held
    } else if held.is_empty() {
        CANNOT_BE_WOKEN.into()
    } else {
        // A note has at most 256 bytes.
        format!("{CANNOT_BE_WOKEN}; {held:.59}")
    }
}

/// Starts `hook codex` with these arguments in the background.
pub(crate) fn start_codex_hook(link: &Link, arguments: &[&str]) -> Option<Child> {
    let mut hook = Command::new(std::env::current_exe().ok()?);
    hook.args(["hook", "codex"]).args(arguments).arg("--control-socket").arg(&link.socket);
    hook.args(["--node", &link.connection.number.to_string()]).process_group(0);
    hook.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().ok()
}

/// If `client` is Codex, starts the process that finds its windows, because Codex runs no hook
/// before the first turn of a new or resumed conversation. It ends with this process.
pub(crate) fn watch_codex(client: &str, link: &Link) {
    if client.starts_with("codex")
        && let Some(mut watcher) =
            start_codex_hook(link, &["--watch", &client_process::of_server(client).to_string()])
    {
        // Without the thread, the process is reaped when `mcp` ends.
        let _ = std::thread::Builder::new().spawn(move || watcher.wait());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_note_of_an_agent_without_a_waiter_keeps_its_released_words() {
        let sessions = tempfile::tempdir().unwrap();
        assert_eq!(note(sessions.path(), "ada", "codex", String::new()), "cannot be woken");
        assert_eq!(note(sessions.path(), "ada", "codex", "t-1".into()), "cannot be woken; t-1");
    }
}
