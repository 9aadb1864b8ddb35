//! An attempt at a git task: prepares a worktree, runs the command there, and commits.

use std::cell::RefCell;
use std::path::Path;

use knhk_mesh_gateway::operations::{DetachAgent, GetStatus};
use knhk_mesh_gateway::tasks::{TaskAct, TaskVerb};

use super::attempt::{Attempt, Outcome};
use super::client::Transcript;
use super::ports::Ports;
use crate::coding_agent::sessions;
use crate::control::link::Link;
use crate::failure::{Code, Failure, Local};
use crate::git::python::SETUP_ADVICE;
use crate::git::repository::Repository;
use crate::git::task::{GitTask, Tokens};
use crate::git::worktree::{Work, Worktree};
use crate::git::{self, dependencies};
use crate::output::formatting::{end_of, first_bytes, keep_start};
use crate::supervisor::Stream;
use crate::supervisor::slot::Slot;

/// How many characters of the last words a result has. JSON needs up to six bytes for each.
const MAX_MESSAGE: usize = 10_000;
/// The same for the error of an attempt.
const MAX_ERROR_WORDS: usize = 200;
const MAX_SUBJECT: usize = 72;
const MAX_QUESTION: usize = 4_096;
/// The file in the worktree with which a command asks. A sandboxed agent can write nowhere else.
const QUESTION_FILE: &str = "MESH_QUESTION.md";
const RESUMED: &str = "The files here have the work of an earlier attempt at this task. \
    See it with `git status` and `git log`, go on from it, \
    and do not make the same edit again.";
const HOW_TO_ASK: &str = "If you cannot go on without a decision of a person, \
    write only your question into the file MESH_QUESTION.md at the root of the project, \
    and end your turn. \
    You will be started again with the answer, and with the files as you left them.";

impl Attempt<'_> {
    pub(super) async fn execute_in_worktree(
        &self,
        slot: &mut Slot,
        repository: &Repository,
        body: &[u8],
    ) -> Result<Outcome, Failure> {
        let Some(task) = GitTask::parse(body) else {
            return Ok(Outcome::Failed(match GitTask::is_marked(body) {
                true => "this git task is malformed, or from a newer release".into(),
                false => "it has no commit for a worktree: add it with `task add --git`".into(),
            }));
        };
        let (scratch, ports, link) = (repository.scratch()?, Ports::reserve(), &self.shared.link);
        if let Some(Ports { range, .. }) = &ports {
            self.set_variable("KNHK_PORT", range.start.to_string());
            self.set_variable(
                "KNHK_PORTS",
                Vec::from_iter(range.clone().map(|it| it.to_string())).join(" "),
            );
        }
        let preparing = async {
            let which = (self.worker.queue.as_str(), self.task);
            let obtain = async || {
                self.check_dependencies().await?;
                let earlier = dependencies::obtain(repository, link, which, &task.base).await?;
                Ok((
                    git::task::prompt(link, &task).await?,
                    earlier,
                    self.unfinished(repository, &task).await?,
                ))
            };
            let (prompt, earlier, unfinished) = self.shared.retry(obtain).await?;
            let feedback = self.feedback(unfinished.as_ref());
            let resumed =
                if self.shared.work.options.resumes() { unfinished.as_ref() } else { None };
            Ok((
                prompt,
                feedback,
                Worktree::add(repository, &scratch, &task.base, &earlier, resumed).await?,
            ))
        };
        let outcome = match self.git_step(preparing).await {
            Ok((prompt, feedback, tree)) => {
                Box::pin(self.work_in(slot, tree, prompt, feedback, task.may_ask)).await
            }
            Err(outcome) => outcome,
        };
        self.save_unless_done(&outcome).await;
        detach_agents(link, &scratch.folder).await;
        self.scratch.set(Some(scratch));
        outcome
    }

    /// With `--author`, the code of the dependencies has to be from those nodes too.
    async fn check_dependencies(&self) -> Result<(), Failure> {
        let (Some(authors), link) = (&self.shared.authors, &self.shared.link) else {
            return Ok(());
        };
        let authors = Vec::from_iter(authors.split(','));
        let own = link.call(GetStatus::new()).await?.node.to_string();
        for earlier in
            dependencies::check_authors(link, (&self.worker.queue, self.task), &authors).await?
        {
            let worker = earlier.result_signed_by.unwrap_or_default();
            if !authors.contains(&&*worker) && worker != own {
                let message = format!(
                    "the result of the dependency {} is from {}, whom --author does not name",
                    earlier.id,
                    earlier.holder.unwrap_or_default()
                );
                let help = "name the other workers with --author too, and retry the task";
                return Err(Failure::new(Local::Git, &message, help));
            }
        }
        Ok(())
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

    async fn report_what_is_missing(&self, tree: &Worktree<'_>) {
        for note in &tree.notes {
            self.logs.note(note);
        }
        for folder in &tree.environments {
            let warning = format!(
                "warning: {} is not copied, because it would run the code of the clone; take it \
                 out of .worktreeinclude, and {SETUP_ADVICE}",
                folder.display()
            );
            self.warn(&warning).await;
        }
    }

    async fn work_in(
        &self,
        slot: &mut Slot,
        mut tree: Worktree<'_>,
        prompt: Vec<u8>,
        mut feedback: String,
        may_ask: bool,
    ) -> Result<Outcome, Failure> {
        let text = String::from_utf8_lossy(&prompt).trim().to_owned();
        let quoted: String = text.lines().flat_map(|line| ["> ", line, "\n"]).collect();
        self.logs.append(Stream::Stdout, format!("{quoted}\n").as_bytes());
        self.report_what_is_missing(&tree).await;
        self.logs.redact_with(tree.redactor());
        let setup = self.set_up(slot, &mut tree).await?;
        // The setup may have made further secret files.
        self.logs.redact_with(tree.redactor());
        match setup {
            None => {}
            // The earlier attempt may have broken the setup, and only the command can mend that.
            Some(Outcome::Failed(error)) if tree.is_resumed => {
                feedback += &format!("\n\nNow {error}");
            }
            Some(outcome) => return Ok(outcome),
        }
        let may_ask = may_ask && tree.reserve(QUESTION_FILE);
        let prompt = self.instruct(&tree, prompt, feedback, may_ask);
        let (ended, transcript) = self.run_agent(slot, tree.folder, prompt).await;
        let question = tree.read(QUESTION_FILE).filter(|it| may_ask && !it.trim().is_empty());
        let has_finished = matches!(ended, Ok(Outcome::Done(_))) && question.is_none();
        let (words, tokens, denied) = match (transcript, &ended) {
            (Some(Transcript { last_words, tokens, denied, .. }), _) => {
                (last_words, tokens, denied)
            }
            (None, Ok(Outcome::Done(output))) => {
                (String::from_utf8_lossy(output).trim_end().into(), None, Vec::new())
            }
            (None, _) => Default::default(),
        };
        let words = self.logs.redacted(&words);
        let denied = Vec::from_iter(denied.iter().map(|it| self.logs.redacted(it)));
        let (work, flaw) =
            self.capture(&tree, (&text, has_finished), (&words, tokens, &denied)).await;
        let result = work.as_ref().and_then(Work::encode);
        self.work.set(work);
        if !matches!(ended, Ok(Outcome::Done(_))) {
            if let Some(why) = flaw {
                self.warn(&format!("warning: not all work on {} is kept: {why}", self.task.id))
                    .await;
            }
            return ended;
        }
        if let Some(why) = flaw {
            return self.git_step(async { Err(why) }).await.unwrap_or_else(|outcome| outcome);
        }
        if let Some(question) = question.map(|it| self.logs.redacted(&it)) {
            let mut act = TaskAct::new(TaskVerb::NeedsInput, self.task.fence);
            act.question = Some(first_bytes(question.trim(), MAX_QUESTION).into());
            return Ok(Outcome::Declared(Box::new(act)));
        }
        let denials = &self.shared.failures.denial;
        match result {
            Some(result) => {
                denials.has_passed.set(true);
                // What the check builds is no part of the result.
                self.check(slot, result, Some(&tree)).await
            }
            None if !denied.is_empty() && denials.fail(self.task.number) => {
                let message = format!("at each task so far, {}", no_change("", &denied));
                let help = "allow the tools in the arguments after --, and start the worker again";
                Err(Failure::new(Code::Usage, &message, help))
            }
            None => Ok(Outcome::Failed(no_change(&words, &denied))),
        }
    }

    /// Tells the command of earlier attempts, and how to ask: an agent in the prompt that this
    /// returns, and another command in variables.
    fn instruct(
        &self,
        tree: &Worktree<'_>,
        mut prompt: Vec<u8>,
        feedback: String,
        may_ask: bool,
    ) -> Vec<u8> {
        if may_ask {
            self.set_variable(
                "KNHK_QUESTION_FILE",
                tree.folder.join(QUESTION_FILE).display().to_string(),
            );
        }
        if self.shared.work.options.client().is_some() {
            let parts = [
                (tree.is_resumed, RESUMED),
                (!feedback.is_empty(), &feedback),
                (may_ask, HOW_TO_ASK),
            ];
            prompt.extend(
                parts.iter().filter(|it| it.0).flat_map(|it| ["\n\n", it.1]).flat_map(str::bytes),
            );
        } else if !feedback.is_empty() {
            self.set_variable("KNHK_FEEDBACK", feedback);
        }
        prompt
    }

    /// Commits the change, with what the command has reported. A failure makes it no result.
    async fn capture(
        &self,
        tree: &Worktree<'_>,
        (prompt, has_finished): (&str, bool),
        (words, tokens, denied): (&str, Option<Tokens>, &[String]),
    ) -> (Option<Work>, Option<Failure>) {
        let message = self.commit_message(prompt);
        let captured = tokio::select! {
            captured = Box::pin(tree.capture(&message, has_finished)) => captured,
            () = self.until_overdue() => {
                Err(Failure::new(Local::Git, &"git took too long", "raise --limit"))
            }
        };
        let (mut work, flaw) = captured.unwrap_or_else(|why| (None, Some(why)));
        if let Some(work) = &mut work {
            let denial = if denied.is_empty() {
                String::new()
            } else {
                format!("\n\nThe agent was denied: {}", denied.join(", "))
            };
            (work.header.message, work.header.tokens) =
                (end_of(&(words.to_owned() + &denial), MAX_MESSAGE), tokens);
            work.header.denied = denied.into();
            for note in &work.header.notes {
                self.logs.note(note);
            }
        }
        (work, flaw)
    }

    /// Runs the command. With `--agent`, it also returns what the client has reported.
    async fn run_agent(
        &self,
        slot: &mut Slot,
        folder: &Path,
        prompt: Vec<u8>,
    ) -> (Result<Outcome, Failure>, Option<Transcript>) {
        let transcript = |client| RefCell::new(Transcript::new(client, self.limit.into_std()));
        let transcript = self.shared.work.options.client().map(transcript);
        let ended = self.run_command(slot, prompt, Some(folder), transcript.as_ref()).await;
        match (ended, transcript.map(RefCell::into_inner)) {
            (Ok(outcome), Some(transcript)) => {
                self.denied.replace(transcript.denied.clone());
                (self.attribute_failure(slot, folder, &transcript, outcome).await, Some(transcript))
            }
            other => other,
        }
    }

    /// A push publishes it, so it has only the start of the prompt.
    fn commit_message(&self, prompt: &str) -> String {
        let task = format!("{}/{}", self.worker.queue, self.task.id);
        let subject = keep_start(prompt.lines().next().unwrap_or(&task), MAX_SUBJECT);
        format!("{subject}\n\nTask: {task}\n")
    }
}

fn no_change(words: &str, denied: &[String]) -> String {
    let mut error = String::from("the command has changed no file");
    if !denied.is_empty() {
        let tools = end_of(&denied.join(", "), MAX_ERROR_WORDS);
        error += &format!("; the agent had no permission for {tools} (allow that after --)");
    }
    if !words.is_empty() {
        error += &format!("; its last output: {}", end_of(words, MAX_ERROR_WORDS));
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
