//! What the tests of the command line need besides the harness, `knhk_mesh_testkit`.

pub(crate) mod home;
#[cfg(target_os = "linux")]
pub(crate) mod lab;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Mutex;
use std::time::Duration;

use knhk_mesh_gateway::{Client, Method, Request};
use knhk_mesh_testkit::{Run, command, json, program};
use serde_json::Value;

/// Runs the binary with the arguments in `line`, which are separated by spaces.
#[track_caller]
pub(crate) fn run(line: &str) -> Output {
    command().args(line.split_whitespace()).finish()
}

/// The output of `line`, which has to succeed.
#[track_caller]
pub(crate) fn printed(line: &str) -> String {
    command().args(line.split_whitespace()).succeed().trim().to_owned()
}

/// The root of this repository. `make compat-guides` names the pages of the last release instead.
pub(crate) fn repository() -> PathBuf {
    match std::env::var_os("KNHK_TEST_REPOSITORY") {
        Some(folder) => folder.into(),
        None => Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."),
    }
}

/// Makes `up` and `join` listen on loopback. By default, a member listens on all interfaces.
pub(crate) fn bind_to_loopback(command: &mut Command) -> &mut Command {
    command.env("KNHK_MESH_BIND", "127.0.0.1:0")
}

/// Compiles a C file under tests/ into a library for `LD_PRELOAD`, once in each run.
#[cfg(target_os = "linux")]
pub(crate) fn preload_library(source: &'static str) -> PathBuf {
    static COMPILED: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());
    // Not in `target`, because `LD_PRELOAD` takes no path with a space.
    let folder = std::env::temp_dir().join(format!("knhk-preload-{}", std::process::id()));
    let library = folder.join(source.replace('/', "-")).with_extension("so");
    let mut compiled = COMPILED.lock().unwrap();
    if compiled.insert(source) {
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests").join(source);
        std::fs::create_dir_all(folder).unwrap();
        program("cc").args(["-shared", "-fPIC", "-o"]).arg(&library).arg(source).succeed();
    }
    library
}

/// A connection to a node's socket, for many requests.
pub(crate) struct Connection {
    runtime: tokio::runtime::Runtime,
    client: Client,
}

impl Connection {
    /// Connects to the node with this data folder, if it runs.
    pub(crate) fn open(data: &Path) -> Option<Connection> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let client = runtime.block_on(Client::connect(&data.join("control.sock"))).ok()?;
        Some(Connection { runtime, client })
    }

    /// The answer, or the code of the error, which is `timeout` after `limit`.
    pub(crate) fn ask(&mut self, request: Request, limit: Duration) -> Result<Value, String> {
        let client = &mut self.client;
        let asked = async { tokio::time::timeout(limit, client.ask(request)).await };
        let answer = self.runtime.block_on(asked).map_err(|_| "timeout".to_owned())?;
        answer.map(|answer| json(answer.as_bytes())).map_err(|error| error.code)
    }
}

/// A request that sets a key.
pub(crate) fn set(key: &str, value: &str) -> Request {
    Request::named(Method::PUT, "/v1/keys", key).body(value.to_owned())
}

/// A TCP port that is free, and that the kernel gives to no connection meanwhile.
pub(crate) fn free_port() -> u16 {
    use std::hash::{BuildHasher, RandomState};
    let ports = (0..).map(|at: u32| 10_000 + (RandomState::new().hash_one(at) % 10_000) as u16);
    ports
        .take(1_000)
        .find(|port| std::net::TcpListener::bind(("127.0.0.1", *port)).is_ok())
        .unwrap()
}
