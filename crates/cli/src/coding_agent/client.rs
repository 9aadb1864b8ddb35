//! The commands with which a worker runs coding agents.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use clap::ValueEnum;
use knhk_mesh::storage::text_file;
use serde_json::{Map, Value};

/// Without the project's settings, Claude Code does not load this file either.
const READ_INSTRUCTIONS: &str = "--append-system-prompt=The instructions of this project are in \
                                 CLAUDE.md or .claude/CLAUDE.md, if one exists. Read it first.";
/// The settings that allow or restrict, and name no program of the project.
const RULES: [&str; 2] = ["permissions", "sandbox"];

/// A coding agent that `setup` can connect, and that a worker can run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Client {
    /// Claude Code
    Claude,
    /// Codex
    Codex,
}

impl Client {
    pub(crate) fn program(self) -> &'static str {
        match self {
            Client::Claude => "claude",
            Client::Codex => "codex",
        }
    }

    /// The command that reads a prompt from standard input, and prints events as JSON. It may edit
    /// its folder. A default is left out if `arguments` have one of its `choices`.
    pub(crate) fn command(self, arguments: &[OsString]) -> Vec<OsString> {
        let (fixed, permission, choices): (&[&str], _, &[&str]) = match self {
            Client::Claude => (
                &["--print", "--output-format=stream-json", "--verbose"],
                "--permission-mode=acceptEdits",
                &["--permission-mode", "--dangerously-skip-permissions"],
            ),
            Client::Codex => (
                &["exec", "--json"],
                "--sandbox=workspace-write",
                &["-s", "--sandbox", "--approve-for-me", "--dangerously-bypass-approvals"],
            ),
        };
        let mut defaults = vec![(permission.to_owned(), choices)];
        if let Client::Claude = self {
            // The settings, hooks, skills and MCP servers of the worktree are the task's, and
            // `--print` would load them without asking.
            defaults.push(("--setting-sources=user".into(), &["--setting-sources"]));
            let choices = &["--setting-sources", "--append-system-prompt"];
            defaults.push((READ_INSTRUCTIONS.into(), choices));
            if let Some(rules) = std::env::current_dir().ok().and_then(|here| own_rules(&here)) {
                defaults.push((format!("--settings={rules}"), &["--settings"]));
            }
        }
        let is_given =
            |start: &&str| arguments.iter().any(|it| it.as_bytes().starts_with(start.as_bytes()));
        defaults.retain(|(_, choices)| !choices.iter().any(is_given));
        let words = [self.program()].into_iter().chain(fixed.iter().copied());
        let words = words.chain(defaults.iter().map(|(word, _)| word.as_str()));
        words.map(OsString::from).chain(arguments.iter().cloned()).collect()
    }
}

/// The [`RULES`] that Claude Code has in the user's own clone around `here`.
fn own_rules(here: &Path) -> Option<Value> {
    let root = here.ancestors().find(|folder| folder.join(".git").exists())?;
    let mut all = Value::Null;
    for name in [".claude/settings.json", ".claude/settings.local.json"] {
        // `claude --print` also ignores a file that it cannot read.
        let bytes =
            text_file::read_bytes(&root.join(name), text_file::MAX_BYTES).unwrap_or_default();
        let mut settings: Map<_, _> = serde_json::from_slice(&bytes).unwrap_or_default();
        settings.retain(|key, _| RULES.contains(&key.as_str()));
        merge(&mut all, settings.into());
    }
    Some(all).filter(|all| all.as_object().is_some_and(|all| !all.is_empty()))
}

/// Merges settings as Claude Code does: lists are joined, and other values are replaced.
fn merge(all: &mut Value, more: Value) {
    match (all, more) {
        (Value::Array(all), Value::Array(more)) => all.extend(more),
        (Value::Object(all), Value::Object(more)) => {
            for (key, value) in more {
                merge(all.entry(key).or_insert(Value::Null), value);
            }
        }
        (all, more) => *all = more,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::json;

    use super::*;

    #[test]
    fn the_rules_of_the_clone_apply_without_its_hooks() {
        let clone = tempfile::tempdir().unwrap();
        let at = |name| clone.path().join(name);
        [".git", ".claude"].into_iter().for_each(|name| fs::create_dir(at(name)).unwrap());
        assert_eq!(own_rules(&at("src")), None);
        let shared = json!({ "permissions": { "deny": ["A"] }, "hooks": {}, "env": {} });
        let local = json!({ "permissions": { "deny": ["B"] }, "sandbox": { "enabled": true } });
        fs::write(at(".claude/settings.json"), shared.to_string()).unwrap();
        fs::write(at(".claude/settings.local.json"), local.to_string()).unwrap();
        let both = json!({ "permissions": { "deny": ["A", "B"] }, "sandbox": { "enabled": true } });
        assert_eq!(own_rules(&at("src")), Some(both));
    }
}
