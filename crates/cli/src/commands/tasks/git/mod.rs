//! Git tasks: a commit and a prompt go in, and a branch comes out (ADR 0103).
//!
//! ```text
//!   task add --git ──> add.rs ──> base.rs: bundles in the mesh's files
//!   work --worktree ─> base.rs, dependencies.rs ─> worktree.rs, capture.rs, replay.rs ─> result
//!   task fetch ──────> fetch.rs, review.rs ─> mesh/QUEUE/ID ─> follow_up.rs
//! ```

pub(super) mod add;
mod base;
mod bounds;
mod capture;
mod checkout;
mod command;
pub(super) mod dependencies;
pub(super) mod fetch;
pub(super) mod follow_up;
pub(super) mod guards;
mod include;
mod private;
mod remote;
mod replay;
pub(super) mod repository;
mod review;
mod settings;
mod trees;
pub(super) mod view;
pub(super) mod worktree;

use std::path::PathBuf;

use knhk_mesh_gateway::tasks::Task;

use crate::control::git_task::{GitTask, prompt_file};
use crate::control::link::Link;
use crate::control::payloads::Payload;
use crate::failure::{Failure, Local};

/// The folder `name` in this user's cache.
fn cache(name: &str) -> Result<PathBuf, Failure> {
    let absolute = |name| std::env::var_os(name).map(PathBuf::from).filter(|it| it.is_absolute());
    let cache = absolute("XDG_CACHE_HOME").or_else(|| Some(std::env::home_dir()?.join(".cache")));
    let help = "set HOME or XDG_CACHE_HOME";
    let cache = cache.ok_or_else(|| Failure::new(Local::Folder, &"there is no home folder", help));
    Ok(cache?.join("knhk-mesh").join(name))
}

/// The whole prompt of a task.
pub(super) async fn prompt(link: &Link, task: &GitTask) -> Result<Vec<u8>, Failure> {
    match &task.prompt_hash {
        Some(hash) => Payload::of_file(prompt_file(hash), hash.clone()).load(link).await,
        None => Ok(task.prompt.clone().into_bytes()),
    }
}

/// The unfinished work of a git task is its checkpoint.
pub(super) const fn has_unfinished_work(task: &Task) -> bool {
    task.checkpoint.is_some() || task.checkpoint_file.is_some()
}

/// The git tasks among `tasks`.
fn only_git_tasks(tasks: Vec<Task>) -> Vec<(Task, GitTask)> {
    tasks.into_iter().filter_map(|task| GitTask::of(&task).map(|git| (task, git))).collect()
}

/// The last `count` characters.
pub(super) fn end_of(text: &str, count: usize) -> String {
    match text.char_indices().rev().nth(count) {
        Some((at, _)) => format!("...{}", &text[at..]),
        None => text.into(),
    }
}
