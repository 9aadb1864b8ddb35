//! The file `service.json`, which marks the data folder of a service. `mcp` and the Python client
//! do not start such a node: they lack its options, and its manager could not start it again.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::Path;

use knhk_mesh::config_file::{NodeConfig, keys};
use serde::{Deserialize, Serialize};

use crate::config;
use crate::control::running::word;
use crate::failure::Failure;
use crate::run::Run;
use crate::run::log::Log;
use crate::up::kept;

const FILE: &str = "service.json";
const FORMAT: u32 = 1;
/// The variables that configure a node besides those of the keys. Secrets are not among them.
const VARIABLES: [&str; 3] = ["KNHK_MESH_CONFIG", "KNHK_MESH_CONTROL_SOCKET", "KNHK_MESH_LOG"];

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Mark {
    format: u32,
    /// The command with which a person starts the node.
    pub(crate) start: String,
    /// The unit that `service install` has written.
    pub(crate) unit: Option<String>,
    /// How `run` last started the node. `None` if `node.yaml` has all its options.
    pub(super) run: Option<Invocation>,
}

/// What `run` was given, except for the data folder, which may move.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Invocation {
    pub(super) arguments: Vec<String>,
    pub(super) environment: BTreeMap<String, String>,
    /// The working directory, at which relative paths begin.
    pub(super) directory: String,
}

impl Invocation {
    /// That of a node whose options are in `node.yaml`.
    pub(super) fn of_up(folder: &Path) -> Invocation {
        let arguments = vec![format!("--config={}", kept::path(folder).display())];
        Invocation {
            arguments,
            environment: BTreeMap::new(),
            directory: folder.display().to_string(),
        }
    }

    /// The arguments of the command for the node in `folder`.
    pub(super) fn words(&self, folder: &Path) -> Vec<String> {
        let folder = format!("--data-dir={}", folder.display());
        [vec!["run".into()], self.arguments.clone(), vec![folder]].concat()
    }

    fn line(&self, folder: &Path) -> String {
        let variables =
            self.environment.iter().map(|(name, text)| format!("{name}={} ", word(text)));
        let words = Vec::from_iter(self.words(folder).iter().map(word)).join(" ");
        format!("cd {} && {}knhk-mesh {words}", word(&self.directory), String::from_iter(variables))
    }
}

impl Mark {
    /// The mark of `folder`. One that cannot be read still counts.
    pub(crate) fn read(folder: &Path) -> Option<Mark> {
        let path = folder.join(FILE);
        let read = || serde_json::from_slice::<Mark>(&fs::read(&path).ok()?).ok();
        path.exists().then(|| {
            read().filter(|mark| mark.format == FORMAT).unwrap_or_else(|| {
                let start = format!("knhk-mesh run --data-dir {} OPTIONS", word(&folder.display()));
                Mark { format: 0, start, unit: None, run: None }
            })
        })
    }

    pub(super) const fn is_readable(&self) -> bool {
        self.format == FORMAT
    }

    /// The mark of a node that has this unit.
    pub(super) fn of_unit(unit: String, start: String, run: Option<Invocation>) -> Mark {
        Mark { format: FORMAT, start, unit: Some(unit), run }
    }

    /// The mark of a node that `run` starts.
    pub(super) fn of_run(run: Invocation, folder: &Path) -> Mark {
        Mark { format: FORMAT, start: run.line(folder), unit: None, run: Some(run) }
    }

    /// Notes that `run` has started the node.
    pub(crate) fn note_run(run: &Run, config: &NodeConfig) -> Result<(), Failure> {
        let Some(folder) = &config.node.data_dir else { return Ok(()) };
        let folder = std::path::absolute(folder).unwrap_or_else(|_| folder.clone());
        let mut run = run.clone();
        run.node.data_dir = None;
        let of_keys = Vec::from_iter(keys::all().iter().filter_map(keys::Key::variable));
        let counts = |name: &String| VARIABLES.contains(&name.as_str()) || of_keys.contains(name);
        let environment = config::environment().filter(|(name, _)| counts(name)).collect();
        let directory = std::env::current_dir().unwrap_or_else(|_| folder.clone());
        let directory = directory.display().to_string();
        let run = Invocation { arguments: run.arguments(), environment, directory };
        let mark = match Mark::read(&folder).filter(|mark| mark.unit.is_some()) {
            Some(mark) if run == Invocation::of_up(&folder) => Mark { run: None, ..mark },
            Some(mark) => Mark { run: Some(run), ..mark },
            None => Mark::of_run(run, &folder),
        };
        Mark::write(Some(&mark), &folder).map_err(|error| {
            let message = format!("cannot write {}: {error}", folder.join(FILE).display());
            Failure::new("data_dir", &message, "make room on the disk")
        })
    }

    /// Notes that `up` or `join` has started the node, which is a service only while it has a unit.
    pub(crate) fn note_up(folder: &Path) -> io::Result<()> {
        let mark = Mark::read(folder).filter(|mark| mark.unit.is_some());
        Mark::write(mark.map(|mark| Mark { run: None, ..mark }).as_ref(), folder)
    }

    /// Tells whoever starts a service with `up` what that means.
    pub(crate) fn warn_of_up(&self, log: Log) {
        let what = match self.run {
            Some(_) => "this node ran as a service, and `up` does not use the options of `run`",
            None => "this node is a service, and now runs without its manager",
        };
        let help =
            format!("to run it as before, stop it with `knhk-mesh down`, and run `{}`", self.start);
        log.warn(what, &[("help", help.into())]);
    }

    /// Replaces or removes the mark of `folder`.
    pub(super) fn write(mark: Option<&Mark>, folder: &Path) -> io::Result<()> {
        let path = folder.join(FILE);
        if Mark::read(folder).as_ref() == mark {
            return Ok(());
        }
        let Some(mark) = mark else { return fs::remove_file(path) };
        let new = path.with_extension("json.new");
        let _ = fs::remove_file(&new);
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&new)?;
        if rustix::process::geteuid().is_root() {
            let owner = folder.metadata()?;
            // In a container, root may lack that right. Then it also runs the node.
            let _ = fchown(&file, Some(owner.uid()), Some(owner.gid()));
        }
        file.write_all(&serde_json::to_vec_pretty(mark)?)?;
        file.sync_all()?;
        fs::rename(new, path)
    }
}
