//! A unit beside that of the node, for `work`, `expose` or `reach`. Such units are found by their
//! heading, so the data folder has no record of them.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::json;

use super::init_system::{self, InitSystem};
use super::unit::Role;
use super::{Node, Startup, failed, launchd, plist, unit};
use crate::control::known_folders;
use crate::failure::{Code, Failure};
use crate::output::stdout;
use crate::output::terminal::escaped_lines;

pub(super) struct Companion<'a> {
    pub(super) node: &'a Node,
    pub(super) role: Role,
    /// The arguments of `knhk-mesh`.
    pub(super) words: Vec<String>,
    pub(super) stop_timeout: Duration,
}

impl Node {
    pub(super) fn check_exists(&self) -> Result<(), Failure> {
        if known_folders::has_node(&self.folder) {
            return Ok(());
        }
        let message = format!("{} holds no node", self.folder.display());
        let help = "start one with `knhk-mesh up --detach` or `join`, or name its folder: \
                    --data-dir DIR";
        Err(Failure::new(Code::NotFound, &message, help))
    }
}

impl Companion<'_> {
    pub(super) fn unit(&self) -> Result<String, Failure> {
        let Companion { node, role, stop_timeout, .. } = self;
        let text = |path: io::Result<PathBuf>| {
            let path = path.map_err(|error| failed(&error))?.into_os_string();
            path.into_string().map_err(|path| failed(&format!("{path:?} is not UTF-8")))
        };
        let (program, directory) = (text(std::env::current_exe())?, text(std::env::current_dir())?);
        let (words, path) = (self.words.clone(), std::env::var("PATH").ok());
        if launchd::is_used() {
            let job = plist::Job {
                heading: role.heading(&node.folder),
                label: launchd::label(&self.file()?),
                words: [vec![program], words].concat(),
                directory: &directory,
                environment: path.map(|path| ("PATH".into(), path)).into_iter().collect(),
                log: &node.log_file(Some(role)),
                always_restarts: true,
                stop_timeout: *stop_timeout,
                user: node.owner_name()?,
            };
            return Ok(job.text());
        }
        Ok(unit::Companion {
            program: &program,
            words,
            folder: &node.folder,
            role,
            node_unit: &init_system::name(&node.file()?),
            directory: &directory,
            path,
            stop_timeout: *stop_timeout,
            owner: node.owner()?,
        }
        .text())
    }

    /// The file that its unit has, or would get.
    fn file(&self) -> Result<PathBuf, Failure> {
        let (Node { folder, init }, of_node) = (self.node, self.node.file()?);
        let of_node = of_node.file_stem().unwrap_or_default().display();
        let stem = format!("{of_node}-{}-{}", self.role.command, self.role.name.replace(',', "-"));
        let file = init.companions(folder).remove(&self.role).or_else(|| init.free_file(&stem));
        file.ok_or_else(|| failed(&"no file name is available for the unit"))
    }

    /// `url` is that of `reach`.
    pub(super) fn install(&self, url: Option<String>, json: bool) -> Result<(), Failure> {
        let (Node { folder, init }, text, file) = (self.node, self.unit()?, self.file()?);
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
            let mut done =
                json!({ "unit": name, "file": file, "at_boot": at_boot, "to_do": to_do });
            url.into_iter().for_each(|url| done["url"] = url.into());
            return stdout::print_line(&done);
        }
        let (file, log) = (file.display(), self.node.log_command(&name, Some(&self.role)));
        let (url, noun) = (url.map(|url| url + "\n").unwrap_or_default(), self.role.noun());
        let mut said = format!("{url}The {noun} runs as {file}.\n{when}\n`{log}` shows its log.");
        if !is_new {
            let whose = if self.role.is_worker() { "queue" } else { "name" };
            said += &format!("\nIt has replaced the {noun} that this {whose} had.");
        }
        if !has_node {
            said += &format!("\nIt needs the node, which has no unit here: `{for_node}` adds one.");
        }
        stdout::print_line(&escaped_lines(&said))
    }
}

/// Stops a companion, and removes its unit.
pub(super) fn uninstall(node: &Node, role: &Role, json: bool) -> Result<(), Failure> {
    let Some(file) = node.init.companions(&node.folder).remove(role) else {
        let (folder, noun) = (node.folder.display(), role.noun());
        let message = format!("the node in {folder} has no {noun} for {}", role.name);
        let help = "`knhk-mesh service status` lists the units; give the same --data-dir, and \
                    --user or --system, as to `service install`";
        return Err(Failure::new(Code::NotFound, &message, help));
    };
    node.check(&format!("uninstall --{} {}", role.command, role.name))?;
    node.init.remove(&file).map_err(|error| failed(&error))?;
    match json {
        true => stdout::print_line(&json!({ "file": file })),
        false => {
            stdout::print_line(&format!("The {} is stopped, and its unit is removed.", role.noun()))
        }
    }
}
