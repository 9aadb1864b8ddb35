//! `up` and `join`: the commands with which a person starts a node. They are `run` with defaults
//! that need no file, and they print what the next machine needs.
//!
//! ```text
//!   up ──── founds a mesh, once ───┐
//!                                  ├─> run::serve ─> member ─> greeting ─> ... until a signal
//!   join ── redeems an invitation ─┘
//! ```
//!
//! With `--detach`, the same command runs again in the background: [`detach`].

mod detach;
mod greeting;
pub(crate) mod invitation;
mod options;
mod reconnect;
pub(crate) mod warnings;

use std::io;
use std::io::IsTerminal as _;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{self, ExitCode};
use std::time::Duration;

use clap::Args;
use indicatif::{ProgressBar, ProgressFinish};
use knhk_mesh::admission::{AdmissionError, Invitation, Membership};
use knhk_mesh::{Host, config_file};

use crate::control::service_mark::ServiceMark;
use crate::control::{former_member, running, socket};
use crate::failure::{Code, Failure, Local};
use crate::node::config;
use crate::node::log::Log;
use crate::node::node_yaml;
use crate::node::run::{self, Entry, Run};
use crate::node::service::marking;
use crate::process::{block_on_current_thread, block_on_node_runtime, host_name};
use greeting::Secrets;
pub(crate) use greeting::{Greeter, describe_addresses};
use invitation::Given;
use options::Options;

/// `reach.via` holds up to eight hosts, and an invitation may add four.
const MAX_SAVED_HOSTS: usize = 4;

/// Options of `up`, which `join` shares.
#[derive(Clone, Debug, Args)]
pub(crate) struct Up {
    /// Leave the node running in the background, and return when it is a member
    #[arg(long)]
    detach: bool,
    /// What the greeting has. `--detach` passes this on, because its process prints into a pipe.
    #[arg(long, hide = true, value_enum)]
    secrets: Option<Secrets>,
    #[command(flatten)]
    run: Run,
}

/// Options of `join`.
#[derive(Clone, Debug, Args)]
pub(crate) struct Join {
    /// The line that begins with knhk1 [default: $KNHK_MESH_INVITATION, else standard input]
    invitation: Vec<String>,
    #[command(flatten)]
    up: Up,
}

/// Runs `up`.
pub(crate) fn up(up: &Up, json: bool) -> Result<ExitCode, Failure> {
    start(up, &Entry::Found, json)
}

/// Runs `join`.
pub(crate) fn join(join: &Join, json: bool) -> Result<ExitCode, Failure> {
    let mut up = join.up.clone();
    let is_given = !join.invitation.is_empty();
    let argument = if is_given {
        // The shell splits an invitation that was broken into lines.
        Some(join.invitation.join(" "))
    } else if let Some(file) = &up.run.node.invitation_file {
        Some(run::entry::read(Path::new(file), "name the file of an invitation")?)
    } else {
        None
    };
    let mut options = up.run.arguments();
    if up.detach {
        options.push("--detach".into());
    }
    let entry = match invitation::read(argument.as_deref(), &options)? {
        Given::Line(line) => {
            let configured = || (!line.hosts.is_empty()).then(|| configured_via(&up.run))?;
            up.run.node.via =
                invitation::via(&line, up.run.node.via.clone().or_else(configured).as_deref());
            Entry::Invited(line.invitation)
        }
        Given::Standing(invitation) => Entry::Standing(invitation),
    };
    if is_given
        && !up.detach
        && let Ok(mut command) = up.command(&entry, json)
    {
        // Any user can see the arguments of a process, so exec again with the invitation in the
        // environment. If that fails, this process continues.
        let _ = command.exec();
    }
    start(&up, &entry, json)
}

/// The newest hosts of `reach.via`, few enough to add those of an invitation. Errors are reported
/// later, by the start.
fn configured_via(run: &Run) -> Option<String> {
    let file = config::named(run.config.as_deref()).or_else(|| node_yaml::find(&folder(run).ok()?));
    let via = config::load(file.as_deref(), &run.node).ok()?.reach.via;
    let newest: Vec<_> =
        via.iter().rev().take(MAX_SAVED_HOSTS).rev().map(ToString::to_string).collect();
    (!newest.is_empty()).then(|| newest.join(","))
}

fn start(up: &Up, entry: &Entry, json: bool) -> Result<ExitCode, Failure> {
    let log = Log::of_up(up.run.log, json)?;
    let folder = folder(&up.run)?;
    start_in(&folder, up, entry, log, json).map_err(|why| super::disk::explain(why, &folder))
}

fn start_in(
    folder: &Path,
    up: &Up,
    entry: &Entry,
    log: Log,
    json: bool,
) -> Result<ExitCode, Failure> {
    let options = Options::new(&up.run, folder);
    let mut run = options.for_this_start(log)?;
    let config = run::load(&run)?;
    // A node whose configuration names a secret or an invitation must not found a mesh.
    let is_up = matches!(entry, Entry::Found);
    let of_files = if is_up { Entry::of_files(&mut run, &config)? } else { None };
    let entry = of_files.as_ref().unwrap_or(entry);
    let is_new = is_new(folder, entry)?;
    if is_new && config.is_from_5034089() && !folder.join("genesis-5034089").exists() {
        let leaves = "this folder comes from the prototype (before 0.1.0), and moves its records \
                      into a mesh with invitations";
        let help = "the other nodes have to `join` it too. docs/UPGRADING-OLDER.md says how to \
                    go back, and how to stay in the old mesh with `knhk-mesh run`";
        log.warn(leaves, &[("help", help.into())]);
    }
    if config.node.name.is_none() {
        let of_secret =
            if let Entry::Secret(secret) = entry { Some(secret.name().into()) } else { None };
        run.node.name = Some(of_secret.unwrap_or_else(host_name));
    }
    if let Some(mark) = ServiceMark::read(folder)
        && running::has_ended(&socket::in_folder(folder))
    {
        marking::warn_of_up(&mark, log);
    }
    let progress = progress(entry.invitation(), &config.reach.via);
    if let Some(invitation) = entry.invitation()
        && !is_up
        && !is_new
        && !socket::is_free(&socket::in_folder(folder))
        && block_on_current_thread(reconnect::running_node(
            folder,
            invitation,
            &config.reach.via,
            &options.unsaved(&config),
            &progress,
            json,
        ))?
    {
        options.save_via(&config)?;
        return Ok(ExitCode::SUCCESS);
    }
    let is_invited = !matches!(entry, Entry::Found);
    let former = Membership::read(folder).ok().flatten().map(|kept| kept.pass.terms().node);
    let greeter = Greeter {
        json,
        secrets: up.secrets(is_up && json, is_new && !is_invited),
        former,
        is_new,
        is_invited,
        folder: folder.into(),
        options,
        progress,
    };
    if up.detach {
        // The other process reads the files itself.
        let entry = if is_up { &Entry::Found } else { entry };
        return detach::start(up, folder, entry, &greeter, run.log_format(&config).is_some());
    }
    let log = Log::of_up(run.log_format(&config), json)?;
    block_on_node_runtime(run::serve(&run, log, entry, Some(greeter)))
}

/// The data folder. Its `node.yaml` cannot be read before that is known, so only a file that is
/// named explicitly counts.
fn folder(run: &Run) -> Result<PathBuf, Failure> {
    let config = if config::named(run.config.as_deref()).is_some() {
        node_yaml::refuse_if_damaged(run.config.as_deref())?;
        run::load(run)?
    } else {
        let flags: Vec<_> =
            run.flags().into_iter().filter(|flag| flag.key == "node.data_dir").collect();
        let variable = config::environment().filter(|(name, _)| name == "KNHK_MESH_DATA_DIR");
        config_file::load(None, &flags, variable)?
    };
    let folder = config.node.data_dir.or_else(socket::default_data_dir).ok_or_else(|| {
        let help = "name a folder for the node's key and records: --data-dir DIR";
        Failure::new(Local::DataDir, &"this user has no home folder", help)
    })?;
    Ok(std::path::absolute(&folder).unwrap_or(folder))
}

/// Shows on a terminal that the node waits for the one that made `invitation`.
fn progress(invitation: Option<&Invitation>, via: &[Host]) -> ProgressBar {
    let Some(invitation) = invitation else { return ProgressBar::hidden() };
    let bar = ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear);
    bar.set_message(format!("waiting for an answer from {}", run::start::tried(invitation, via)));
    bar.enable_steady_tick(Duration::from_millis(100));
    bar
}

/// Whether the node is not a member yet.
fn is_new(folder: &Path, entry: &Entry) -> Result<bool, Failure> {
    let failed = |error: AdmissionError| {
        let error = error.into();
        Failure::new(Local::Membership, &error, "see the message").with_file_advice(&error)
    };
    if entry.invited_to().is_some() && former_member::is_marked(folder) {
        return Ok(true);
    }
    let Some(kept) = Membership::read(folder).map_err(failed)? else { return Ok(true) };
    match entry.invited_to() {
        Some(mesh) if mesh != kept.mesh_id() => {
            let socket = socket::in_folder(folder);
            let down = if socket::is_free(&socket) {
                String::new()
            } else {
                format!("\n    knhk-mesh down{}", running::selecting_flag(&socket))
            };
            let folder = folder.display();
            let message = format!("{folder} belongs to another mesh");
            let help = format!(
                "to leave that mesh and join this one, run{down}\n    mv {folder} {folder}.old\n\
                 and then this command again. To be in both, choose another folder: --data-dir DIR"
            );
            Err(Failure::new(Code::Conflict, &message, &help))
        }
        _ => Ok(false),
    }
}

impl Up {
    /// The secrets of the greeting. Output may end up in a log, so only a terminal gets the token
    /// of the page, and the invitation of a node that `founds` a mesh. `up -o json` asks for one.
    fn secrets(&self, asks_for_invitation: bool, founds: bool) -> Secrets {
        if let Some(secrets) = self.secrets {
            return secrets;
        }

        match (io::stdout().is_terminal(), asks_for_invitation) {
            (true, _) if asks_for_invitation || founds => Secrets::Both,
            (true, _) => Secrets::Page,
            (false, true) => Secrets::Invitation,
            (false, false) => Secrets::None,
        }
    }

    /// The command of this process without `--detach`, and with the invitation in its environment.
    fn command(&self, entry: &Entry, json: bool) -> io::Result<process::Command> {
        let mut command = process::Command::new(std::env::current_exe()?);
        match entry {
            Entry::Invited(invitation) => {
                command.arg("join").env(invitation::VARIABLE, invitation.to_string());
            }
            Entry::Standing(invitation) => {
                command.arg("join").env(invitation::VARIABLE, invitation.to_string());
            }
            Entry::Found | Entry::Member | Entry::Secret(_) => {
                command.arg("up");
            }
        }
        command.args(self.run.arguments()).args(["-o", if json { "json" } else { "text" }]);
        Ok(command)
    }
}
