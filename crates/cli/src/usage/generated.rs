//! `completions` and `man`: shell completions and manual pages, generated from the clap definition.

use std::path::{Path, PathBuf};

use clap::{Args, Command};
use clap_complete::Shell;
use clap_mangen::Man;
use serde_json::json;

use super::commands::definition;
use crate::failure::{Code, Failure, Local};
use crate::output::stdout;

/// Options of `completions`.
#[derive(Debug, Args)]
pub(crate) struct Completions {
    /// The shell
    #[arg(value_enum)]
    shell: Shell,
}

/// Options of `man`.
#[derive(Debug, Args)]
pub(crate) struct ManualPages {
    /// Write one page for each command to this folder [default: print the main page]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

/// Runs `completions`.
pub(crate) fn completions(args: &Completions, json: bool) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut definition(), "knhk-mesh", &mut script);
    let script = String::from_utf8_lossy(&script);
    if json {
        let shell = args.shell.to_string();
        return stdout::print_line(&json!({ "shell": shell, "script": script }));
    }
    stdout::print(&script)
}

/// Runs `man`.
pub(crate) fn man(args: &ManualPages, json: bool) -> Result<(), Failure> {
    let mut root = definition();
    root.build();
    let Some(folder) = &args.out else {
        let page = String::from_utf8_lossy(&page(&root)?).into_owned();
        return if json {
            stdout::print_line(&json!({ "name": "knhk-mesh.1", "page": page }))
        } else {
            stdout::print(&page)
        };
    };
    std::fs::create_dir_all(folder).map_err(|error| unwritable(folder, &error))?;
    let mut files = Vec::new();
    for command in every(&root) {
        let name = command.get_display_name().unwrap_or(command.get_name());
        let file = folder.join(format!("{name}.1"));
        std::fs::write(&file, page(command)?).map_err(|error| unwritable(&file, &error))?;
        files.push(file.display().to_string());
    }
    if json {
        return stdout::print_line(&json!({ "files": files }));
    }
    stdout::print_line(&files.join("\n"))
}

fn page(command: &Command) -> Result<Vec<u8>, Failure> {
    let mut page = Vec::new();
    let written = Man::new(command.clone()).render(&mut page);
    written.map_err(|error| Failure::new(Local::Man, &error, "this is a bug: please report it"))?;
    Ok(page)
}

fn unwritable(path: &Path, error: &std::io::Error) -> Failure {
    let message = format!("{}: {error}", path.display());
    Failure::new(Code::Output, &message, "choose a folder that this user can write to")
}

/// `root` and all of its subcommands, except `help`.
fn every(root: &Command) -> Vec<&Command> {
    let mut found = vec![root];
    let below = root.get_subcommands().filter(|command| command.get_name() != "help");
    found.extend(below.flat_map(every));
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    /// The expected help texts, one file for each command.
    const EXPECTED_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/help");
    const ACCEPT: &str = "make help-accept";

    /// The file of each command, and its help.
    fn all_help() -> BTreeMap<String, String> {
        let mut root = definition().term_width(100);
        root.build();
        let commands = every(&root).into_iter();
        let help = commands.map(|command| {
            let name = command.get_bin_name().unwrap_or("knhk-mesh").replace(' ', "-");
            (format!("{name}.txt"), format!("{}\n", command.clone().render_long_help()))
        });
        help.collect()
    }

    #[test]
    fn every_help_text_is_as_agreed() {
        let now = all_help();
        if std::env::var_os("UPDATE_EXPECTED").is_some() {
            let _ = std::fs::remove_dir_all(EXPECTED_DIR);
            std::fs::create_dir(EXPECTED_DIR).unwrap();
            now.iter().for_each(|(name, help)| {
                std::fs::write(format!("{EXPECTED_DIR}/{name}"), help).unwrap();
            });
        }
        for (name, help) in &now {
            let expected =
                std::fs::read_to_string(format!("{EXPECTED_DIR}/{name}")).unwrap_or_default();
            let line = help.lines().zip(expected.lines()).position(|(new, old)| new != old);
            let at = line.map_or_else(|| "the end".into(), |line| format!("line {}", line + 1));
            assert!(
                *help == expected,
                "help differs from tests/help/{name}, first at {at}; to accept it: {ACCEPT}"
            );
        }
        let files = std::fs::read_dir(EXPECTED_DIR).unwrap().count();
        assert_eq!(files, now.len(), "a file of tests/help belongs to no command; {ACCEPT}");
    }

    #[test]
    fn every_command_and_option_has_a_help_text() {
        let mut root = definition();
        root.build();
        for command in every(&root) {
            assert!(command.get_about().is_some(), "{}", command.get_name());
            for option in command.get_arguments() {
                assert!(option.get_help().is_some(), "{} {option}", command.get_name());
            }
        }
    }
}
