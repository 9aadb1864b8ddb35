//! `doctor`: finds what would keep a node from running on this machine. It binds the port, reads
//! the records and connects to the seeds, but starts no node and changes nothing.
//!
//! ```text
//!   flags, file ─> NodeConfig ─┬─> files    configuration, key, data folder
//!                              ├─> port     can it be bound, which process uses it
//!                              ├─> network  of a running node: direct, relayed, TCP
//!                              ├─> limits   open files, buffers
//!                              ├─> cryptography   the backends of this build
//!                              ├─> seeds ─┬─ do they answer
//!                              │          └─ their clocks ─> clock
//!                              └─> Check, Check, ... ─> lines or JSON, exit code
//! ```

mod clock;
mod cryptography;
mod files;
mod limits;
mod network;
mod port;
mod port_owner;
mod running;
mod seeds;

use std::path::PathBuf;

use clap::Args;
use knhk_mesh::config_file::NodeConfig;
use serde::Serialize;

use crate::control::{sandbox, socket};
use crate::failure::{Failure, Local};
use crate::node::config::{self, NodeFlags};
use crate::node::node_yaml;
use crate::output::stdout;
use crate::output::terminal::escaped;

/// Options of `doctor`.
#[derive(Debug, Args)]
pub(crate) struct Doctor {
    /// The configuration [default: $KNHK_MESH_CONFIG, else none]
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Time of a trusted clock, in milliseconds since 1970: "$(ssh HOST date +%s%3N)"
    #[arg(long, value_name = "MS")]
    clock_reference: Option<u64>,
    #[command(flatten)]
    node: NodeFlags,
}

/// The result of a check.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
enum State {
    Ok,
    Warn,
    Fail,
}

/// The result of one check, as JSON shows it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
struct Check {
    check: &'static str,
    state: State,
    detail: String,
    /// What to do; `null` if nothing is wrong.
    help: Option<String>,
}

impl Check {
    fn ok(check: &'static str, detail: impl Into<String>) -> Self {
        Check { check, state: State::Ok, detail: detail.into(), help: None }
    }

    fn warn(check: &'static str, detail: impl Into<String>, help: impl Into<String>) -> Self {
        Check { check, state: State::Warn, detail: detail.into(), help: Some(help.into()) }
    }

    fn fail(check: &'static str, detail: impl Into<String>, help: impl Into<String>) -> Self {
        Check { check, state: State::Fail, detail: detail.into(), help: Some(help.into()) }
    }

    fn line(&self) -> String {
        let state = match self.state {
            State::Ok => "ok",
            State::Warn => "warn",
            State::Fail => "FAIL",
        };
        let help = self.help.as_ref().map(|help| format!("\n        help: {help}"));
        let detail = escaped(&self.detail);
        format!("{state:<4}  {}: {detail}{}\n", self.check, help.unwrap_or_default())
    }
}

/// Runs `doctor`.
pub(crate) async fn run(doctor: Doctor, json: bool) -> Result<(), Failure> {
    // The reference time is compared first, before it gets stale.
    let reference = doctor.clock_reference.map(clock::Reading::reference);
    let (config, options) = load(doctor)?;
    let mut checks = examine(&config, reference).await;
    checks.extend(options);
    running::reword_no_problems(&mut checks);
    if json {
        stdout::print_line(&serde_json::to_string(&checks).unwrap_or_default())?;
    } else {
        stdout::print(&checks.iter().map(Check::line).collect::<String>())?;
    }
    let failed = checks.iter().filter(|check| check.state == State::Fail).count();
    if failed == 0 {
        return Ok(());
    }
    let message = format!("{failed} of {} checks failed", checks.len());
    Err(Failure::new(Local::Unhealthy, &message, "follow the help of each failed check"))
}

/// Loads the given configuration, or else the `node.yaml` that `up` would use, with the result of
/// checking that file.
fn load(mut doctor: Doctor) -> Result<(NodeConfig, Option<Check>), Failure> {
    let config = config::load(doctor.config.as_deref(), &doctor.node)?;
    if config.file.is_some() {
        return Ok((config, None));
    }
    let usual = || socket::default_data_dir().filter(|folder| folder.exists());
    let Some(folder) = config.node.data_dir.clone().or_else(usual) else {
        return Ok((config, None));
    };
    doctor.node.data_dir = Some(folder.display().to_string());
    let file = node_yaml::find(&folder);
    let check = file.as_deref().and_then(files::saved_options);
    let is_usable = check.as_ref().is_none_or(|check| check.state != State::Fail);
    let usable_file = if is_usable { file.as_deref() } else { None };
    Ok((config::load(usable_file, &doctor.node)?, check))
}

async fn examine(config: &NodeConfig, reference: Option<clock::Reading>) -> Vec<Check> {
    // In a sandbox, the other checks would blame the disk and the port.
    let folder = config.node.data_dir.clone().or_else(socket::default_data_dir);
    if let Some(Err(why)) = socket::named(None, folder.as_deref()).map(|it| sandbox::check(&it)) {
        return vec![Check::fail("sandbox", why.message, why.help)];
    }
    let key = files::key(config);
    let folder = files::data_folder(config, key.keypair.as_ref());
    let port = port::check(config);
    let is_free = folder.check.as_ref().is_some_and(|check| check.state == State::Ok);
    let (running, members) = running::check(config, key.keypair.as_ref(), is_free).await.unzip();
    let mut readings: Vec<_> = reference.into_iter().collect();
    let seeds = seeds::check(config, key.keypair, folder.in_use, &port).await;
    readings.extend(seeds.readings);
    readings.extend(members.flatten());
    let mut checks = vec![files::configuration(config), key.check];
    match running {
        Some(running) => checks.extend(running),
        None => checks.extend(folder.check.into_iter().chain([port.check, network::not_running()])),
    }
    checks.extend(folder.files);
    checks.extend(limits::check(config));
    checks.push(cryptography::check());
    checks.push(clock::check(config, &readings));
    checks.extend(seeds.checks);
    checks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_problems_is_not_said_beside_a_warning() {
        let mut checks = vec![Check::ok("health", "no problems")];
        running::reword_no_problems(&mut checks);
        assert_eq!(checks[0].line(), "ok    health: no problems\n");
        checks.push(Check::warn("clock", "ahead", "set it"));
        running::reword_no_problems(&mut checks);
        assert!(!checks[0].line().contains("no problems"));
    }

    #[test]
    fn a_failed_check_prints_its_help() {
        assert_eq!(Check::ok("port", "free").line(), "ok    port: free\n");
        let failed = Check::fail("port", "taken", "take another").line();
        assert_eq!(failed, "FAIL  port: taken\n        help: take another\n");
        let json = serde_json::to_string(&Check::warn("key", "none", "make one"));
        let wanted = r#"{"check":"key","state":"warn","detail":"none","help":"make one"}"#;
        assert_eq!(json.unwrap(), wanted);
    }
}
