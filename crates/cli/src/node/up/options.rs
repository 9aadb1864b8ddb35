//! The options of `up` and `join`, and how they get into `node.yaml`.
//!
//! ```text
//!   flags > variables > node.yaml > the file of -c > automatic values > defaults
//! ```
//!
//! A flag changes its key in `node.yaml`, and `-c` changes the key `extends`. The name of the host
//! and the port that the node has found are automatic values. Nothing is written unless the node
//! has started.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use knhk_mesh::config_file::{self, FlagValue, NodeConfig, Origin, edit, keys};
use knhk_mesh::storage::text_file;
use serde_json::{Value as Json, json};

use crate::failure::{Failure, Local};
use crate::node::config;
use crate::node::log::Log;
use crate::node::node_yaml;
use crate::node::run::Run;

/// The keys with paths. They are kept as absolute ones, because the next start may be elsewhere.
const PATHS: [&str; 7] = [
    "node.identity",
    "node.certificate",
    "mesh.ca_file",
    "control_socket",
    "http.token_file",
    "invitation_file",
    "secret_file",
];

#[derive(Clone, Debug)]
pub(crate) struct Options {
    run: Run,
    folder: PathBuf,
    /// The file of `-c`, unless that is `node.yaml` itself.
    file: Option<PathBuf>,
}

impl Options {
    pub(super) fn new(run: &Run, folder: &Path) -> Options {
        let own = node_yaml::path(folder).canonicalize().ok();
        let file = config::named(run.config.as_deref());
        let file = file.filter(|file| own.is_none() || file.canonicalize().ok() != own);
        let file = file.map(|file| std::path::absolute(&file).unwrap_or(file));
        Options { run: run.clone(), folder: folder.into(), file }
    }

    /// The given options, merged with those saved in `node.yaml`.
    pub(super) fn for_this_start(&self, log: Log) -> Result<Run, Failure> {
        let path = node_yaml::path(&self.folder);
        if let Some(changed) = node_yaml::check(&path)? {
            log.warn(&changed, &[("help", node_yaml::IF_CHANGED.into())]);
        }
        if let Some(file) = self.file.as_ref().filter(|file| !is_regular_file(file)) {
            let message = format!("{} is not a file that the next start can read", file.display());
            let help = "save the configuration in a file, and give that to -c";
            return Err(Failure::new(Local::BadConfiguration, &message, help));
        }
        // Without a text, the file itself is loaded, which tells why it cannot be read.
        let text = node_yaml::read(&self.folder).ok().map(|old| {
            self.warn_of_differences(&old, log);
            self.with_file(&old)
        });
        let mut run = Run { config: Some(path), text, ..self.run.clone() };
        run.node.data_dir = Some(self.folder.display().to_string());
        Ok(run)
    }

    fn is_new_file(&self, text: &str) -> bool {
        let before = edit::get(text, "extends");
        let before = before.as_ref().and_then(Json::as_str).map(|file| self.folder.join(file));
        self.file.as_ref().is_some_and(|file| {
            before.is_none_or(|before| before.canonicalize().ok() != file.canonicalize().ok())
        })
    }

    /// The keys to which both `text` and the file of `-c` give values, and whether these differ.
    fn in_both(&self, text: &str) -> Vec<(&'static str, bool)> {
        let Some(file) = self.file.as_ref().and_then(|file| text_file::read(file).ok()) else {
            return Vec::new();
        };
        let paths = keys::all().iter().map(|key| key.path.as_str());
        let paths = paths.filter(|path| *path != "extends" && !edit::is_automatic(text, path));
        paths
            .filter_map(|path| Some((path, edit::get(text, path)? != edit::get(&file, path)?)))
            .collect()
    }

    /// Sets `extends` to the file of `-c`. A newly given file is more recent than the saved
    /// options, so it overrides them.
    fn with_file(&self, text: &str) -> String {
        let text = node_yaml::upgraded(text);
        let Some(file) = &self.file else { return text };
        if !self.is_new_file(&text) {
            return text;
        }

        let both = self.in_both(&text);
        let text = both.into_iter().fold(text, |text, (path, _)| edit::unset(&text, path));
        edit::set(&text, "extends", &file.display().to_string().into())
    }

    fn warn_of_differences(&self, text: &str, log: Log) {
        if self.run.config.is_none() {
            return;
        }
        let Some(file) = &self.file else { return };

        let flags = self.run.flags();
        let is_open =
            |path: &str| !PATHS.contains(&path) && flags.iter().all(|flag| flag.key != path);
        let both = self.in_both(text).into_iter();
        let both = both.filter(|(path, differs)| *differs && is_open(path));
        let paths: Vec<_> = both.map(|(path, _)| path).collect();
        if paths.is_empty() {
            return;
        }

        let (file, own) = (file.display(), node_yaml::path(&self.folder));
        let own = own.display();
        let (what, help) = match self.is_new_file(text) {
            true => (format!("{file} replaces values of {own}"), "they stay there as comments"),
            false => (
                format!("{own} overrides values of {file}"),
                "remove them there to stop overriding",
            ),
        };
        log.warn(&what, &[("keys", paths.into()), ("help", help.into())]);
    }

    /// The given options that only a start could apply: those that `node.yaml` does not have with
    /// the value that they have in `config`.
    pub(super) fn unsaved(&self, config: &NodeConfig) -> Vec<String> {
        let text = node_yaml::upgraded(&node_yaml::read(&self.folder).unwrap_or_default());
        let name = node_yaml::path(&self.folder).display().to_string();
        let folder =
            FlagValue::new("node.data_dir", "--data-dir", self.folder.display().to_string());
        // The variables of this process say nothing about the running node.
        let saved = config_file::parse(&name, &text, &[folder], []);
        let saved = saved.map(|saved| saved.values()).unwrap_or_default();

        // Port 0 asks for any port, and the one that the node has found was saved.
        let mut wanted = config.values();
        if let Some(bind) = config.node.bind
            && bind.port() == 0
            && let Some(Ok(found)) = saved["node"]["bind"].as_str().map(str::parse::<SocketAddr>)
        {
            wanted["node"]["bind"] = json!(SocketAddr::new(bind.ip(), found.port()));
        }

        let mut unsaved = Vec::new();
        if self.run.config.is_some() && self.is_new_file(&text) {
            unsaved.push("--config".to_owned());
        }
        for FlagValue { key, flag, .. } in self.run.flags() {
            let is_used_by_join = ["reach.via", "node.data_dir", "invitation_file"].contains(&key);
            if !is_used_by_join && value_to_save(&wanted, key) != value_to_save(&saved, key) {
                unsaved.push(flag);
            }
        }
        unsaved
    }

    /// Saves `--via` for a node that was running already.
    pub(super) fn save_via(&self, config: &NodeConfig) -> Result<(), Failure> {
        if self.run.node.via.is_none() {
            return Ok(());
        }

        let written = node_yaml::read(&self.folder).and_then(|text| {
            let via = json!(config.reach.via);
            let text = edit::set(&node_yaml::upgraded(&text), "reach.via", &via);
            node_yaml::write(&self.folder, &text)
        });
        written.map_err(|error| {
            let file = node_yaml::path(&self.folder);
            let message = format!("cannot save the new hosts in {}: {error}", file.display());
            let help = "the node forgets them when it stops, so give --via to its next start";
            Failure::new(Local::DataDir, &message, help).caused_by(&error)
        })
    }

    /// Writes the options of a node that has started with `config`, and listens on `port`.
    pub(super) fn save(&self, config: &NodeConfig, port: u16) -> io::Result<()> {
        // Somebody may have edited the file while the node was joining.
        let text = node_yaml::read(&self.folder)?;
        // The variable may be meant for another node, so its file counts only for this start.
        let is_given = self.run.config.is_some();
        let mut text = if is_given { self.with_file(&text) } else { node_yaml::upgraded(&text) };
        let mut values = config.values();
        let bind = config.node.bind.map(|bind| SocketAddr::new(bind.ip(), port));
        values["node"]["bind"] = json!(bind);
        let value = |path: &str| value_to_save(&values, path);
        let flags = self.run.flags();
        let is_flag = |path: &str| flags.iter().any(|flag| flag.key == path);
        let mut automatic = Vec::from_iter(bind.is_none().then(|| ("network.port", port.into())));
        for path in ["node.name", "node.region", "node.bind"] {
            // The name of the host is passed on like a flag.
            let is_set = matches!(config.origin(path), Origin::Environment(_) | Origin::Flag(_));
            automatic.extend((is_set && !is_flag(path)).then(|| (path, value(path))));
        }
        for (path, value) in automatic {
            if edit::get(&text, path).is_none() || edit::is_automatic(&text, path) {
                text = edit::set_automatic(&text, path, &value);
            }
        }
        let own = node_yaml::path(&self.folder).display().to_string();
        let is_relative = |path: &&str| {
            let file = values.pointer(&format!("/{}", path.replace('.', "/")));
            let file = file.and_then(Json::as_str).filter(|file| Path::new(file).is_relative());
            file.is_some() && config.file_of(path).is_some_and(|file| file != own)
        };
        let given = flags.iter().map(|flag| flag.key).filter(|path| *path != "node.data_dir");
        for path in
            given.chain(PATHS.into_iter().filter(is_relative)).chain(replaced(&flags, config))
        {
            text = edit::set(&text, path, &value(path));
        }
        node_yaml::write(&self.folder, &text)
    }
}

/// The value of the key `path` in `values`, as `node.yaml` keeps it.
fn value_to_save(values: &Json, path: &str) -> Json {
    let value = values.pointer(&format!("/{}", path.replace('.', "/")));
    let value = value.cloned().unwrap_or_default();
    if PATHS.contains(&path)
        && let Some(file) = value.as_str()
        && let Ok(whole) = std::path::absolute(file)
    {
        return whole.display().to_string().into();
    }
    value
}

/// The keys that `--otel` has overridden besides its own.
fn replaced<'a>(
    flags: &[FlagValue],
    config: &'a NodeConfig,
) -> impl Iterator<Item = &'static str> + 'a {
    let has_flag = flags.iter().any(|flag| flag.key == "observability.otel_endpoint");
    let paths = ["observability.otel_endpoints", "observability.otel_collector_per_region"];
    paths.into_iter().filter(move |path| has_flag && config.origin(path) != Origin::Default)
}

/// Whether `file` will exist at the next start, unlike a pipe or a descriptor of this process.
fn is_regular_file(file: &Path) -> bool {
    file.is_file() && !file.starts_with("/dev/fd") && !file.starts_with("/dev/stdin")
}

#[cfg(test)]
mod tests {
    use knhk_mesh_testkit::Folder;

    use super::*;

    #[test]
    fn hosts_that_cannot_be_saved_are_an_error() {
        let folder = Folder::new();
        std::fs::create_dir(node_yaml::path(folder.root())).unwrap();
        let mut run = Run::default();
        run.node.via = Some("127.0.0.8:7".into());
        let config = config_file::load(None, &run.flags(), []).unwrap();

        assert!(Options::new(&run, folder.root()).save_via(&config).is_err());
    }
}
