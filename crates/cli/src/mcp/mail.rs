//! The tools `send`, `ask`, `inbox` and `reply`: direct messages and questions.

use std::sync::Arc;
use std::time::Duration;

use knhk_mesh::AgentState;
use knhk_mesh_gateway::operations::{self, GetAgent, GetInbox, SendMail};
use knhk_mesh_gateway::{Letter, Unread};
use rmcp::model::RequestId;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value as Json, json};
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, sleep, sleep_until};

use super::access::Needs;
use super::answer::{Answer, MAX_ITEMS, Page, WARNING, add_missing_writes};
use super::session::Session;
use super::tool::{Call, MAX_WAIT, Tool, seconds, wait_deadline};
use crate::control::letters::Letters;
use crate::control::retry::Retry;
use crate::failure::{Code, Failure};
use crate::output::formatting::{address, age, seconds_until};
use crate::output::pipe::is_taken_within;
use crate::process::boxed;

/// How long the removal of messages waits until the client has read the answer with them.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn tools() -> Vec<Tool> {
    let sends = "Sends a message to one agent, also one that is asleep.";
    let asks = "Asks an agent that is online, and waits for its answer.";
    let replies = "Answers a message of your inbox that has a `question_id`.";
    let reads =
        "Returns your new messages, or waits for one. Use it for replies and between tasks.";
    vec![
        Tool::new("send", sends, send).needs(Needs::Right(knhk_mesh::Verb::Send)).non_destructive(),
        Tool::new("ask", asks, ask).needs(Needs::Right(knhk_mesh::Verb::Send)).non_destructive(),
        Tool::new("inbox", reads, inbox).needs(Needs::Own).non_destructive(),
        Tool::new("reply", replies, reply).needs(Needs::Own).non_destructive().idempotent(),
    ]
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct SendTo {
    /// An address such as reviewer@bob, the `from` of a message, or a name that only one agent has.
    to: String,
    /// The message, up to 64,000 bytes.
    text: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Wait {
    /// How long to wait if there is no message, from 0 to 50.
    #[serde(default = "default_wait", deserialize_with = "seconds")]
    wait_seconds: f64,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Ask {
    /// As in `send`.
    to: String,
    /// The question.
    text: String,
    /// How long to wait, from 1 to 50.
    #[serde(default = "longest_wait", deserialize_with = "seconds")]
    wait_seconds: f64,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Reply {
    /// From `inbox`.
    question_id: String,
    /// The answer.
    text: String,
}

fn longest_wait() -> f64 {
    MAX_WAIT.as_secs_f64()
}

fn default_wait() -> f64 {
    25.0
}

/// What a session has read of its inbox.
#[derive(Default)]
pub(super) struct Inbox {
    returned: Mutex<Option<Returned>>,
    /// Ends the wait of an earlier `inbox`, which the client may have abandoned.
    newer_call: Notify,
}

/// The messages that the last call returned. They stay in the inbox for a moment, because a
/// cancellation may race with the result, which the client then drops.
struct Returned {
    call: RequestId,
    /// These messages, and behind them those that did not fit into the answer.
    letters: Letters,
    count: usize,
    at: Instant,
}

/// Agent names are case-sensitive, and node names are not.
fn is_same_address(a: &str, b: &str) -> bool {
    let both = a.split_once('@').zip(b.split_once('@'));
    both.is_some_and(|(a, b)| a.0 == b.0 && a.1.eq_ignore_ascii_case(b.1))
}

/// The resolved recipient of a call.
struct Receiver {
    address: String,
    state: Option<String>,
    /// Whether it is known that no such agent is there.
    is_missing: bool,
}

impl Session {
    /// Resolves `to`. For tools, an agent takes precedence over its own node if both have the name.
    async fn receiver(&self, to: String) -> Result<Receiver, Failure> {
        match self.link.call(GetAgent::new(&to)).await {
            Ok(found) if found.state.as_deref() != Some(AgentState::Gone.name()) => {
                // Any other name goes to the node, which refuses it if a member has it too.
                let is_of_both = is_same_address(&found.address, &format!("{to}@{to}"));
                let address = if is_of_both { found.address } else { to };
                Ok(Receiver { address, state: found.state, is_missing: false })
            }
            Err(why) if !why.is_any(&[Code::NotFound, Code::Denied]) => Err(with_tools(why)),
            // The node decides whether it is a node, or an agent that has gone, and names the
            // right that is missing.
            _ => Ok(Receiver { address: to, state: None, is_missing: true }),
        }
    }
}

const USE_AN_ADDRESS: &str = "use an address from `agents`";

/// Replaces advice that names commands by advice that names tools.
fn with_tools(mut why: Failure) -> Failure {
    if why.is_any(&[Code::NotFound, Code::Ambiguous]) {
        why.help = USE_AN_ADDRESS.into();
    } else if why.is_any(&[Code::Unanswerable, Code::Timeout]) {
        why.help =
            "a message of `send` waits until it is read, and the reply comes to `inbox`".into();
    }
    why
}

async fn ask(Call { session, id, owner, .. }: Call, Ask { to, text, wait_seconds }: Ask) -> Answer {
    let to = session.receiver(to).await?.address;
    let mut within = Duration::from_secs_f64(wait_seconds.clamp(1.0, longest_wait()));
    if session.kept.is_some() {
        // The process may end with this call, so it cannot take a later answer.
        within = within.min(session.max_wait);
    }
    let mut asking = boxed(answer_of(Arc::clone(&session), to.clone(), text, within));
    let mut input = session.input.clone();
    let answer = tokio::select! {
        answer = &mut asking => Some(answer?),
        _ = input.changed() => return Err(Failure::interrupted()),
        () = sleep(session.max_wait), if session.max_wait < within => None,
    };
    let Some(answer) = answer else {
        tokio::spawn(boxed(async move {
            let failed = |why: Failure| json!({ "to": to, "error": why.to_json() });
            session.undo.add_late_answer(owner, asking.await.unwrap_or_else(failed));
        }));
        let help = "The question stays open. Do not ask again: a later result, such as that of \
                    inbox, brings the answer.";
        return Ok(json!({ "answered": false, "help": help }));
    };
    let dropped = answer.clone();
    session
        .undo
        .on_cancel(id, |session| async move { session.undo.add_late_answer(owner, dropped) });
    Ok(answer)
}

async fn answer_of(session: Arc<Session>, to: String, text: String, within: Duration) -> Answer {
    let answer = session.link.ask(&to, text.into_bytes(), within).await.map_err(with_tools)?;
    let Letter { sender, sender_name, sender_agent, message, missing_writes, .. } =
        answer.parse()?;
    let from = address(sender_agent.as_deref(), sender_name.as_deref(), &sender);
    let mut shown = json!({ "from": from, "untrusted": { "text": message }, "warning": WARNING });
    add_missing_writes(&mut shown, missing_writes.as_deref());
    Ok(shown)
}

async fn reply(Call { session, .. }: Call, Reply { question_id, text }: Reply) -> Answer {
    session.link.json(operations::Answer::new(question_id, text)).await?;
    Ok(json!({ "answered": true }))
}

async fn send(Call { session, .. }: Call, SendTo { to, text }: SendTo) -> Answer {
    let Receiver { address: to, state, is_missing } = session.receiver(to).await?;
    let send = SendMail::new(&to, text);
    let sent = session.link.call(send).await.map_err(|why| match why.is(Code::NotFound) {
        true => with_tools(why),
        false => why,
    })?;
    let to = sent.address.unwrap_or(to);
    let mut answer = json!({ "id": sent.id, "sent_to": to, "state_of_receiver": state });
    if !to.contains('@') {
        answer["help"] = "This is a node: its user reads the message, not an agent.".into();
    } else if is_missing {
        answer["help"] = "The message waits, but `agents` does not list this address.".into();
    }
    for (name, text) in [("warning", sent.warning), ("nearest", sent.nearest)] {
        if let Some(text) = text {
            answer[name] = text.into();
        }
    }
    Ok(answer)
}

async fn inbox(Call { session, id, .. }: Call, Wait { wait_seconds }: Wait) -> Answer {
    let end = wait_deadline(&session, wait_seconds);
    session.inbox.newer_call.notify_waiters();
    let mut newer_call = std::pin::pin!(session.inbox.newer_call.notified());
    let mut input = session.input.clone();
    let mut first = Letters::default();
    let mut retry = Retry::until(end);
    loop {
        // The wait outlasts a restart of the node, also one that interrupts a removal.
        let page = match session.take_unread(&id, std::mem::take(&mut first)).await {
            Ok(page) => page,
            Err(why) => {
                retry.after(why).await?;
                continue;
            }
        };
        if !page.is_empty() {
            return Ok(page.into_answer("messages"));
        }
        let arrived = async {
            let mut retry = Retry::forever();
            loop {
                match Letters::first(&session.link).await {
                    Ok(letters) => return letters,
                    Err(_) => retry.wait().await,
                }
            }
        };
        tokio::select! {
            biased;
            _ = input.changed() => {}
            () = &mut newer_call => {}
            () = sleep_until(end) => {}
            letters = arrived => {
                first = letters;
                continue;
            }
        }
        return Ok(page.into_answer("messages"));
    }
}

fn item(letter: &Letter) -> Json {
    let Letter { id, sender, sender_name, sender_agent, message, at_ms, answer_by_ms, .. } = letter;
    let from = address(sender_agent.as_deref(), sender_name.as_deref(), sender);
    let mut item = json!({ "from": from, "age": age(*at_ms), "untrusted": { "text": message } });
    add_missing_writes(&mut item, letter.missing_writes.as_deref());
    if let Some(by) = answer_by_ms {
        item["question_id"] = id.as_str().into();
        item["reply_within_seconds"] = seconds_until(*by).into();
    }
    item
}

impl Session {
    /// Removes the messages that the last call returned, and returns the next page. That begins
    /// with those that did not fit last time, or else with `first`.
    async fn take_unread(&self, call: &RequestId, first: Letters) -> Result<Page, Failure> {
        let mut returned = self.inbox.returned.lock().await;
        let left = self.remove(&mut returned).await?;
        let mut letters = left.filter(|left| !left.all.is_empty()).unwrap_or(first);
        // One more than fits shows whether there are more.
        letters.fill(&self.link, MAX_ITEMS + 1).await?;
        let mut page = Page::default();
        let count = letters.all.iter().take_while(|letter| page.add(item(letter))).count();
        *returned = Some(Returned { call: call.clone(), letters, count, at: Instant::now() });
        Ok(page)
    }

    /// Removes the messages from the inbox that were returned at least `ago`, unless the client may
    /// not have read that answer.
    pub(super) async fn remove_read(&self, ago: Duration) -> Result<(), Failure> {
        let mut returned = self.inbox.returned.lock().await;
        let is_due = returned.as_ref().is_some_and(|returned| returned.at.elapsed() >= ago);
        if is_due && is_taken_within(READ_TIMEOUT).await {
            self.remove(&mut returned).await?;
        }
        Ok(())
    }

    /// Removes the returned messages from the inbox, and returns those that were borrowed but did
    /// not fit.
    async fn remove(&self, returned: &mut Option<Returned>) -> Result<Option<Letters>, Failure> {
        if let Some(Returned { letters, count, .. }) = returned {
            letters.remove(&self.link, *count).await?;
        }
        Ok(returned.take().map(|returned| returned.letters))
    }

    /// Leaves the messages of a cancelled call for the next one.
    pub(super) async fn keep_unread(&self, call: &RequestId) {
        let mut returned = self.inbox.returned.lock().await;
        returned.iter_mut().filter(|last| last.call == *call).for_each(|last| last.count = 0);
    }

    /// The number of messages that no call has returned yet.
    pub(super) async fn count_unread(&self) -> Result<usize, Failure> {
        let returned = self.inbox.returned.lock().await;
        let shown = returned.as_ref().map_or(&[][..], |last| &last.letters.all[..last.count]);
        let is_new = |one: &&Letter| shown.iter().all(|letter| letter.id != one.id);
        let request = GetInbox::new().alone(true);
        let Unread { messages, left, .. } = self.link.call(request).await?;
        Ok(left + messages.iter().filter(is_new).count())
    }
}
