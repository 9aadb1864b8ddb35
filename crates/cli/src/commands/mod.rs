//! Commands that need a running node. Each sends a request to it, and prints the answer as it is
//! (`-o json`) or as text.
//!
//! ```text
//!   arguments ─> Request ─> the node's interface ─> answer ─> print
//! ```

mod agents;
mod args;
mod backup;
pub(crate) mod claim;
mod explain;
pub(crate) mod health;
mod leaders;
mod link;
mod list;
mod mail;
pub(crate) mod mcp;
pub(crate) mod members;
pub(crate) mod print;
mod topology;
mod wake;

use std::io::{IsTerminal as _, Read};
use std::path::Path;
use std::time::{Duration, Instant};

use knhk_mesh_gateway::{Change, Data, Events, Grant, MAX_BODY, Method, Request};

use crate::args::Of;
use crate::control::{self, running};
use crate::exit;
use crate::failure::Failure;
pub(crate) use args::{Ask, Reach};
use args::{Invite, State};
use print::Reader;

/// Runs one command.
pub(crate) fn run(ask: &Ask, json: bool) -> Result<(), Failure> {
    if let Ask::Inbox(inbox) = ask
        && inbox.wake.is_wanted()
    {
        return until_interrupted(wake::run(inbox));
    }
    // Standard input is read before the runtime starts, which would wait for it at its end.
    let request = request(ask)?;
    until_interrupted(exchange(ask, request, json))
}

/// Runs `command` until it ends or Ctrl-C interrupts it.
fn until_interrupted<T>(command: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime
        .map_err(|e| Failure::new("runtime", &e, "raise the limit of open files (ulimit -n)"))?;
    runtime.block_on(async {
        tokio::select! {
            result = command => result,
            _ = tokio::signal::ctrl_c() => Err(Failure::interrupted()),
        }
    })
}

async fn exchange(ask: &Ask, request: Request, json: bool) -> Result<(), Failure> {
    let reach = ask.reach();
    let patience = reach.patience();
    let begin = Instant::now();
    let socket = running::find(reach.control_socket.as_deref(), reach.data_dir.as_deref())?;
    let client = tokio::time::timeout(patience, control::connect(&socket)).await;
    let mut client = client.unwrap_or_else(|_| Err(too_late(patience)))?;
    let left = patience.saturating_sub(begin.elapsed());
    let count = match ask {
        Ask::Watch(watch) => Some(watch.count),
        Ask::Sub(subscribe) => Some(subscribe.count),
        _ => None,
    };
    if let Some(count) = count {
        let events = tokio::time::timeout(left, client.events(request)).await;
        let events = events.map_err(|_| too_late(patience))??;
        let following = follow(events, count, json);
        let Some(limit) = reach.timeout else { return following.await };
        let left = limit.saturating_sub(begin.elapsed());
        let followed = tokio::time::timeout(left, following).await;
        return followed.unwrap_or_else(|_| Err(watch_ended(limit)));
    }
    if let Ask::Inbox(inbox) = ask {
        let left = if inbox.wait && reach.timeout.is_none() { Duration::MAX } else { left };
        let read = tokio::time::timeout(left, mail::read(inbox, &mut client, request, json)).await;
        return read.unwrap_or_else(|_| {
            Err(if inbox.wait { no_message(patience) } else { too_late(patience) })
        });
    }
    let answer = tokio::time::timeout(left, client.ask(request)).await;
    let answer = answer.map_err(|_| too_late(patience))??;
    print::answer(ask, &answer, json)?;
    match ask {
        Ask::Status(status) if status.check => health::check(&print::parse(&answer)?),
        Ask::Send(_) if !json => mail::warn(&answer),
        _ => Ok(()),
    }
}

/// Prints changes or messages, until there were `count` of them or nobody reads standard output
/// any more.
async fn follow(mut events: Events, count: Option<u64>, json: bool) -> Result<(), Failure> {
    let mut seen = 0;
    while count.is_none_or(|count| seen < count) {
        if print::event(&events.next().await?, json)? == Reader::Gone {
            return Ok(());
        }
        seen += 1;
    }
    Ok(())
}

fn too_late(timeout: Duration) -> Failure {
    let message = format!("no answer within {} s", timeout.as_secs_f32());
    let help = "a write may still happen: read the value before you repeat it; `knhk-mesh status` \
                shows whether the node is ready, and --timeout waits longer";
    Failure::new("timeout", &message, help).ending_with(exit::TIMEOUT)
}

fn no_message(timeout: Duration) -> Failure {
    let message = format!("no message within {} s", timeout.as_secs_f32());
    Failure::new("timeout", &message, "without --timeout, the command waits until there is one")
        .ending_with(exit::TIMEOUT)
}

fn watch_ended(timeout: Duration) -> Failure {
    let message = format!("the command ended after {timeout:?}");
    let help = "use a longer --timeout, or none to go on until Ctrl-C";
    Failure::new("timeout", &message, help).ending_with(exit::TIMEOUT)
}

fn request(ask: &Ask) -> Result<Request, Failure> {
    let get = |path| Request::new(Method::GET, path);
    let key = |method, key: &str| Request::named(method, "/v1/keys", key);
    let change = |of: &str, change: &Change| key(Method::POST, of).json(change);
    let request = match ask {
        Ask::Get(get) => {
            let request = key(Method::GET, &get.key);
            get.kind.iter().fold(request, |request, kind| request.with("type", kind.name()))
        }
        Ask::List(list) => get("/v1/keys").with("prefix", list.prefix.as_deref().unwrap_or("")),
        Ask::Set(set) => {
            let request = key(Method::PUT, &set.key).body(bytes_of(&set.value)?);
            set.ttl.iter().fold(request, |request, ttl| request.with("ttl_ms", ttl.as_millis()))
        }
        Ask::Del(del) => key(Method::DELETE, &del.key),
        Ask::Incr(incr) => change(&incr.key, &Change::Increment(incr.by)),
        Ask::Add(set) => change(&set.key, &Change::Add(Data::from(&bytes_of(&set.member)?[..]))),
        Ask::Remove(set) => {
            change(&set.key, &Change::Remove(Data::from(&bytes_of(&set.member)?[..])))
        }
        Ask::Watch(watch) => get("/v1/watch")
            .with("prefix", watch.prefix.as_deref().unwrap_or(""))
            .with("existing", watch.existing),
        Ask::Pub(publish) => {
            let request = Request::named(Method::POST, "/v1/topics", &publish.topic);
            request.body(bytes_of(&publish.text)?)
        }
        Ask::Sub(subscribe) => {
            let request = Request::named(Method::GET, "/v1/topics", &subscribe.topic);
            let since = subscribe.since.iter();
            since.fold(request, |request, since| request.with("since_ms", since.as_millis()))
        }
        Ask::Send(send) => {
            let request = Request::named(Method::POST, "/v1/mail", &send.address);
            mail::as_agent(request, send.as_agent.as_deref()).body(bytes_of(&send.text)?)
        }
        Ask::Inbox(inbox) => {
            let request = mail::as_agent(get("/v1/inbox"), inbox.as_agent.as_deref());
            if inbox.wait { request.with("wait", true) } else { request }
        }
        Ask::Claims(list) => get("/v1/claims").with("prefix", list.prefix.as_deref().unwrap_or("")),
        Ask::Leaders(ask) => leaders::request(ask)?,
        Ask::Agents(agents) => agents.request(),
        Ask::Attach(attach) => attach.request(),
        Ask::Detach(detach) => Request::named(Method::DELETE, "/v1/agents", &detach.name),
        Ask::Page(_) => get("/v1/page"),
        Ask::Report(report) => report.request(),
        Ask::Aggregate(aggregate) => aggregate.request(),
        Ask::Sent(_) => get("/v1/mail"),
        Ask::Peers(peers) => get("/v1/nodes").with("explain", peers.explain),
        Ask::Status(status) => get("/v1/status").with("explain", status.explain),
        Ask::Digest(_) => get("/v1/digest"),
        Ask::Invite(invite) => {
            let within_ms = Some(u64::try_from(invite.within.as_millis()).unwrap_or(u64::MAX));
            let Invite { uses, inviter, no_lead, .. } = *invite;
            let grant = Grant { uses, within_ms, region: invite.region.clone(), inviter, no_lead };
            let mut grant = serde_json::json!(grant);
            // A node that was started before this command was upgraded refuses the field.
            if invite.ephemeral {
                grant["ephemeral"] = true.into();
            }
            Request::new(Method::POST, "/v1/invitations").json(&grant)
        }
        Ask::Denied(_) => get("/v1/denials"),
        Ask::Backup(wanted) => backup::request(wanted)?,
        Ask::Ping(ping) => Request::named(Method::GET, "/v1/nodes", &ping.node),
    };
    let request = ask.state().iter().fold(request, |request, state| in_scope(state, request));
    Ok(to(ask.reach(), request))
}

fn in_scope(state: &State, request: Request) -> Request {
    if state.scope == Of::Region { request.with("scope", "region") } else { request }
}

/// The request with the number of the node in `dev`.
fn to(reach: &Reach, request: Request) -> Request {
    if reach.number == 0 { request } else { request.with("node", reach.number) }
}

/// The absolute path, because the node has another working directory.
fn absolute_path(file: &Path) -> Result<String, Failure> {
    let wrong = |why: &dyn std::fmt::Display| {
        let message = format!("{}: {why}", file.display());
        Failure::new("usage", &message, "name a new file").ending_with(exit::WRONG_USAGE)
    };
    let whole = std::path::absolute(file).map_err(|error| wrong(&error))?;
    whole.into_os_string().into_string().map_err(|_| wrong(&"the name is not UTF-8"))
}

/// The bytes of an argument, or all of standard input if it is `-`.
fn bytes_of(argument: &str) -> Result<Vec<u8>, Failure> {
    if argument != "-" {
        return Ok(argument.as_bytes().to_vec());
    }
    if std::io::stdin().is_terminal() {
        print::eprint("(reading from the terminal; Ctrl-D ends the text)\n");
    }
    let mut value = Vec::new();
    // The client refuses what is longer.
    let read = std::io::stdin().lock().take(MAX_BODY as u64 + 1).read_to_end(&mut value);
    read.map_err(|e| Failure::new("input", &e, "give the value as an argument"))?;
    Ok(value)
}
