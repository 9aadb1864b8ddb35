//! The tools `send` and `inbox`: direct messages.

use std::time::Duration;

use knhk_mesh_gateway::agents::{Agent, Found};
use knhk_mesh_gateway::operations::{FindAgents, RemoveRead, SendMail};
use knhk_mesh_gateway::{Letter, WholeUnread};
use rmcp::model::RequestId;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::json;
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, sleep, sleep_until};

use super::answer::{Answer, Page};
use super::node::RETRY;
use super::session::Session;
use super::tool::{Call, Tool, end_of_wait, seconds};
use crate::failure::{Code, Failure};
use crate::output::words::{address, age};

pub(super) fn tools() -> Vec<Tool> {
    let sends = "Sends a message to one agent, also one that is asleep. Use it to ask or reply.";
    let reads =
        "Returns your new messages, or waits for one. Use it for replies and between tasks.";
    vec![
        Tool::new("send", sends, send).only_adding(),
        Tool::new("inbox", reads, inbox).only_adding(),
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
    #[serde(default = "usual_wait", deserialize_with = "seconds")]
    wait_seconds: f64,
}

fn usual_wait() -> f64 {
    25.0
}

/// What a session has read of its inbox.
#[derive(Default)]
pub(super) struct Inbox {
    returned: Mutex<Option<Returned>>,
    /// Ends the wait of an earlier `inbox`, which the client may have abandoned.
    newer_call: Notify,
}

/// Messages that a call has returned. They stay in the inbox for a moment, because a cancellation
/// may cross the answer, which the client then drops.
struct Returned {
    call: RequestId,
    /// The id of the last of these messages.
    last: String,
    at: Instant,
}

/// The case of letters counts in the name of an agent, and not in that of a node.
fn is_same_address(a: &str, b: &str) -> bool {
    let both = a.split_once('@').zip(b.split_once('@'));
    both.is_some_and(|(a, b)| a.0 == b.0 && a.1.eq_ignore_ascii_case(b.1))
}

/// The agents that `to` can mean: the one with exactly this address, else those whose node differs
/// only in the case of letters. A name without a node counts only if the list `is_complete`.
fn receivers(mut agents: Vec<Agent>, to: &str, is_complete: bool) -> Vec<Agent> {
    if agents.iter().any(|one| one.address == to) {
        agents.retain(|one| one.address == to);
    }
    let has_name = |one: &Agent| one.address.split_once('@').is_some_and(|(name, _)| name == to);
    agents.retain(|one| is_same_address(&one.address, to) || is_complete && has_name(one));
    agents
}

async fn send(Call { session, .. }: Call, SendTo { to, text }: SendTo) -> Answer {
    let Found { agents, total, .. } = session.link.call(FindAgents::new().limit(1_000)).await?;
    let is_complete = agents.len() as u64 == total;
    let agents = receivers(agents, &to, is_complete);
    let (to, state) = match &agents[..] {
        [] => (&to, None),
        // The node decides whether a name in other letters is unambiguous.
        [Agent { state, .. }] if to.contains('@') => (&to, Some(state)),
        [Agent { address, state, .. }] => (address, Some(state)),
        several => {
            let message = format!("{} agents are called {to}", several.len());
            return Err(Failure::new(Code::Ambiguous, &message, "use an address from `agents`"));
        }
    };
    let send = SendMail::new(to, text);
    let sent = session.link.call(send).await.map_err(|why| match why.is(Code::NotFound) {
        true => Failure::new(Code::NotFound, &why, "use an address from `agents`"),
        false => why,
    })?;
    let mut answer = json!({ "id": sent.queued.id, "sent_to": to, "state_of_receiver": state });
    if !to.contains('@') {
        answer["help"] = "This is a node: its user reads the message, and no agent.".into();
    } else if state.is_none() && is_complete {
        answer["help"] = "The message waits, but `agents` does not list this address.".into();
    }
    for (name, text) in [("warning", sent.warning), ("nearest", sent.nearest)] {
        if let Some(text) = text {
            answer[name] = text.into();
        }
    }
    Ok(answer)
}

async fn inbox(Call { session, id }: Call, Wait { wait_seconds }: Wait) -> Answer {
    let end = end_of_wait(wait_seconds);
    session.inbox.newer_call.notify_waiters();
    let mut newer_call = std::pin::pin!(session.inbox.newer_call.notified());
    let mut input = session.input.clone();
    loop {
        let page = session.take_unread(&id).await?;
        if !page.is_empty() {
            return Ok(page.into_answer("messages"));
        }
        let arrived = async {
            while session.link.until_unread().await.is_err() {
                sleep(RETRY).await;
            }
        };
        tokio::select! {
            biased;
            _ = input.changed() => {}
            () = &mut newer_call => {}
            () = sleep_until(end) => {}
            () = arrived => continue,
        }
        return Ok(page.into_answer("messages"));
    }
}

impl Session {
    /// Removes the messages that the last call has returned, and returns the next ones.
    async fn take_unread(&self, call: &RequestId) -> Result<Page, Failure> {
        let mut returned = self.inbox.returned.lock().await;
        self.remove(&mut returned).await?;
        let mut page = Page::default();
        for letter in self.link.unread().await?.messages {
            let Letter { id, sender, sender_name, sender_agent, message, at_ms, .. } =
                letter.letter;
            let from = address(sender_agent.as_deref(), sender_name.as_deref(), &sender);
            let untrusted = json!({ "text": message });
            if !page.add(json!({ "from": from, "age": age(at_ms), "untrusted": untrusted })) {
                break;
            }
            *returned = Some(Returned { call: call.clone(), last: id, at: Instant::now() });
        }
        Ok(page)
    }

    /// Removes the messages from the inbox that were returned at least `ago`.
    pub(super) async fn remove_read(&self, ago: Duration) -> Result<(), Failure> {
        let mut returned = self.inbox.returned.lock().await;
        let is_due = returned.as_ref().is_some_and(|returned| returned.at.elapsed() >= ago);
        if is_due { self.remove(&mut returned).await } else { Ok(()) }
    }

    async fn remove(&self, returned: &mut Option<Returned>) -> Result<(), Failure> {
        if let Some(Returned { last, .. }) = returned {
            self.link.json(RemoveRead::new(&*last)).await?;
        }
        *returned = None;
        Ok(())
    }

    /// Leaves the messages of a cancelled call for the next one.
    pub(super) async fn keep_unread(&self, call: &RequestId) {
        self.inbox.returned.lock().await.take_if(|returned| returned.call == *call);
    }

    /// The number of messages that no call has returned yet.
    pub(super) async fn count_unread(&self) -> Result<usize, Failure> {
        let returned = self.inbox.returned.lock().await;
        let last = returned.as_ref().map(|returned| &returned.last);
        let WholeUnread { messages, left, .. } = self.link.unread().await?;
        Ok(left + messages.iter().rev().take_while(|it| Some(&it.letter.id) != last).count())
    }
}
