//! Python environments, whose absolute paths would make a worktree run the clone's code (ADR 0142).

use std::env;
use std::path::{Path, PathBuf};

use super::private::read_file;

pub(crate) const SETUP_ADVICE: &str = "give each worktree its own Python environment, as with \
    --setup 'python3 -m venv .venv && .venv/bin/pip install -e .'";

/// Whether `folder` is a virtual environment, or one of conda.
pub(super) fn is_environment(folder: &Path) -> bool {
    folder.join("pyvenv.cfg").is_file() || folder.join("conda-meta").is_dir()
}

/// The folders of the clone at `top` from which Python would import in `script`, relative to `top`.
/// They are in `PYTHONPATH`, or installed in an environment that `PATH` or the script names.
pub(crate) fn imported_folders(top: &Path, script: &str) -> Vec<PathBuf> {
    let mut programs = paths_in("PATH");
    let home = env::home_dir().unwrap_or_default();
    // `pip install --user` installs there.
    programs.push(home.join(".local/bin"));
    programs.extend(paths_of_script(script, &home));

    let mut all = paths_in("PYTHONPATH");
    for program in programs.iter().filter(|it| it.is_absolute()) {
        if let Some(bin) = program.ancestors().find(|it| it.ends_with("bin"))
            && let Some(environment) = bin.parent()
        {
            all.extend(editable_folders(environment));
        }
    }

    let mut inside = Vec::new();
    for folder in all.iter().filter(|it| it.is_absolute()) {
        if let Ok(folder) = folder.canonicalize()
            && let Ok(relative) = folder.strip_prefix(top)
            && !folder.ancestors().take_while(|it| *it != top).any(is_environment)
        {
            inside.push(relative.to_owned());
        }
    }
    inside
}

/// The `PYTHONPATH` with which `script` imports from `worktree`, if it would from the clone.
pub(crate) fn search_path(top: &Path, worktree: &Path, script: &str) -> Option<String> {
    let folders = imported_folders(top, script);
    if folders.is_empty() {
        return None;
    }

    let all = folders.iter().map(|it| worktree.join(it)).chain(paths_in("PYTHONPATH"));
    Some(env::join_paths(all).ok()?.to_string_lossy().into())
}

/// The words of `script` that may be paths, also those in `PATH=A:B` and those below `home`.
fn paths_of_script(script: &str, home: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for word in shlex::split(script).unwrap_or_default() {
        for part in word.split(['=', ':', ';']) {
            match part.split_once('/') {
                Some(("~" | "$HOME" | "${HOME}", rest)) => paths.push(home.join(rest)),
                _ => paths.push(PathBuf::from(part)),
            }
        }
    }
    paths
}

/// The folders that `pip install -e` has added to an environment.
fn editable_folders(environment: &Path) -> Vec<PathBuf> {
    let mut folders = Vec::new();
    let mut files = Vec::new();
    for version in entries(&environment.join("lib")) {
        files.extend(entries(&version.join("site-packages")));
        files.extend(entries(&version.join("dist-packages")));
    }

    for file in files {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        if name.ends_with(".pth") {
            folders.extend(read_file(&file).unwrap_or_default().lines().map(PathBuf::from));
        } else if name.starts_with("__editable__") {
            // setuptools writes `MAPPING = {'shop': '/clone/shop'}` into an import hook.
            let text = read_file(&file).unwrap_or_default();
            let mapping = text.lines().find(|it| it.starts_with("MAPPING")).unwrap_or_default();
            let parents = mapping.split('\'').filter_map(|it| Path::new(it).parent());
            folders.extend(parents.map(Path::to_owned));
        }
    }
    folders
}

fn entries(folder: &Path) -> Vec<PathBuf> {
    let Ok(all) = folder.read_dir() else { return Vec::new() };
    all.flatten().map(|entry| entry.path()).collect()
}

fn paths_in(variable: &str) -> Vec<PathBuf> {
    match env::var_os(variable) {
        Some(list) if !list.is_empty() => env::split_paths(&list).collect(),
        _ => Vec::new(),
    }
}
