//! `pub` and `sub`: messages to whoever listens on a topic.

use std::time::Duration;

use clap::{Args, Subcommand};
use knhk_mesh_gateway::operations::{Publish, Subscribe};
use knhk_mesh_gateway::{Heard, Message};

use super::{bytes_of, follow, show_nothing};
use crate::control::link::Link;
use crate::failure::Failure;
use crate::flags::{InScope, duration, millis};
use crate::output::formatting::{address, line_of, short, shown};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Publish a message on a topic
    Pub(Pub),
    /// Print the messages on a topic, until Ctrl-C
    ///
    /// With --timeout, the command ends after that time, with exit code 4.
    Sub(Sub),
}

#[derive(Debug, Args)]
pub(crate) struct Pub {
    /// The topic, such as build/done
    topic: String,
    /// The message; - reads standard input to its end
    #[arg(allow_negative_numbers = true, default_value = "-")]
    text: String,
    #[command(flatten)]
    at: InScope,
}

#[derive(Debug, Args)]
#[command(mut_arg("timeout", |arg| arg.help("End after this time, such as 500ms or 2m")))]
pub(crate) struct Sub {
    /// The topic; a final * stands for any text: 'build/*'
    topic: String,
    /// Begin with the stored messages of this past period, such as 10m
    #[arg(long, value_name = "D", value_parser = duration)]
    since: Option<Duration>,
    /// Exit after this many messages
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    #[command(flatten)]
    at: InScope,
}

pub(crate) async fn run(command: Command, json: bool) -> Result<(), Failure> {
    match command {
        Command::Pub(Pub { topic, text, at }) => {
            let publish = Publish::new(topic, bytes_of(&text)?);
            show_nothing(&Link::in_scope(&at)?, publish, json).await
        }
        Command::Sub(Sub { topic, since, count, at }) => {
            let subscribe = Subscribe::new(topic).since_ms(since.map(millis));
            follow(&Link::in_scope(&at)?, subscribe, count, json, heard).await
        }
    }
}

/// The line for a message, or the remark about those that were missed.
fn heard(event: Heard) -> Result<String, String> {
    match event {
        Heard::Message(message) => {
            let Message { topic, message, sender, sender_name, sender_agent, .. } = *message;
            let sender = address(sender_agent.as_deref(), sender_name.as_deref(), &sender);
            Ok(format!("{} {sender}: {}", shown(&topic), line_of(&message)))
        }
        Heard::Missed { missed, sender } => {
            let of = sender.map(|sender| format!(" of {}", short(&sender))).unwrap_or_default();
            Err(match missed {
                0 => format!("messages{of} may have been missed"),
                _ => format!("{missed} messages{of} were missed"),
            })
        }
    }
}
