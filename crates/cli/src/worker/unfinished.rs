//! Keeps the work of an attempt that gives no result, and tells the next attempt why (ADR 0126).

use std::time::Duration;

use knhk_mesh_gateway::operations::SaveCheckpoint;
use tokio::time::{sleep, timeout};

use super::attempt::{Attempt, Outcome, SAVE_TIMEOUT};
use crate::control::payloads;
use crate::failure::{Code, Failure, Local};
use crate::git::dependencies;
use crate::git::repository::Repository;
use crate::git::task::{GitResult, GitTask, branch, has_unfinished_work};
use crate::output::formatting::{first_bytes, last_bytes};
use crate::output::warning_line;

/// How much of the last output the next attempt is told.
const MAX_FEEDBACK: usize = 8 << 10;
/// How long an attempt that was stopped waits for its clone. Its result still has to be sent.
const KEEP_TIMEOUT: Duration = Duration::from_secs(2);

impl Attempt<'_> {
    /// The work of an earlier attempt, which is in the clone then.
    pub(super) async fn unfinished(
        &self,
        repository: &Repository,
        git: &GitTask,
    ) -> Result<Option<GitResult>, Failure> {
        if !has_unfinished_work(self.task) {
            return Ok(None);
        }
        match dependencies::import(repository, &self.shared.link, self.task, git).await {
            // It must not block the task, if it is malformed or its machine is gone.
            Err(why)
                if why.is(Local::Git)
                    || why.is_any(&[
                        Code::Unavailable,
                        Code::NotFound,
                        Code::Conflict,
                        Code::TooLarge,
                    ]) =>
            {
                self.warn(&format!(
                    "warning: {} starts from scratch, because its earlier work cannot be read: \
                     {why}",
                    self.task.id
                ))
                .await;
                Ok(None)
            }
            imported => imported.map(Some),
        }
    }

    /// Why the last attempt has ended, and the replies to the task's questions.
    pub(super) fn feedback(&self, unfinished: Option<&GitResult>) -> String {
        let reason = unfinished.map(|it| &it.reason[..]).unwrap_or_default();
        let reason = first_bytes(reason, 2 * MAX_FEEDBACK);
        // An attempt without a change has saved no reason.
        let error = self
            .task
            .error
            .as_deref()
            .filter(|error| error.lines().next() != reason.lines().next());
        let ends = error.into_iter().chain([reason]).filter(|it| !it.is_empty());
        let ends = ends.map(|why| format!("An earlier attempt has ended: {why}"));
        let replies = self
            .task
            .replies
            .iter()
            .map(|it| format!("You have asked: {}\nThe answer: {}", it.question, it.text));
        Vec::from_iter(ends.chain(replies)).join("\n\n").replace('\0', "")
    }

    /// Saves the work, if there is any. A result goes only into the clone here.
    pub(super) async fn save_unless_done(&self, ended: &Result<Outcome, Failure>) {
        let reason = match ended {
            Ok(Outcome::Done(_)) => return self.keep_result().await,
            Ok(Outcome::Failed(error)) => match self.check_output.take() {
                output if output.is_empty() => error.clone(),
                output => {
                    let end = last_bytes(&output, MAX_FEEDBACK);
                    format!("{}\n{end}", error.lines().next().unwrap_or_default())
                }
            },
            Ok(Outcome::Declared(act)) => act.error.clone().unwrap_or_default(),
            Ok(Outcome::TimedOut) => "the attempt reached its time limit".into(),
            Ok(Outcome::Lost | Outcome::Interrupted) => "it was interrupted".into(),
            Err(why) => why.message.clone(),
        };
        self.save(reason).await;
    }

    /// Keeps the result in the clone, before anybody can learn of it and clear the queue.
    async fn keep_result(&self) {
        let (Some(work), Some(repository)) = (self.work.take(), &self.shared.repository) else {
            return;
        };
        let (id, branch) = (&self.task.id, branch(&self.worker.queue, &self.task.id));
        let too_late = async {
            self.until_stopped().await;
            sleep(KEEP_TIMEOUT).await;
        };
        let kept = tokio::select! {
            kept = Box::pin(work.keep_in(repository, &branch)) => kept.map_err(|why| why.message),
            () = too_late => Err("git took too long".into()),
        };
        self.work.set(Some(work));

        if let Err(why) = kept {
            let warning =
                format!("warning: only the mesh has the result of {id}, and not this clone: {why}");
            self.warn(&warning).await;
        }
    }

    /// Makes the work the checkpoint of the task, and keeps it in the clone.
    pub(super) async fn save(&self, reason: String) {
        let (Some(mut work), Some(repository)) = (self.work.take(), &self.shared.repository) else {
            return;
        };
        work.header.reason = reason;
        let (link, queue, id) = (&self.shared.link, &self.worker.queue, &self.task.id);
        let upload = async || {
            let too_large = || Failure::new(Code::TooLarge, &"it has more than 64 MiB", "");
            let bytes = work.encode().ok_or_else(too_large)?;
            let saved = payloads::store_checkpoint(link, queue, self.task.fence, bytes).await?;
            link.call(SaveCheckpoint::new(format!("{queue}/{id}"), saved)).await
        };
        let saved = tokio::select! {
            saved = self.shared.retry(upload) => saved.map_err(|why| why.message),
            () = self.until_overdue() => Err("the upload took too long".into()),
        };

        // The next attempt replaces the checkpoint, even if it starts from the base.
        let kept = timeout(SAVE_TIMEOUT, work.keep_in(repository, &branch(queue, id))).await;
        let Err(why) = saved else { return };
        let place = match kept {
            Ok(Ok(name)) => format!("this clone has it as {name}"),
            Ok(Err(why)) => format!("nor does this clone: {why}"),
            Err(_) => "nor does this clone".into(),
        };
        self.warn(&format!("warning: the mesh does not keep the work on {id} ({why}); {place}"))
            .await;
    }

    /// Returns when an attempt that was stopped has had its time to save the work.
    pub(super) async fn until_overdue(&self) {
        self.until_stopped().await;
        sleep(SAVE_TIMEOUT).await;
    }

    /// Tells the user of this worker, and the readers of the log.
    pub(super) async fn warn(&self, text: &str) {
        self.logs.note(text);
        self.shared.stderr.write(warning_line(text, self.shared.json).as_bytes()).await;
    }
}
