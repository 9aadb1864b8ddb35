//! Decides whether the failure of a coding agent is the fault of its task. Where the error does not
//! tell, the agent gets a trivial prompt: if the model answers that, the task is at fault.

use std::path::Path;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::attempt::{Attempt, Outcome};
use super::client::{Transcript, brief};
use crate::coding_agent::client::Client;
use crate::failure::{Failure, Local};
use crate::supervisor::slot::Slot;
use crate::supervisor::{End, Stream};

const PROMPT: &str = "This is a test of the connection. Use no tool, and answer only: ok";
const TIMEOUT: Duration = Duration::from_secs(60);
const MAX_STDERR: usize = 4 << 10;
/// The most tasks that are remembered for an error of the server.
const MAX_SUSPECTS: usize = 4_096;

impl Attempt<'_> {
    /// Corrects the `outcome` of an agent's command. Fails if the task is not at fault.
    pub(super) async fn attribute_failure(
        &self,
        slot: &mut Slot,
        folder: &Path,
        transcript: &Transcript,
        outcome: Outcome,
    ) -> Result<Outcome, Failure> {
        if !matches!(outcome, Outcome::Done(_) | Outcome::Failed(_)) {
            return Ok(outcome);
        }
        let (outages, number) = (&self.shared.failures.outages, self.task.number);
        let was_suspect = outages.borrow().contains(&number);
        if outages.borrow().len() >= MAX_SUSPECTS {
            outages.borrow_mut().clear();
        }
        if let Some(cause) = transcript.outage() {
            match self.probe(slot, folder, transcript.client).await {
                Ok(Some(stopped)) => return Ok(stopped),
                Ok(None) if was_suspect => {
                    return Ok(Outcome::Failed(format!(
                        "the model keeps failing at this task, and answers another prompt: {cause}"
                    )));
                }
                // An outage may have ended just now.
                Ok(None) => _ = outages.borrow_mut().insert(number),
                Err(_) => {}
            }
        }
        transcript.check_available()?;
        let outcome = match &transcript.error {
            Some(error) => Outcome::Failed(format!("the agent has failed: {error}")),
            None => outcome,
        };
        if matches!(outcome, Outcome::Failed(_)) && !transcript.has_begun {
            return Ok(self.probe(slot, folder, transcript.client).await?.unwrap_or(outcome));
        }
        Ok(outcome)
    }

    /// Fails unless the model answers [`PROMPT`]. Returns the outcome of an attempt that was
    /// stopped meanwhile.
    async fn probe(
        &self,
        slot: &mut Slot,
        folder: &Path,
        client: Client,
    ) -> Result<Option<Outcome>, Failure> {
        self.logs.append(Stream::Stderr, b"[probe] trying the agent with a trivial prompt\n");
        let command = &self.shared.work.command;
        let request = self.request(&command[0], command[1..].to_vec(), Some(folder));
        let mut transcript = Transcript::new(client, self.limit.into_std());
        let (mut stderr, stop_early) = (Vec::new(), Notify::new());
        let output = async |stream: Stream, bytes: &[u8]| {
            if stream == Stream::Stdout {
                transcript.push(bytes);
            } else if stderr.len() < MAX_STDERR {
                stderr.extend_from_slice(bytes);
            }
            if transcript.has_begun || transcript.is_stuck {
                stop_early.notify_one();
            }
        };
        let timer = async {
            // The probe ends before the time limit of the task, which would cost an attempt.
            sleep(TIMEOUT.min((self.limit - Instant::now()) / 2)).await;
            stop_early.notify_one();
            std::future::pending().await
        };
        let running = Box::pin(self.supervise(slot, &request, PROMPT.into(), &stop_early, output));
        let end = tokio::select! {
            end = running => end?,
            never = timer => never,
        };
        let end = match end {
            Err(stopped) => return Ok(Some(stopped)),
            Ok(_) if transcript.has_begun => return Ok(None),
            Ok(_) if self.is_stop_signalled().await => return Ok(Some(Outcome::Interrupted)),
            Ok(end) => end,
        };
        transcript.check_available()?;
        let (code, cause) = match (transcript.error, end) {
            (Some(error), _) => (Local::AgentRefused, error),
            (None, End::Exited { status: 0, .. }) => return Ok(None),
            (None, End::Stopped) => (Local::AgentUnavailable, "no answer in time".into()),
            (None, _) => (Local::Command, brief(&String::from_utf8_lossy(&stderr))),
        };
        let program = client.program();
        let message = format!("{program} fails even for a trivial prompt: {cause}");
        let help = format!(
            "check the arguments after --, and the settings of {program}; {} waits, and this \
             attempt does not count",
            self.task.id
        );
        Err(Failure::new(code, &message, &help))
    }
}
