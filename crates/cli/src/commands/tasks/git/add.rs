//! `task add --git`: turns prompts into git tasks at the current commit.

use std::io::{Seek, Write};

use clap::Args;
use indicatif::HumanBytes;
use knhk_mesh::tasks::Purpose;
use knhk_mesh_gateway::operations::GetTask;

use crate::control::batch;
use crate::control::link::Link;
use crate::control::payloads::Payload;
use crate::failure::{Code, Failure};
use crate::git::base::upload;
use crate::git::repository::{Repository, unwritable};
use crate::git::task::{GitResult, GitTask, Oid, branch, prompt_file};
use crate::output::formatting::counted;
use crate::output::{eprint, warn};

#[derive(Debug, Args)]
pub(crate) struct GitOptions {
    /// Start from the current commit, and return a branch; for `work --worktree` and `task fetch`
    #[arg(long)]
    pub(crate) git: bool,
    /// The workers have this commit, so send the later ones [default: those that origin lacks]
    #[arg(long, value_name = "REV", requires = "git")]
    since: Option<String>,
    /// Let the agent ask a question, and wait for `task reply`
    #[arg(long, requires = "git")]
    may_ask: bool,
}

impl GitOptions {
    /// Sends what the workers need, and returns a body for each prompt.
    pub(crate) async fn bodies(
        &self,
        link: &Link,
        queue: &str,
        after: &[String],
        prompts: Vec<Vec<u8>>,
        json: bool,
    ) -> Result<Vec<Vec<u8>>, Failure> {
        let usage = |message: &str, help| Failure::new(Code::Usage, &message, help);
        let prompts: Result<Vec<_>, _> = prompts.into_iter().map(String::from_utf8).collect();
        let prompts = prompts.map_err(|_| usage("a prompt is not UTF-8", "save it as UTF-8"))?;
        let repository = Repository::here().await?;
        let head = repository.resolve("HEAD").await;
        let head = head.ok_or_else(|| usage("the repository has no commit", "commit first"))?;
        let since = match &self.since {
            Some(name) => Some(repository.resolve(name).await.ok_or_else(|| {
                usage(&format!("{name} is not a commit of this repository"), "see `git log`")
            })?),
            None => None,
        };
        if prompts.is_empty() {
            return Ok(Vec::new());
        }

        check_reviews(&repository, link, queue, after, &head).await?;
        for warning in warnings(&repository).await {
            warn(&format!("warning: {warning}"), json);
        }
        let mut said = format!("starting from {}", head.short());
        if let Some((count, file)) =
            repository.send_base(link, "HEAD", &head, since.as_ref()).await?
        {
            said += &format!("; sent {} ({})", counted(count, "commit"), HumanBytes(file.size));
        }
        if !json {
            eprint(&format!("{said}\n"));
        }
        let mut bodies = Vec::new();
        for prompt in prompts {
            bodies.push(body(link, &prompt, &head, self.may_ask).await?);
        }
        Ok(bodies)
    }
}

/// The body of a task. A long prompt is stored.
pub(super) async fn body(
    link: &Link,
    prompt: &str,
    base: &Oid,
    may_ask: bool,
) -> Result<Vec<u8>, Failure> {
    let task = GitTask::new(prompt, base, may_ask);
    if let Some(hash) = &task.prompt_hash {
        let file = tempfile::tempfile().and_then(|mut file| {
            file.write_all(prompt.as_bytes())?;
            file.rewind().map(|()| file)
        });
        let file = file.map_err(|error| unwritable(std::env::temp_dir(), &error))?;
        upload(link, &prompt_file(hash), file).await?;
    }
    Ok(task.encode())
}

/// Fails if the local branch of a dependency has more than its result and `head`. The task would
/// start from the result, without the reviewer's corrections.
async fn check_reviews(
    repository: &Repository,
    link: &Link,
    queue: &str,
    after: &[String],
    head: &Oid,
) -> Result<(), Failure> {
    for dependency in after {
        let tasks = match link.call_retrying(GetTask::new(format!("{queue}/{dependency}"))).await {
            Ok(task) => vec![task],
            Err(_) => batch::tasks(link, queue, dependency).await.unwrap_or_default(),
        };
        for task in tasks.iter().filter(|task| task.state == "done") {
            let name = branch(queue, &task.id);
            let Some(tip) = repository.resolve(&format!("refs/heads/{name}")).await else {
                continue;
            };
            let result = Payload::of(task, Purpose::Result).load(link).await.unwrap_or_default();
            if let Some((result, _)) = GitResult::decode(&result)
                && !repository.is_ancestor(&tip, &result.commit).await
                && !repository.is_ancestor(&tip, head).await
            {
                let message = format!("the task would not get your commits on {name}");
                let help = format!(
                    "merge that branch or check it out first, or use `knhk-mesh task reply {queue} \
                     {} TEXT`",
                    task.id
                );
                return Err(Failure::new(Code::Conflict, &message, &help));
            }
        }
    }
    Ok(())
}

/// What the user has here, and a worktree will lack. A bare repository has none of it.
async fn warnings(repository: &Repository) -> Vec<String> {
    let lines = async |arguments: &[&str]| {
        repository.git(arguments).text().await.unwrap_or_default().lines().count()
    };
    let mut all = Vec::new();
    if let count @ 1.. = lines(&["status", "--porcelain", "--no-renames", "-unormal"]).await {
        all.push(format!(
            "the tasks do not get the uncommitted changes in {}",
            counted(count, "path")
        ));
    }
    if lines(&["cat-file", "blob", "HEAD:.gitmodules"]).await > 0 {
        all.push(
            "workers take submodules from their own clones, and a task that changes one fails"
                .into(),
        );
    }
    let lfs = ["grep", "--cached", "-l", "filter=lfs", "--", ":(top,glob)**/.gitattributes"];
    if lines(&lfs).await > 0 {
        let text = "the contents of Git LFS files are not sent: workers get them from their LFS \
                    server, and a task that changes one fails";
        all.push(text.into());
    }
    all
}
