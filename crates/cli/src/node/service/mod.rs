//! `service`: units of systemd, or jobs of launchd, that start a node and its workers at boot.
//!
//! ```text
//!   install:  write the unit ─> enable ─> mark the folder ─> stop the node ─> start the unit
//! ```
//!
//! The unit calls `run`, which never founds a mesh and logs no secret. It gives it `node.yaml`, or
//! the options that `run` had when it last started the node.

mod companion;
mod init_system;
mod launchd;
pub(crate) mod marking;
mod plist;
mod proxy;
mod systemd;
mod tool;
mod unit;
mod worker;

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use clap::{Args, Subcommand};
use indicatif::{ProgressBar, ProgressFinish};
use knhk_mesh::config_file::{self, FlagValue};
use serde_json::json;

use crate::control::running::{self, shell_quote};
use crate::control::service_mark::{Invocation, ServiceMark};
use crate::control::{known_folders, socket};
use crate::failure::{Code, Failure, Local};
use crate::flags::ScopeFlag;
use crate::node::{down, log, node_yaml};
use crate::output::stdout;
use crate::output::terminal::escaped_lines;
use crate::worker::options::WorkOptions;
use init_system::InitSystem;
use unit::Role;
use worker::Worker;

/// Options of `service`.
#[derive(Debug, Args)]
pub(crate) struct Service {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Let systemd or launchd run the node, a worker, `expose` or `reach`, now and after each boot
    ///
    /// The node keeps the options with which `up`, `join` or `run` last started it. If it runs, it
    /// is stopped, and the unit starts it again.
    ///
    /// With --work, the unit is one for `knhk-mesh work`, and the node stays as it is. The command
    /// runs in the current folder, with the current PATH and no other variable of this shell:
    /// `knhk-mesh service install --work review --drain 5m -- ./review-it`
    ///
    /// Without --work, the command after -- is `expose` or `reach`:
    /// `knhk-mesh service install -- reach llm --pool --port 8000`
    Install(Box<Install>),
    /// List the units of the node and its workers, with their states
    Status {
        /// Data folder of the node [default: $KNHK_MESH_DATA_DIR, else ~/.local/share/knhk-mesh]
        #[arg(long, value_name = "DIR")]
        data_dir: Option<PathBuf>,
    },
    /// Stop the node and its workers and remove their units; it keeps its data and stays a member
    Uninstall {
        #[command(flatten)]
        target: Target,
        /// Only stop and remove the worker of this queue
        #[arg(long, value_name = "QUEUE", group = "part")]
        work: Option<String>,
        /// Only stop and remove `expose` for this name
        #[arg(long, value_name = "NAME", group = "part")]
        expose: Option<String>,
        /// Only stop and remove `reach` for this name
        #[arg(long, value_name = "NAME", group = "part")]
        reach: Option<String>,
    },
}

#[derive(Debug, Args)]
#[command(group(clap::ArgGroup::new("what").args(["command", "agent"]).multiple(true)))]
#[command(mut_group("WorkOptions", |group| group.requires("work")))]
struct Install {
    #[command(flatten)]
    target: Target,
    /// Only print the unit
    #[arg(long)]
    print: bool,
    /// Install a worker for this queue, and not the node
    #[arg(long, value_name = "QUEUE", requires = "what")]
    work: Option<String>,
    #[command(flatten)]
    options: WorkOptions,
    /// The queues of the whole mesh, or those of the region
    #[arg(long, value_enum, default_value_t = ScopeFlag::Mesh, requires = "work")]
    scope: ScopeFlag,
    /// The command of the worker, or `expose` or `reach`, and its arguments
    #[arg(last = true)]
    command: Vec<String>,
}

#[derive(Debug, Args)]
struct Target {
    /// Data folder of the node [default: $KNHK_MESH_DATA_DIR, else ~/.local/share/knhk-mesh]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// A user unit (the default)
    #[arg(long, conflicts_with = "system")]
    user: bool,
    /// A system unit, which needs root and runs the node as the owner of its folder
    #[arg(long)]
    system: bool,
}

/// Runs `service`.
pub(crate) async fn run(Service { action }: Service, json: bool) -> Result<(), Failure> {
    let print = |text: String| match json {
        true => stdout::print_line(&json!({ "text": text })),
        false => stdout::print(&text),
    };
    match action {
        Action::Install(install) => {
            let Install { target, print: only_print, work, options, scope, command } = *install;
            let node = target.node()?;
            let Some(queue) = &work else {
                if !command.is_empty() {
                    let (companion, reach) = proxy::parse(&node, &command)?;
                    return if only_print {
                        print(companion.unit()?)
                    } else {
                        proxy::install(&companion, reach, json)
                    };
                }
                return if only_print { print(node.unit()?) } else { node.install(json).await };
            };
            let worker = Worker { node: &node, queue, options: &options, scope, command: &command };
            worker.check()?;
            if only_print { print(worker.companion().unit()?) } else { worker.install(json) }
        }
        Action::Status { data_dir } => status(&data_folder(data_dir.as_deref())?, json),
        Action::Uninstall { target, work, expose, reach } => {
            let mut parts = [("work", work), ("expose", expose), ("reach", reach)].into_iter();
            match parts.find_map(|(command, name)| Some(Role::new(command, &name?))) {
                Some(role) => companion::uninstall(&target.node()?, &role, json),
                None => target.node()?.uninstall(json),
            }
        }
    }
}

impl Target {
    fn node(&self) -> Result<Node, Failure> {
        let init = if self.system { InitSystem::System } else { InitSystem::User };
        Ok(Node { folder: data_folder(self.data_dir.as_deref())?, init })
    }
}

fn data_folder(named: Option<&Path>) -> Result<PathBuf, Failure> {
    let folder = socket::named_folder(named).or_else(socket::default_data_dir);
    folder.map(|folder| canonical(&folder)).ok_or_else(|| {
        let help = "name the folder: --data-dir DIR";
        Failure::new(Code::Usage, &"this user has no home folder", help)
    })
}

/// Lists the units for `folder` of both managers.
fn status(folder: &Path, json: bool) -> Result<(), Failure> {
    let (mut units, mut lines) = (Vec::new(), Vec::new());
    for init in [InitSystem::User, InitSystem::System] {
        let node = init.find(folder).map(|file| (None, file));
        let others = init.companions(folder).into_iter().map(|(role, file)| (Some(role), file));
        for (role, file) in node.into_iter().chain(others) {
            let (unit, state) = (init_system::name(&file), init.state(&file));
            let what =
                role.as_ref().map_or("node".into(), |it| format!("{} of {}", it.noun(), it.name));
            lines.push(format!("{what}: {state}, {}", file.display()));
            let mut unit = json!({ "unit": unit, "file": file, "queue": null, "state": state });
            if let Some(role) = role {
                unit[if role.is_worker() { "queue" } else { role.command }] =
                    role.name.as_str().into();
            }
            units.push(unit);
        }
    }
    if json {
        return stdout::print_line(&json!(units));
    }
    if lines.is_empty() {
        lines.push(format!("The node in {} has no units.", folder.display()));
    }
    stdout::print_line(&escaped_lines(&lines.join("\n")))
}

/// The canonical path of a folder, or its absolute path if it does not exist.
fn canonical(folder: &Path) -> PathBuf {
    let canonical = folder.canonicalize().or_else(|_| std::path::absolute(folder));
    canonical.unwrap_or_else(|_| folder.into())
}

/// When a unit starts.
struct Startup {
    at_boot: bool,
    /// The command that the user still has to run for a start at boot.
    to_do: Option<String>,
    /// The same as a sentence.
    when: String,
}

struct Node {
    folder: PathBuf,
    init: InitSystem,
}

impl Node {
    fn flag(&self) -> String {
        format!("--data-dir {}", shell_quote(&self.folder.display()))
    }

    /// How `run` last started the node; `None` if `node.yaml` has its options.
    fn invocation(&self) -> Result<Option<Invocation>, Failure> {
        let mark = ServiceMark::read(&self.folder);
        if let Some(run) = mark.as_ref().and_then(|mark| mark.run.clone()) {
            return Ok(Some(run));
        }
        let is_known =
            known_folders::has_node(&self.folder) && mark.is_none_or(|mark| mark.is_readable());
        let file = if is_known { node_yaml::find(&self.folder) } else { None };
        let Some(file) = file else {
            let message =
                format!("{} holds no node whose options are known", self.folder.display());
            let help = "start it once with `knhk-mesh up --detach`, `join` or `run`, or name its \
                        folder: --data-dir DIR";
            return Err(Failure::new(Code::NotFound, &message, help));
        };
        node_yaml::check(&file)?;
        let folder =
            FlagValue::new("node.data_dir", "--data-dir", self.folder.display().to_string());
        config_file::load(Some(&file), &[folder], [])?;
        Ok(None)
    }

    fn unit(&self) -> Result<String, Failure> {
        let run = self.invocation()?.unwrap_or_else(|| marking::invocation_of_up(&self.folder));
        let program = std::env::current_exe().map_err(|error| failed(&error))?;
        if launchd::is_used() {
            return self.job(program.display().to_string(), run);
        }
        let owner = self.owner()?;
        let text = unit::text(&program.display().to_string(), &self.folder, &run, owner);
        let config = node_yaml::find(&self.folder)
            .and_then(|file| config_file::load(Some(&file), &[], []).ok());
        let has_low_port = config.is_some_and(|config| (1..1_024).contains(&config.reach.tcp_port));
        Ok(if has_low_port && owner.is_some() { unit::with_low_ports(&text) } else { text })
    }

    fn job(&self, program: String, run: Invocation) -> Result<String, Failure> {
        // launchd does not start a job whose folder is missing.
        let has_directory = Path::new(&run.directory).is_dir();
        let job = plist::Job {
            heading: unit::heading(&self.folder),
            label: launchd::label(&self.file()?),
            words: [vec![program], run.words(&self.folder)].concat(),
            directory: if has_directory { &run.directory } else { "/" },
            environment: run.environment,
            log: &self.log_file(None),
            always_restarts: false,
            stop_timeout: unit::NODE_STOP_TIMEOUT,
            user: self.owner_name()?,
        };
        Ok(job.text())
    }

    /// The uid and the gid with which a unit of the system runs.
    fn owner(&self) -> Result<Option<(u32, u32)>, Failure> {
        let folder = self.folder.metadata().map_err(|error| failed(&error))?;
        Ok((self.init == InitSystem::System).then(|| (folder.uid(), folder.gid())))
    }

    fn owner_name(&self) -> Result<Option<String>, Failure> {
        let Some((user, _)) = self.owner()? else { return Ok(None) };
        let name = tool::run("/usr/bin/id", &["-un", &user.to_string()]);
        Ok(Some(name.map_err(|error| failed(&error))?.trim().into()))
    }

    /// Refuses what would leave the node with two units, or with files of another user.
    fn check(&self, verb: &str) -> Result<(), Failure> {
        let user = rustix::process::geteuid();
        let is_own = self.folder.metadata().map_or(true, |folder| folder.uid() == user.as_raw());
        let for_system = format!("run `sudo knhk-mesh service {verb} --system {}`", self.flag());
        let (message, help) = match self.init {
            InitSystem::System if !user.is_root() => {
                ("only root can change system units", for_system)
            }
            InitSystem::User if !is_own => ("the folder belongs to another user", for_system),
            InitSystem::User if InitSystem::System.find(&self.folder).is_some() => {
                ("this node has a system unit", for_system)
            }
            _ => return self.init.check(),
        };
        Err(Failure::new(Code::Denied, &message, &help))
    }

    async fn install(&self, json: bool) -> Result<(), Failure> {
        let text = self.unit()?;
        self.check("install")?;
        let before = ServiceMark::read(&self.folder);
        let has_other = |mark: &ServiceMark| {
            mark.unit.is_some() && mark.start.starts_with(InitSystem::User.command())
        };
        if self.init == InitSystem::System && before.as_ref().is_some_and(has_other) {
            let help = format!("let that user run `knhk-mesh service uninstall {}`", self.flag());
            return Err(Failure::new(Code::Conflict, &"this node has a user unit", &help));
        }
        let file = self.file()?;
        let name = init_system::name(&file);
        let is_new = !file.exists();
        let socket = socket::in_folder(&self.folder);
        let was_running = !running::has_ended(&socket);
        let progress = ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear);
        let started = async {
            self.enable(&file, &text).map_err(|error| failed(&error))?;
            if !running::has_ended(&socket) {
                down::stop(&socket, None).await?;
            }
            progress.set_message(format!("waiting for {name} to start"));
            progress.enable_steady_tick(Duration::from_millis(100));
            self.init.restart(&file).map_err(|error| failed(&error))?;
            // `systemctl` has waited already.
            let Some(launchd) = self.init.launchd() else { return Ok(()) };
            launchd.until_ready(&file, &socket).await.map_err(|error| failed(&error))
        };
        let started = started.await;
        drop(progress);
        if let Err(why) = started {
            return Err(self.undo(&why, &file, is_new.then_some(before), was_running));
        }
        let Startup { at_boot, to_do, when } = self.startup();
        if json {
            let done = json!({ "unit": name, "file": file, "at_boot": at_boot, "to_do": to_do });
            return stdout::print_line(&done);
        }
        let (file, log) = (file.display(), self.log_command(&name, None));
        let mut said = format!("The node runs as {file}.\n{when}\n`{log}` shows its log.");
        if matches!(knhk_mesh::Proxy::from_environment(), Ok(Some(_))) {
            // It may hold a password, and all users can read a unit.
            let how = if launchd::is_used() { "to that file" } else { "with `systemctl edit`" };
            said += &format!("\nThe unit lacks HTTPS_PROXY. If the node needs it, add it {how}.");
        }
        if launchd::is_used() && self.init == InitSystem::User {
            said += "\nmacOS may block its access to the local network; `knhk-mesh doctor` checks \
                     its links.";
        }
        stdout::print_line(&escaped_lines(&said))
    }

    /// The file that the unit of the node has, or would get.
    fn file(&self) -> Result<PathBuf, Failure> {
        let is_default =
            socket::default_data_dir().is_some_and(|default| canonical(&default) == self.folder);
        let file = self.init.file_for(&self.folder, is_default);
        file.ok_or_else(|| failed(&"no file name is available for the unit"))
    }

    /// Lets the units start at boot if that is possible. A user's units need lingering for it.
    fn startup(&self) -> Startup {
        let user = rustix::process::getuid().as_raw().to_string();
        let is_launchd = launchd::is_used();
        if self.init == InitSystem::System || (!is_launchd && systemd::linger(&user).is_ok()) {
            return Startup { at_boot: true, to_do: None, when: "It starts at boot.".into() };
        }
        if is_launchd {
            let when = "It runs while you are logged in. One with --system would start at boot.";
            return Startup { at_boot: false, to_do: None, when: when.into() };
        }
        let to_do = format!("sudo loginctl enable-linger {user}");
        let when = format!("It runs only while you are logged in, until you run `{to_do}`.");
        Startup { at_boot: false, to_do: Some(to_do), when }
    }

    /// Where launchd writes the log of the node, or that of a unit beside it.
    fn log_file(&self, role: Option<&Role>) -> PathBuf {
        self.folder
            .join(role.map_or(log::FILE.into(), |it| format!("{}-{}.log", it.command, it.name)))
    }

    fn log_command(&self, name: &str, role: Option<&Role>) -> String {
        if launchd::is_used() {
            return format!("tail {}", shell_quote(&self.log_file(role).display()));
        }
        let whose = if self.init == InitSystem::User { " --user" } else { "" };
        format!("journalctl{whose} -u {name}")
    }

    fn enable(&self, file: &Path, text: &str) -> io::Result<()> {
        let name = init_system::name(file);
        self.init.enable(file, text)?;
        // From here on, no agent starts the node while it is stopped.
        let start = self.init.start_command(file);
        let run = ServiceMark::read(&self.folder).and_then(|mark| mark.run);
        ServiceMark::write(Some(&ServiceMark::of_unit(name, start, run)), &self.folder)
    }

    /// Rolls back a failed first installation, and restores the mark from `before` it.
    fn undo(
        &self,
        why: &Failure,
        file: &Path,
        before: Option<Option<ServiceMark>>,
        was_running: bool,
    ) -> Failure {
        let name = init_system::name(file);
        let mut help = format!("`{}` may say why", self.log_command(&name, None));
        if let Some(before) = before {
            self.init.discard(file);
            let _ = ServiceMark::write(before.as_ref(), &self.folder);
            help.push_str(". The unit was removed again");
            let is_stopped = || running::has_ended(&socket::in_folder(&self.folder));
            if was_running && is_stopped() && before.is_none() && self.init == InitSystem::User {
                let _ = self.detach();
            }
            if is_stopped() {
                let start = before.map_or_else(|| self.up(), |mark| mark.start);
                help.push_str(&format!("; `{start}` starts the node without it"));
            }
        }
        Failure::new(Local::Service, why, &help)
    }

    fn up(&self) -> String {
        format!("knhk-mesh up --detach {}", self.flag())
    }

    fn detach(&self) -> io::Result<()> {
        let mut up = Command::new(std::env::current_exe()?);
        up.args(["up", "--detach", "--data-dir"]).arg(&self.folder);
        up.stdin(Stdio::null()).output().map(drop)
    }

    fn uninstall(&self, json: bool) -> Result<(), Failure> {
        let mark = ServiceMark::read(&self.folder).filter(|mark| mark.unit.is_some());
        let file = self.init.find(&self.folder);
        let (roles, workers): (Vec<_>, Vec<_>) =
            self.init.companions(&self.folder).into_iter().unzip();
        if file.is_some() || !workers.is_empty() || InitSystem::System.find(&self.folder).is_some()
        {
            self.check("uninstall")?;
        }
        // Somebody may have removed the unit by hand, which leaves the mark.
        let is_ours = |mark: &ServiceMark| mark.start.starts_with(self.init.command());
        let has_unit = file.is_some() || mark.as_ref().is_some_and(is_ours);
        if !has_unit && workers.is_empty() {
            let message = format!("the node in {} has no such unit", self.folder.display());
            let help = "give the same --data-dir, and --user or --system, as to `service install`";
            return Err(Failure::new(Code::NotFound, &message, help));
        }
        // The workers go first, because they need the node to report their tasks.
        let removed = workers.iter().chain(&file).try_for_each(|file| self.init.remove(file));
        removed.map_err(|error| failed(&error))?;
        let mut said: Vec<_> = workers
            .iter()
            .zip(roles)
            .map(|(file, role)| {
                let (noun, name) = (role.noun(), init_system::name(file));
                format!("The {noun} {name} is stopped, and its unit is removed.")
            })
            .collect();
        let mut start = None;
        if has_unit {
            let left =
                mark.and_then(|mark| mark.run).map(|run| ServiceMark::of_run(run, &self.folder));
            ServiceMark::write(left.as_ref(), &self.folder).map_err(|error| failed(&error))?;
            let start = start.insert(left.map_or_else(|| self.up(), |mark| mark.start));
            said.push(format!("The unit is removed. `{start}` starts the node."));
        }
        if json {
            return stdout::print_line(
                &json!({ "file": file, "start": start, "workers": workers }),
            );
        }
        stdout::print_line(&escaped_lines(&said.join("\n")))
    }
}

fn failed(why: &dyn std::fmt::Display) -> Failure {
    Failure::new(Local::Service, why, "remove the cause, and run this command again")
}
