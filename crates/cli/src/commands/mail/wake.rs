//! `inbox --exec` and `inbox --webhook` wake a sleeping agent when it has new messages. They pass
//! on no text that a sender controls, and leave the messages in the inbox.

use std::error::Error;
use std::process::{Command, Stdio};
use std::time::Duration;

use clap::Args;
use hyper::Uri;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use knhk_mesh::AgentState;
use knhk_mesh_gateway::agents::Found;
use knhk_mesh_gateway::operations::{FindAgents, GetStatus};
use knhk_mesh_gateway::{Status, Unread};
use serde::Serialize;
use tokio::net::TcpStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::control::link::Link;
use crate::failure::Failure;
use crate::flags::duration;
use crate::output::eprint;
use crate::process::spawn;

/// The pause between checks while the long poll cannot be used: the inbox is not empty, or the node
/// is down.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time in which agents that run attach themselves to a node that has restarted.
const REATTACH_TIME: Duration = Duration::from_secs(3);
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_IDS: usize = 100;

#[derive(Debug, Args)]
pub(crate) struct Wake {
    /// Until Ctrl-C, run this shell command when the agent sleeps and has new messages. It gets
    /// KNHK_AGENT, KNHK_COUNT and KNHK_IDS, and the messages stay in the inbox
    #[arg(long, value_name = "COMMAND", group = "how", conflicts_with_all = ["wait", "keep"])]
    exec: Option<String>,
    /// Like --exec, but POST {agent,count,ids} to this http:// address
    #[arg(long, value_name = "URL", group = "how", conflicts_with_all = ["wait", "keep"])]
    #[arg(value_parser = webhook)]
    webhook: Option<Uri>,
    /// Wake the agent at most once in this time
    #[arg(long, value_name = "D", value_parser = duration, default_value = "30s", requires = "how")]
    every: Duration,
}

impl Wake {
    pub(super) fn is_wanted(&self) -> bool {
        self.exec.is_some() || self.webhook.is_some()
    }
}

fn webhook(text: &str) -> Result<Uri, &'static str> {
    let is_plain = |url: &Uri| {
        url.scheme_str() == Some("http")
            && url.authority().is_some_and(|a| !a.as_str().contains('@'))
    };
    let help = "write http://HOST:PORT/PATH; for HTTPS or a password, use --exec with curl";
    text.parse().ok().filter(is_plain).ok_or(help)
}

/// What the command or the webhook is told.
#[derive(PartialEq, Serialize)]
struct Notification {
    agent: Option<String>,
    count: usize,
    /// Those of the oldest messages.
    ids: Vec<String>,
}

/// Wakes the agent of `link` whenever it has to, and never returns without an error.
pub(super) async fn watch(link: &Link, wake: &Wake) -> Result<(), Failure> {
    // Only now is an error fatal. Later it means that the node restarts.
    link.unread().await?;
    let mut incarnation = status(link).await?.incarnation;
    let mut last = None;
    loop {
        let Ok(Some(notification)) = next_notification(link, last.as_ref(), &mut incarnation).await
        else {
            sleep(POLL_INTERVAL).await;
            continue;
        };
        let next = Instant::now() + wake.every;
        let agent = notification.agent.as_deref().unwrap_or("the node");
        eprint(&format!("waking {agent}: {} unread\n", notification.count));
        match deliver(wake, &notification).await {
            Ok(()) => last = Some(notification),
            Err(why) => eprint(&format!("waking failed, and will be repeated: {why}\n")),
        }
        sleep_until(next).await;
    }
}

async fn status(link: &Link) -> Result<Status, Failure> {
    link.call(GetStatus::new()).await
}

/// Waits for messages, and returns a notification if they are new and the agent sleeps.
async fn next_notification(
    link: &Link,
    last: Option<&Notification>,
    incarnation: &mut u64,
) -> Result<Option<Notification>, Failure> {
    let Unread { messages, left, .. } = link.until_unread().await?;
    let count = messages.len() + left;
    let ids = messages.into_iter().take(MAX_IDS).map(|letter| letter.id).collect();
    let notification = Notification { agent: link.agent.clone(), count, ids };
    if count == 0 || last == Some(&notification) {
        return Ok(None);
    }
    let status = status(link).await?;
    if std::mem::replace(incarnation, status.incarnation) != status.incarnation {
        sleep(REATTACH_TIME).await;
        return Ok(None);
    }
    // The agent may have read the messages and ended just now.
    let is_due = sleeps(link, &status.node).await? && !link.unread().await?.messages.is_empty();
    Ok(is_due.then_some(notification))
}

/// Whether the agent is asleep or not attached.
async fn sleeps(link: &Link, node: &str) -> Result<bool, Failure> {
    let Some(start) = link.agent.as_ref().map(|name| format!("{name}@")) else { return Ok(true) };
    // A node lists its own agents first, and asks other nodes to fill a long list.
    for limit in [100, 10_000] {
        let Found { mut agents, .. } = link.call(FindAgents::new().limit(limit)).await?;
        agents.retain(|agent| agent.node == node);
        if let Some(agent) = agents.iter().find(|agent| agent.address.starts_with(&start)) {
            return Ok(agent.state == AgentState::Asleep.name());
        }
        if agents.len() < limit {
            break;
        }
    }
    Ok(true)
}

async fn deliver(wake: &Wake, notification: &Notification) -> Result<(), Box<dyn Error>> {
    if let Some(url) = &wake.webhook {
        let posted = timeout(WEBHOOK_TIMEOUT, post(url, notification)).await;
        return posted.map_err(|_| "the webhook did not answer in time")?;
    }
    let mut exits = signal(SignalKind::child())?;
    let mut child = Command::new("/bin/sh")
        .arg("-c")
        .args(&wake.exec)
        .env("KNHK_AGENT", notification.agent.as_deref().unwrap_or_default())
        .env("KNHK_COUNT", notification.count.to_string())
        .env("KNHK_IDS", notification.ids.join(" "))
        .stdin(Stdio::null())
        .spawn()?;
    // A thread that waits for the command would keep this process from ending.
    loop {
        match child.try_wait()? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => return Err(format!("the command failed ({status})").into()),
            None => _ = exits.recv().await,
        }
    }
}

/// Errors do not name the URL, which may hold a secret.
async fn post(url: &Uri, notification: &Notification) -> Result<(), Box<dyn Error>> {
    let address = format!("{}:{}", url.host().unwrap_or_default(), url.port_u16().unwrap_or(80));
    let stream = TokioIo::new(TcpStream::connect(&address).await?);
    let (mut requests, connection) = http1::handshake(stream).await?;
    spawn(connection);
    let target = url.path_and_query().map_or_else(|| "/".into(), ToString::to_string);
    let request = hyper::Request::post(target)
        .header("host", address)
        .header("content-type", "application/json")
        .body(serde_json::to_string(notification)?)?;
    let status = requests.send_request(request).await?.status();
    if status.is_success() { Ok(()) } else { Err(format!("the webhook answered {status}").into()) }
}
