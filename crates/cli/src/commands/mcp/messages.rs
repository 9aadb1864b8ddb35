//! The tools `send`, `inbox`, `publish` and `read`.

use std::collections::BTreeMap;
use std::time::Duration;

use knhk_mesh_gateway::agents::{Agent, Found};
use knhk_mesh_gateway::{Heard, Letter, Message, Method, Request, Unread, Written};
use rmcp::model::RequestId;
use serde_json::{Value as Json, json};
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::Answer;
use super::node::RETRY;
use super::session::Session;
use super::tools::Page;
use crate::commands::list::age;
use crate::commands::mail::address;
use crate::commands::print;
use crate::exit;
use crate::failure::Failure;

/// Clients give up on a call after a minute, and some do so without telling the server.
const MAX_WAIT_SECONDS: f64 = 50.0;
/// The age of the messages with which reading a topic begins.
const HISTORY: Duration = Duration::from_secs(3_600);
/// A subscription that is quiet for this time has delivered what the node keeps.
const QUIET: Duration = Duration::from_millis(150);
/// For how many topics a session remembers what it has read.
const MAX_TOPICS: usize = 256;

/// What a session has read.
pub(super) struct Reading {
    returned: Mutex<Option<Returned>>,
    /// Ends the wait of an earlier `inbox`, which the client may have abandoned.
    newer_call: Notify,
    /// Closes when the client has ended.
    input: watch::Receiver<()>,
    cursors: Mutex<BTreeMap<String, Cursor>>,
}

/// Messages that a call has returned. They stay in the inbox for a moment, because a cancellation
/// may cross the answer, which the client then drops.
struct Returned {
    call: RequestId,
    last: String,
    at: Instant,
}

/// How far a topic was read. It outlasts a restart of the node, which a subscription would not.
#[derive(Clone)]
struct Cursor {
    /// When nothing was left to read.
    current: Instant,
    /// The last message of each node: its time, and its number among those with that time.
    last: BTreeMap<String, (u64, usize)>,
}

impl Reading {
    pub(super) fn new(input: watch::Receiver<()>) -> Self {
        let (returned, newer_call, cursors) = Default::default();
        Reading { returned, newer_call, input, cursors }
    }

    async fn client_ended(&self) {
        let _ = self.input.clone().changed().await;
    }
}

/// The case of letters counts in the name of an agent, and not in that of a node.
fn is_same_address(a: &str, b: &str) -> bool {
    let both = a.split_once('@').zip(b.split_once('@'));
    both.is_some_and(|(a, b)| a.0 == b.0 && a.1.eq_ignore_ascii_case(b.1))
}

fn end_of_wait(seconds: f64) -> Instant {
    Instant::now() + Duration::from_secs_f64(seconds.clamp(0.0, MAX_WAIT_SECONDS))
}

impl Session {
    pub(super) async fn send(&self, to: String, text: String) -> Answer {
        let find = Request::new(Method::GET, "/v1/agents").with("limit", 1_000);
        let Found { mut agents, total, .. } = self.link.ask(find).await?;
        let is_complete = agents.len() as u64 == total;
        let start = format!("{to}@");
        let is_meant = |one: &Agent| is_same_address(&one.address, &to);
        if agents.iter().any(|one| one.address == to) {
            agents.retain(|one| one.address == to);
        }
        agents.retain(|one| is_meant(one) || is_complete && one.address.starts_with(&start));
        let (to, state) = match &agents[..] {
            [] => (&to, None),
            // The node decides whether a name in other letters is unambiguous.
            [Agent { state, .. }] if to.contains('@') => (&to, Some(state)),
            [Agent { address, state, .. }] => (address, Some(state)),
            several => {
                let message = format!("{} agents are called {to}", several.len());
                return Err(Failure::new("ambiguous", &message, "use an address from `agents`"));
            }
        };
        let send = Request::named(Method::POST, "/v1/mail", to).body(text);
        let sent: Json = self.link.act(send).await.map_err(|why| match why.exit_code {
            exit::NOT_FOUND => Failure::new("not_found", &why, "use an address from `agents`"),
            _ => why,
        })?;
        let mut answer = json!({ "id": sent["id"], "sent_to": to, "state_of_receiver": state });
        if !to.contains('@') {
            answer["help"] = "This is a node: its user reads the message, and no agent.".into();
        } else if state.is_none() && is_complete {
            answer["help"] = "The message waits, but `agents` does not list this address.".into();
        }
        for name in ["warning", "nearest"].into_iter().filter(|name| !sent[name].is_null()) {
            answer[name] = sent[name].clone();
        }
        Ok(answer)
    }

    pub(super) async fn inbox(&self, wait_seconds: f64, call: &RequestId) -> Answer {
        let end = end_of_wait(wait_seconds);
        self.reading.newer_call.notify_waiters();
        let mut newer_call = std::pin::pin!(self.reading.newer_call.notified());
        loop {
            let page = self.take_unread(call).await?;
            if !page.is_empty() {
                return Ok(page.into_answer("messages"));
            }
            let arrived = async {
                while self.link.until_unread().await.is_err() {
                    sleep(RETRY).await;
                }
            };
            tokio::select! {
                biased;
                () = self.reading.client_ended() => {}
                () = &mut newer_call => {}
                () = sleep_until(end) => {}
                () = arrived => continue,
            }
            return Ok(page.into_answer("messages"));
        }
    }

    async fn take_unread(&self, call: &RequestId) -> Result<Page, Failure> {
        let mut returned = self.reading.returned.lock().await;
        self.remove(&mut returned).await?;
        let mut page = Page::default();
        for letter in self.link.unread().await?.messages {
            let Letter { id, sender, sender_name, sender_agent, message, at_ms, .. } = letter;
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
        let mut returned = self.reading.returned.lock().await;
        let is_due = returned.as_ref().is_some_and(|returned| returned.at.elapsed() >= ago);
        if is_due { self.remove(&mut returned).await } else { Ok(()) }
    }

    async fn remove(&self, returned: &mut Option<Returned>) -> Result<(), Failure> {
        if let Some(Returned { last, .. }) = returned {
            self.link.act::<Json>(Request::named(Method::DELETE, "/v1/inbox", last)).await?;
        }
        *returned = None;
        Ok(())
    }

    /// Leaves the messages of a cancelled call for the next one.
    pub(super) async fn keep_unread(&self, call: &RequestId) {
        self.reading.returned.lock().await.take_if(|returned| returned.call == *call);
    }

    pub(super) async fn count_unread(&self) -> Result<usize, Failure> {
        let returned = self.reading.returned.lock().await;
        let last = returned.as_ref().map(|returned| &returned.last);
        let Unread { messages, left, .. } = self.link.unread().await?;
        Ok(left + messages.iter().rev().take_while(|letter| Some(&letter.id) != last).count())
    }

    pub(super) async fn publish(&self, topic: &str, text: String) -> Answer {
        let publish = Request::named(Method::POST, "/v1/topics", topic).body(text);
        self.link.act::<Written>(publish).await?;
        Ok(json!({ "published": true }))
    }

    pub(super) async fn read(&self, topic: String, wait_seconds: f64) -> Answer {
        let end = end_of_wait(wait_seconds);
        let known = self.reading.cursors.lock().await.get(&topic).cloned();
        let new = Cursor { current: Instant::now(), last: BTreeMap::new() };
        let cursor = known.unwrap_or(new);
        let (answer, cursor) = loop {
            match self.read_after(&topic, cursor.clone(), end).await {
                Err(why) if why.exit_code == exit::UNREACHABLE && Instant::now() < end => {}
                result => break result?,
            }
            sleep(RETRY).await;
        };
        let mut cursors = self.reading.cursors.lock().await;
        cursors.insert(topic, cursor);
        if cursors.len() > MAX_TOPICS {
            let oldest = cursors.values().map(|cursor| cursor.current).min();
            cursors.retain(|_, cursor| Some(cursor.current) != oldest);
        }
        Ok(answer)
    }

    async fn read_after(
        &self,
        topic: &str,
        mut cursor: Cursor,
        end: Instant,
    ) -> Result<(Json, Cursor), Failure> {
        // A node that was away brings messages that are older than those already read.
        let since = (cursor.current.elapsed() + HISTORY).as_millis();
        let subscribe = Request::named(Method::GET, "/v1/topics", topic).with("since_ms", since);
        let mut events = self.link.events(subscribe).await?;
        let mut places = BTreeMap::new();
        let mut page = Page::default();
        let mut all_missed = 0_u64;
        loop {
            let Ok(event) = timeout(QUIET, events.next()).await else {
                let has_client = self.reading.input.has_changed().is_ok();
                if page.is_empty() && has_client && Instant::now() < end {
                    continue;
                }
                cursor.current = Instant::now();
                break;
            };
            let Message { topic, message, sender, sender_name, sender_agent, at_ms } =
                match print::parse(&event?)? {
                    Heard::Message(message) => *message,
                    Heard::Missed { missed, .. } => {
                        all_missed = all_missed.saturating_add(missed);
                        continue;
                    }
                };
            let place = places.entry(sender.clone()).or_insert((at_ms, 0));
            *place = (at_ms, if place.0 == at_ms { place.1 + 1 } else { 1 });
            if cursor.last.get(&sender).is_some_and(|last| *place <= *last) {
                continue;
            }
            let from = address(sender_agent.as_deref(), sender_name.as_deref(), &sender);
            let untrusted = json!({ "topic": topic, "text": message });
            if !page.add(json!({ "from": from, "age": age(at_ms), "untrusted": untrusted })) {
                break;
            }
            cursor.last.insert(sender, *place);
        }
        let mut answer = page.into_answer("messages");
        if all_missed > 0 {
            answer["missed"] = all_missed.into();
        }
        Ok((answer, cursor))
    }
}
