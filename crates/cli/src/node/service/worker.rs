//! `service install --work`: a unit that runs `work` beside the node.

use std::ffi::OsString;

use super::Node;
use super::companion::Companion;
use super::unit::{self, Role};
use crate::coding_agent::client::Client;
use crate::control::check_name;
use crate::failure::{Code, Failure};
use crate::flags::ScopeFlag;
use crate::supervisor;
use crate::worker::options::WorkOptions;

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
    pub(super) fn check(&self) -> Result<(), Failure> {
        let mut names = self.queue.split(',').chain(self.options.as_agent.as_deref());
        names.try_for_each(check_name)?;
        if !(1_000..=86_400_000).contains(&self.options.ttl.as_millis()) {
            return Err(Failure::new(Code::Usage, &"--ttl is out of range", "use 1s to 24h"));
        }
        self.node.check_exists()?;
        let command: Vec<_> = self.command.iter().map(OsString::from).collect();
        self.options.check(&command)
    }

    pub(super) fn companion(&self) -> Companion<'_> {
        let mut words = vec!["work".into(), self.queue.into()];
        words.push(format!("--data-dir={}", self.node.folder.display()));
        words.extend((self.scope == ScopeFlag::Region).then(|| "--scope=region".into()));
        words.extend([self.options.arguments(), vec!["--".into()], self.command.into()].concat());
        let stop_timeout = self.options.drain_after_sigterm() + unit::COMPANION_STOP_TIMEOUT;
        Companion { node: self.node, role: Role::new("work", self.queue), words, stop_timeout }
    }

    pub(super) fn install(&self, json: bool) -> Result<(), Failure> {
        self.node.check("install --work QUEUE")?;
        let program = self.options.client().map(Client::program);
        let program = program.or(self.command.first().map(String::as_str));
        if let Some(program) = program.filter(|program| !supervisor::is_executable(program)) {
            return Err(supervisor::not_started(program.as_ref(), &"no such program"));
        }
        self.companion().install(None, json)
    }
}
