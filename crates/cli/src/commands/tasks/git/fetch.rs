//! `task fetch`: makes local branches of the accepted results.

use std::process::{Command, Stdio};

use clap::Args;
use knhk_mesh_gateway::operations::GetTask;
use knhk_mesh_gateway::tasks::Task;
use serde::Serialize;
use serde_json::json;

use super::super::{SCOPE, read, table, warn};
use super::repository::{NUMSTAT, Repository};
use super::{dependencies, guards};
use crate::control::git_task::{GitTask, Oid, Size, branch, denial};
use crate::control::link::Link;
use crate::failure::{Code, Failure, Local};
use crate::flags::InScope;
use crate::output::formatting::counted;
use crate::output::stdout;
use crate::output::table::aligned;
use crate::output::terminal::{escaped, escaped_json};

const MAX_PROMPT_CHARS: usize = 60;

#[derive(Debug, Args)]
#[command(mut_arg("scope", |arg| arg.help(SCOPE)))]
pub(crate) struct Fetch {
    /// The name of the queue
    queue: String,
    /// Only these tasks
    #[arg(value_name = "ID")]
    ids: Vec<String>,
    /// Also push the branches, to origin or to this remote
    #[arg(long, value_name = "REMOTE", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "origin")]
    push: Option<String>,
    #[command(flatten)]
    at: InScope,
}

#[derive(Serialize)]
struct Fetched {
    id: String,
    branch: String,
    /// Whether this run has made the branch.
    new: bool,
    commit: Oid,
    #[serde(flatten)]
    size: Size,
    /// Whether the size includes the dependencies, because their merge could not be verified.
    size_from_base: bool,
    prompt: String,
    /// The tools for which the agent had no permission.
    denied: Vec<String>,
}

pub(crate) async fn run(Fetch { queue, ids, push, at }: Fetch, json: bool) -> Result<(), Failure> {
    let (repository, link) = (Repository::here().await?, Link::in_scope(&at)?.persistent());
    let mut tasks = if ids.is_empty() { read::all(&link, &queue, None).await? } else { Vec::new() };
    for id in &ids {
        tasks.push(link.call_retrying(GetTask::new(format!("{queue}/{id}"))).await?);
    }
    let (done, others): (Vec<_>, Vec<_>) =
        super::only_git_tasks(tasks).into_iter().partition(|(task, _)| task.state == "done");
    if done.is_empty() && others.is_empty() {
        let message = format!("found no task in the queue {queue} that was added with --git");
        return Err(Failure::new(
            Code::NotFound,
            &message,
            "`knhk-mesh task list` shows the queues",
        ));
    }
    let (bar, mut all) = (read::progress_bar(done.len() as u64), Vec::new());
    for (task, git) in &done {
        match fetch(&repository, &link, &queue, task, git).await {
            Ok(fetched) => all.push(fetched),
            Err(why) => bar.suspend(|| warn(&format!("{}: {why}; {}", task.id, why.help), json)),
        }
        bar.inc(1);
    }
    bar.finish_and_clear();
    print(&all, json)?;
    for Fetched { id, denied, .. } in &all {
        if let Some(denial) = denial(denied) {
            warn(&format!("warning: {id} may be incomplete; {denial}"), json);
        }
    }
    if !others.is_empty() {
        let count = counted(others.len(), "task");
        warn(&format!("not done, so without a branch: {count}; see `task list {queue}`"), json);
    }
    if let Some(remote) = push.filter(|_| !all.is_empty()) {
        push_branches(&remote, &all)?;
    }
    if all.len() < done.len() {
        let message = format!("no branch for {} of {} results", done.len() - all.len(), done.len());
        return Err(Failure::new(Code::Failed, &message, "the lines above say why"));
    }
    Ok(())
}

async fn fetch(
    repository: &Repository,
    link: &Link,
    queue: &str,
    task: &Task,
    git: &GitTask,
) -> Result<Fetched, Failure> {
    let result = dependencies::import(repository, link, task, git).await?;
    let is_verified = result.start == git.base
        || dependencies::is_valid_start(repository, link, (queue, task), &git.base, &result).await;
    let start = if is_verified { &result.start } else { &git.base };
    let size = repository.git(&NUMSTAT).arguments([&**start, &*result.commit]).size().await?;
    let branch = branch(queue, &task.id);
    let name = format!("refs/heads/{branch}");
    let existing = repository.resolve(&name).await;
    match &existing {
        // The empty old value makes git refuse a branch that exists.
        None => drop(repository.git(&["update-ref", &name, &result.commit, ""]).bytes().await?),
        // The user may have added commits.
        Some(tip) if repository.is_ancestor(&result.commit, tip).await => {}
        // The user has rebased or amended it.
        Some(_) if repository.was_at(&name, &result.commit).await => {}
        Some(_) => {
            let message = format!("the branch {branch} has other commits, and stays as it is");
            let help = format!("rename it with `git branch -m {branch} NAME`, and fetch again");
            return Err(Failure::new(Code::Conflict, &message, &help));
        }
    }
    guards::note_fetched(task)?;
    let (id, prompt) = (task.id.clone(), git.prompt.clone());
    let (new, size_from_base) = (existing.is_none(), !is_verified);
    let (commit, denied) = (result.commit, result.denied);
    Ok(Fetched { id, branch, new, commit, size, size_from_base, prompt, denied })
}

impl Repository {
    /// Whether the reflog of the ref `name` has `commit`.
    async fn was_at(&self, name: &str, commit: &Oid) -> bool {
        let log = self.git(&["rev-list", "--walk-reflogs", name, "--"]).text().await;
        log.is_ok_and(|log| log.lines().any(|line| line == &**commit))
    }
}

fn print(all: &[Fetched], json: bool) -> Result<(), Failure> {
    if json {
        return stdout::print_line(&escaped_json(&json!(all).to_string()));
    }
    let row = |one: &Fetched| {
        let prompt = escaped(one.prompt.trim().lines().next().unwrap_or_default());
        let note = if one.size_from_base { " from the base" } else { "" };
        [
            one.branch.clone(),
            format!("{}{note}", one.size),
            table::keep_start(&prompt, MAX_PROMPT_CHARS),
        ]
    };
    stdout::print(&aligned(&all.iter().map(row).collect::<Vec<_>>()))
}

/// This is the user's own push: it has the terminal and the hooks, and is never forced.
fn push_branches(remote: &str, all: &[Fetched]) -> Result<(), Failure> {
    let refspecs = all.iter().map(|one| format!("refs/heads/{0}:refs/heads/{0}", one.branch));
    let mut git = Command::new("git");
    git.args(["push", "--", remote]).args(refspecs).stdout(Stdio::from(std::io::stderr()));
    if git.status().is_ok_and(|status| status.success()) {
        return Ok(());
    }
    let message = format!("the push to {remote} has failed");
    Err(Failure::new(Local::Git, &message, "the local branches are made; git says why above"))
}
