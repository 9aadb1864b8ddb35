//! `send`, `inbox` and `sent`: direct messages. `inbox` borrows messages, so that no other reader
//! gets them, and removes each only after its reader has taken it.

mod questions;
mod wake;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use knhk_mesh_gateway::exposed::SERVER_SKILL;
use knhk_mesh_gateway::operations::{FindAgents, ListSent, SendMail};
use knhk_mesh_gateway::{Letter, Outcome};
use tokio::time::timeout;

use super::{bytes_of, show, until_timeout};
use crate::control::letters::Letters;
use crate::control::link::Link;
use crate::failure::{Failure, Local};
use crate::flags::ConnectionFlags;
use crate::output::eprint;
use crate::output::formatting::{address, age, line_of};
use crate::output::pipe::{ConfirmedStdout, Delivery};
use crate::output::stdout;
use crate::output::table::{Column, in_columns};
use crate::output::terminal::escaped_json;
use wake::Wake;

/// For how many other agents `inbox` says that messages wait.
const MAX_AGENTS_NAMED: usize = 10;
/// Among how many exposed servers `send` and `ask` look for their receiver.
const MAX_SERVERS: usize = 1_000;
/// Printed messages are removed in batches of at most this size and age.
const BATCH_SIZE: usize = 256;
const BATCH_AGE: Duration = Duration::from_millis(100);
/// What a pipe surely holds, so that a reader that takes nothing does not block this command.
const MAX_UNTAKEN_BYTES: usize = 16 << 10;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Send a message to one node, or to one agent there
    ///
    /// It arrives once, as soon as the node is online, within seven days. `knhk-mesh sent` shows
    /// its delivery state.
    Send(Outgoing),
    /// Ask an agent or a node a question, and print the answer
    ///
    /// The question arrives in the inbox of the receiver. If no receiver is online, the command
    /// fails at once (exit code 12).
    Ask(questions::Ask),
    /// Answer a question that `inbox` has printed
    Reply(questions::Reply),
    /// Print the messages to this node or an agent, and remove them
    ///
    /// With --as, it prints those to that agent.
    ///
    /// If several commands read one inbox, each message goes to one of them. Those that the reader
    /// of a pipe does not take, as with `| head -n 1`, stay in the inbox.
    Inbox(Inbox),
    /// List the last messages of this node, and their delivery states
    Sent(ConnectionFlags),
}

#[derive(Debug, Args)]
pub(crate) struct Outgoing {
    /// An agent, AGENT@NODE or a node; `nearest:` is the nearest node, `nearest:REGION` in a region
    #[arg(value_name = "NAME")]
    address: String,
    /// The message; - reads standard input to its end
    #[arg(allow_negative_numbers = true, default_value = "-")]
    text: String,
    /// The agent that sends it [default: the node itself]
    #[arg(long = "as", value_name = "AGENT")]
    as_agent: Option<String>,
    #[command(flatten)]
    connection: ConnectionFlags,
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
    /// Take at most this many messages, the oldest first [default: all]
    #[arg(long, value_name = "N", conflicts_with = "how")]
    count: Option<std::num::NonZeroUsize>,
    #[command(flatten)]
    wake: Wake,
    #[command(flatten)]
    connection: ConnectionFlags,
}

pub(crate) async fn run(command: Command, json: bool) -> Result<(), Failure> {
    match command {
        Command::Send(Outgoing { address, text, as_agent, connection }) => {
            let send = SendMail::new(&address, bytes_of(&text)?);
            let link = Link::to(&connection)?.for_agent(as_agent);
            show(&link, send, json, |sent| {
                sent.warning.inspect(|warning| eprint(&format!("warning: {warning}\n")));
                String::new()
            })
            .await?;
            if !json {
                warn_if_exposed(&link, &address).await;
            }
            Ok(())
        }
        Command::Ask(ask) => questions::ask(ask, json).await,
        Command::Reply(reply) => questions::reply(reply, json).await,
        Command::Inbox(inbox) => {
            let link = Link::to(&inbox.connection)?.for_agent(inbox.as_agent.clone());
            if inbox.wake.is_wanted() {
                return until_timeout(&link, wake::watch(&link, &inbox.wake)).await;
            }
            read(&link.persistent(), &inbox, json).await
        }
        Command::Sent(connection) => {
            show(&Link::to(&connection)?, ListSent::new(), json, |all| sent(&all)).await
        }
    }
}

/// This only warns, because another program may read the inbox of an exposed server.
async fn warn_if_exposed(link: &Link, address: &str) {
    let find = FindAgents::new().skill(SERVER_SKILL.to_owned()).limit(MAX_SERVERS);
    let servers = link.call(find).await.map(|found| found.agents).unwrap_or_default();
    let is_meant = |server: &str| server == address || server.split('@').next() == Some(address);
    if servers.iter().any(|server| is_meant(&server.address)) {
        eprint(&format!(
            "warning: {address} is an exposed HTTP server, which gets no messages or questions; \
             `knhk-mesh reach {address}` prints a URL at which to call it\n"
        ));
    }
}

/// Prints the unread messages and removes them.
async fn read(link: &Link, inbox: &Inbox, json: bool) -> Result<(), Failure> {
    let limit = inbox.connection.timeout.unwrap_or(Duration::MAX);
    let text = |letter: &Letter| if json { in_json(letter) } else { in_lines(link, letter) };
    let wanted = inbox.count.map_or(usize::MAX, usize::from);
    let mut letters = Letters::default();
    if inbox.wait && inbox.keep {
        let unread = timeout(limit, link.until_unread()).await.map_err(|_| no_message(limit))??;
        letters.all = unread.messages;
    } else if inbox.keep {
        letters.all = link.unread().await?.messages;
    } else {
        if inbox.wait {
            letters =
                timeout(limit, Letters::first(link)).await.map_err(|_| no_message(limit))??;
        }
        letters.fill(link, wanted.min(BATCH_SIZE)).await?;
    }
    if letters.all.is_empty() && !json {
        report_other_inboxes(&link.unread().await?.others);
    }
    if inbox.keep {
        let all: String = letters.all.iter().take(wanted).map(text).collect();
        return stdout::write(all.as_bytes()).map(drop);
    }
    print_and_remove(link, letters, inbox, text).await
}

/// Prints the borrowed `letters` and those after them, and removes the ones that the reader takes.
async fn print_and_remove(
    link: &Link,
    mut letters: Letters,
    inbox: &Inbox,
    text: impl Fn(&Letter) -> String,
) -> Result<(), Failure> {
    let mut wanted = inbox.count.map_or(usize::MAX, usize::from);
    let mut output = ConfirmedStdout::new(inbox.connection.timeout);

    while wanted > 0 && !letters.all.is_empty() {
        let (began, mut taken) = (Instant::now(), 0);
        let mut delivery = Ok(Delivery::Taken);
        for letter in letters.all.iter().take(wanted) {
            delivery = output.write(text(letter).as_bytes()).await;
            if !matches!(delivery, Ok(Delivery::Taken)) {
                break;
            }
            taken += 1;
            if began.elapsed() >= BATCH_AGE {
                break;
            }
        }
        letters.remove(link, taken).await?;
        wanted -= taken;

        match delivery? {
            Delivery::Taken => {}
            Delivery::ReaderGone => return Ok(()),
            Delivery::TimedOut => {
                // The reader may be waiting for the end of this command. The first is in the pipe.
                let mut bytes = 0;
                for (index, line) in letters.all.iter().take(wanted).map(&text).enumerate() {
                    bytes += line.len();
                    if index > 0 && bytes <= MAX_UNTAKEN_BYTES {
                        stdout::write(line.as_bytes())?;
                    }
                }
                return Err(not_taken());
            }
        }
        if letters.all.is_empty() && letters.has_more {
            letters.fill(link, wanted.min(BATCH_SIZE)).await?;
        }
    }
    Ok(())
}

fn not_taken() -> Failure {
    Failure::new(
        Local::Timeout,
        &"the reader of the output has not taken a message in time, so it and all later ones stay \
          in the inbox",
        "read while the command runs, redirect it to a file, or pass a longer --timeout",
    )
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
fn report_other_inboxes(others: &BTreeMap<String, usize>) {
    for (agent, count) in others.iter().take(MAX_AGENTS_NAMED) {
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

fn in_lines(link: &Link, letter: &Letter) -> String {
    let Letter {
        id,
        sender,
        sender_name,
        sender_agent,
        agent,
        at_ms,
        message,
        answer_by_ms,
        deliveries,
        ..
    } = letter;
    let sender = address(sender_agent.as_deref(), sender_name.as_deref(), sender);
    let to = match (agent, answer_by_ms) {
        (None, None) => String::new(),
        (None, Some(_)) => " asks".into(),
        (Some(agent), None) => format!(" to {agent}"),
        (Some(agent), Some(_)) => format!(" asks {agent}"),
    };
    let how = answer_by_ms.map(|by| questions::how_to_reply(link, id, by)).unwrap_or_default();
    let repeats = match deliveries {
        Some(count @ 2..) => format!(", handed out {count} times"),
        _ => String::new(),
    };
    let missing = match &letter.missing_writes {
        Some(node) => format!(", earlier writes of {node} are missing"),
        None => String::new(),
    };
    format!("{sender}{to}, {} ago{repeats}{missing}: {}\n{how}", age(*at_ms), line_of(message))
}

/// The messages that were sent, and their states.
fn sent(sent: &[Outcome]) -> String {
    let mut rows = Vec::new();
    for one in sent {
        let to = address(one.agent.as_deref(), one.to_name.as_deref(), &one.to);
        rows.push([one.state.replace('_', " "), age(one.at_ms), to]);
    }
    in_columns([Column::LEFT.at_least(10), Column::RIGHT.at_least(7), Column::LEFT], &rows)
}
