//! Undoes a tool call that the client has cancelled. A cancellation may race with the result, which
//! the client then drops, and the agent must not hold a claim or a task that it does not know of.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use rmcp::model::RequestId;
use serde_json::Value as Json;

use super::caller::Owner;
use super::session::Session;
use crate::process::BoxFuture;

/// How many undo steps are kept, and how many answers to cancelled questions.
const MAX_STEPS: usize = 128;
const MAX_LATE_ANSWERS: usize = 8;
/// How many ended subagents are remembered for the answers that are still on their way.
const MAX_ENDED: usize = 1_024;
/// The field of a later result that carries the answers to cancelled questions.
const LATE_ANSWERS_FIELD: &str = "answers_to_cancelled_questions";

type Step = Box<dyn FnOnce(Arc<Session>) -> BoxFuture<'static, ()> + Send>;

#[derive(Default)]
pub(super) struct Undo {
    steps: Mutex<VecDeque<(RequestId, Step)>>,
    /// The answers to cancelled questions, each with its asker.
    late: Mutex<Vec<(Owner, Json)>>,
    /// The subagents that have ended, the oldest first. Their parent gets their late answers.
    ended: Mutex<VecDeque<Owner>>,
}

impl Undo {
    /// Registers what to do if `call` is cancelled. A tool does this before it sends its request.
    pub(super) fn on_cancel<F: Future<Output = ()> + Send + 'static>(
        &self,
        call: RequestId,
        step: impl FnOnce(Arc<Session>) -> F + Send + 'static,
    ) {
        let mut steps = self.steps.lock();
        if steps.len() == MAX_STEPS {
            steps.pop_front();
        }
        steps.push_back((call, Box::new(|session| Box::pin(step(session)))));
    }

    pub(super) async fn run(&self, call: &RequestId, session: &Arc<Session>) {
        while let Some(step) = self.take(call) {
            step(Arc::clone(session)).await;
        }
    }

    fn take(&self, call: &RequestId) -> Option<Step> {
        let mut steps = self.steps.lock();
        let at = steps.iter().position(|(other, _)| other == call)?;
        steps.remove(at).map(|(_, step)| step)
    }

    /// Keeps the answer to a cancelled question for the next tool result of `owner`.
    pub(super) fn add_late_answer(&self, owner: Owner, answer: Json) {
        let mut late = self.late.lock();
        late.push((owner, answer));
        let dropped = late.len().saturating_sub(MAX_LATE_ANSWERS);
        late.drain(..dropped);
    }

    pub(super) fn pass_to_parent(&self, subagent: &Owner) {
        let mut ended = self.ended.lock();
        if ended.len() == MAX_ENDED {
            ended.pop_front();
        }
        ended.push_back(subagent.clone());
    }

    pub(super) fn add_notices(&self, owner: &Owner, answer: &mut Json) {
        // A subagent that calls again has been resumed.
        let mut ended = self.ended.lock();
        ended.retain(|other| other != owner);

        let mut all = self.late.lock();
        let own = all.extract_if(.., |(asker, _)| {
            asker == owner || (!owner.is_subagent() && ended.contains(asker))
        });
        let late = Vec::from_iter(own.map(|(_, late)| late));
        if !late.is_empty() {
            answer[LATE_ANSWERS_FIELD] = late.into();
        }
    }

    /// If the call that carries such answers is cancelled too, they are kept for the one after it.
    pub(super) fn restore_notices_on_cancel(&self, call: RequestId, owner: &Owner, answer: &Json) {
        if let Some(late) = answer[LATE_ANSWERS_FIELD].as_array().cloned() {
            let owner = owner.clone();
            self.on_cancel(call, |session| async move {
                for answer in late {
                    session.undo.add_late_answer(owner.clone(), answer);
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_parent_gets_an_answer_that_arrives_after_its_subagent_has_ended() {
        let undo = Undo::default();
        let [running, ended] = ["running", "ended"].map(|id| Owner(Some(id.into())));
        let notices = |owner: &Owner| {
            let mut answer = json!({});
            undo.add_notices(owner, &mut answer);
            answer[LATE_ANSWERS_FIELD].clone()
        };

        undo.pass_to_parent(&ended);
        undo.add_late_answer(running.clone(), json!(1));
        undo.add_late_answer(ended, json!(2));
        assert_eq!(notices(&Owner::default()), json!([2]));
        assert_eq!(notices(&running), json!([1]));
    }
}
