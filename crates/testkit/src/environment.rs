//! The environment of child processes, which is the same however the tests were started.

use std::ffi::OsStr;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::{LazyLock, Once};

use knhk_mesh::admission::UserKey;
use tokio::signal::unix::{SignalKind, signal};

/// Variables with these prefixes configure a node.
const SETTINGS: [&str; 6] =
    ["KNHK_MESH_", "RUST_LOG", "OTEL_", "AWS_", "NOTIFY_SOCKET", "TRACEPARENT"];

/// The path of the `knhk-mesh` binary, which cargo builds for the tests of the command line.
pub fn binary() -> PathBuf {
    // Only cargo sets the variable. It puts the tests below `build`, which is beside the binary.
    let beside_build = || {
        let tests = std::env::current_exe().unwrap();
        let build = tests.ancestors().find(|folder| folder.ends_with("build")).unwrap();
        build.with_file_name("knhk-mesh")
    };
    std::env::var_os("CARGO_BIN_EXE_knhk-mesh").map_or_else(beside_build, PathBuf::from)
}

/// The `knhk-mesh` binary, [`isolated`] from the nodes of this machine.
pub fn command() -> Command {
    isolated(binary())
}

/// A [`program`] with a temporary home, so that it neither finds the nodes of this machine nor
/// leaves files in the real home.
pub fn isolated(name: impl AsRef<OsStr>) -> Command {
    // A node makes no key in a home that does not exist.
    key_of_commands();

    let home = shared_home();
    let mut command = program(name);
    command.env("XDG_RUNTIME_DIR", &home).env("XDG_DATA_HOME", &home).env("HOME", home);
    command
}

/// The home of all [`isolated`] programs of this process.
fn shared_home() -> PathBuf {
    std::env::temp_dir().join(format!("knhk-home-{}", std::process::id()))
}

/// The key by which the nodes of all [`isolated`] programs of this process admit each other.
pub fn key_of_commands() -> UserKey {
    static KEY: LazyLock<UserKey> = LazyLock::new(|| {
        let home = shared_home();
        DirBuilder::new().recursive(true).mode(0o700).create(&home).unwrap();
        UserKey::of_home(&home).unwrap()
    });
    KEY.clone()
}

/// Any program, with empty input, and without the variables that configure a node or a proxy.
pub fn program(name: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(name);
    remove_settings(&mut command);
    // With this, glibc sends no DNS query. `localhost` still resolves, and unknown names fail.
    command.env("RES_OPTIONS", "attempts:0").stdin(Stdio::null());
    command
}

fn remove_settings(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        let upper = name.to_string_lossy().to_uppercase();
        if upper.ends_with("_PROXY") || SETTINGS.iter().any(|prefix| upper.starts_with(prefix)) {
            command.env_remove(name);
        }
    }
}

/// Makes child processes start with the default action for each signal that ends a process.
///
/// `nohup` ignores SIGHUP, and a shell ignores SIGINT and SIGQUIT in a background job. `exec` keeps
/// an ignored signal ignored, but resets a handled one. So this process replaces each such signal's
/// disposition with a handler that does nothing. Other signals stay as they are, so that Ctrl-C
/// still ends the tests.
pub(crate) fn reset_signals_for_children() {
    static DONE: Once = Once::new();
    DONE.call_once(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
        let entered = runtime.enter();
        for (name, kind) in [
            ("HUP", SignalKind::hangup()),
            ("INT", SignalKind::interrupt()),
            ("QUIT", SignalKind::quit()),
            ("TERM", SignalKind::terminate()),
        ] {
            if is_ignored(name) {
                // Tokio never removes a handler.
                drop(signal(kind).unwrap());
            }
        }
        drop(entered);
        // A plain drop would panic in an asynchronous test.
        runtime.shutdown_background();
    });
}

/// A shell cannot trap a signal that was ignored when it started.
fn is_ignored(signal: &str) -> bool {
    let script = format!("trap 'exit 1' {signal}; kill -{signal} $$; exit 0");
    program("sh").args(["-c", &script]).status().unwrap().success()
}
