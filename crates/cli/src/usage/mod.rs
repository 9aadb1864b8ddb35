//! Parses the command line. With `-o json`, wrong usage and the version are printed as JSON too.

mod commands;
mod generated;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::FromArgMatches;
use clap::error::ErrorKind;
use serde_json::json;

use crate::failure::{Code, Failure, exit};
use crate::output::{eprint, failed, stdout};
use commands::Cli;

/// Runs the command that `arguments` name, and returns the exit code.
pub(crate) fn run(arguments: Vec<OsString>) -> ExitCode {
    let json = asks_for_json(&arguments);
    let matches = commands::definition().try_get_matches_from(arguments);
    let error = match matches.and_then(|mut matches| Cli::from_arg_matches_mut(&mut matches)) {
        Ok(cli) => return cli.run(),
        Err(error) => error,
    };

    let text = error.render().to_string();
    let masked = without_secrets(&text);
    match error.kind() {
        ErrorKind::DisplayVersion if json => match stdout::print_line(&version()) {
            Ok(()) => ExitCode::SUCCESS,
            Err(failure) => failed(&failure, json),
        },
        _ if json && error.use_stderr() => failed(&usage_error(&masked), json),
        _ if error.use_stderr() && masked != text => {
            eprint(&masked);
            ExitCode::from(exit::WRONG_USAGE)
        }
        _ => {
            // If nobody reads the text, this is no failure.
            let _ = error.print();
            ExitCode::from(if error.use_stderr() { exit::WRONG_USAGE } else { 0 })
        }
    }
}

/// Shortens the invitations and tokens in an error, which quotes the argument that it refuses, and
/// may end up in a log.
fn without_secrets(text: &str) -> String {
    let mut masked = text.to_owned();
    for word in text.split(|c: char| !c.is_ascii_alphanumeric()) {
        // They all begin with `knhk`, and are longer than any word of a help text.
        if word.len() > 32 && word[..4].eq_ignore_ascii_case("knhk") {
            masked = masked.replace(word, &format!("{}...", &word[..6]));
        }
    }
    masked
}

/// Whether the arguments ask for JSON. They are scanned here, because clap returns no matches after
/// a usage error.
fn asks_for_json(arguments: &[OsString]) -> bool {
    let texts: Vec<&str> = arguments.iter().map(|text| text.to_str().unwrap_or_default()).collect();
    let end = texts.iter().position(|text| *text == "--").unwrap_or(texts.len());
    let joined = ["-ojson", "-o=json", "--output=json"];
    let apart = texts[..end].windows(2).any(|two| matches!(two, ["-o" | "--output", "json"]));
    apart || texts[..end].iter().any(|text| joined.contains(text))
}

fn version() -> serde_json::Value {
    json!({
        "name": "knhk-mesh",
        "version": env!("CARGO_PKG_VERSION"),
        "wire_version": knhk_mesh_core::WIRE_VERSION,
        "protocol": knhk_mesh_core::PROTOCOL_VERSION,
        "os": std::env::consts::OS,
        "arch": std::env::consts::ARCH,
    })
}

/// Splits clap's error text at its first empty line into the message and the help.
fn usage_error(text: &str) -> Failure {
    let text = text.strip_prefix("error: ").unwrap_or(text);
    let (message, help) = text.split_once("\n\n").unwrap_or((text, ""));
    let one_line = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let help = help.split("\n\n").map(one_line).filter(|part| !part.is_empty());
    let help = help.collect::<Vec<_>>().join("; ");
    let help = if help.is_empty() { "see `knhk-mesh --help`".into() } else { help };
    Failure::new(Code::Usage, &one_line(message), &help)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_the_json_option_is_recognised() {
        let asks =
            |line: &str| asks_for_json(&line.split(' ').map(OsString::from).collect::<Vec<_>>());
        for line in
            ["m dev -o json", "m -o=json x", "m -ojson", "m --output json", "m --output=json"]
        {
            assert!(asks(line), "{line}");
        }
        for line in ["m dev -o text", "m json", "m set k -- -o json"] {
            assert!(!asks(line), "{line}");
        }
    }
}
