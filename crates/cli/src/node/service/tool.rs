//! Finds and runs other programs, such as `systemctl` and `launchctl`.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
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

/// Whether `program` is found with the folder and the PATH of this process.
pub(super) fn is_executable(program: &str) -> bool {
    let is_program = |file: &Path| {
        file.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
    };
    match std::env::var_os("PATH") {
        _ if program.contains('/') => is_program(program.as_ref()),
        Some(path) => std::env::split_paths(&path).any(|folder| is_program(&folder.join(program))),
        None => true,
    }
}
