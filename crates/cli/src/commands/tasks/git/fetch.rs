//! `task fetch`: makes local branches of the accepted results, and of unfinished work.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use clap::Args;
use knhk_mesh_gateway::operations::GetTask;
use knhk_mesh_gateway::tasks::Task;
use serde::Serialize;
use serde_json::json;

use super::super::read;
use super::guards;
use crate::control::batch;
use crate::control::link::Link;
use crate::control::queues::Pages;
use crate::failure::{Code, Failure, Local};
use crate::flags::{InScope, QUEUE_SCOPE};
use crate::git::command::{NUMSTAT, listed};
use crate::git::dependencies;
use crate::git::repository::Repository;
use crate::git::review::{self, Branch, Review};
use crate::git::task::{GitTask, Oid, Size, branch, denial, has_unfinished_work, only_git_tasks};
use crate::output::formatting::{counted, end_of};
use crate::output::table::{aligned, cut_end};
use crate::output::terminal::{escaped, escaped_json};
use crate::output::{eprint, stdout, warn};

const MAX_PROMPT_WIDTH: usize = 60;
/// How many characters of the end of an agent's last words are printed.
const MAX_MESSAGE_CHARS: usize = 300;

#[derive(Debug, Args)]
#[command(mut_arg("scope", |arg| arg.help(QUEUE_SCOPE)))]
pub(crate) struct Fetch {
    /// The name of the queue
    queue: String,
    /// Only these tasks
    #[arg(value_name = "ID")]
    ids: Vec<String>,
    /// Only the tasks of this batch
    #[arg(long, value_name = "NAME", conflicts_with = "ids")]
    batch: Option<String>,
    /// Also make branches of the unfinished work of tasks that are not done
    #[arg(long)]
    failed: bool,
    /// Also push the branches of the tasks that are done, to origin or to this remote
    #[arg(long, value_name = "REMOTE", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "origin")]
    push: Option<String>,
    /// Push a branch although it adds this .env file or private key; can be repeated
    #[arg(long, value_name = "PATH", requires = "push")]
    allow_file: Vec<PathBuf>,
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
    /// The last words of the agent.
    message: String,
    /// Whether the task is not done.
    unfinished: bool,
    #[serde(flatten)]
    review: Review,
    #[serde(skip)]
    local: Branch,
}

pub(crate) async fn run(options: Fetch, json: bool) -> Result<(), Failure> {
    let Fetch { queue, ids, batch, failed, push, allow_file, at } = options;
    let (repository, link) = (Repository::here().await?, Link::in_scope(&at)?.persistent());
    let mut tasks = match batch {
        Some(name) => batch::tasks(&link, &queue, &name).await?,
        None if ids.is_empty() => {
            Pages::new(&link, &queue, None).matching(|task| GitTask::of(task).is_some()).await?
        }
        None => Vec::new(),
    };
    for id in &ids {
        let task = link.call_retrying(GetTask::new(format!("{queue}/{id}"))).await;
        tasks.push(task.map_err(|why| with_hint(why, id, push.is_some()))?);
    }

    let (wanted, others): (Vec<_>, Vec<_>) = only_git_tasks(tasks)
        .into_iter()
        .partition(|(task, _)| task.state == "done" || (failed && has_unfinished_work(task)));
    if wanted.is_empty() && others.is_empty() {
        let message = format!("found no task in the queue {queue} that was added with --git");
        return Err(Failure::new(
            Code::NotFound,
            &message,
            "`knhk-mesh task list` shows the queues",
        ));
    }
    let (bar, mut all) = (read::progress_bar(wanted.len() as u64), Vec::new());
    for (task, git) in &wanted {
        match Box::pin(fetch(&repository, &link, &queue, task, git)).await {
            Ok(fetched) => all.push(fetched),
            Err(why) => bar.suspend(|| warn(&format!("{}: {why}; {}", task.id, why.help), json)),
        }
        bar.inc(1);
    }
    let mut branches = Vec::from_iter(all.iter_mut().map(|one| (&one.local, &mut one.review)));
    let is_complete = Box::pin(review::find_conflicts(&repository, &mut branches)).await;
    bar.finish_and_clear();
    print(&all, json)?;
    if !is_complete {
        warn("not all conflicts between the branches are listed; fetch fewer at a time", json);
    }
    report_gaps(&queue, &all, &others, json);

    if let Some(remote) = push {
        push_safe(&remote, &all, &allow_file, json)?;
    }
    if all.len() < wanted.len() {
        let message =
            format!("no branch for {} of {} results", wanted.len() - all.len(), wanted.len());
        return Err(Failure::new(Code::Failed, &message, "the lines above say why"));
    }
    require_branches(&queue, &ids, &all)
}

/// A queue or a batch is fetched as far as it is done, but a task that was named has to be there.
fn require_branches(queue: &str, ids: &[String], all: &[Fetched]) -> Result<(), Failure> {
    let Some(id) = ids.iter().find(|id| all.iter().all(|one| one.id != **id)) else {
        return Ok(());
    };
    let message = format!("{id} has no branch, because it is not done or is no git task");
    Err(Failure::new(Code::Failed, &message, &format!("see `knhk-mesh task show {queue} {id}`")))
}

/// Names the agents that lacked a tool, and counts the `others`, which have no branch.
fn report_gaps(queue: &str, all: &[Fetched], others: &[(Task, GitTask)], json: bool) {
    for Fetched { id, denied, .. } in all {
        if let Some(denial) = denial(denied) {
            warn(&format!("warning: {id} may be incomplete; {denial}"), json);
        }
    }
    if others.is_empty() {
        return;
    }

    let count = counted(others.len(), "task");
    let has_work = others.iter().any(|(task, _)| has_unfinished_work(task));
    let hint = if has_work { "; --failed fetches unfinished work" } else { "" };
    warn(&format!("not done, so without a branch: {count}; see `task list {queue}`{hint}"), json);
}

/// Adds what a word may be that is no id.
fn with_hint(mut why: Failure, word: &str, pushes: bool) -> Failure {
    if why.is(Code::NotFound) {
        let remote = if pushes { format!(", and a remote --push={word}") } else { String::new() };
        why.help = format!("a batch needs --batch {word}{remote}; {}", why.help);
    }
    why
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
    let size =
        repository.git(&NUMSTAT).arguments([&**start, &*result.commit]).bounded().size().await?;
    let (branch, unfinished) = (branch(queue, &task.id), task.state != "done");
    let (tip, new) = repository.make_branch(&branch, &result.commit, unfinished).await?;
    let local = Branch { name: branch.clone(), base: git.base.clone(), tip };
    let review = Review::of(repository, &format!("{queue}/{}", task.id), &result, &local).await?;
    guards::note_fetched(task)?;
    let (id, prompt, size_from_base) = (task.id.clone(), git.prompt.clone(), !is_verified);
    let (commit, denied, message) = (result.commit, result.denied, result.message);
    Ok(Fetched {
        id,
        branch,
        new,
        commit,
        size,
        size_from_base,
        prompt,
        denied,
        message,
        unfinished,
        review,
        local,
    })
}

/// Standard output has a line for each branch, and standard error what there is to know about it.
fn print(all: &[Fetched], json: bool) -> Result<(), Failure> {
    if json {
        return stdout::print_line(&escaped_json(&json!(all).to_string()));
    }
    let row = |one: &Fetched| {
        let prompt = escaped(one.prompt.trim().lines().next().unwrap_or_default());
        let from = if one.size_from_base { " from the base" } else { "" };
        let state = if one.unfinished { ", unfinished" } else { "" };
        [
            one.branch.clone(),
            format!("{}{from}{state}", one.size),
            cut_end(&prompt, MAX_PROMPT_WIDTH),
        ]
    };
    for (line, one) in aligned(&all.iter().map(row).collect::<Vec<_>>()).lines().zip(all) {
        stdout::print_line(&line)?;
        let words = Vec::from_iter(one.message.split_whitespace()).join(" ");
        let words = (!words.is_empty()).then(|| format!("> {}", end_of(&words, MAX_MESSAGE_CHARS)));
        for note in words.into_iter().chain(one.review.lines(&one.local)) {
            eprint(&format!("  {}\n", escaped(&note)));
        }
    }
    Ok(())
}

/// Pushes the finished branches that add no secret, and fails if that leaves one out.
fn push_safe(
    remote: &str,
    all: &[Fetched],
    allowed: &[PathBuf],
    json: bool,
) -> Result<(), Failure> {
    let (mut safe, mut held_back) = (Vec::new(), 0);
    for one in all {
        let secrets =
            Vec::from_iter(one.review.secrets.iter().filter(|it| !review::is_allowed(it, allowed)));
        if one.unfinished {
            warn(&format!("{} is not pushed, because it is unfinished", one.branch), json);
        } else if secrets.is_empty() {
            safe.push(one);
        } else {
            held_back += 1;
            warn(
                &format!("{} is not pushed, because it adds {}", one.branch, listed(&secrets)),
                json,
            );
        }
    }
    if !safe.is_empty() {
        push_branches(remote, &safe)?;
    }
    if held_back == 0 {
        return Ok(());
    }
    let message =
        format!("{held_back} of {} branches may add a secret, and were not pushed", all.len());
    let help = "remove the file from all commits of the branch, or name it with --allow-file PATH";
    Err(Failure::new(Code::Failed, &message, help))
}

/// This is the user's own push: it has the terminal and the hooks, and is never forced.
fn push_branches(remote: &str, all: &[&Fetched]) -> Result<(), Failure> {
    let refspecs = all.iter().map(|one| format!("refs/heads/{0}:refs/heads/{0}", one.branch));
    let mut git = Command::new("git");
    git.args(["push", "--", remote]).args(refspecs).stdout(Stdio::from(std::io::stderr()));
    if git.status().is_ok_and(|status| status.success()) {
        return Ok(());
    }
    let message = format!("the push to {remote} has failed");
    Err(Failure::new(Local::Git, &message, "the local branches are made; git says why above"))
}
