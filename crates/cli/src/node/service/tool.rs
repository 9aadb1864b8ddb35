//! Runs other programs, such as `systemctl` and `launchctl`.

use std::io;
use std::process::{Command, Stdio};

/// The output of a program that has to succeed.
pub(super) fn run(program: &str, arguments: &[&str]) -> io::Result<String> {
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output();
    let why = match output {
        Ok(output) if output.status.success() => {
            return Ok(String::from_utf8_lossy(&output.stdout).into());
        }
        Ok(output) if output.stderr.is_empty() => output.status.to_string(),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().into(),
        Err(error) => error.to_string(),
    };
    Err(io::Error::other(format!("`{program} {}` failed: {why}", arguments.join(" "))))
}
