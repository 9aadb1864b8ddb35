//! `service install --work`: a unit that runs `work` beside the node. Such units are found by their
//! heading, so the data folder has no record of them.

use std::ffi::OsString;
use std::io;
use std::path::PathBuf;

use knhk_mesh::config::is_name;
use serde_json::json;

use super::init_system::{self, InitSystem};
use super::{Node, Startup, failed, launchd, plist, unit};
use crate::control::coding_client::Client;
use crate::control::known_folders;
use crate::control::work_options::WorkOptions;
use crate::failure::{Code, Failure};
use crate::flags::ScopeFlag;
use crate::output::terminal::escaped_lines;
use crate::output::{eprint, stdout};
use crate::supervisor;

/// A worker of `node`.
pub(super) struct Worker<'a> {
    pub(super) node: &'a Node,
    pub(super) queue: &'a str,
    pub(super) options: &'a WorkOptions,
    pub(super) scope: ScopeFlag,
    pub(super) command: &'a [String],
}

impl Worker<'_> {
    /// Refuses what would make the worker fail at each start.
    pub(super) fn check(&self, json: bool) -> Result<(), Failure> {
        let mut names = self.queue.split(',').chain(self.options.as_agent.as_deref());
        if let Some(name) = names.find(|name| !is_name(name)) {
            let help = "a name has up to 64 letters, digits, dots, hyphens and underscores";
            return Err(Failure::new(Code::Usage, &format!("{name:?} is not a valid name"), help));
        }
        if !(1_000..=86_400_000).contains(&self.options.ttl.as_millis()) {
            return Err(Failure::new(Code::Usage, &"--ttl is out of range", "use 1s to 24h"));
        }
        if !known_folders::has_node(&self.node.folder) {
            let message = format!("{} holds no node", self.node.folder.display());
            let help = "start one with `knhk-mesh up --detach` or `join`, or name its folder: \
                        --data-dir DIR";
            return Err(Failure::new(Code::NotFound, &message, help));
        }
        let command: Vec<_> = self.command.iter().map(OsString::from).collect();
        if let Some(warning) = self.options.check(&command)?.filter(|_| !json) {
            eprint(&warning);
        }
        Ok(())
    }

    pub(super) fn unit(&self) -> Result<String, Failure> {
        let folder = &self.node.folder;
        let text = |path: io::Result<PathBuf>| {
            let path = path.map_err(|error| failed(&error))?.into_os_string();
            path.into_string().map_err(|path| failed(&format!("{path:?} is not UTF-8")))
        };
        let mut words = vec!["work".into(), self.queue.into()];
        words.push(format!("--data-dir={}", folder.display()));
        words.extend((self.scope == ScopeFlag::Region).then(|| "--scope=region".into()));
        words.extend([self.options.arguments(), vec!["--".into()], self.command.into()].concat());
        let (program, directory) = (text(std::env::current_exe())?, text(std::env::current_dir())?);
        let path = std::env::var("PATH").ok();
        let stop_timeout = self.options.drain.unwrap_or_default() + unit::WORKER_STOP_TIMEOUT;
        if launchd::is_used() {
            let job = plist::Job {
                heading: unit::worker_heading(folder, self.queue),
                label: launchd::label(&self.file()?),
                words: [vec![program], words].concat(),
                directory: &directory,
                environment: path.map(|path| ("PATH".into(), path)).into_iter().collect(),
                log: &self.node.log_file(Some(self.queue)),
                always_restarts: true,
                stop_timeout,
                user: self.node.owner_name()?,
            };
            return Ok(job.text());
        }
        Ok(unit::Worker {
            program: &program,
            words,
            folder,
            queue: self.queue,
            node_unit: &init_system::name(&self.node.file()?),
            directory: &directory,
            path,
            stop_timeout,
            owner: self.node.owner()?,
        }
        .text())
    }

    /// The file that its unit has, or would get.
    fn file(&self) -> Result<PathBuf, Failure> {
        let (Node { folder, init }, of_node) = (self.node, self.node.file()?);
        let of_node = of_node.file_stem().unwrap_or_default().display();
        let stem = format!("{of_node}-work-{}", self.queue.replace(',', "-"));
        let file = init.find_worker(folder, self.queue).or_else(|| init.free_file(&stem));
        file.ok_or_else(|| failed(&"there is no place for the unit"))
    }

    pub(super) fn install(&self, json: bool) -> Result<(), Failure> {
        let Node { folder, init } = self.node;
        let text = self.unit()?;
        self.node.check("install --work QUEUE")?;
        let program = self.options.client().map(Client::program);
        let program = program.or(self.command.first().map(String::as_str));
        if let Some(program) = program.filter(|program| !supervisor::is_executable(program)) {
            return Err(supervisor::not_started(program.as_ref(), &"no such program"));
        }
        let file = self.file()?;
        let (name, is_new) = (init_system::name(&file), !file.exists());
        let started = init.enable(&file, &text).and_then(|()| init.restart(&file));
        if let Err(error) = started {
            if is_new {
                init.discard(&file);
            }
            return Err(failed(&error));
        }
        let Startup { at_boot, to_do, when } = self.node.startup();
        let has_node = init.find(folder).is_some();
        let system = if *init == InitSystem::System { " --system" } else { "" };
        let for_node = format!("knhk-mesh service install{system} {}", self.node.flag());
        if json {
            let to_do = to_do.or((!has_node).then_some(for_node));
            let done = json!({ "unit": name, "file": file, "at_boot": at_boot, "to_do": to_do });
            return stdout::print_line(&done);
        }
        let (file, log) = (file.display(), self.node.log_command(&name, Some(self.queue)));
        let mut said = format!("The worker runs as {file}.\n{when}\n`{log}` shows its log.");
        if !is_new {
            said += "\nIt has replaced the worker that this queue had.";
        }
        if !has_node {
            said += &format!("\nIt needs the node, which has no unit here: `{for_node}` adds one.");
        }
        stdout::print_line(&escaped_lines(&said))
    }
}

/// Stops the worker of `queue`, and removes its unit.
pub(super) fn uninstall(node: &Node, queue: &str, json: bool) -> Result<(), Failure> {
    let Some(file) = node.init.find_worker(&node.folder, queue) else {
        let message = format!("the node in {} has no worker for {queue}", node.folder.display());
        let help = "`knhk-mesh service status` lists the units; give the same --data-dir, and \
                    --user or --system, as to `service install`";
        return Err(Failure::new(Code::NotFound, &message, help));
    };
    node.check("uninstall --work QUEUE")?;
    node.init.remove(&file).map_err(|error| failed(&error))?;
    match json {
        true => stdout::print_line(&json!({ "file": file })),
        false => stdout::print_line(&"The worker is stopped, and its unit is removed."),
    }
}
