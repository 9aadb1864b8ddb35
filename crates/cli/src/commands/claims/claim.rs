//! `claim` runs a command while it holds a claim. A small shell process guards the command, and
//! ends it when its pipe closes. So the command also ends if this process is killed.

use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use clap::Args;
use knhk_mesh::lease::{self, Deadline};
use knhk_mesh_gateway::claims::Verb;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use crate::control::claimant::{Claimant, NO_QUORUM, random_nonce};
use crate::control::link::Link;
use crate::failure::{Code, Failure, Local, exit};
use crate::flags::{InScope, duration};
use crate::output::eprint;
use crate::output::terminal::escaped;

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
    at: InScope,
    /// The command and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

struct Holder {
    claim: Claim,
    claimant: Claimant,
}

pub(super) async fn run(claim: Claim, json: bool) -> Result<(), Failure> {
    let link = Link::in_scope(&claim.at)?.for_agent(claim.as_agent.clone());
    let (name, ttl) = (claim.name.clone(), claim.ttl);
    let holder = Holder { claim, claimant: Claimant { link, name, nonce: random_nonce(), ttl } };
    let (fence, mut deadline) = holder.take(json).await?;
    let result = holder.supervise(fence, &mut deadline).await;
    if result.is_err() || holder.claim.lock {
        // If this fails, the claim expires after its time.
        let _ = holder.claimant.act(Verb::Release).await;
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
    Failure::new(Local::Timeout, &"the node did not answer in time", help)
}

fn lost(message: &str) -> Failure {
    let help = "somebody else may do the work now; `knhk-mesh claims` shows who";
    Failure::new(Code::Lost, &message, help)
}

impl Holder {
    async fn take(&self, mut is_quiet: bool) -> Result<(u64, Deadline), Failure> {
        let began = Instant::now();
        loop {
            let why = match self.claimant.act(Verb::Take).await {
                Ok((Some(fence), deadline)) if deadline.left() > self.claim.ttl / 2 => {
                    return Ok((fence, deadline));
                }
                // The answer took so long that the command might start after the claim ended.
                Ok(_) if began.elapsed() < self.claim.at.reach.patience() => continue,
                Ok(_) => too_late(),
                Err(why) if why.is(Local::Timeout) => too_late(),
                Err(why) => why,
            };
            let is_over = self.claim.at.reach.timeout.is_some_and(|t| began.elapsed() >= t);
            let may_pass = why.is(Code::Taken) || why.is_any(NO_QUORUM) || why.is(Local::Timeout);
            if !self.claim.wait || !may_pass || is_over {
                return Err(why);
            }
            if !std::mem::replace(&mut is_quiet, true) {
                eprint(&format!("waiting: {}\n", escaped(&why.to_string())));
                // Leaders that are gone do not return by themselves, so the user needs the advice.
                if why.is_any(NO_QUORUM) {
                    eprint(&format!("  help: {}\n", escaped(&why.help)));
                }
            }
            sleep(RETRY).await;
        }
    }

    async fn mark_done(&self, deadline: &Deadline, mut is_quiet: bool) -> Result<(), Failure> {
        while let Err(why) = self.claimant.act(Verb::Done).await {
            let message = format!("the command succeeded, but is not marked done: {why}");
            if why.is(Code::Lost) || deadline.left().is_zero() {
                return Err(lost(&message));
            }
            if !std::mem::replace(&mut is_quiet, true) {
                eprint(&format!("waiting: {}\n", escaped(&message)));
            }
            sleep(RETRY).await;
        }
        Ok(())
    }

    /// The time that the command gets to end, which has to be over before the claim is.
    fn grace(&self) -> Duration {
        GRACE.min(self.claim.ttl / 6)
    }

    /// Runs the command until it ends, the claim is lost, or a signal arrives.
    async fn supervise(&self, fence: u64, deadline: &mut Deadline) -> Result<(), Failure> {
        let not_run = |error: io::Error| {
            let message = format!("{}: {error}", self.claim.command[0].display());
            Failure::new(Local::Command, &message, "check the command after --")
                .ending_with(exit::NOT_RUN)
        };
        let mut interrupt = signal(SignalKind::interrupt()).map_err(not_run)?;
        let mut terminate = signal(SignalKind::terminate()).map_err(not_run)?;
        let (mut child, mut guard) = self.start(fence).map_err(not_run)?;
        let reserve = self.grace() * 5 / 4;
        let result = tokio::select! {
            Ok(Ok(status)) = spawn_blocking(move || child.wait()) => {
                result_of(status).map(|()| tell(&mut guard, "succeeded"))
            }
            _ = lease::keep(deadline, reserve, |_| self.claimant.renew(Some(fence))) => {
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

/// Writes a line to the guard.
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
            let failure =
                Failure::new(Local::Command, &format!("the command failed ({status})"), "");
            Err(failure.told_as(String::new()).ending_with(code.map_or(exit::FAILED, |c| c as u8)))
        }
    }
}
