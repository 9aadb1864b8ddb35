//! Takes back a call that the client has cancelled. A cancellation may cross the answer, which the
//! client then drops, so the agent must not be left with something that it does not know of.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rmcp::model::RequestId;
use serde_json::Value as Json;

use super::session::Session;
use crate::process::BoxFuture;

/// How many steps are remembered, and how many answers wait to be told.
const MAX_STEPS: usize = 128;
const MAX_LATE: usize = 8;
/// The name under which a later answer has those of cancelled questions.
const LATE: &str = "answers_to_cancelled_questions";

type Step = Box<dyn FnOnce(Arc<Session>) -> BoxFuture<'static, ()> + Send>;

#[derive(Default)]
pub(super) struct Undo {
    steps: Mutex<VecDeque<(RequestId, Step)>>,
    late: Mutex<Vec<Json>>,
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Undo {
    /// Notes what to do if `call` is cancelled. A tool does this before its request.
    pub(super) fn note<F: Future<Output = ()> + Send + 'static>(
        &self,
        call: RequestId,
        step: impl FnOnce(Arc<Session>) -> F + Send + 'static,
    ) {
        let mut steps = lock(&self.steps);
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
        let mut steps = lock(&self.steps);
        let at = steps.iter().position(|(other, _)| other == call)?;
        steps.remove(at).map(|(_, step)| step)
    }

    /// Lets the next answer carry that of a question.
    pub(super) fn tell_later(&self, answer: Json) {
        let mut late = lock(&self.late);
        late.push(answer);
        let dropped = late.len().saturating_sub(MAX_LATE);
        late.drain(..dropped);
    }

    pub(super) fn add_news(&self, answer: &mut Json) {
        let late = std::mem::take(&mut *lock(&self.late));
        if !late.is_empty() {
            answer[LATE] = late.into();
        }
    }

    /// The call that carries such answers may be cancelled too.
    pub(super) fn keep_news(&self, call: RequestId, answer: &Json) {
        if let Some(late) = answer[LATE].as_array().cloned() {
            self.note(call, |session| async move {
                late.into_iter().for_each(|answer| session.undo.tell_later(answer));
            });
        }
    }
}
