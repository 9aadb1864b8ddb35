//! `ask` and `reply`: a question that arrives in an inbox, and its answer.

use std::time::Duration;

use clap::Args;
use knhk_mesh_gateway::operations::Answer;

use crate::commands::{bytes_of, print_json, show_nothing};
use crate::control::link::Link;
use crate::control::running::selecting_flag;
use crate::failure::{Code, Failure, exit};
use crate::flags::ConnectionFlags;
use crate::output::formatting::{seconds_until, standalone_value};
use crate::output::{eprint, missing_writes_warning, stdout};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
#[command(mut_arg("timeout", |arg| {
    arg.help("How long to wait for the answer, such as 500ms or 2m [default: 30s]")
}))]
pub(crate) struct Ask {
    /// Name of an agent or a node, or agent@node
    #[arg(value_name = "NAME")]
    address: String,
    /// The question; - reads standard input to its end
    #[arg(allow_negative_numbers = true, default_value = "-")]
    text: String,
    /// The agent that asks [default: the node itself]
    #[arg(long = "as", value_name = "AGENT")]
    as_agent: Option<String>,
    #[command(flatten)]
    connection: ConnectionFlags,
}

#[derive(Debug, Args)]
pub(crate) struct Reply {
    /// The id of the question, which `knhk-mesh inbox` shows
    id: String,
    /// The answer; - reads standard input to its end
    #[arg(allow_negative_numbers = true, default_value = "-")]
    text: String,
    /// The agent that was asked [default: the node itself]
    #[arg(long = "as", value_name = "AGENT")]
    as_agent: Option<String>,
    #[command(flatten)]
    connection: ConnectionFlags,
}

pub(super) async fn ask(ask: Ask, json: bool) -> Result<(), Failure> {
    let question = bytes_of(&ask.text)?;
    let link = Link::to(&ask.connection)?.for_agent(ask.as_agent);
    let timeout = ask.connection.timeout.unwrap_or(DEFAULT_TIMEOUT);
    let mut asking = std::pin::pin!(link.ask(&ask.address, question, timeout));
    let answer = tokio::select! {
        biased;
        answer = &mut asking => answer,
        () = super::warn_if_exposed(&link, &ask.address), if !json => asking.await,
    };
    let answer = answer.map_err(|why| {
        if why.is(Code::Timeout) { why.with_exit_code(exit::TIMEOUT) } else { why }
    })?;
    if json {
        return print_json(&answer);
    }

    let answer = answer.parse()?;
    eprint(&missing_writes_warning(answer.missing_writes.as_deref()));
    stdout::write(&standalone_value(&answer.message, stdout::is_terminal())).map(drop)
}

pub(super) async fn reply(reply: Reply, json: bool) -> Result<(), Failure> {
    let answer = Answer::new(reply.id, bytes_of(&reply.text)?);
    show_nothing(&Link::to(&reply.connection)?.for_agent(reply.as_agent), answer, json).await
}

/// The line under a question, with the command that answers it.
pub(super) fn how_to_reply(link: &Link, id: &str, answer_by_ms: u64) -> String {
    let agent = link.agent.as_ref().map(|agent| format!(" --as {agent}")).unwrap_or_default();
    let node = Some(link.connection.number).filter(|number| *number > 0);
    let node = node.map(|number| format!(" --node {number}")).unwrap_or_default();
    let (left, flag) = (seconds_until(answer_by_ms), selecting_flag(&link.socket));
    format!("  answer within {left} s: knhk-mesh reply {id} TEXT{agent}{node}{flag}\n")
}
