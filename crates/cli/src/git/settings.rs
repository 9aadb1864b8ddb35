//! The configuration of a clone, and the part of it that the worker's git gets for a worktree.
//! That part is a list of known settings, none of which names a program.

use std::path::{Path, PathBuf};

use super::command::Environment;

/// How files are written and read on this machine.
const PASSED: [&str; 8] = [
    "autocrlf",
    "eol",
    "filemode",
    "symlinks",
    "ignorecase",
    "precomposeunicode",
    "protecthfs",
    "protectntfs",
];
/// The variables that the worker's git inherits, of those that begin with `GIT_`.
const PASSED_VARIABLES: [&str; 1] = ["GIT_EXEC_PATH"];
/// The variables that point git at a repository.
pub(super) const LOCATION_VARIABLES: [&str; 3] = ["GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE"];

#[derive(Default)]
pub(super) struct Settings(Vec<(String, String)>);

/// A value in a configuration file.
pub(super) fn quoted(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n"))
}

/// The variables of this process that could change what git does.
fn own_variables() -> impl Iterator<Item = (String, String)> {
    let all = std::env::vars_os().map(|(name, value)| {
        (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned())
    });
    all.filter(|(name, _)| match &name[..] {
        "HOME" | "XDG_CONFIG_HOME" => true,
        name => name.starts_with("GIT_") && !PASSED_VARIABLES.contains(&name),
    })
}

/// The environment in which git reads no configuration but that of `git_dir`.
pub(super) fn isolated(git_dir: &Path) -> Environment {
    // A relative entry would find the programs of the task.
    let path = std::env::var("PATH").unwrap_or_default();
    let path = Vec::from_iter(path.split(':').filter(|it| it.starts_with('/'))).join(":");
    let home = git_dir.to_string_lossy();
    let own = [
        ("HOME", &*home),
        ("LC_ALL", "C"),
        ("GIT_CONFIG_NOSYSTEM", "1"),
        ("GIT_ATTR_NOSYSTEM", "1"),
    ];
    let own = own.into_iter().chain((!path.is_empty()).then_some(("PATH", &*path)));
    own_variables()
        .map(|(name, _)| (name, None))
        .chain(own.map(|(name, value)| (name.into(), Some(value.into()))))
        .collect()
}

impl Settings {
    /// Reads the output of `git config --list -z`.
    pub(super) fn parse(list: &str) -> Self {
        let pairs =
            list.split_terminator('\0').map(|it| it.split_once('\n').unwrap_or((it, "true")));
        Settings(pairs.map(|(key, value)| (key.into(), value.into())).collect())
    }

    fn get(&self, key: &str) -> Option<&str> {
        self.0.iter().rfind(|(other, _)| other == key).map(|(_, value)| &value[..])
    }

    pub(super) fn is_true(&self, key: &str) -> bool {
        self.get(key).is_some_and(|it| ["true", "yes", "on", "1"].contains(&&*it.to_lowercase()))
    }

    pub(super) fn path(&self, key: &str) -> Option<PathBuf> {
        let value = self.get(key)?;
        value
            .strip_prefix("~/")
            .map_or_else(|| Some(value.into()), |rest| Some(std::env::home_dir()?.join(rest)))
    }

    /// The `NAME` and the value of each setting `section.NAME.key`.
    fn named<'a>(
        &'a self,
        section: &'a str,
        key: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.0.iter().filter_map(move |(whole, value)| {
            let name = whole.strip_prefix(section)?.strip_suffix(key)?;
            Some((name.strip_prefix('.')?.strip_suffix('.')?, &value[..]))
        })
    }

    /// The hooks that git 2.54 and newer read from the configuration.
    pub(super) fn hook_names(&self) -> impl Iterator<Item = &str> {
        self.named("hook", "command").map(|(name, _)| name)
    }

    pub(super) fn merge_drivers(&self) -> impl Iterator<Item = &str> {
        self.named("merge", "driver").map(|(name, _)| name)
    }

    pub(super) fn has_hook_for(&self, event: &str) -> bool {
        self.named("hook", "event").any(|(_, other)| other == event)
    }

    /// The remote from which a partial clone gets what it lacks.
    pub(super) fn promisor(&self) -> Option<&str> {
        let mut all = self.named("remote", "promisor").filter(|(_, value)| *value == "true");
        all.next().map(|(name, _)| name).or_else(|| self.get("extensions.partialclone"))
    }

    /// The known settings, as the text of a configuration file. `common` is the clone's `.git`.
    pub(super) fn for_worktree(&self, common: &Path) -> String {
        let passed = PASSED.iter().filter_map(|key| {
            Some(format!("{key} = {}\n", quoted(self.get(&format!("core.{key}"))?)))
        });
        let mut text = format!("[core]\n{}", passed.collect::<String>());
        let folder =
            std::env::var_os("XDG_CONFIG_HOME").map(PathBuf::from).filter(|it| it.is_absolute());
        let folder = folder.or_else(|| Some(std::env::home_dir()?.join(".config")));
        for (key, default) in [("excludesfile", "git/ignore"), ("attributesfile", "git/attributes")]
        {
            if let Some(file) =
                self.path(&format!("core.{key}")).or_else(|| Some(folder.as_ref()?.join(default)))
            {
                text += &format!("{key} = {}\n", quoted(&file.to_string_lossy()));
            }
        }
        if let Some(own) = self.get("filter.lfs.process").or_else(|| self.get("filter.lfs.smudge"))
        {
            let command = lfs_command(common, own.contains("--skip"));
            text += &format!("[filter \"lfs\"]\nrequired = true\nprocess = {}\n", quoted(&command));
        }
        text
    }
}

/// Runs Git LFS in the clone and with the user's environment, so that it has the user's server and
/// credentials, and sees nothing of a task but pointers. It must not install its hooks there.
fn lfs_command(common: &Path, skips: bool) -> String {
    let quote = |text: &str| shlex::try_quote(text).unwrap_or_default().into_owned();
    let restored = own_variables().filter(|(name, _)| !LOCATION_VARIABLES.contains(&&name[..]));
    let restored = Vec::from_iter(restored.map(|(name, value)| quote(&format!("{name}={value}"))));
    format!(
        "unset {} GIT_CONFIG_NOSYSTEM; cd {} && exec env {} GIT_DIR=. \
         git -c core.hooksPath=/dev/null lfs filter-process{}",
        LOCATION_VARIABLES.join(" "),
        quote(&common.to_string_lossy()),
        restored.join(" "),
        if skips { " --skip" } else { "" }
    )
}
