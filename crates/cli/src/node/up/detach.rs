//! `--detach`: runs the same command in another process, and returns when its node is a member.
//!
//! ```text
//!   up --detach ──starts──> up -o json ──events and errors──> the file `log` in the data folder
//!        <── the greeting ──┘
//! ```

use std::fs::{DirBuilder, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{ExitCode, Stdio};

use clap::ValueEnum as _;
use serde_json::Value as Json;

use super::Up;
use super::greeting::{Greeter, Greeting};
use crate::failure::{Failure, Local, exit};
use crate::node::run::Entry;
use crate::node::{disk, log};

/// The message if the process has left no error in its log.
const NO_CAUSE: &str = "the node exited after its start";

/// Starts the node in the background, and prints its greeting.
pub(super) fn start(
    up: &Up,
    folder: &Path,
    entry: &Entry,
    greeter: &Greeter,
    has_log_format: bool,
) -> Result<ExitCode, Failure> {
    let failed = |error: io::Error| {
        let message = format!("cannot start the node in the background: {error}");
        Failure::new(Local::Detach, &message, "run the command without --detach to see more")
            .caused_by(&error)
    };
    DirBuilder::new().recursive(true).mode(0o700).create(folder).map_err(failed)?;
    let path = folder.join(log::FILE);
    let mut options = OpenOptions::new();
    options.read(true).append(true).create(true).mode(0o600);
    let mut file = options.open(&path).map_err(failed)?;
    let begin = file.metadata().map_err(failed)?.len();
    let mut command = up.command(entry, true).map_err(failed)?;
    if let Some(secrets) = greeter.secrets.to_possible_value() {
        command.args(["--secrets", secrets.get_name()]);
    }
    if !has_log_format {
        // The log is for people.
        command.env(log::VARIABLE, "text");
    }
    // In a group of its own, the process does not get the Ctrl-C of this terminal.
    command.process_group(0);
    // Otherwise the node would hold the locks and pipes of whoever has started this process.
    close_fds::set_fds_cloexec_threadsafe(3, &[]);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(file.try_clone().map_err(failed)?);
    let mut child = command.spawn().map_err(failed)?;
    let mut line = String::new();
    if let Some(output) = child.stdout.take() {
        BufReader::new(output).read_line(&mut line).map_err(failed)?;
    }
    match serde_json::from_str::<Greeting>(&line) {
        Ok(greeting) if !greeting.retired => greeter.print(&greeting).map(|()| ExitCode::SUCCESS),
        ended => {
            if let Ok(greeting) = ended {
                greeter.print(&greeting)?;
            }
            let code = child.wait().map_err(failed)?.code().unwrap_or_default();
            let mut output_text = String::new();
            file.seek(SeekFrom::Start(begin)).map_err(failed)?;
            file.read_to_string(&mut output_text).map_err(failed)?;
            let logged = last_error(&output_text);
            let why = why_it_ended(&logged, &path, code);

            // On a full disk, the process cannot write its error to the log.
            let is_full = !logged["message"].is_string() && disk::refuses_a_start(folder);
            Err(if is_full { disk::as_disk_full(why, folder) } else { why })
        }
    }
}

/// The error in the last line of JSON that a process left in its log; null if there is none.
fn last_error(output_text: &str) -> Json {
    let mut lines = output_text.lines().filter_map(|line| serde_json::from_str::<Json>(line).ok());
    lines.next_back().map(|line| line["error"].clone()).unwrap_or_default()
}

/// The failure of a process that has logged `error`, and has ended with the exit code `code`.
fn why_it_ended(error: &Json, log: &Path, code: i32) -> Failure {
    let text = |name: &str| error[name].as_str().map(str::to_owned);
    let help = text("help").unwrap_or_else(|| format!("see {}", log.display()));
    let message = text("message").unwrap_or_else(|| NO_CAUSE.into());
    let code_of_error = text("code").unwrap_or_else(|| "stopped".into());
    let exit_code = u8::try_from(code).ok().filter(|code| *code != 0).unwrap_or(exit::FAILED);
    Failure::from(knhk_mesh_gateway::Error::new(&code_of_error, message, &help))
        .with_exit_code(exit_code)
}
