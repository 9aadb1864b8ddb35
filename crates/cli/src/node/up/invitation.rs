//! Where `join` and `run` find an invitation. It is a secret, so it should not stay among the
//! arguments of a process, which every user of the machine can list.

use std::io::{BufRead, IsTerminal, Read, Write};

use knhk_mesh::Host;
use knhk_mesh::admission::{InvitationLine, StandingInvitation};
use knhk_mesh::config::is_name;
use knhk_mesh::storage::text_file;

use crate::failure::{Failure, Local, exit};
use crate::node::log::Log;

/// The variable with an invitation.
pub(crate) const VARIABLE: &str = "KNHK_MESH_INVITATION";

/// An invitation of either kind.
pub(crate) enum Given {
    Line(InvitationLine),
    Standing(Box<StandingInvitation>),
}

/// The invitation in the argument, else in the variable, else on standard input.
pub(super) fn read(argument: Option<&str>, json: bool) -> Result<Given, Failure> {
    if argument.is_none()
        && let Some(invitation) = from_environment()?
    {
        return Ok(invitation);
    }
    let text =
        argument.filter(|text| *text != "-").map_or_else(from_input, |text| Ok(text.into()))?;
    let invitation = parse(&text)?;
    let options = options_in(&text);
    if !options.is_empty() {
        let help = ("help", "to use them, pass them as options of `knhk-mesh join`".into());
        let fields = [("options", options.into()), help];
        Log::of_up(None, json)?.warn("the options pasted with the invitation are ignored", &fields);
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

/// The names of the options in the line of a pasted command.
fn options_in(text: &str) -> Vec<&str> {
    let lines = text.lines().filter(|line| line.to_ascii_lowercase().contains("knhk1"));
    let words = lines.flat_map(str::split_whitespace).filter_map(|word| word.split('=').next());
    let is_option = |word: &&str| word.strip_prefix("--").is_some_and(is_name);
    words.filter(is_option).collect()
}

/// The invitation in the environment, if there is one.
pub(crate) fn from_environment() -> Result<Option<Given>, Failure> {
    let text = std::env::var_os(VARIABLE).filter(|text| !text.is_empty());
    text.map(|text| parse(&text.to_string_lossy())).transpose()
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
