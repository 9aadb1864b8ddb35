//! Shows a git task by its prompt and the agent's words, and not by their encodings.

use knhk_mesh::tasks::Purpose;
use knhk_mesh_gateway::tasks::Task;
use serde_json::{Value, json};

use crate::control::link::Link;
use crate::control::payloads::Payload;
use crate::failure::Failure;
use crate::git::task::{GitResult, GitTask, NO_BRANCH, branch, lacks_branch, prompt, prompt_file};

/// What a git task has beside a body and a result.
pub(crate) struct View {
    git: GitTask,
    result: Option<GitResult>,
}

impl View {
    /// If `task` is a git task, makes the prompt its body.
    pub(crate) fn of(task: &mut Task) -> Option<View> {
        let git = GitTask::of(task)?;
        let rest = if git.prompt_hash.is_some() { "..." } else { "" };
        task.body = Some(format!("{}{rest}", git.prompt).as_bytes().into());
        Some(View { git, result: None })
    }

    /// Makes the last words in `bytes` the result of `task`, and returns them.
    pub(crate) fn read(&mut self, task: &mut Task, bytes: &[u8]) -> Result<Vec<u8>, Failure> {
        if task.state != "done" {
            return Ok(Vec::new());
        }
        let result = self.result.insert(GitResult::parse(bytes)?.0);
        (task.result, task.result_file) = (Some(result.message.as_bytes().into()), None);
        let end = if result.message.is_empty() { "" } else { "\n" };
        Ok(format!("{}{end}", result.message).into_bytes())
    }

    /// Like [`View::read`], and it makes the whole prompt the body.
    pub(crate) async fn load(&mut self, link: &Link, task: &mut Task) -> Result<Vec<u8>, Failure> {
        // A long prompt is a file that expires, and the result is of use without it.
        match prompt(link, &self.git).await {
            Ok(whole) => task.body = Some(whole[..].into()),
            Err(_) => task.body_file = self.git.prompt_hash.as_deref().map(prompt_file),
        }

        let bytes = Payload::of(task, Purpose::Result).load(link).await?;
        self.read(task, &bytes)
    }

    /// The rows of `task show`.
    pub(crate) fn facts(&self, queue: &str, id: &str) -> Vec<[String; 2]> {
        let mut rows = vec![["base".into(), self.git.base.to_string()]];
        if let Some(GitResult { commit, size, tokens, .. }) = &self.result {
            rows.push(["branch".into(), format!("{} at {}", branch(queue, id), commit.short())]);
            rows.push(["change".into(), size.to_string()]);
            rows.extend(tokens.map(|tokens| ["tokens".into(), tokens.to_string()]));
        }
        rows
    }
}

/// `task` in JSON, with the field `git` if it has a view.
pub(crate) fn to_json(task: &Task, view: Option<&View>) -> Value {
    let mut all = json!(task);
    if let Some(View { git: GitTask { base, .. }, result }) = view {
        let mut git = result.as_ref().map_or_else(|| json!({}), |result| json!(result.size));
        git["base"] = json!(base);
        if let Some(GitResult { commit, tokens, .. }) = result {
            (git["commit"], git["tokens"]) = (json!(commit), json!(tokens));
        }
        all["git"] = git;
    }
    all
}

/// Prepares `task` for a list, which downloads nothing: the result of a git task is its branch.
pub(crate) fn for_list(queue: &str, task: &mut Task) {
    if View::of(task).is_some() && task.state == "done" {
        let result = if lacks_branch(task) { NO_BRANCH.into() } else { branch(queue, &task.id) };
        (task.result, task.result_file) = (Some(result.as_bytes().into()), None);
    }
}
