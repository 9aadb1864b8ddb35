//! An attempt at a git task: prepares a worktree, runs the command there, and commits.

use std::cell::RefCell;
use std::path::Path;

use knhk_mesh_gateway::operations::DetachAgent;

use super::super::git::repository::Repository;
use super::super::git::worktree::Worktree;
use super::super::git::{self, dependencies};
use super::super::table::keep_start;
use super::attempt::{Attempt, Outcome};
use super::client::Transcript;
use crate::control::git_task::GitTask;
use crate::control::link::Link;
use crate::control::sessions;
use crate::failure::{Code, Failure, Local};
use crate::supervisor::Stream;
use crate::supervisor::slot::Slot;

/// How many characters of the last words a result has. JSON needs up to six bytes for each.
const MAX_MESSAGE: usize = 10_000;
/// The same for the error of an attempt.
const MAX_ERROR_WORDS: usize = 200;
const MAX_SUBJECT: usize = 72;

/// The last `count` characters.
fn end_of(text: &str, count: usize) -> String {
    match text.char_indices().rev().nth(count) {
        Some((at, _)) => format!("...{}", &text[at..]),
        None => text.into(),
    }
}

impl Attempt<'_> {
    pub(super) async fn execute_in_worktree(
        &self,
        slot: &mut Slot,
        repository: &Repository,
        body: &[u8],
    ) -> Result<Outcome, Failure> {
        let Some(task) = GitTask::parse(body) else {
            return Ok(Outcome::Failed(match GitTask::is_marked(body) {
                true => "this git task is malformed, or of a newer release".into(),
                false => "it has no commit for a worktree: add it with `task add --git`".into(),
            }));
        };
        let scratch = repository.scratch()?;
        let link = &self.shared.link;
        let preparing = async {
            let which = (self.worker.queue.as_str(), self.task);
            let obtain = async || {
                let earlier = dependencies::obtain(repository, link, which, &task.base).await?;
                Ok((git::prompt(link, &task).await?, earlier))
            };
            let (prompt, earlier) = self.shared.retry(obtain).await?;
            Ok((prompt, Worktree::add(repository, &scratch, &task.base, &earlier).await?))
        };
        let outcome = match self.git_step(preparing).await {
            Ok((prompt, tree)) => self.work_in(slot, &tree, prompt).await,
            Err(outcome) => outcome,
        };
        detach_agents(link, &scratch.folder).await;
        self.scratch.set(Some(scratch));
        outcome
    }

    /// Runs a git operation unless the attempt is stopped. On failure, it returns `Err(Ok(_))`
    /// with the outcome to report, or `Err(Err(_))` if this worker is at fault.
    pub(super) async fn git_step<T>(
        &self,
        step: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Result<Outcome, Failure>> {
        let why = tokio::select! {
            biased;
            outcome = self.until_stopped() => return Err(Ok(outcome)),
            result = Box::pin(step) => match result {
                Ok(value) => return Ok(value),
                Err(why) => why,
            },
        };
        Err(if why.is(Code::Unavailable) {
            Err(Failure::new(Local::MissingCommit, &why, "start the node that has it"))
        } else if !why.is(Local::Git)
            && !why.is_any(&[Code::TooLarge, Code::NotFound, Code::Conflict])
        {
            Err(why)
        } else if self.is_stop_signalled().await {
            Ok(Outcome::Interrupted)
        } else {
            Ok(Outcome::Failed(format!("{why}; {}", why.help)))
        })
    }

    async fn work_in(
        &self,
        slot: &mut Slot,
        tree: &Worktree<'_>,
        prompt: Vec<u8>,
    ) -> Result<Outcome, Failure> {
        let text = String::from_utf8_lossy(&prompt).trim().to_owned();
        let quoted: String = text.lines().flat_map(|line| ["> ", line, "\n"]).collect();
        self.logs.append(Stream::Stdout, format!("{quoted}\n").as_bytes());
        let transcript = |client| RefCell::new(Transcript::new(client, self.limit.into_std()));
        let transcript = self.shared.work.options.client().map(transcript);
        let outcome =
            self.run_command(slot, prompt, Some(tree.folder), transcript.as_ref()).await?;
        let transcript = transcript.map(RefCell::into_inner);
        let outcome = match &transcript {
            Some(transcript) => {
                self.denied.replace(transcript.denied.clone());
                self.attribute_failure(slot, tree.folder, transcript, outcome).await?
            }
            None => outcome,
        };
        let Outcome::Done(output) = outcome else { return Ok(outcome) };
        let (words, tokens, denied) = match transcript {
            Some(Transcript { last_words, tokens, denied, .. }) => (last_words, tokens, denied),
            None => (String::from_utf8_lossy(&output).trim_end().into(), None, Vec::new()),
        };
        let committing = async {
            let Some(commit) = tree.commit(&self.commit_message(&text)).await? else {
                return Ok(None);
            };
            let message = match denied.is_empty() {
                true => words.clone(),
                false => format!("{words}\n\nThe agent was denied: {}", denied.join(", ")),
            };
            tree.result(commit, end_of(&message, MAX_MESSAGE), tokens, &denied).await.map(Some)
        };
        let denials = &self.shared.failures.denial;
        match self.git_step(committing).await {
            Ok(Some(result)) => {
                denials.has_passed.set(true);
                // What the check builds is no part of the result.
                self.check(slot, result, Some(tree)).await
            }
            Ok(None) if !denied.is_empty() && denials.fail(self.task.number) => {
                let message = format!("at each task so far, {}", no_change("", &denied));
                let help = "allow the tools in the arguments after --, and start the worker again";
                Err(Failure::new(Code::Usage, &message, help))
            }
            Ok(None) => Ok(Outcome::Failed(no_change(&words, &denied))),
            Err(outcome) => outcome,
        }
    }

    fn commit_message(&self, prompt: &str) -> String {
        let task = format!("{}/{}", self.worker.queue, self.task.id);
        let subject = keep_start(prompt.lines().next().unwrap_or(&task), MAX_SUBJECT);
        let rest =
            if prompt.len() > subject.len() { format!("{prompt}\n\n") } else { String::new() };
        format!("{subject}\n\n{rest}Task: {task}\n")
    }
}

fn no_change(words: &str, denied: &[String]) -> String {
    let mut error = String::from("the command has changed no file");
    if !denied.is_empty() {
        let tools = end_of(&denied.join(", "), MAX_ERROR_WORDS);
        error += &format!("; the agent had no permission for {tools} (allow that after --)");
    }
    if !words.is_empty() {
        error += &format!("; its last words: {}", end_of(words, MAX_ERROR_WORDS));
    }
    error
}

/// Detaches the agents whose MCP sessions ran in `folder`. They would be listed as asleep for ever.
async fn detach_agents(link: &Link, folder: &Path) {
    let sessions = sessions::folder(link);
    for name in sessions::take_ended_in(&sessions, folder) {
        // It may not be attached.
        let _ = link.call(DetachAgent::new(name)).await;
    }
}
