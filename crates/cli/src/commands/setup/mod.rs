//! `setup` and `hook`: a coding agent gets the tools of the mesh, hears of new messages while it
//! waits at its prompt, and cannot edit what others have reserved (ADR 0078, 0104).

mod codex;
mod edit;
mod file;
mod hook;
mod json;
mod mailbox;
mod patch;
mod reserved;
mod toml;

use std::fmt::Display;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use serde_json::{Value as Json, json};

use super::absolute_path;
use crate::coding_agent::client::Client;
use crate::control::socket::variable;
use crate::failure::{Code, Failure, Local};
use crate::output::terminal::escaped_lines;
use crate::output::{ask, eprint, stdout};
use edit::Edit;

/// How long Claude Code lets a hook wait for mail: seven days.
const WAIT_SECONDS: u64 = 7 * 86_400;
const HOOK_SECONDS: u64 = 10;
/// The most that Codex allows a hook while it interrupts a turn or ends a session.
const SHORT_HOOK_SECONDS: u64 = 3;

/// An event for which the hook runs, the pattern of the tools that cause it, and the timeout.
type Trigger = (&'static str, Option<&'static str>, u64);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Connect Claude Code or Codex, and notify it of new messages
    ///
    /// Adds the MCP server `mesh` and hooks to the settings of this user, for all projects. It
    /// prints what it changes, and keeps all other settings. An agent that waits at its prompt is
    /// then told how many messages it has, and never what they say. Its tools for editing refuse a
    /// path that another agent has reserved.
    Setup(Setup),
    /// Notify a coding agent of new messages; `setup` installs this
    ///
    /// It reads the event from standard input. Before an edit, it checks the reservations. Around
    /// a turn, it waits for messages to the agent of the `mcp` that the same client has started.
    Hook(hook::Hook),
}

impl Client {
    /// The files with its servers and with its hooks.
    fn files(self) -> Option<[PathBuf; 2]> {
        Some(match (self, variable("CLAUDE_CONFIG_DIR")) {
            (Client::Claude, Some(own)) => [own.join(".claude.json"), own.join("settings.json")],
            (Client::Claude, None) => {
                let home = variable("HOME")?;
                [home.join(".claude.json"), home.join(".claude/settings.json")]
            }
            (Client::Codex, _) => {
                let own = codex_home()?;
                [own.join("config.toml"), own.join("hooks.json")]
            }
        })
    }

    const fn triggers(self) -> &'static [Trigger] {
        match self {
            // No hook runs after Esc, so one has to wait from the start of each turn.
            Client::Claude => &[
                ("SessionStart", None, WAIT_SECONDS),
                ("UserPromptSubmit", None, WAIT_SECONDS),
                ("Stop", None, WAIT_SECONDS),
                ("StopFailure", None, WAIT_SECONDS),
                (
                    "PreToolUse",
                    Some("^(Edit|MultiEdit|Write|NotebookEdit|mcp__mesh__.*)$"),
                    HOOK_SECONDS,
                ),
                ("SubagentStop", None, HOOK_SECONDS),
                ("SessionEnd", None, SHORT_HOOK_SECONDS),
            ],
            // A patch may also be the input of a shell command.
            Client::Codex => &[
                ("Stop", None, HOOK_SECONDS),
                ("Interrupt", None, SHORT_HOOK_SECONDS),
                ("PreToolUse", Some("^(apply_patch|Bash)$"), HOOK_SECONDS),
                ("SubagentStop", None, HOOK_SECONDS),
                ("SessionEnd", None, SHORT_HOOK_SECONDS),
            ],
        }
    }

    /// Whether `hook`, an entry of the settings, runs `knhk-mesh hook`.
    fn owns_hook(self, hook: &Json) -> bool {
        let line = hook["command"].as_str().unwrap_or_default();
        line.contains("knhk-mesh") && line.contains(&format!(" hook {}", self.program()))
    }
}

fn codex_home() -> Option<PathBuf> {
    variable("CODEX_HOME").or_else(|| Some(variable("HOME")?.join(".codex")))
}

#[derive(Debug, Args)]
pub(crate) struct Setup {
    /// The coding agent
    #[arg(value_enum)]
    client: Client,
    /// Let the agent use the tools of the mesh without a permission prompt [default: ask in a
    /// terminal]
    #[arg(long, conflicts_with = "undo")]
    approve: bool,
    /// Remove the server, the hooks and the approval
    #[arg(long)]
    undo: bool,
    /// Only print what would change
    #[arg(long)]
    dry_run: bool,
    /// Data folder of the node [default: the one that `mcp` finds]
    #[arg(long, value_name = "DIR", conflicts_with = "undo")]
    data_dir: Option<PathBuf>,
}

pub(crate) fn run(command: Command, json: bool) -> Result<(), Failure> {
    match command {
        Command::Setup(options) => setup(&options, json),
        Command::Hook(options) => hook::run(&options),
    }
}

/// A file of the client, and its change.
struct Settings {
    /// The path under which the client knows it.
    path: PathBuf,
    target: PathBuf,
    edit: Edit,
}

impl Settings {
    fn read(path: PathBuf) -> Result<Settings, Failure> {
        let target = file::target_of(&path).map_err(|error| unusable(&path, &path, &error))?;
        let text = file::read(&target).map_err(|error| unusable(&path, &target, &error))?;
        Ok(Settings { path, target, edit: Edit { text, ..Edit::default() } })
    }

    fn change(&mut self, how: impl FnOnce(&mut Edit) -> Result<(), String>) -> Result<(), Failure> {
        how(&mut self.edit).map_err(|why| self.unusable(&why))
    }

    fn unusable(&self, why: &dyn Display) -> Failure {
        unusable(&self.path, &self.target, why)
    }
}

fn unusable(path: &Path, target: &Path, why: &dyn Display) -> Failure {
    let link = (path != target).then(|| format!(", a link to {}", target.display()));
    let message = format!("{}{}: {why}", path.display(), link.unwrap_or_default());
    Failure::new(Local::File, &message, "the file is unchanged: fix it, and run the command again")
}

impl Setup {
    /// The server as the settings have it, and the command line of the hooks.
    fn entries(&self) -> Result<(Json, String), Failure> {
        let program = std::env::current_exe().map_err(|error| {
            Failure::new(Local::Process, &error, "run the command by its full path")
        })?;
        let program = absolute_path(&program)?.display().to_string();
        let folder = self.data_dir.as_deref().map(absolute_path).transpose()?;
        let folder = folder.map(|folder| folder.display().to_string());
        let node: Vec<_> = folder.iter().flat_map(|folder| ["--data-dir", folder]).collect();
        let line =
            shlex::try_join([&[&*program, "hook", self.client.program()][..], &node[..]].concat());
        let line = line.map_err(|error| Failure::new(Code::Usage, &error, "use another folder"))?;
        let args = [&["mcp"][..], &node[..]].concat();
        let mut server = json!({ "command": program, "args": args });
        if self.client == Client::Claude {
            server["type"] = "stdio".into();
        }
        Ok((server, line))
    }

    /// Reads both files of the client, and edits their text. If `may_ask`, it offers the approval.
    fn plan(&self, approve: bool, may_ask: bool) -> Result<[Settings; 2], Failure> {
        let Setup { client, undo, .. } = *self;
        let unknown = || Failure::new(Code::Usage, &"the home folder is not known", "set HOME");
        let [servers, hooks] = client.files().ok_or_else(unknown)?;
        let (mut servers, mut hooks) = (Settings::read(servers)?, Settings::read(hooks)?);
        let (server, line) = self.entries()?;
        let server = if undo { None } else { Some(&server) };
        servers.change(|edit| match client {
            Client::Claude => json::server(edit, server),
            Client::Codex => {
                toml::server(edit, server)?;
                toml::waking(edit, !undo, variable("CODEX_HOME").is_some())
            }
        })?;
        for &(event, tools, seconds) in client.triggers() {
            let hook = json!({ "type": "command", "command": line, "timeout": seconds });
            let mut group = json!({ "hooks": [hook] });
            if seconds == WAIT_SECONDS {
                group["hooks"][0]["asyncRewake"] = true.into();
            }
            if let Some(tools) = tools {
                group["matcher"] = tools.into();
            }
            let group = if undo { None } else { Some(&group) };
            hooks.change(|edit| json::hook(edit, client, event, group))?;
        }
        let (is_approved, settings) = match client {
            Client::Claude => (json::is_approved(&hooks.edit.text), &mut hooks),
            Client::Codex => (toml::is_approved(&servers.edit.text), &mut servers),
        };
        let name = client.program();
        let question = format!(
            "An agent that a message wakes stops at each permission prompt. With the tools of the \
             mesh,\nit can send messages and files of its project to other members.\nLet {name} \
             use these tools without asking?"
        );
        if undo || approve || is_approved {
            settings.change(|edit| match client {
                Client::Claude => json::approval(edit, !undo),
                Client::Codex => toml::approval(edit, !undo),
            })?;
        } else if may_ask {
            // A running client may write its files while the question is open, so read them again.
            return self.plan(ask(&question) == Some(true), false);
        } else {
            settings.edit.notes.push(format!(
                "the tools are not approved, so a woken agent stops at a permission prompt, and \
                 one without a terminal is refused; `knhk-mesh setup {name} --approve` approves \
                 them"
            ));
        }
        Ok([servers, hooks])
    }

    /// What the user has to do after a change.
    const fn next_step(&self) -> &'static str {
        match (self.client, self.undo) {
            (Client::Claude, true) => "Start claude again.\n",
            (Client::Claude, false) => {
                "Start claude again. `knhk-mesh setup claude --undo` undoes this.\n"
            }
            (Client::Codex, true) => {
                "Quit codex, run `codex app-server daemon stop`, and start codex again.\n"
            }
            (Client::Codex, false) => {
                "Quit codex, run `codex app-server daemon stop`, start codex again, and trust the \
                 hooks.\n`knhk-mesh setup codex --undo` undoes this.\n"
            }
        }
    }
}

fn setup(options: &Setup, json: bool) -> Result<(), Failure> {
    let all = options.plan(options.approve, !json && !options.dry_run)?;
    let notes: Vec<_> = all.iter().flat_map(|settings| &settings.edit.notes).collect();
    let changed: Vec<_> = all.iter().filter(|settings| settings.edit.has_changes()).collect();
    if !options.dry_run {
        // Neither file is replaced unless both can be written.
        let stage = |it: &&Settings| {
            file::stage(&it.target, &it.edit.text).map_err(|error| it.unusable(&error))
        };
        let staged = changed.iter().map(stage).collect::<Result<Vec<_>, _>>()?;
        for (settings, staged) in changed.iter().zip(&staged) {
            file::replace(&settings.target, staged).map_err(|error| settings.unusable(&error))?;
        }
    }
    let (mut report, mut changes) = (String::new(), Vec::new());
    for Settings { path, edit: Edit { removed, added, .. }, .. } in changed {
        let file = path.display().to_string();
        report += &format!("{file}:\n");
        report.extend(removed.iter().map(|entry| format!("  - {entry}\n")));
        report.extend(added.iter().map(|entry| format!("  + {entry}\n")));
        changes.push(json!({ "file": file, "removed": removed, "added": added }));
    }
    if json {
        let written = !options.dry_run;
        return stdout::print_line(
            &json!({ "changes": changes, "written": written, "notes": notes }),
        );
    }
    report += match options.dry_run {
        _ if changes.is_empty() => "nothing has to change\n",
        true => "nothing was written\n",
        false => options.next_step(),
    };
    stdout::print(&escaped_lines(&report))?;
    notes.iter().for_each(|note| eprint(&format!("note: {note}\n")));
    Ok(())
}
