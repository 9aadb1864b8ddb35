//! `claim` and `reserve` run a command while they hold a claim or paths.

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use knhk_mesh::lease::Deadline;
use knhk_mesh_gateway::claims::Verb;
use tokio::time::Instant;

use crate::coding_agent::project::Project;
use crate::coding_agent::reservations::RESERVED_VARIABLE;
use crate::coding_agent::sessions;
use crate::control::claimant::{Claimant, PathSet, random_nonce};
use crate::control::lease::{Held, OnExpiry};
use crate::control::link::Link;
use crate::control::retry::Retry;
use crate::failure::{Code, Failure, Local, exit};
use crate::flags::{InScope, duration};
use crate::output::terminal::escaped;
use crate::output::{eprint, stdout};
use crate::process::{Hangup, StopSignals};
use crate::supervisor::{self, foreground};

/// The errors that mean that too few voters answer.
const NO_QUORUM: &[Code] = &[Code::Partitioned, Code::NoMajority, Code::NoLeaders];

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
    /// Free the claim even if the command succeeds
    #[arg(long)]
    lock: bool,
    /// How long nobody gets the claim after the command has succeeded, up to 365d [default: 30d]
    #[arg(long, value_name = "D", value_parser = parse_done_for, conflicts_with = "lock")]
    done_for: Option<Duration>,
    /// The agent that holds the claim [default: the node itself]
    #[arg(long = "as", value_name = "AGENT")]
    as_agent: Option<String>,
    #[command(flatten)]
    at: InScope,
    /// The command and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

#[derive(Debug, Args)]
#[command(mut_arg("timeout", |arg| {
    arg.help("Give up waiting after this time, such as 2m [default: 5s; with --wait, never]")
}))]
#[command(mut_arg("scope", |arg| arg.help("The paths of the whole mesh, or those of the region")))]
pub(crate) struct Reserve {
    /// Up to 64 files or folders, which need not exist; a pattern such as 'src/**' is its folder
    #[arg(value_name = "PATH", required = true)]
    paths: Vec<PathBuf>,
    /// The name of the project [default: that of the git repository, else that of this folder]
    #[arg(long, value_name = "NAME")]
    project: Option<String>,
    /// How long others have to wait if this process dies, from 1s to 24h
    #[arg(long, value_name = "D", value_parser = duration, default_value = "30s")]
    ttl: Duration,
    /// Wait until all paths are free
    #[arg(long)]
    wait: bool,
    /// The agent that holds the paths [default: the node itself]
    #[arg(long = "as", value_name = "AGENT")]
    as_agent: Option<String>,
    #[command(flatten)]
    at: InScope,
    /// The command and its arguments [default: hold the paths until Ctrl-C]
    #[arg(last = true)]
    command: Vec<OsString>,
}

fn parse_done_for(text: &str) -> Result<Duration, String> {
    let time = duration(text).or_else(|why| knhk_mesh::parse_duration(text).map_err(|_| why))?;
    let allowed = Duration::from_secs(1)..=Duration::from_secs(365 * 86_400);
    allowed.contains(&time).then_some(time).ok_or_else(|| "from 1s to 365 days".into())
}

struct Holder {
    claim: Claim,
    claimant: Claimant,
}

pub(super) async fn reserve(reserve: Reserve, json: bool) -> Result<(), Failure> {
    let Reserve { paths, project, ttl, wait, as_agent, at, command } = reserve;
    let is_named = project.is_some();
    let mut project = Project::here(project)?;
    if !is_named {
        project = project.narrowed_to(&paths)?;
    }
    let inside = project.inside(&paths)?;

    // Without a node, the request below fails, and no folder is created for it.
    let link = Link::in_scope(&at)?;
    let mut also = Vec::new();
    if !is_named && link.socket.exists() {
        also = project.in_other_projects(&paths, &sessions::folder(&link))?;
    }

    let Project { name, has_git, .. } = project;
    let remark = format!("(without git, this folder is the root of the project {name})\n");
    let claim = Claim { name, ttl, wait, lock: true, done_for: None, as_agent, at, command };
    let holder = Holder::new(claim, inside, also)?;
    let taken = holder.take(json).await?;
    if !has_git && !is_named && !json {
        eprint(&remark);
    }
    hold(holder, taken, json).await
}

pub(super) async fn run(claim: Claim, json: bool) -> Result<(), Failure> {
    let holder = Holder::new(claim, Vec::new(), Vec::new())?;
    let taken = holder.take(json).await?;
    hold(holder, taken, json).await
}

async fn hold(holder: Holder, taken: (u64, Deadline), json: bool) -> Result<(), Failure> {
    let (fence, deadline) = taken;
    let has_command = !holder.claim.command.is_empty();
    // The command has to be ended, by SIGKILL if need be, before others can get the claim.
    let grace = if has_command { supervisor::grace(holder.claim.ttl) } else { Duration::ZERO };
    let on_expiry = OnExpiry::Lose { reserve: grace * 5 / 4 };
    let mut lease = holder.claimant.hold(Some(fence), deadline, on_expiry);
    let mut hangup = Hangup::listen()?;
    let result = match has_command {
        true => holder.supervise(fence, &lease, &mut hangup, grace, json).await,
        false => holder.wait_for_signal(fence, &lease, &mut hangup, json).await,
    };
    lease.abandon();

    // The command may have got SIGHUP too, so even its success does not mean that the work is done.
    if hangup.has_arrived() {
        let _ = holder.claimant.act(Verb::Release).await;
        supervisor::die_of_hangup();
        return Err(Failure::interrupted());
    }

    if result.is_err() || holder.claim.lock {
        // If this fails, the claim expires after its time.
        let _ = holder.claimant.act(Verb::Release).await;
        if result.as_ref().is_err_and(|why| why.exit_code == exit::INTERRUPTED)
            && io::stdin().is_terminal()
        {
            supervisor::die_of_interrupt();
        }
        return result;
    }
    tokio::select! {
        result = holder.mark_done(&lease, json) => result,
        _ = tokio::signal::ctrl_c() => Err(Failure::interrupted()),
    }
}

fn timed_out() -> Failure {
    let help = "check the node with `knhk-mesh status`; if it got the claim, that ends after --ttl";
    Failure::new(Local::Timeout, &"the node did not answer in time", help)
}

fn lost(message: &str) -> Failure {
    let help = "somebody else may do the work now; `knhk-mesh claims` shows who";
    Failure::new(Code::Lost, &message, help)
}

impl Holder {
    fn new(claim: Claim, paths: Vec<String>, also: Vec<PathSet>) -> Result<Self, Failure> {
        let link = Link::in_scope(&claim.at)?.for_agent(claim.as_agent.clone());
        let claimant = Claimant::new(link, claim.name.clone(), random_nonce(), claim.ttl);
        let claimant = Claimant { paths, also, done_for: claim.done_for, ..claimant };
        Ok(Holder { claim, claimant })
    }

    /// Holds the paths until a signal arrives.
    async fn wait_for_signal(
        &self,
        fence: u64,
        lease: &Held,
        hangup: &mut Hangup,
        json: bool,
    ) -> Result<(), Failure> {
        let mut signals = StopSignals::listen()?;
        let Claimant { name, paths, .. } = &self.claimant;
        stdout::print_line(&match json {
            true => {
                serde_json::json!({ "project": name, "paths": paths, "fence": fence }).to_string()
            }
            false => escaped(&format!("reserved {} of {name} until Ctrl-C", paths.join(", "))),
        })?;
        tokio::select! {
            () = lease.lost() => {
                Err(lost("the reservation could not be renewed"))
            }
            _ = signals.next() => Err(Failure::interrupted()),
            () = hangup.wait() => Err(Failure::interrupted()),
        }
    }

    async fn take(&self, mut is_quiet: bool) -> Result<(u64, Deadline), Failure> {
        let (began, mut has_answered, mut retry) = (Instant::now(), false, Retry::forever());
        loop {
            let why = match self.claimant.act(Verb::Take).await {
                Ok((Some(fence), deadline)) if deadline.left() > self.claim.ttl / 2 => {
                    return Ok((fence, deadline));
                }
                // The answer took so long that the command might start after the claim ended.
                Ok(_) if began.elapsed() < self.claim.at.connection.request_timeout() => continue,
                Ok(_) => timed_out(),
                Err(why) if why.is(Local::Timeout) => timed_out(),
                Err(why) => why,
            };
            // Two commands that each kept a part would wait for each other.
            self.claimant.undo_partial_take(&[]).await;

            let is_over = self.claim.at.connection.timeout.is_some_and(|t| began.elapsed() >= t);
            // A node that is down is waited for only if it has answered before, and so restarts.
            has_answered |= !why.is_node_down();
            let can_wait = why.is(Code::Taken) || (why.is_transient() && has_answered);
            if !self.claim.wait || !can_wait || is_over {
                return Err(why);
            }
            if !std::mem::replace(&mut is_quiet, true) {
                eprint(&format!("waiting: {}\n", escaped(&why.to_string())));
                // Leaders that are gone do not return by themselves, so the user needs the advice.
                if why.is_any(NO_QUORUM) {
                    eprint(&format!("  help: {}\n", escaped(&why.help)));
                }
            }
            retry.wait().await;
        }
    }

    async fn mark_done(&self, lease: &Held, mut is_quiet: bool) -> Result<(), Failure> {
        // The work is done, so any error is worth a retry for as long as the claim lasts.
        let mut retry = Retry::forever();
        while let Err(why) = self.claimant.act(Verb::Done).await {
            let message = format!("the command succeeded, but is not marked done: {why}");
            if why.is(Code::QuotaExceeded) {
                return Err(Failure::new(Code::QuotaExceeded, &message, &why.help));
            }
            if why.is(Code::Lost) || lease.is_expired() {
                return Err(lost(&message));
            }
            if !std::mem::replace(&mut is_quiet, true) {
                eprint(&format!("waiting: {}\n", escaped(&message)));
            }
            retry.wait().await;
        }
        Ok(())
    }

    /// Runs the command until it ends, the claim is lost, or a signal arrives.
    async fn supervise(
        &self,
        fence: u64,
        lease: &Held,
        hangup: &mut Hangup,
        grace: Duration,
        json: bool,
    ) -> Result<(), Failure> {
        let StopSignals { mut interrupt, mut terminate } = StopSignals::listen()?;
        let stop = async {
            tokio::select! {
                () = lease.lost() => {
                    lost("the claim could not be renewed, so the command was ended")
                }
                // A terminal sends Ctrl-C to the command as well, which may go on after it.
                _ = interrupt.recv(), if !io::stdin().is_terminal() => Failure::interrupted(),
                _ = terminate.recv() => Failure::interrupted(),
                () = hangup.wait() => Failure::interrupted(),
            }
        };
        let mut variables = vec![("KNHK_FENCE", fence.to_string())];
        if !self.claimant.paths.is_empty() {
            // This may be the command of another `reserve`.
            let mut reserved = std::env::var(RESERVED_VARIABLE).unwrap_or_default();
            for name in self.claimant.path_sets().iter().flat_map(PathSet::claims) {
                reserved = format!("{reserved}{name}\n");
            }
            variables.push((RESERVED_VARIABLE, reserved));
        }
        foreground::run(&self.claim.command, variables, grace, json, stop).await
    }
}
