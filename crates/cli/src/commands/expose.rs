//! `expose` and `reach`: HTTP servers, such as those of models and of A2A, through the mesh.

use std::path::Path;

use clap::Subcommand;
use knhk_mesh::storage::text_file;
use knhk_mesh_gateway::exposed::{Exposed, Server};
use knhk_mesh_gateway::{Forwarder, Json, PoolOptions, operations};
use serde_json::json;
use tokio::time::timeout;

use super::{print_json, without_controls};
use crate::control::link::Link;
use crate::control::retry::Retry;
use crate::failure::{Code, Failure, Local};
use crate::flags::ConnectionFlags;
use crate::node::log::{LibraryEvents, Log};
use crate::node::proxy_options::{Expose, Reach};
use crate::output::terminal::{escaped, escaped_json};
use crate::output::{eprint, stdout};
use crate::process::allow_open_files;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Let other members call an HTTP server, such as a model server
    ///
    /// For example: `knhk-mesh expose llm http://127.0.0.1:8080 --concurrency 4`
    ///
    /// Attaches an agent for the server, with the skills of its A2A card, and prints its address.
    /// It runs until Ctrl-C, also while the server or the node restarts.
    ///
    /// Members with the right call:NAME reach the paths below URL, and nothing else. The header
    /// Knhk-Mesh-Caller tells the server who calls. docs/A2A.md is a guide.
    Expose(Expose),
    /// Print a local URL at which clients reach an exposed server
    ///
    /// For example: `knhk-mesh reach llm --pool --port 8000`
    ///
    /// The URL is the first line. It works until Ctrl-C, also across restarts of the nodes. Its
    /// path has a secret: whoever knows it on this machine can call the server.
    Reach(Reach),
}

pub(crate) async fn run(command: Command, json: bool) -> Result<(), Failure> {
    match command {
        Command::Expose(options) => expose(options, json).await,
        Command::Reach(options) => reach(options, json).await,
    }
}

async fn expose(
    Expose { name, url, concurrency, connection }: Expose,
    json: bool,
) -> Result<(), Failure> {
    let link = Link::to(&connection)?;
    let mut server = Server::from(url);
    server.concurrency = concurrency;
    let operation = operations::Expose::new(name, server);
    let mut states = link.stream(operation.clone()).await?;
    if !json && concurrency > Some(PoolOptions::MAX_OPEN) {
        eprint(&format!(
            "warning: one `reach --pool` uses at most {} of these slots; callers at further nodes \
         can use the rest\n",
            PoolOptions::MAX_OPEN
        ));
    }
    let mut is_first = true;
    loop {
        while let Ok(state) = states.next().await {
            show_state(&state, std::mem::take(&mut is_first), json)?;
        }
        eprint("waiting: the node has stopped\n");
        let mut retry = Retry::forever();
        states = loop {
            retry.wait().await;
            match link.stream(operation.clone()).await {
                Err(why) if why.is_transient() => {}
                states => break states?,
            }
        };
    }
}

fn show_state(state: &Json<Exposed>, is_first: bool, json: bool) -> Result<(), Failure> {
    if json {
        return print_json(state);
    }
    let Exposed { address, url, skills, problem, .. } = without_controls(state)?;
    if is_first {
        stdout::print_line(&address)?;
    }
    let skills = if skills.is_empty() { "none".into() } else { skills.join(", ") };
    let warning = problem.map(|why| format!("warning: {why}\n")).unwrap_or_default();
    eprint(&format!("exposing {url} until Ctrl-C; skills: {skills}\n{warning}"));
    Ok(())
}

async fn reach(options: Reach, json: bool) -> Result<(), Failure> {
    let Reach { name, port, as_agent, token_file, connection, .. } = &options;
    let link = Link::to(connection)?;
    // A node that does not run is an error only at the start.
    link.client().await?;
    let mut reach = Forwarder::default();
    reach.socket.clone_from(&link.socket);
    reach.node = connection.number;
    reach.address.clone_from(name);
    reach.agent.clone_from(as_agent);
    reach.pool = options.pool();
    reach.token = token_file.as_deref().map(read_token).transpose()?;
    if let Some(pool) = &mut reach.pool {
        options.agent()?;
        // Another member may take a name later.
        for member in &mut pool.with {
            *member = link.call(operations::GetNode::new(&*member)).await?.node;
        }
    }
    let warning = probe(&reach, connection).await.map_err(|mut why| {
        if why.is(Code::Ambiguous) && !name.contains('@') {
            why.help = format!("--pool uses all of them; {}", why.help);
        }
        why
    })?;
    // With a lower limit, further connections wait.
    let _ = allow_open_files(4 * reach.max_connections() as u64);
    let (url, serving) = match *port {
        // A secret is replaced only if no other `reach` still serves the old one.
        Some(port) => {
            let listener = Forwarder::listen(port).map_err(|why| {
                let help = "stop the program or the service that has it, or choose another --port";
                Failure::new(Local::Bind, &format!("cannot listen on port {port}: {why}"), help)
            })?;
            reach.serve_at(listener, options.secret(port)?)
        }
        None => reach.bind().await,
    }
    .map_err(|why| Failure::new(Local::Bind, &why, "raise the limit of open files (ulimit -n)"))?;
    if json {
        stdout::print_line(&escaped_json(&json!({ "url": url, "address": name }).to_string()))?;
    } else {
        stdout::print_line(&url)?;
    }
    if let Some(why) = warning {
        eprint(&format!("warning: {}; calls get the status 502 meanwhile\n", escaped(&why)));
    }
    let _events = LibraryEvents::write_errors(Log::new(None, json)?);
    serving.await;
    Ok(())
}

/// Fails if calls cannot work, and returns a warning if they may work later. An agent that is
/// unknown has until `--timeout` to appear, because both commands may have been started together.
async fn probe(reach: &Forwarder, connection: &ConnectionFlags) -> Result<Option<String>, Failure> {
    let mut retry = Retry::forever();
    let mut last = None;
    let probing = timeout(connection.request_timeout(), async {
        loop {
            match reach.probe().await.map_err(Failure::from) {
                Err(why) if why.is(Code::NotFound) => last = Some(why),
                result => return result,
            }
            retry.wait().await;
        }
    });
    match probing.await {
        Ok(Err(why)) if why.is_transient() => Ok(Some(why.message)),
        Ok(result) => result.map(|()| None),
        Err(_) => last.map_or(Ok(Some("the server's node does not answer".into())), Err),
    }
}

fn read_token(file: &Path) -> Result<String, Failure> {
    let token = text_file::read(file).map_err(|why| {
        let message = format!("{}: {why}", file.display());
        Failure::new(Local::Input, &message, "write the token of `knhk-mesh token create` into it")
    });
    Ok(token?.trim().into())
}
