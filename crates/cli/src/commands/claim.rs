//! `claim` runs a command while it holds a claim. A small shell process guards the command, and
//! ends it when its pipe closes. So the command also ends if this process is killed.

use std::ffi::OsString;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, IsTerminal, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use clap::Args;
use knhk_mesh::clock::WallClock;
use knhk_mesh::leaders::Deadline;
use knhk_mesh_gateway::claims::{Act, Acted, Verb};
use knhk_mesh_gateway::{Method, Request};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::args::State;
use super::{in_scope, mail, print, to};
use crate::args::duration;
use crate::control::{self, running};
use crate::exit;
use crate::failure::Failure;
use crate::terminal::escaped;

/// The pause before a request is repeated.
const RETRY: Duration = Duration::from_millis(200);
/// The longest time between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(5);
/// Reads the id of a process, and then a line that says that it has succeeded. Without that line,
/// it ends the process and its descendants within `$1` twentieths of a second. They have no process
/// group of their own, because they could not use the terminal then.
const GUARD: &str = r#"
children() { cat /proc/$1/task/*/children || pgrep -P $1; }
tree() { for p; do [ $p = $$ ] || (echo $p; tree $(children $p)); done; }
running() { for p; do kill -0 $p && ! grep -q '^State:.Z' /proc/$p/status && echo $p; done; }
read -r all || exit
read -r _ && exit
all=$(running $(tree $all $(children $PPID) | sort -u))
kill -TERM $all
left=$1
while [ -n "$all" ] && [ $((left -= 1)) -gt 0 ]; do
    sleep 0.05
    all=$(running $all)
done
[ -z "$all" ] || kill -KILL $(tree $all)
"#;

#[derive(Debug, Args)]
#[command(mut_arg("timeout", |arg| {
    arg.help("Give up waiting after this time, such as 2m [default: 5s; with --wait, never]")
}))]
#[command(mut_arg("scope", |arg| arg.help("The claims of the whole mesh, or those of the region")))]
pub(crate) struct Claim {
    /// The name of the task, such as issue-42
    name: String,
    /// How long others have to wait if this process dies, from 1s to 24h
    #[arg(long, value_name = "D", value_parser = duration, default_value = "30s")]
    ttl: Duration,
    /// Wait until the claim is free
    #[arg(long)]
    wait: bool,
    /// Free the claim also if the command succeeds
    #[arg(long)]
    lock: bool,
    /// The agent that holds the claim [default: the node itself]
    #[arg(long = "as", value_name = "AGENT")]
    as_agent: Option<String>,
    #[command(flatten)]
    state: State,
    /// The command and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

struct Holder {
    claim: Claim,
    socket: PathBuf,
    nonce: u64,
}

pub(crate) async fn run(claim: Claim, json: bool) -> Result<(), Failure> {
    let reach = &claim.state.reach;
    let socket = running::find(reach.control_socket.as_deref(), reach.data_dir.as_deref())?;
    let holder = Holder { claim, socket, nonce: RandomState::new().hash_one(std::process::id()) };
    let (fence, mut deadline) = holder.take(json).await?;
    let result = holder.supervise(fence, &mut deadline).await;
    if result.is_err() || holder.claim.lock {
        // Otherwise the claim expires.
        let _ = holder.act(Verb::Release).await;
        if result.as_ref().is_err_and(|why| why.exit_code == exit::INTERRUPTED)
            && io::stdin().is_terminal()
        {
            // A shell ends its loop only if the signal has ended this process, and a new program
            // has no handler for it.
            let _ = Command::new("/bin/sh").args(["-c", "kill -INT $$"]).exec();
        }
        return result;
    }
    tokio::select! {
        result = holder.mark_done(&deadline, json) => result,
        _ = tokio::signal::ctrl_c() => Err(Failure::interrupted()),
    }
}

fn too_late() -> Failure {
    let help = "check the node with `knhk-mesh status`; if it got the claim, that ends after --ttl";
    Failure::new("timeout", &"the node did not answer in time", help).ending_with(exit::TIMEOUT)
}

fn lost(message: &str) -> Failure {
    let help = "somebody else may do the work now; `knhk-mesh claims` shows who";
    Failure::new("lost", &message, help).ending_with(exit::LOST)
}

impl Holder {
    /// Each request has its own connection, so the node may restart in between.
    async fn act(&self, action: Verb) -> Result<(Option<u64>, Deadline), Failure> {
        let Claim { name, ttl, as_agent, state, .. } = &self.claim;
        let act = Act { action, nonce: self.nonce, ttl_ms: ttl.as_millis() as u64 };
        let request = Request::named(Method::POST, "/v1/claims", name).json(&act);
        let request =
            to(&state.reach, in_scope(state, mail::as_agent(request, as_agent.as_deref())));
        let deadline = Deadline::after(*ttl, WallClock::system());
        let asked = async {
            let answer = control::connect(&self.socket).await?.ask(request).await?;
            Ok((print::parse::<Acted>(&answer)?.fence, deadline))
        };
        let patience = state.reach.patience();
        timeout(patience, asked).await.unwrap_or_else(|_| Err(too_late()))
    }

    async fn take(&self, mut is_quiet: bool) -> Result<(u64, Deadline), Failure> {
        let began = Instant::now();
        loop {
            let why = match self.act(Verb::Take).await {
                Ok((Some(fence), deadline)) if deadline.left() > self.claim.ttl / 2 => {
                    return Ok((fence, deadline));
                }
                // The answer took so long that the command might start after the claim ended.
                Ok(_) if began.elapsed() < self.claim.state.reach.patience() => continue,
                Ok(_) => too_late(),
                Err(why) => why,
            };
            let is_over = self.claim.state.reach.timeout.is_some_and(|t| began.elapsed() >= t);
            let may_pass = [exit::TAKEN, exit::PARTITIONED, exit::TIMEOUT].contains(&why.exit_code);
            if !self.claim.wait || !may_pass || is_over {
                return Err(why);
            }
            if !std::mem::replace(&mut is_quiet, true) {
                print::eprint(&format!("waiting: {}\n", escaped(&why.to_string())));
                // Stopped leaders may need somebody to act, and the wait would never end.
                if why.exit_code == exit::PARTITIONED {
                    print::eprint(&format!("  help: {}\n", escaped(why.help())));
                }
            }
            sleep(RETRY).await;
        }
    }

    async fn mark_done(&self, deadline: &Deadline, mut is_quiet: bool) -> Result<(), Failure> {
        while let Err(why) = self.act(Verb::Done).await {
            let message = format!("the command succeeded, but is not marked done: {why}");
            if why.exit_code == exit::LOST || deadline.left().is_zero() {
                return Err(lost(&message));
            }
            if !std::mem::replace(&mut is_quiet, true) {
                print::eprint(&format!("waiting: {}\n", escaped(&message)));
            }
            sleep(RETRY).await;
        }
        Ok(())
    }

    /// The time that the command gets to end, which has to be over before the claim is.
    fn grace(&self) -> Duration {
        GRACE.min(self.claim.ttl / 6)
    }

    /// Renews the claim, and returns when the command has to end.
    async fn keep(&self, fence: u64, deadline: &mut Deadline) {
        loop {
            deadline.until_left(self.claim.ttl * 2 / 3).await;
            let renewed = async {
                loop {
                    match self.act(Verb::Renew).await {
                        Err(why) if why.exit_code != exit::LOST => sleep(RETRY).await,
                        result => return result.ok().filter(|(now, _)| *now == Some(fence)),
                    }
                }
            };
            let renewed = tokio::select! {
                biased;
                () = deadline.until_left(self.grace() * 5 / 4) => None,
                renewed = renewed => renewed,
            };
            let Some((_, later)) = renewed else { return };
            *deadline = later;
        }
    }

    /// Runs the command until it ends, the claim is lost, or a signal arrives.
    async fn supervise(&self, fence: u64, deadline: &mut Deadline) -> Result<(), Failure> {
        let not_run = |error: io::Error| {
            let message = format!("{}: {error}", self.claim.command[0].display());
            Failure::new("command", &message, "check the command after --")
                .ending_with(exit::NOT_RUN)
        };
        let mut interrupt = signal(SignalKind::interrupt()).map_err(not_run)?;
        let mut terminate = signal(SignalKind::terminate()).map_err(not_run)?;
        let (mut child, mut guard) = self.start(fence).map_err(not_run)?;
        let result = tokio::select! {
            Ok(Ok(status)) = spawn_blocking(move || child.wait()) => {
                result_of(status).map(|()| tell(&mut guard, "succeeded"))
            }
            () = self.keep(fence, deadline) => {
                Err(lost("the claim could not be renewed, so the command was ended"))
            }
            // A terminal sends Ctrl-C to the command as well, which may go on after it.
            _ = interrupt.recv(), if !io::stdin().is_terminal() => Err(Failure::interrupted()),
            _ = terminate.recv() => Err(Failure::interrupted()),
        };
        // Waiting closes the pipe. The guard has no result.
        let _ = spawn_blocking(move || guard.wait()).await;
        result
    }

    /// Starts the command and its guard.
    fn start(&self, fence: u64) -> io::Result<(Child, Child)> {
        // Orphans of the command become children of this process, where the guard finds them.
        #[cfg(target_os = "linux")]
        let _ = rustix::process::set_child_subreaper(Some(rustix::process::getpid()));
        let steps = (self.grace().as_millis() / 50).to_string();
        let mut guard = Command::new("/bin/sh")
            .args(["-c", GUARD, "guard", &steps])
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let mut command = Command::new(&self.claim.command[0]);
        let child =
            command.args(&self.claim.command[1..]).env("KNHK_FENCE", fence.to_string()).spawn()?;
        tell(&mut guard, &child.id().to_string());
        Ok((child, guard))
    }
}

fn tell(guard: &mut Child, line: &str) {
    if let Some(pipe) = &mut guard.stdin {
        // This fails only if somebody killed the guard.
        let _ = writeln!(pipe, "{line}");
    }
}

/// Passes the exit code of the command on, as a shell does.
fn result_of(status: ExitStatus) -> Result<(), Failure> {
    match status.code().or_else(|| Some(128 + status.signal()?)) {
        Some(0) => Ok(()),
        code => {
            let failure = Failure::new("command", &format!("the command failed ({status})"), "");
            Err(failure.told_as(String::new()).ending_with(code.map_or(exit::FAILED, |c| c as u8)))
        }
    }
}
