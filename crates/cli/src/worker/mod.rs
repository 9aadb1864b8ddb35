//! `work`: takes tasks, runs a command for each, and reports how it ended. It keeps running through
//! elections and restarts of its node.

mod agent;
mod attempt;
mod check;
mod client;
mod failures;
mod in_worktree;
mod jobs;
mod list;
mod logs;
pub(crate) mod options;
mod ports;
mod probe;
mod scripts;
mod shared;
mod stderr;
mod unfinished;

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use knhk_mesh_gateway::operations::GetQueue;
use tokio::sync::{Semaphore, watch};
use tokio::task::LocalSet;

use crate::control::link::Link;
use crate::control::queues::has_no_tasks;
use crate::control::worker::ids_of_authors;
use crate::failure::Failure;
use crate::git::python::{self, SETUP_ADVICE};
use crate::git::repository::Repository;
use crate::output::terminal::escaped;
use crate::output::{eprint, warning_line};
use crate::process::{Hangup, StopSignals};
use crate::supervisor;
use agent::Agent;
use failures::Failures;
use options::Work;
use shared::{Phase, Shared};
use stderr::Stderr;

pub(crate) async fn run(mut work: Work, json: bool) -> Result<(), Failure> {
    work.options.check(&work.command)?;
    for (option, script) in [("--check", &work.options.check), ("--setup", &work.options.setup)] {
        script.as_deref().map_or(Ok(()), |script| check::parse(option, script))?;
    }
    work.command = work.options.command(&work.command);
    // Not an error: the program may be installed before the first task comes.
    let program = work.command.first().and_then(|program| program.to_str());
    if let Some(program) = program.filter(|it| !json && !supervisor::is_executable(it)) {
        eprint(&format!(
            "warning: {} is not found or not executable, so this worker ends at its first task\n  \
             help: check its name, its permissions and PATH\n",
            escaped(program)
        ));
    }
    let repository = match work.options.has_worktrees() {
        true => Some(open_clone(json).await?),
        false => None,
    };
    let link = Link::in_scope(&work.at)?
        .for_agent(work.options.as_agent.clone())
        .persistent()
        .preferring_inline();
    check_queues(&link, &work.queues, json).await?;
    let authors = ids_of_authors(&link, &work.options.authors).await?;
    let signals = StopSignals::listen()?;
    let mut hangup = Hangup::listen()?;
    let agent = Agent::new(&link);
    let shared = Rc::new(Shared {
        removals: Arc::new(Semaphore::new(work.options.jobs.into())),
        repository,
        work,
        link,
        authors,
        json,
        phase: watch::Sender::new(Phase::Working),
        stderr: Stderr::default(),
        failures: Failures::default(),
        has_reported_outage: Cell::new(false),
        paused_for: Cell::new(None),
        questions: Cell::default(),
    });
    let background = async {
        let signals = shared.handle_signals(signals);
        let hangup = shared.handle_hangup(&mut hangup);
        tokio::join!(signals, hangup, agent.stay_attached(), supervisor::reap_forever());
        std::future::pending().await
    };
    let jobs = LocalSet::new();
    let result = tokio::select! {
        biased;
        never = background => never,
        result = jobs.run_until(Rc::clone(&shared).run_jobs()) => result,
    };
    agent.leave().await;
    let _ = shared.removals.acquire_many(shared.work.options.jobs.into()).await;
    if hangup.has_arrived() {
        supervisor::die_of_hangup();
    }
    result
}

/// Only now does a missing node end the command. Later it means that the node restarts.
async fn check_queues(link: &Link, queues: &[String], json: bool) -> Result<(), Failure> {
    for name in queues {
        match link.call(GetQueue::new(name)).await {
            Err(why) if !why.is_transient() || why.is_node_down() => return Err(why),
            Ok(queue) if has_no_tasks(&queue) && !json => {
                eprint(&format!("the queue {name} has no tasks yet\n"));
            }
            _ => {}
        }
    }
    Ok(())
}

async fn open_clone(json: bool) -> Result<Repository, Failure> {
    let clone = Repository::for_worker().await?;
    if let Some(top) = &clone.top
        && !python::imported_folders(top, "").is_empty()
    {
        let warning = format!(
            "warning: Python imports from this clone, through PYTHONPATH or the active \
             environment, so a task's command may test the clone, or change that environment; \
             start the worker without them, and {SETUP_ADVICE}"
        );
        eprint(&warning_line(&warning, json));
    }
    Ok(clone)
}
