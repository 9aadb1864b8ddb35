//! `inbox` and `sent`. A message is removed from the inbox after it was printed.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use knhk_mesh_gateway::{Client, Letter, Method, Outcome, Request, Unread};

use super::args::Inbox;
use super::list::age;
use super::print::{self, Reader, line_of, short};
use super::to;
use crate::failure::Failure;
use crate::terminal::{escaped, escaped_json};

/// For how many other agents `inbox` says that messages wait.
const MOST_AGENTS: usize = 10;

pub(super) fn as_agent(request: Request, agent: Option<&str>) -> Request {
    agent.iter().fold(request, |request, agent| request.with("agent", agent))
}

/// Prints the warning in the answer to `send`, if it has one.
pub(super) fn warn(answer: &str) -> Result<(), Failure> {
    if let Some(warning) = print::parse::<serde_json::Value>(answer)?["warning"].as_str() {
        print::eprint(&format!("warning: {}\n", escaped(warning)));
    }
    Ok(())
}

/// Prints the unread messages and removes them.
pub(super) async fn read(
    inbox: &Inbox,
    client: &mut Client,
    first: Request,
    json: bool,
) -> Result<(), Failure> {
    let agent = inbox.as_agent.as_deref();
    let mut next = first;
    loop {
        let Unread { messages, left, others } = print::parse(&client.ask(next).await?)?;
        let Some(last) = messages.last() else {
            if !json {
                tell_of_others(&others);
            }
            return Ok(());
        };
        let mut text = String::new();
        for message in &messages {
            text.push_str(&if json { in_json(message) } else { in_a_line(message) });
        }
        if print::write_out(text.as_bytes())? == Reader::Gone || inbox.keep {
            return Ok(());
        }
        let read = Request::named(Method::DELETE, "/v1/inbox", &last.id);
        client.ask(to(&inbox.reach, as_agent(read, agent))).await?;
        if left == 0 {
            return Ok(());
        }
        next = to(&inbox.reach, as_agent(Request::new(Method::GET, "/v1/inbox"), agent));
    }
}

/// Says for which other agents of the node messages wait.
fn tell_of_others(others: &BTreeMap<String, usize>) {
    for (agent, count) in others.iter().take(MOST_AGENTS) {
        let (whose, flag) = match agent.as_str() {
            "" => ("the node itself", String::new()),
            agent => (agent, format!(" --as {agent}")),
        };
        print::eprint(&format!("({count} for {whose}: `knhk-mesh inbox{flag}`)\n"));
    }
}

fn in_json(message: &Letter) -> String {
    // The types of the interface can always be written as JSON.
    let json = serde_json::to_string(message).unwrap_or_default();
    format!("{}\n", escaped_json(&json))
}

pub(super) fn address(agent: Option<&str>, name: Option<&str>, id: &str) -> String {
    let node = name.unwrap_or_else(|| short(id));
    agent.map_or_else(|| node.into(), |agent| format!("{agent}@{node}"))
}

fn in_a_line(message: &Letter) -> String {
    let Letter { sender, sender_name, sender_agent, agent, .. } = message;
    let sender = address(sender_agent.as_deref(), sender_name.as_deref(), sender);
    let to = agent.iter().map(|agent| format!(" to {agent}")).collect::<String>();
    format!("{sender}{to}, {} ago: {}\n", age(message.at_ms), line_of(&message.message))
}

/// The messages that were sent, and their states.
pub(super) fn sent(sent: &[Outcome]) -> String {
    let mut out = String::new();
    for one in sent {
        let to = address(one.agent.as_deref(), one.to_name.as_deref(), &one.to);
        let state = one.state.replace('_', " ");
        // Writing into a text cannot fail.
        let _ = writeln!(out, "{state:<10}  {:>7}  {to}", age(one.at_ms));
    }
    out
}
