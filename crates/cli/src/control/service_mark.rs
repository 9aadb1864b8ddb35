//! The file `service.json`, which marks the data folder of a service. `mcp` and the Python client
//! do not start such a node: they lack its options, and its manager could not start it again.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::Path;

use serde::{Deserialize, Serialize};

use knhk_mesh::storage::{new_file, text_file};

use crate::control::running::shell_quote;

pub(crate) const FILE: &str = "service.json";
const FORMAT: u32 = 1;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ServiceMark {
    pub(crate) format: u32,
    /// The command with which a person starts the node.
    pub(crate) start: String,
    /// The unit that `service install` has written.
    pub(crate) unit: Option<String>,
    /// How `run` last started the node. `None` if `node.yaml` has all its options.
    pub(crate) run: Option<Invocation>,
}

/// What `run` was given, except for the data folder, which may move.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Invocation {
    pub(crate) arguments: Vec<String>,
    pub(crate) environment: BTreeMap<String, String>,
    /// The working directory, at which relative paths begin.
    pub(crate) directory: String,
}

impl Invocation {
    /// The arguments of the command for the node in `folder`.
    pub(crate) fn words(&self, folder: &Path) -> Vec<String> {
        let folder = format!("--data-dir={}", folder.display());
        [vec!["run".into()], self.arguments.clone(), vec![folder]].concat()
    }

    fn line(&self, folder: &Path) -> String {
        let variables =
            self.environment.iter().map(|(name, text)| format!("{name}={} ", shell_quote(text)));
        let words = self.words(folder).iter().map(shell_quote).collect::<Vec<_>>().join(" ");
        format!(
            "cd {} && {}knhk-mesh {words}",
            shell_quote(&self.directory),
            variables.collect::<String>()
        )
    }
}

impl ServiceMark {
    /// Reads the mark of `folder`. A file that cannot be parsed still marks the folder as a
    /// service.
    pub(crate) fn read(folder: &Path) -> Option<ServiceMark> {
        let path = folder.join(FILE);
        let read = || serde_json::from_str::<ServiceMark>(&text_file::read(&path).ok()?).ok();
        path.exists().then(|| {
            read().filter(|mark| mark.format == FORMAT).unwrap_or_else(|| {
                let start =
                    format!("knhk-mesh run --data-dir {} OPTIONS", shell_quote(&folder.display()));
                ServiceMark { format: 0, start, unit: None, run: None }
            })
        })
    }

    pub(crate) const fn is_readable(&self) -> bool {
        self.format == FORMAT
    }

    /// The mark of a node that has this unit.
    pub(crate) fn of_unit(unit: String, start: String, run: Option<Invocation>) -> ServiceMark {
        ServiceMark { format: FORMAT, start, unit: Some(unit), run }
    }

    /// The mark of a node that `run` starts.
    pub(crate) fn of_run(run: Invocation, folder: &Path) -> ServiceMark {
        ServiceMark { format: FORMAT, start: run.line(folder), unit: None, run: Some(run) }
    }

    /// Notes that `up` or `join` has started the node, which is a service only while it has a unit.
    pub(crate) fn note_up(folder: &Path) -> io::Result<()> {
        let mark = ServiceMark::read(folder).filter(|mark| mark.unit.is_some());
        ServiceMark::write(mark.map(|mark| ServiceMark { run: None, ..mark }).as_ref(), folder)
    }

    /// Replaces or removes the mark of `folder`.
    pub(crate) fn write(mark: Option<&ServiceMark>, folder: &Path) -> io::Result<()> {
        let path = folder.join(FILE);
        if ServiceMark::read(folder).as_ref() == mark {
            return Ok(());
        }
        let Some(mark) = mark else { return fs::remove_file(path) };
        new_file::replace_with(&path, |file| {
            if rustix::process::geteuid().is_root() {
                let owner = folder.metadata()?;
                // In a container, root may lack that right. Then it also runs the node.
                let _ = fchown(&*file, Some(owner.uid()), Some(owner.gid()));
            }
            file.write_all(&serde_json::to_vec_pretty(mark)?)
        })
    }
}
