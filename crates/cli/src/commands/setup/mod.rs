//! `setup` and `hook`: a coding agent gets the tools of the mesh, and hears of new mail while it
//! waits at its prompt (ADR 0078).

mod edit;
mod hook;

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand, ValueEnum};
use serde_json::{Value as Json, json};

use knhk_mesh::storage::text_file;

use super::absolute_path;
use crate::failure::{Code, Failure, Local};
use crate::output::stdout;
use crate::output::terminal::escaped_lines;
use edit::Edit;

/// How long Claude Code lets the hook wait for mail: seven days.
const WAIT_SECONDS: u64 = 7 * 86_400;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Connect Claude Code or Codex, so that it also hears of new mail
    ///
    /// Adds the MCP server `mesh` and a hook to the settings of this user, for all projects. It
    /// prints what it changes, and keeps all other settings. An agent that waits at its prompt is
    /// then told how many messages it has, and never what they say.
    Setup(Setup),
    /// Tell a coding agent of new mail; `setup` makes it run this
    ///
    /// It reads the event from standard input, and waits for mail to the agent of the `mcp` that
    /// the same client has started. Without such an agent, it ends at once.
    Hook(hook::Hook),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Client {
    /// Claude Code
    Claude,
    /// Codex
    Codex,
}

impl Client {
    const fn name(self) -> &'static str {
        match self {
            Client::Claude => "claude",
            Client::Codex => "codex",
        }
    }

    /// The files with its servers and with its hooks.
    fn files(self) -> Result<[PathBuf; 2], Failure> {
        let variable =
            |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let home = || {
            let unknown = || Failure::new(Code::Usage, &"the home folder is not known", "set HOME");
            variable("HOME").ok_or_else(unknown)
        };
        Ok(match (self, variable("CLAUDE_CONFIG_DIR"), variable("CODEX_HOME")) {
            (Client::Claude, Some(own), _) => [own.join(".claude.json"), own.join("settings.json")],
            (Client::Claude, ..) => {
                [home()?.join(".claude.json"), home()?.join(".claude/settings.json")]
            }
            (Client::Codex, _, own) => {
                let own = own.map_or_else(|| home().map(|home| home.join(".codex")), Ok)?;
                [own.join("config.toml"), own.join("hooks.json")]
            }
        })
    }
}

#[derive(Debug, Args)]
pub(crate) struct Setup {
    /// The coding agent
    #[arg(value_enum)]
    client: Client,
    /// Remove the server and the hook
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

impl Setup {
    /// The server and the hook as the settings have them.
    fn entries(&self) -> Result<(Json, Json), Failure> {
        let program = std::env::current_exe().map_err(|error| {
            Failure::new(Local::Process, &error, "run the command by its whole path")
        })?;
        let program = absolute_path(&program)?.display().to_string();
        let folder = self.data_dir.as_deref().map(absolute_path).transpose()?;
        let folder = folder.map(|folder| folder.display().to_string());
        let node: Vec<_> = folder.iter().flat_map(|folder| ["--data-dir", folder]).collect();
        let line =
            shlex::try_join([&[&*program, "hook", self.client.name()][..], &node[..]].concat());
        let line = line.map_err(|error| Failure::new(Code::Usage, &error, "use another folder"))?;
        let args = [&["mcp"][..], &node[..]].concat();
        let mut server = json!({ "command": program, "args": args });
        let mut hook = json!({ "type": "command", "command": line, "timeout": 10 });
        if self.client == Client::Claude {
            server["type"] = "stdio".into();
            (hook["asyncRewake"], hook["timeout"]) = (true.into(), WAIT_SECONDS.into());
        }
        Ok((server, hook))
    }
}

fn setup(options: &Setup, json: bool) -> Result<(), Failure> {
    let Setup { client, undo, dry_run, .. } = *options;
    let [servers, hooks] = client.files()?;
    let (server, hook) = options.entries()?;
    let (server, hook) = (Some(&server).filter(|_| !undo), Some(&hook).filter(|_| !undo));
    let in_servers = |text: &str| match client {
        Client::Claude => edit::server_in_json(text, server),
        Client::Codex => edit::server_in_toml(text, server),
    };
    // Neither file is written unless both can be edited.
    let edits = [
        (plan(&servers, in_servers)?, &servers),
        (plan(&hooks, |text| edit::hook(text, client.name(), hook))?, &hooks),
    ];
    let (mut report, mut changes) = (String::new(), Vec::new());
    for (edit, file) in edits {
        let Some(Edit { text, removed, added }) = edit else { continue };
        if !dry_run {
            replace(file, &text).map_err(|error| unusable(file, &error))?;
        }
        report += &format!("{}:\n", file.display());
        report.extend(removed.iter().map(|entry| format!("  - {entry}\n")));
        report.extend(added.iter().map(|entry| format!("  + {entry}\n")));
        changes.push(
            json!({ "file": file.display().to_string(), "removed": removed, "added": added }),
        );
    }
    if json {
        return stdout::print_line(&json!({ "changes": changes, "written": !dry_run }));
    }
    let name = client.name();
    report += &match (client, undo) {
        _ if changes.is_empty() => "nothing has to change\n".into(),
        _ if dry_run => "nothing was written\n".into(),
        (_, true) => format!("Start {name} again.\n"),
        (Client::Claude, _) => {
            "Start claude again. `knhk-mesh setup claude --undo` undoes this.\n".into()
        }
        (Client::Codex, _) => "Start codex again, and trust the hook with /hooks.\n\
                               `knhk-mesh setup codex --undo` undoes this.\n"
            .into(),
    };
    stdout::print(&escaped_lines(&report))
}

fn unusable(file: &Path, why: &dyn std::fmt::Display) -> Failure {
    let message = format!("{}: {why}", file.display());
    Failure::new(Local::File, &message, "the file is unchanged: mend it, and run the command again")
}

/// The size limit of a coding agent's settings, which may hold its history.
const MAX_SETTINGS_BYTES: u64 = 64 << 20;

fn plan(
    file: &Path,
    edit: impl FnOnce(&str) -> Result<Option<Edit>, String>,
) -> Result<Option<Edit>, Failure> {
    let text = match text_file::read_up_to(file, MAX_SETTINGS_BYTES) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        text => text.map_err(|error| unusable(file, &error))?,
    };
    edit(&text).map_err(|why| unusable(file, &why))
}

/// Replaces the content at once. A link stays a link, and the file keeps its permissions.
fn replace(file: &Path, text: &str) -> io::Result<()> {
    let file = file.canonicalize().unwrap_or_else(|_| file.into());
    file.parent().map_or(Ok(()), fs::create_dir_all)?;
    let new = file.with_extension(format!("knhk-mesh-{}", std::process::id()));
    let write = || {
        let mut open = fs::File::options().write(true).create_new(true).mode(0o600).open(&new)?;
        open.write_all(text.as_bytes())?;
        fs::metadata(&file).map_or(Ok(()), |old| open.set_permissions(old.permissions()))?;
        open.sync_all()?;
        fs::rename(&new, &file)
    };
    write().inspect_err(|_| drop(fs::remove_file(&new)))
}
