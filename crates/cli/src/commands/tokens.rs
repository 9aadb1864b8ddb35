//! `token`: creates, lists and revokes the tokens of agents.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use knhk_mesh::{in_words, parse_duration};
use knhk_mesh_gateway::operations::{CreateToken, ListTokens, RevokeToken};
use knhk_mesh_gateway::tokens::{CreatedToken, NewToken, TokenInfo};

use super::show;
use crate::control::link::Link;
use crate::failure::{Code, Failure};
use crate::flags::{AgentRights, ConnectionFlags, millis};
use crate::output::formatting::{age, rights_in_words, seconds_until};
use crate::output::table::table;
use crate::output::terminal::escaped_json;
use crate::output::{eprint, stdout};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Make a token for one agent, and print it
    ///
    /// For example: `knhk-mesh token create linter --role worker:lint --allow 'pub:lint/*'`
    ///
    /// With the token, a program uses HTTP or Python under this name and with these rights. It
    /// reads only the names in them, and `--allow 'read:PREFIX*'` adds more. Without --allow and
    /// --role, it reads everything and changes nothing. The node cannot show the token again.
    ///
    /// Whoever can open the socket of the node has all rights, so run the program as another user
    /// or in a container.
    Create(Create),
    /// List the tokens, without their secrets
    List(ConnectionFlags),
    /// Revoke a token, and close its connections
    Revoke(Revoke),
}

#[derive(Debug, Args)]
pub(crate) struct Create {
    /// The name of the agent
    #[arg(value_name = "AGENT")]
    name: String,
    #[command(flatten)]
    rights: AgentRights,
    /// Expire it after this time, such as 8h or 90d [default: never]
    #[arg(long, value_name = "D", value_parser = parse_duration)]
    ttl: Option<Duration>,
    /// Revoke the other tokens of this agent
    #[arg(long)]
    replace: bool,
    /// Write the token to this file instead of printing it; a new file gets mode 0600
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    #[command(flatten)]
    connection: ConnectionFlags,
}

#[derive(Debug, Args)]
pub(crate) struct Revoke {
    /// The id of a token, or the name of an agent for all its tokens
    #[arg(value_name = "ID|AGENT")]
    name: String,
    #[command(flatten)]
    connection: ConnectionFlags,
}

pub(crate) async fn run(command: Command, json: bool) -> Result<(), Failure> {
    match command {
        Command::Create(wanted) => create(wanted, json).await,
        Command::List(connection) => {
            show(&Link::to(&connection)?, ListTokens::new(), json, |all| listed(&all)).await
        }
        Command::Revoke(Revoke { name, connection }) => {
            let line = |one: &TokenInfo| format!("revoked the token {} of {}\n", one.id, one.agent);
            let text = |all: Vec<TokenInfo>| all.iter().map(line).collect();
            show(&Link::to(&connection)?, RevokeToken::new(name), json, text).await
        }
    }
}

async fn create(options: Create, json: bool) -> Result<(), Failure> {
    let Create { name, rights, ttl, replace, out, connection } = options;
    let (link, mut wanted) = (Link::to(&connection)?, NewToken::new(name));
    (wanted.allow, wanted.roles) = (rights.allow, rights.roles);
    wanted.ttl_ms = ttl.map(millis);
    let made = link.call(CreateToken::new(wanted)).await?;
    if let Some(file) = &out
        && let Err(error) = write_secret(file, &made.token)
    {
        link.call(RevokeToken::new(made.info.id)).await?;
        let message = format!("cannot write the token to {}: {error}", file.display());
        return Err(Failure::new(Code::Usage, &message, "name a file that this user can write"));
    }
    if replace {
        for other in link.call(ListTokens::new()).await? {
            if other.agent == made.info.agent && other.id != made.info.id {
                link.call(RevokeToken::new(other.id)).await?;
            }
        }
    }
    if !json {
        let secret = created(made);
        return stdout::print(if out.is_none() { &secret } else { "" });
    }
    let mut answer = serde_json::json!(made);
    if out.is_some() {
        answer["token"].take();
    }
    stdout::print_line(&escaped_json(&answer.to_string()))
}

fn write_secret(file: &Path, secret: &str) -> io::Result<()> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    options.open(file)?.write_all(secret.as_bytes())
}

/// Only the secret goes to standard output, so that a script can capture it.
fn created(CreatedToken { token, url, info, .. }: CreatedToken) -> String {
    let TokenInfo { id, agent, .. } = &info;
    eprint(&format!(
        "token {id} of {agent}: {}; ends {}\n",
        rights_in_words(&info.rights),
        end(&info)
    ));
    eprint(&url.map_or_else(
        || "this node has no port on loopback, and its log says why\n".into(),
        |url| format!("use it at {url}; without --http-port, the port changes at each start\n"),
    ));
    format!("{token}\n")
}

fn listed(all: &[TokenInfo]) -> String {
    if all.is_empty() {
        return String::new();
    }
    let row = |one: &TokenInfo| {
        [
            one.id.clone(),
            one.agent.clone(),
            age(one.created_ms),
            end(one),
            rights_in_words(&one.rights),
        ]
    };
    table(["ID", "AGENT", "AGE", "ENDS", "RIGHTS"], all.iter().map(row))
}

fn end(token: &TokenInfo) -> String {
    match token.until_ms {
        Some(at) => format!("in {}", in_words(Duration::from_secs(seconds_until(at) + 1))),
        None if token.session => "with its session".into(),
        None => "never".into(),
    }
}
