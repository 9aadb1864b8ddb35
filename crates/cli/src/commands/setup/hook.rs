//! `hook` handles the events of a coding agent: it waits for messages, checks edits, and tells
//! `mcp` which conversation calls or ends (ADR 0104).
//!
//! Claude Code runs the waiting hooks in the background, and wakes the agent if one ends with code
//! 2. Codex waits for its hooks, so there [`codex`] does the waiting in a second process.

use std::io::{self, IsTerminal, Read};
use std::os::unix::process::parent_id;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use serde::Deserialize;
use serde_json::Value as Json;

use super::mailbox::{Mailbox, POLL_INTERVAL};
use super::{Client, codex, reserved};
use crate::coding_agent::client_process;
use crate::coding_agent::sessions::{self, Event};
use crate::coding_agent::waking::{self, Waiter};
use crate::control::link::Link;
use crate::failure::{Failure, Local};
use crate::flags::ConnectionFlags;
use crate::process::block_on_current_thread;

/// How the clients name the tools of the mesh.
pub(super) const TOOL_PREFIX: &str = "mcp__mesh__";
/// The exit code with which Claude Code wakes its agent.
const WAKE_EXIT_CODE: u8 = 2;
/// How long after the start of a session its `mcp` may appear.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_INPUT_BYTES: u64 = 64 << 20;

#[derive(Debug, Args)]
pub(crate) struct Hook {
    /// The coding agent
    #[arg(value_enum)]
    client: Client,
    /// Wait for the mail of this agent, and tell this thread of Codex
    #[arg(long, hide = true, num_args = 2, value_names = ["AGENT", "THREAD"])]
    waiter: Vec<String>,
    /// Start a waiter for each window that this daemon of Codex has in the current folder
    #[arg(long, hide = true, value_name = "PID")]
    watch: Option<u32>,
    #[command(flatten)]
    connection: ConnectionFlags,
}

/// The JSON that both clients pass to a hook on standard input.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Input {
    hook_event_name: String,
    session_id: String,
    pub(super) cwd: PathBuf,
    /// The folder of the conversation, if Codex applies a patch in another one.
    pub(super) workspace_cwd: Option<PathBuf>,
    /// Why a session starts.
    source: Json,
    /// The subagent.
    pub(super) agent_id: Option<String>,
    tool_name: String,
    tool_use_id: String,
    pub(super) tool_input: Json,
}

/// One run of the hook.
struct Run<'a> {
    hook: &'a Hook,
    input: Input,
    /// The processes that may be the client, the nearest first.
    ancestors: Vec<u32>,
}

/// A hook must not disturb a session that has nothing to do with the mesh, so it has no errors.
pub(super) fn run(hook: &Hook) -> Result<(), Failure> {
    if let [agent, thread] = &hook.waiter[..] {
        let link = Link::to(&hook.connection)?;
        return block_on_current_thread(async { Ok(codex::wait(link, agent, thread).await) })
            .map(drop);
    }
    if let Some(daemon) = hook.watch {
        let link = Link::to(&hook.connection)?;
        return block_on_current_thread(async { Ok(codex::watch(&link, daemon).await) }).map(drop);
    }
    let ancestors = client_process::of_hook();
    let mut input = Vec::new();
    if !io::stdin().is_terminal() {
        // Without the event, Claude Code can still be woken.
        let _ = io::stdin().take(MAX_INPUT_BYTES).read_to_end(&mut input);
    }
    Run { hook, input: serde_json::from_slice(&input).unwrap_or_default(), ancestors }.handle()
}

impl Run<'_> {
    fn handle(&self) -> Result<(), Failure> {
        let Input { hook_event_name, session_id, agent_id, tool_name, tool_use_id, .. } =
            &self.input;
        match (hook_event_name.as_str(), self.hook.client) {
            ("PreToolUse", _) if tool_name.starts_with(TOOL_PREFIX) => {
                self.tell(&Event::Call { id: tool_use_id.clone(), subagent: agent_id.clone() });
            }
            ("PreToolUse", _) => {
                let agent = |sessions: &Path| self.agent(sessions);
                return reserved::check(&self.input, &self.hook.connection, agent);
            }
            ("SubagentStop", _) => {
                if let Some(subagent) = agent_id.clone() {
                    self.tell(&Event::SubagentEnded { subagent });
                }
            }
            ("SessionEnd", _) => self.tell(&Event::Ended { conversation: session_id.clone() }),
            ("Interrupt", Client::Codex) => {
                // Without its daemon, Codex holds queued messages back until the user's next turn.
                if let Some((_, sessions, agent)) = self.session()
                    && !block_on_current_thread(async { Ok(codex::is_loaded(session_id).await) })?
                {
                    waking::dismiss(&sessions, &agent);
                }
            }
            ("" | "Stop", Client::Codex) => _ = self.start_waiter(),
            ("" | "Stop" | "StopFailure" | "UserPromptSubmit" | "SessionStart", Client::Claude) => {
                if let Some(text) = self.until_mail() {
                    let alarm = Failure::new(Local::Mcp, &text, "").with_exit_code(WAKE_EXIT_CODE);
                    return Err(alarm.with_text(format!("{text}\n")));
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// The node, and the folder of its sessions.
    fn node(&self) -> Option<(Link, PathBuf)> {
        let link = Link::to(&self.hook.connection).ok()?;
        let sessions = sessions::folder(&link);
        Some((link, sessions))
    }

    /// The agent of the conversation that runs the hook.
    fn agent(&self, sessions: &Path) -> Option<String> {
        self.ancestors.iter().find_map(|pid| match self.hook.client {
            Client::Claude => sessions::of_client(sessions, *pid, &self.input.cwd),
            Client::Codex => sessions::of_conversation(sessions, *pid, &self.input.session_id),
        })
    }

    fn session(&self) -> Option<(Link, PathBuf, String)> {
        let (link, sessions) = self.node()?;
        self.agent(&sessions).map(|agent| (link, sessions, agent))
    }

    fn tell(&self, event: &Event) {
        if let Some((_, sessions)) = self.node() {
            self.ancestors.iter().any(|pid| sessions::tell(&sessions, *pid, event));
        }
    }

    fn start_waiter(&self) -> Option<()> {
        let (Input { session_id, cwd, .. }, (link, sessions)) = (&self.input, self.node()?);
        let begin = |pid: &u32| sessions::begin(&sessions, *pid, cwd, session_id);
        let agent = self.ancestors.iter().find_map(begin)?;
        Mailbox::new(link.clone(), &agent).turn_succeeded();
        codex::start_waiter(&link, &agent, session_id).map(drop)
    }

    /// Waits for new mail to Claude Code, and returns what to tell it. Returns `None` when the
    /// session has ended, or a later hook waits for it.
    fn until_mail(&self) -> Option<String> {
        // A run of `claude -p` has no prompt, and must be able to end.
        if std::env::var("CLAUDE_CODE_ENTRYPOINT").is_ok_and(|how| how.starts_with("sdk")) {
            return None;
        }
        let (event, began) = (self.input.hook_event_name.as_str(), Instant::now());
        let (link, sessions, agent) = loop {
            let is_starting = event == "SessionStart"
                && began.elapsed() < STARTUP_TIMEOUT
                && self.ancestors.first() == Some(&parent_id());
            match self.session() {
                None if is_starting => std::thread::sleep(POLL_INTERVAL),
                session => break session?,
            }
        };
        let (waiter, mailbox) = (Waiter::register(&sessions, &agent)?, Mailbox::new(link, &agent));
        match event {
            "SessionStart" if self.input.source != "compact" => mailbox.forget(),
            "StopFailure" => mailbox.turn_failed(),
            "Stop" => mailbox.turn_succeeded(),
            _ => {}
        }
        let lock = sessions::lock_file(&sessions, &agent);
        let is_wanted = || sessions::is_locked(&lock) && waiter.is_current();
        let news = block_on_current_thread(async { Ok(mailbox.until_new(is_wanted).await) });
        let news = news.ok()??;
        mailbox.remember(&news).map(|()| news.text)
    }
}
