//! Finds the arguments of a command that a program runs as code. With `-I`, a body must not become
//! a part of one: `$5` would vanish from it, and backticks would run.

use std::path::Path;

const SHELLS: [&str; 12] =
    ["sh", "bash", "dash", "ash", "ksh", "mksh", "zsh", "yash", "fish", "csh", "tcsh", "rbash"];

/// A program other than a shell that takes code as the value of an option.
struct Interpreter {
    names: &'static [&'static str],
    /// The letters of the short options that take code.
    code: &'static str,
    /// The letters of those that take another value.
    values: &'static str,
    /// The long options that take code.
    long: &'static [&'static str],
}

const INTERPRETERS: [Interpreter; 6] = [
    Interpreter {
        names: &["su", "runuser", "flock", "script"],
        code: "c",
        values: "",
        long: &["--command"],
    },
    Interpreter { names: &["python", "pypy"], code: "c", values: "WX", long: &[] },
    Interpreter { names: &["perl"], code: "eE", values: "MmIiFxdDC", long: &[] },
    Interpreter { names: &["ruby", "lua", "Rscript"], code: "e", values: "rIiFxCEW", long: &[] },
    Interpreter {
        names: &["node", "nodejs", "bun"],
        code: "ep",
        values: "rC",
        long: &["--eval", "--print"],
    },
    Interpreter { names: &["php"], code: "r", values: "cdf", long: &[] },
];

/// The letters of the options that take a value.
const SHELL_VALUES: &str = "oO";
const AWK_VALUES: &str = "Ffv";
const SSH_VALUES: &str = "BbcDEeFIiJLlmOoPpQRSWw";

/// The code in `command`, each with the name of the program that runs it. Any word may be a
/// program, because `env`, `timeout` or `docker run` may come first.
pub(super) fn scripts(command: &[String]) -> Vec<(&str, String)> {
    let mut found = Vec::new();
    let mut is_in_rsync = false;
    for (index, word) in command.iter().enumerate() {
        let name = Path::new(word).file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let name = name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.');
        let arguments = &command[index + 1..];

        // In `rsync -e ssh`, the later words are arguments of rsync.
        is_in_rsync |= name == "rsync";
        if is_in_rsync && name == "ssh" {
            continue;
        }

        if let Some(interpreter) = INTERPRETERS.iter().find(|it| it.names.contains(&name)) {
            found.extend(interpreter.scripts(arguments).into_iter().map(|script| (name, script)));
        } else if let Some(script) = script_of(name, arguments) {
            found.push((name, script));
        }
    }
    found
}

/// The script of a program that takes it as an operand.
fn script_of(program: &str, arguments: &[String]) -> Option<String> {
    if SHELLS.contains(&program) {
        let (letters, operands) = split_options(arguments, SHELL_VALUES);
        return if letters.contains('c') { operands.first().cloned() } else { None };
    }
    if ["awk", "gawk", "mawk"].contains(&program) {
        let (letters, operands) = split_options(arguments, AWK_VALUES);
        return if letters.contains('f') { None } else { operands.first().cloned() };
    }
    if program == "ssh" {
        // It joins all words behind the host and further options, for a shell there.
        let (_host, rest) = split_options(arguments, SSH_VALUES).1.split_first()?;
        return Some(split_options(rest, SSH_VALUES).1.join(" "));
    }
    None
}

impl Interpreter {
    fn scripts(&self, arguments: &[String]) -> Vec<String> {
        let mut found = Vec::new();
        let mut words = arguments.iter().peekable();
        while let Some(word) = words.next() {
            // The options behind a script or a module are its own. `su` and `flock` differ.
            let is_file = !word.starts_with('-') && Path::new(word).extension().is_some();
            if (is_file || word == "-m") && !self.long.contains(&"--command") {
                break;
            }

            let Some((is_code, attached)) = self.option_with_value(word) else { continue };
            if !is_code && attached.is_empty() {
                // Some of these values are optional, as that of perl's `-i`.
                words.next_if(|next| !next.starts_with('-'));
            } else if is_code && attached.is_empty() {
                found.extend(words.next().cloned());
            } else if is_code {
                found.push(attached.to_owned());
            }
        }
        found
    }

    /// If `word` is an option that may have a value, returns whether that is code, and the part of
    /// `word` that is the value.
    fn option_with_value<'a>(&self, word: &'a str) -> Option<(bool, &'a str)> {
        if word.starts_with("--") {
            let (option, value) = word.split_once('=').unwrap_or((word, ""));
            let is_code = self.long.contains(&option);
            let takes_file = ["--require", "--import"].contains(&option);
            return (is_code || takes_file).then_some((is_code, value));
        }

        let letters = word.strip_prefix('-')?;
        let start = letters.find(|c| self.code.contains(c) || self.values.contains(c))?;
        let (letter, value) = letters[start..].split_at(1);
        // In node's `-pe`, both letters take the next word.
        let value = if self.code.contains(value) { "" } else { value };
        Some((self.code.contains(letter), value))
    }
}

/// Returns the letters of the short options at the start of `arguments`, and the words behind all
/// options. The options in `with_value` take a value.
fn split_options<'a>(mut arguments: &'a [String], with_value: &str) -> (String, &'a [String]) {
    let mut letters = String::new();
    while let [word, rest @ ..] = arguments
        && let Some(option) = word.strip_prefix(['-', '+'])
    {
        arguments = rest;
        if option == "-" {
            break;
        }

        let mut has_next_word = ["-rcfile", "-init-file"].contains(&option);
        if !option.starts_with('-') {
            // The value is the rest of the word, or else the next word.
            let end = option.find(|c| with_value.contains(c)).map(|at| at + 1);
            letters += &option[..end.unwrap_or(option.len())];
            has_next_word = end == Some(option.len());
        }
        if has_next_word {
            arguments = rest.get(1..).unwrap_or_default();
        }
    }
    (letters, arguments)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn has_braces_in_code(line: &str) -> bool {
        let command = shlex::split(line).unwrap();
        scripts(&command).iter().any(|(_, script)| script.contains("{}"))
    }

    #[test]
    fn code_is_found_behind_wrappers_and_options() {
        for line in [
            "sh -c 'echo {}'",
            "/bin/bash -ec 'echo {}'",
            "bash -c -e -- 'echo {}'",
            "bash --norc -euo pipefail -c 'echo {}'",
            "bash -c -o pipefail 'echo {}'",
            "timeout 5 env A=b zsh -lc 'echo {}'",
            "docker run image sh -c 'echo {}'",
            "su ada --command='echo {}'",
            "flock job.lock -c 'echo {}'",
            "python3.14 -W ignore -uc 'print(\"{}\")'",
            "perl -le 'print \"{}\"'",
            "node --eval 'f(\"{}\")'",
            "awk -F, -v n=1 '/{}/' table",
            "ssh -p 22 host wc -l {}",
            "python3 -c'print(\"{}\")'",
            "perl -Mlocale -i -pe's/a/{}/' file",
            "perl -e 'use strict;' -e 'print \"{}\"'",
            "node -r x.js -e 'f(\"{}\")'",
            "node --require x.js -pe 'f(\"{}\")'",
        ] {
            assert!(has_braces_in_code(line), "{line}");
        }
    }

    #[test]
    fn an_argument_of_a_script_is_no_code() {
        for line in [
            "sh -c 'echo \"$1\"' sh {}",
            "sh count.sh -c {}",
            "bash -e count.sh {}",
            "wc -c {}",
            "python -c 'import sys' {}",
            "python train.py -c configs/{}",
            "python -m pytest -c {}.ini",
            "awk -v name={} '$1 == name' table",
            "awk -f sum.awk {}",
            "ssh -i key ada@{} uptime",
            "rsync -e ssh -a src/ host:{}",
            "perl -Mlocale count.pl {}",
        ] {
            assert!(!has_braces_in_code(line), "{line}");
        }
    }
}
