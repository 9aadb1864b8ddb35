//! Where `join` and `run` find an invitation. It is a secret, so it should not stay among the
//! arguments of a process, which every user of the machine can list.

use std::io::{BufRead, IsTerminal, Read, Write};

use knhk_mesh::Host;
use knhk_mesh::admission::{InvitationLine, StandingInvitation};
use knhk_mesh::config::is_name;
use knhk_mesh::storage::text_file;

use crate::failure::{Failure, Local, exit};

/// The variable with an invitation.
pub(crate) const VARIABLE: &str = "KNHK_MESH_INVITATION";

/// An invitation of either kind.
pub(crate) enum Given {
    Line(InvitationLine),
    Standing(Box<StandingInvitation>),
}

/// The invitation in the argument, else in the variable, else on standard input. `options` are
/// those of this command, as `--name=value`.
pub(super) fn read(argument: Option<&str>, options: &[String]) -> Result<Given, Failure> {
    let text = match (argument, variable()) {
        (Some("-"), _) | (None, None) => from_input()?,
        (Some(text), _) => text.to_owned(),
        (None, Some(text)) => text,
    };
    let invitation = parse(&text)?;

    // Whoever wrote the text does not get to choose the files and ports of this node.
    let pasted = further_options_in(&text, options);
    if !pasted.is_empty() {
        let message = format!("options are pasted with the invitation: {}", pasted.join(", "));
        let help = "give only the invitation, and pass them as options of `knhk-mesh join`";
        let failure = Failure::new(Local::Invitation, &message, help);
        return Err(failure.with_exit_code(exit::WRONG_USAGE));
    }
    Ok(invitation)
}

/// Merges the hosts of an invitation into the value of `--via`, so that they are saved like any
/// option. Hosts without a port get that of the invitation.
pub(crate) fn via(line: &InvitationLine, flag: Option<&str>) -> Option<String> {
    // The configuration says what is wrong with a host.
    let whole = |text: &str| {
        text.parse::<Host>().map_or(text.to_owned(), |host| host.or_port(line.port()).to_string())
    };
    let given = flag.into_iter().flat_map(|flag| flag.split(',')).map(str::trim).map(whole);
    let mut hosts: Vec<String> = given.collect();
    for host in line.hosts.iter().map(ToString::to_string) {
        hosts.extend((!hosts.contains(&host)).then_some(host));
    }
    (!hosts.is_empty()).then(|| hosts.join(","))
}

/// The names of the options in the line of a pasted command, unless `given` has the same.
fn further_options_in<'a>(text: &'a str, given: &[String]) -> Vec<&'a str> {
    let mut names = Vec::new();
    for line in text.lines() {
        // The line of `up -o json` is no command, but its advice names options.
        if !line.to_ascii_lowercase().contains("knhk1") || line.starts_with('{') {
            continue;
        }

        let words = line.split_whitespace().map(|word| word.trim_matches(['`', '"', '\'']));
        let words: Vec<_> = words.collect();
        for (at, &word) in words.iter().enumerate() {
            let name = word.split_once('=').map_or(word, |(name, _)| name);
            if !name.strip_prefix("--").is_some_and(is_name) {
                continue;
            }

            // A value follows `=` or a space, and a switch such as `--always-on` means true.
            let next = words.get(at + 1).copied().unwrap_or_default();
            let forms = [word.to_owned(), format!("{word}={next}"), format!("{word}=true")];
            if !forms.iter().any(|form| given.contains(form)) {
                names.push(name);
            }
        }
    }
    names
}

/// The invitation in the environment, if there is one.
pub(crate) fn from_environment() -> Result<Option<Given>, Failure> {
    variable().map(|text| parse(&text)).transpose()
}

fn variable() -> Option<String> {
    let text = std::env::var_os(VARIABLE).filter(|text| !text.is_empty())?;
    Some(text.to_string_lossy().into_owned())
}

fn from_input() -> Result<String, Failure> {
    let is_terminal = std::io::stdin().is_terminal();
    let mut input = std::io::stdin().lock().take(text_file::MAX_BYTES + 1);
    let mut bytes = Vec::new();
    let help = "give the invitation as an argument";
    let failed = |error| Failure::new(Local::Input, &format!("standard input: {error}"), help);
    if !is_terminal {
        let bytes = text_file::read_from(input, text_file::MAX_BYTES).map_err(failed)?;
        return Ok(String::from_utf8_lossy(&bytes).into());
    }
    let _ = write!(std::io::stderr(), "Paste the invitation and press Enter: ");
    loop {
        let line = input.read_until(b'\n', &mut bytes).map_err(failed)?;
        let text = String::from_utf8_lossy(&bytes);
        if line <= 1 || parse(&text).is_ok() {
            return Ok(text.into());
        }
        let _ = write!(std::io::stderr(), "Paste the rest of it, or press Enter to give up: ");
    }
}

/// Finds the invitation in `text`, which may be all that `up` prints.
pub(crate) fn parse(text: &str) -> Result<Given, Failure> {
    let wrong = |error: &dyn std::fmt::Display, help| {
        Failure::new(Local::Invitation, error, help).with_exit_code(exit::WRONG_USAGE)
    };
    if text.split_whitespace().any(|word| word.starts_with(StandingInvitation::PREFIX)) {
        let help = "`knhk-mesh fleet invite` prints it; give nothing else";
        return text
            .parse()
            .map(|invitation| Given::Standing(Box::new(invitation)))
            .map_err(|e| wrong(&e, help));
    }
    let help = "`knhk-mesh invite` prints invitations; give only one";
    text.parse().map(Given::Line).map_err(|error| wrong(&error, help))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pasted_options_that_the_command_lacks_count() {
        let pasted = "`$ knhk-mesh join KNHK1abc --name bob --zone=z --always-on --detach`";
        let all = ["--name", "--zone", "--always-on", "--detach"];
        assert_eq!(further_options_in(pasted, &[]), all);

        let mut given =
            ["--name=bob", "--zone=z", "--always-on=true", "--detach"].map(String::from);
        assert!(further_options_in(pasted, &given).is_empty());
        given[0] = "--name=eve".into();
        assert_eq!(further_options_in(pasted, &given), ["--name"]);
    }

    #[test]
    fn the_advice_in_the_output_of_up_is_no_pasted_option() {
        let json = r#"{"invitation":"knhk1abc","advice":"start it with --advertise HOST"}"#;
        let text = "  knhk-mesh join knhk1abc\n\nstart it with --advertise HOST\n";
        for output in [json, text] {
            assert!(further_options_in(output, &[]).is_empty(), "{output}");
        }
    }
}
