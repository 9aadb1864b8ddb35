//! `hook` runs when a coding agent has ended its turn, and waits until it has new mail.
//!
//! Claude Code runs it in the background, and wakes the agent if it ends with code 2. Codex waits
//! for its hooks, so there a second process does the waiting, and then runs `codex queue`.

use std::fs;
use std::io::{self, IsTerminal, Read};
use std::os::unix::process::{CommandExt, parent_id};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use clap::Args;
use knhk_mesh::storage::text_file;
use knhk_mesh_gateway::WholeUnread;
use serde::Deserialize;
use tokio::time::sleep;

use super::Client;
use crate::control::claimant::random_nonce;
use crate::control::link::Link;
use crate::control::sessions;
use crate::failure::{Failure, Local};
use crate::flags::ConnectionFlags;
use crate::output::formatting::counted;
use crate::process::block_on_current_thread;

/// The exit code with which Claude Code wakes its agent.
const WAKE_EXIT_CODE: u8 = 2;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A message that the agent has just read leaves its inbox within this time.
const SETTLE_TIME: Duration = Duration::from_millis(2_500);
/// The shortest time between two wake-ups of an agent, each of which costs a turn of its model.
const MIN_WAKE_INTERVAL: Duration = Duration::from_secs(10);
/// A shell and a wrapper may stand between the client and its hook.
const MAX_ANCESTORS: usize = 3;

#[derive(Debug, Args)]
pub(crate) struct Hook {
    /// The coding agent
    #[arg(value_enum)]
    client: Client,
    /// Wait for the mail of this agent, and tell this thread of Codex
    #[arg(long, hide = true, num_args = 2, value_names = ["AGENT", "THREAD"])]
    waiter: Vec<String>,
    #[command(flatten)]
    connection: ConnectionFlags,
}

/// The JSON that both clients pass to a hook on standard input.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Event {
    session_id: String,
    cwd: PathBuf,
}

/// A hook must not disturb a session that has nothing to do with the mesh, so it has no errors.
pub(super) fn run(hook: &Hook) -> Result<(), Failure> {
    let Ok(link) = Link::to(&hook.connection) else { return Ok(()) };
    let folder = sessions::folder(&link.socket, hook.connection.number);
    if let [agent, thread] = &hook.waiter[..] {
        if let Some(text) =
            block_on_current_thread(async { Ok(until_mail(link, &folder, agent).await) })?
        {
            let queued = Command::new("codex")
                .args(["queue", "--thread", thread, "--message", &text])
                .status();
            if !queued.is_ok_and(|status| status.success()) {
                // After the next turn, the same messages are a reason to try again.
                let _ = fs::remove_file(state_file(&folder, agent, "told"));
            }
        }
        return Ok(());
    }
    let mut input = Vec::new();
    if !io::stdin().is_terminal() {
        // Without the event, Claude Code can still be woken.
        let _ = io::stdin().take(16 << 20).read_to_end(&mut input);
    }
    let Event { session_id, cwd } = serde_json::from_slice(&input).unwrap_or_default();
    let mut clients =
        std::iter::successors(Some(parent_id()), |pid| parent_of(*pid)).take(MAX_ANCESTORS);
    let Some(agent) = clients.find_map(|pid| sessions::of_client(&folder, pid, &cwd)) else {
        return Ok(());
    };
    if hook.client == Client::Codex {
        start_waiter(&link, &agent, &session_id);
        return Ok(());
    }
    // A run of `claude -p` has no prompt, and must be able to end.
    if std::env::var("CLAUDE_CODE_ENTRYPOINT").is_ok_and(|how| how.starts_with("sdk")) {
        return Ok(());
    }
    match block_on_current_thread(async { Ok(until_mail(link, &folder, &agent).await) })? {
        Some(text) => {
            let alarm = Failure::new(Local::Mcp, &text, "").with_exit_code(WAKE_EXIT_CODE);
            Err(alarm.with_text(format!("{text}\n")))
        }
        None => Ok(()),
    }
}

fn parent_of(pid: u32) -> Option<u32> {
    if let Ok(status) = fs::read_to_string(format!("/proc/{pid}/status")) {
        return status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok();
    }
    let listed = Command::new("ps").args(["-o", "ppid=", "-p", &pid.to_string()]).output().ok()?;
    String::from_utf8(listed.stdout).ok()?.trim().parse().ok()
}

fn start_waiter(link: &Link, agent: &str, thread: &str) -> Option<()> {
    if !knhk_mesh::config::is_name(thread) {
        return None;
    }
    let mut waiter = Command::new(std::env::current_exe().ok()?);
    waiter.args(["hook", "codex", "--waiter", agent, thread, "--control-socket"]).arg(&link.socket);
    waiter.args(["--node", &link.connection.number.to_string()]).process_group(0);
    waiter.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().ok().map(drop)
}

/// A state file beside the session's lock file. The leading dot keeps it apart from agent names.
fn state_file(folder: &Path, agent: &str, what: &str) -> PathBuf {
    folder.join(format!(".{agent}.{what}"))
}

/// Waits for mail of which the agent has not been told, and returns what to tell it. Returns `None`
/// when the session has ended, or a later hook waits for it.
async fn until_mail(link: Link, folder: &Path, agent: &str) -> Option<String> {
    let link = link.for_agent(Some(agent.into()));
    let (waiter, told) = (state_file(folder, agent, "waiter"), state_file(folder, agent, "told"));
    let own = random_nonce().to_string();
    fs::write(&waiter, &own).ok()?;
    let is_wanted = || {
        sessions::is_locked(&folder.join(agent))
            && text_file::read(&waiter).is_ok_and(|nonce| nonce == own)
    };
    let count = tokio::select! {
        count = until_new(&link, &told) => count?,
        () = async { while is_wanted() { sleep(POLL_INTERVAL).await } } => return None,
    };
    let messages = counted(count, "unread message");
    Some(format!("Your mesh inbox has {messages}. The tool `inbox` of the server mesh reads it."))
}

/// Waits for new mail, and returns the number of unread messages. The file `told` records what the
/// inbox held at the last wake-up.
async fn until_new(link: &Link, told: &Path) -> Option<usize> {
    let mark = |unread: WholeUnread| {
        let count = unread.messages.len() + unread.left;
        Some((count, format!("{} {}", unread.messages.last()?.letter.id, unread.left)))
    };
    let is_new =
        |(_, mark): &(usize, String)| !text_file::read(told).is_ok_and(|last| last == *mark);
    loop {
        // An error means that the node restarts.
        if link.until_unread().await.ok().and_then(mark).filter(is_new).is_none() {
            sleep(POLL_INTERVAL).await;
            continue;
        }
        let ago =
            fs::metadata(told).ok().and_then(|metadata| metadata.modified().ok()?.elapsed().ok());
        sleep(SETTLE_TIME.max(MIN_WAKE_INTERVAL.saturating_sub(ago.unwrap_or(MIN_WAKE_INTERVAL))))
            .await;
        if let Some((count, mark)) = link.unread().await.ok().and_then(mark).filter(is_new) {
            return fs::write(told, mark).ok().map(|()| count);
        }
    }
}
