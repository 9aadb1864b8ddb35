//! `send`, `inbox` and `sent`: direct messages. One is removed from the inbox after it was printed.

mod wake;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use clap::{Args, Subcommand};
use knhk_mesh_gateway::operations::{ListSent, RemoveRead, SendMail};
use knhk_mesh_gateway::{Letter, Outcome, WholeUnread};
use tokio::time::timeout;

use super::{bytes_of, show, until_timeout};
use crate::control::link::Link;
use crate::failure::{Failure, Local};
use crate::flags::Reach;
use crate::output::eprint;
use crate::output::stdout::{self, Reader};
use crate::output::terminal::escaped_json;
use crate::output::words::{address, age, line_of};
use wake::Wake;

/// For how many other agents `inbox` says that messages wait.
const MOST_AGENTS: usize = 10;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Send a message to one node, or to one agent there
    ///
    /// It arrives once, as soon as the node is there, within seven days. `knhk-mesh sent` shows
    /// what became of it.
    Send(Outgoing),
    /// Print the messages to this node or an agent, and remove them
    ///
    /// With --as, it prints those to that agent.
    ///
    /// Let one command at a time read the messages of an agent, because two print the same ones.
    Inbox(Inbox),
    /// List the last messages of this node, and what became of them
    Sent(Reach),
}

#[derive(Debug, Args)]
pub(crate) struct Outgoing {
    /// Name or id of the node, nearest: or nearest:REGION; or agent@node
    #[arg(value_name = "NAME")]
    address: String,
    /// The message; - reads standard input to its end
    #[arg(allow_negative_numbers = true, default_value = "-")]
    text: String,
    /// The agent that sends it [default: the node itself]
    #[arg(long = "as", value_name = "AGENT")]
    as_agent: Option<String>,
    #[command(flatten)]
    reach: Reach,
}

#[derive(Debug, Args)]
#[command(mut_arg("timeout", |arg| {
    arg.help("Give up after this time, such as 500ms or 2m [default: 5s; while waiting, never]")
}))]
pub(crate) struct Inbox {
    /// Wait until there is a message
    #[arg(long)]
    wait: bool,
    /// The messages to this agent, without @node [default: those to the node itself]
    #[arg(long = "as", value_name = "AGENT")]
    as_agent: Option<String>,
    /// Leave the messages in the inbox, and print only the first 256 KiB
    #[arg(long)]
    keep: bool,
    #[command(flatten)]
    wake: Wake,
    #[command(flatten)]
    reach: Reach,
}

pub(crate) async fn run(command: Command, json: bool) -> Result<(), Failure> {
    match command {
        Command::Send(Outgoing { address, text, as_agent, reach }) => {
            let send = SendMail::new(address, bytes_of(&text)?);
            let link = Link::to(&reach)?.for_agent(as_agent);
            show(&link, send, json, |sent| {
                sent.warning.inspect(|it| eprint(&format!("warning: {it}\n")));
                String::new()
            })
            .await
        }
        Command::Inbox(inbox) => {
            let link = Link::to(&inbox.reach)?.for_agent(inbox.as_agent.clone());
            if inbox.wake.is_wanted() {
                return until_timeout(&link, wake::watch(&link, &inbox.wake)).await;
            }
            read(&link, &inbox, json).await
        }
        Command::Sent(reach) => {
            show(&Link::to(&reach)?, ListSent::new(), json, |all| sent(&all)).await
        }
    }
}

/// Prints the unread messages and removes them.
async fn read(link: &Link, inbox: &Inbox, json: bool) -> Result<(), Failure> {
    let mut unread = if inbox.wait {
        let limit = inbox.reach.timeout.unwrap_or(Duration::MAX);
        timeout(limit, link.until_unread()).await.map_err(|_| no_message(limit))??
    } else {
        link.unread().await?
    };
    loop {
        let WholeUnread { messages, left, others, .. } = unread;
        let messages = Vec::from_iter(messages.into_iter().map(|it| it.letter));
        let Some(last) = messages.last() else {
            if !json {
                tell_of_others(&others);
            }
            return Ok(());
        };
        let text = String::from_iter(messages.iter().map(if json { in_json } else { in_a_line }));
        if stdout::write(text.as_bytes())? == Reader::Gone || inbox.keep {
            return Ok(());
        }
        link.json(RemoveRead::new(&last.id)).await?;
        if left == 0 {
            return Ok(());
        }
        unread = link.unread().await?;
    }
}

fn no_message(timeout: Duration) -> Failure {
    let message = format!("no message within {} s", timeout.as_secs_f32());
    Failure::new(
        Local::Timeout,
        &message,
        "without --timeout, the command waits until there is one",
    )
}

/// Says for which other agents of the node messages wait.
fn tell_of_others(others: &BTreeMap<String, usize>) {
    for (agent, count) in others.iter().take(MOST_AGENTS) {
        let (whose, flag) = match agent.as_str() {
            "" => ("the node itself", String::new()),
            agent => (agent, format!(" --as {agent}")),
        };
        eprint(&format!("({count} for {whose}: `knhk-mesh inbox{flag}`)\n"));
    }
}

fn in_json(message: &Letter) -> String {
    // The types of the interface can always be written as JSON.
    let json = serde_json::to_string(message).unwrap_or_default();
    format!("{}\n", escaped_json(&json))
}

fn in_a_line(message: &Letter) -> String {
    let Letter { sender, sender_name, sender_agent, agent, .. } = message;
    let sender = address(sender_agent.as_deref(), sender_name.as_deref(), sender);
    let to = agent.iter().map(|agent| format!(" to {agent}")).collect::<String>();
    format!("{sender}{to}, {} ago: {}\n", age(message.at_ms), line_of(&message.message))
}

/// The messages that were sent, and their states.
fn sent(sent: &[Outcome]) -> String {
    let mut out = String::new();
    for one in sent {
        let to = address(one.agent.as_deref(), one.to_name.as_deref(), &one.to);
        let state = one.state.replace('_', " ");
        // Writing into a text cannot fail.
        let _ = writeln!(out, "{state:<10}  {:>7}  {to}", age(one.at_ms));
    }
    out
}
