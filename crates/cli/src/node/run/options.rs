//! Turns the options of `run`, `up` and `join` into a configuration.

use std::path::PathBuf;

use clap::ValueEnum;
use knhk_mesh::config_file::{self, FlagValue, NodeConfig, edit};
use knhk_mesh::storage::text_file;

use super::Run;
use crate::control::socket;
use crate::failure::Failure;
use crate::node::config;
use crate::node::log::{self, LogFormat};
use crate::node::node_yaml;

/// Reads the configuration.
pub(crate) fn load(run: &Run) -> Result<NodeConfig, Failure> {
    let file = config::named(run.config.as_deref());
    let loaded = match file.as_ref().zip(run.text.as_ref()) {
        Some((file, text)) => {
            let name = file.display().to_string();
            config_file::parse(&name, text, &run.flags(), config::environment())
        }
        None => config::placement::load(file.as_deref(), &run.flags()),
    };
    Ok(loaded?)
}

/// Whether the user has set the port in a file. Then `up` must not fall back to another port, which
/// the firewall would block.
pub(super) fn has_own_port(config: &NodeConfig) -> bool {
    let is_automatic = |file| {
        let text = text_file::read(file).unwrap_or_default();
        edit::is_automatic(&node_yaml::upgraded(&edit::join_sections(&text)), "network.port")
    };
    config.file_of("network.port_range").is_some()
        || config.file_of("network.port").is_some_and(|file| !is_automatic(file))
}

impl Run {
    /// The flags that were given, except for `--config`.
    pub(crate) fn flags(&self) -> Vec<FlagValue> {
        let form = self.log.and_then(|form| form.to_possible_value());
        let socket = self.control_socket.as_ref().map(|path| path.display().to_string());
        let own = [
            ("bootstrap.seeds", "--seeds", self.seeds.clone()),
            ("control_socket", "--control-socket", socket),
            ("log", "--log", form.map(|form| form.get_name().to_owned())),
        ];
        let own =
            own.into_iter().filter_map(|(key, flag, text)| Some(FlagValue::new(key, flag, text?)));
        self.node.values().into_iter().chain(self.telemetry.values()).chain(own).collect()
    }

    /// The arguments that give these options to another process.
    pub(crate) fn arguments(&self) -> Vec<String> {
        let file = self.config.iter().map(|file| format!("--config={}", file.display()));
        file.chain(self.flags().into_iter().map(|flag| format!("{}={}", flag.flag, flag.text)))
            .collect()
    }

    /// The socket that a flag, a variable or the file names, else that of the data folder.
    pub(super) fn socket(&self, config: &NodeConfig) -> Option<PathBuf> {
        let flag = self.control_socket.as_deref();
        let of_file =
            if socket::is_named_by_variable() { None } else { config.control_socket.as_deref() };
        socket::named(flag.or(of_file), config.node.data_dir.as_deref())
    }

    /// The format of the log that the flag names, or the file unless the variable does.
    pub(crate) fn log_format(&self, config: &NodeConfig) -> Option<LogFormat> {
        let has_variable = std::env::var_os(log::VARIABLE).is_some_and(|form| !form.is_empty());
        if self.log.is_some() || has_variable {
            return self.log;
        }
        LogFormat::from_str(config.log.as_ref()?, true).ok()
    }
}
