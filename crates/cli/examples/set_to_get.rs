//! Measures the time from `set` at one node until `get` at another one shows the value. Both are
//! `run` processes with data folders.
//!
//! ```text
//! cargo build --release -p knhk-mesh-cli
//! cargo run --release -p knhk-mesh-cli --example set_to_get -- target/release/knhk-mesh
//! ```
#![allow(clippy::print_stdout, reason = "it prints its result")]

use std::error::Error;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, ChildStderr, Command, Stdio};
use std::time::{Duration, Instant};

use knhk_mesh_gateway::operations::{GetKey, GetStatus, SetKey};
use knhk_mesh_gateway::{Client, Code, Content, Data};

const TRIES: usize = 100;

struct Node {
    child: Child,
    address: String,
    /// Kept open, because the node continues to write its log.
    _log: BufReader<ChildStderr>,
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn start(binary: &str, folder: &Path, seeds: &str) -> Result<Node, Box<dyn Error>> {
    let mut command = Command::new(binary);
    command.args(["run", "--bind", "127.0.0.1:0", "--log", "json", "--data-dir"]).arg(folder);
    let mut child = command.args(["--seeds", seeds]).stderr(Stdio::piped()).spawn()?;
    let mut log = BufReader::new(child.stderr.take().ok_or("no standard error")?);
    let mut line = String::new();
    log.read_line(&mut line)?;
    let ready: serde_json::Value = serde_json::from_str(&line)?;
    let address = ready["address"].as_str().ok_or(line)?.to_owned();
    Ok(Node { child, address, _log: log })
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let binary = std::env::args().nth(1).ok_or("name the binary knhk-mesh")?;
    let folder = tempfile::tempdir()?;
    let [a, b] = ["a", "b"].map(|name| folder.path().join(name));
    let first = start(&binary, &a, "")?;
    let _second = start(&binary, &b, &first.address)?;
    let mut writer = Client::connect(&a.join("control.sock")).await?;
    let mut reader = Client::connect(&b.join("control.sock")).await?;
    while reader.call(GetStatus::new()).await?.members != 2 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let mut times = Vec::with_capacity(TRIES);
    for i in 0..TRIES {
        let begin = Instant::now();
        writer.call(SetKey::new("k", i.to_string())).await?;
        let wanted = Some(Content::One(Data::Text(i.to_string())));
        loop {
            match reader.call(GetKey::new("k")).await {
                Ok(item) if item.value == wanted => break,
                Err(error) if error.kind() != Code::NotFound => return Err(error.into()),
                _ => {}
            }
        }
        times.push(begin.elapsed());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    times.sort_unstable();
    let ms = |rank: usize| times[rank - 1].as_secs_f64() * 1_000.0;
    println!(
        "set to get at another process, {TRIES} tries: p50 {:.2} ms, p99 {:.2} ms, max {:.2} ms",
        ms(TRIES / 2),
        ms(TRIES * 99 / 100),
        ms(TRIES)
    );
    Ok(())
}
