//! Finds the arguments of a command that a program runs as code. With `-I`, a body must not become
//! a part of one: `$5` would vanish from it, and backticks would run.

use std::path::Path;

const SHELLS: [&str; 12] =
    ["sh", "bash", "dash", "ash", "ksh", "mksh", "zsh", "yash", "fish", "csh", "tcsh", "rbash"];

/// Other programs that take code, with the letters and the long options that it follows.
const INTERPRETERS: [(&[&str], &str, &[&str]); 5] = [
    (&["su", "runuser", "flock", "script"], "c", &["--command"]),
    (&["python", "pypy"], "c", &[]),
    (&["perl", "ruby", "lua", "Rscript"], "eE", &[]),
    (&["node", "nodejs", "bun"], "ep", &["--eval", "--print"]),
    (&["php"], "r", &[]),
];

/// The letters of the options that take a value.
const SHELL_VALUES: &str = "oO";
const AWK_VALUES: &str = "Ffv";
const SSH_VALUES: &str = "BbcDEeFIiJLlmOoPpQRSWw";

/// The code in `command`, each with the name of the program that runs it. Any word may be a
/// program, because `env`, `timeout` or `docker run` may come first.
pub(super) fn scripts(command: &[String]) -> Vec<(&str, String)> {
    let mut found = Vec::new();
    for (index, word) in command.iter().enumerate() {
        let name = Path::new(word).file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let name = name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.');
        if let Some(script) = script_of(name, &command[index + 1..]) {
            found.push((name, script));
        }
    }
    found
}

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

    let (_, letters, long) = INTERPRETERS.iter().find(|(names, ..)| names.contains(&program))?;
    for (index, word) in arguments.iter().enumerate() {
        if let Some((option, script)) = word.split_once('=')
            && long.contains(&option)
        {
            return Some(script.into());
        }

        // A longer word is an option with its value, such as perl's `-Mlocale`.
        let is_short = word.starts_with('-') && !word.starts_with("--") && word.len() <= 5;
        if long.contains(&word.as_str()) || (is_short && word.ends_with(|c| letters.contains(c))) {
            return arguments.get(index + 1).cloned();
        }

        // The options behind a script or a module are its own. `su` and `flock` differ.
        let is_file = Path::new(word).extension().is_some() && !long.contains(&"--command");
        if word == "-m" || (is_file && !word.starts_with('-')) {
            break;
        }
    }
    None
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
        ] {
            assert!(!has_braces_in_code(line), "{line}");
        }
    }
}
