//! Wakes Codex. Its daemon, which serves all windows, speaks JSON-RPC over a WebSocket on a Unix
//! socket. `codex app-server generate-json-schema` describes the requests.
//!
//! ```text
//!   mcp ─> watch ─┬─> wait, for each window ─┬─> the daemon: turn/start
//!   Stop hook ────┘                          └─> without one: codex queue
//! ```

use std::collections::HashMap;
use std::io;
use std::os::unix::process::parent_id;
use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

use futures_util::{SinkExt, StreamExt};
use knhk_mesh::config::is_name;
use knhk_mesh_gateway::ShortPath;
use serde_json::{Value as Json, json};
use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::{WebSocketStream, client_async};

use super::mailbox::Mailbox;
use super::{Client, codex_home};
use crate::coding_agent::sessions::{self, Event};
use crate::coding_agent::waking::{self, Waiter};
use crate::control::link::Link;

const SOCKET: &str = "app-server-control/app-server-control.sock";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

/// A connection to the daemon. It has to be short-lived, because the daemon may subscribe its
/// clients to new conversations, which then stay loaded.
struct Daemon {
    socket: WebSocketStream<UnixStream>,
    pid: Option<u32>,
}

impl Daemon {
    async fn connect() -> io::Result<Daemon> {
        let path = codex_home().ok_or(io::ErrorKind::NotFound)?.join(SOCKET);
        let stream = UnixStream::connect(ShortPath::to(&path)?).await?;
        let pid = stream.peer_cred()?.pid().and_then(|pid| pid.try_into().ok());
        let opened = timeout(REQUEST_TIMEOUT, client_async("ws://localhost/", stream)).await?;
        let mut daemon = Daemon { socket: opened.map_err(io::Error::other)?.0, pid };
        let client = json!({ "name": "knhk-mesh", "version": env!("CARGO_PKG_VERSION") });
        daemon.call("initialize", json!({ "clientInfo": client })).await?;
        daemon.send(json!({ "method": "initialized" })).await?;
        Ok(daemon)
    }

    async fn send(&mut self, message: Json) -> io::Result<()> {
        self.socket.send(Message::text(message.to_string())).await.map_err(io::Error::other)
    }

    async fn call(&mut self, method: &str, params: Json) -> io::Result<Json> {
        let asking = async {
            self.send(json!({ "id": method, "method": method, "params": params })).await?;
            while let Some(message) = self.socket.next().await {
                let data = message.map_err(io::Error::other)?.into_data();
                let mut answer: Json = serde_json::from_slice(&data).unwrap_or_default();
                if answer["id"] == method {
                    let result = answer.get_mut("result").map(Json::take);
                    return result.ok_or_else(|| io::Error::other(answer["error"].to_string()));
                }
            }
            Err(io::ErrorKind::UnexpectedEof.into())
        };
        timeout(REQUEST_TIMEOUT, asking).await?
    }

    /// The conversations that are open in a window, or work in the background.
    async fn loaded(&mut self) -> io::Result<Vec<String>> {
        Ok(serde_json::from_value(
            self.call("thread/loaded/list", json!({})).await?["data"].take(),
        )?)
    }

    async fn thread(&mut self, id: &str) -> io::Result<Json> {
        Ok(self.call("thread/read", json!({ "threadId": id })).await?["thread"].take())
    }

    /// Whether the user has trusted the hooks of `setup`, or `None` if there are none. Settings
    /// of earlier releases do not count: they lack `SessionEnd`, and keep closed windows loaded.
    async fn trusts_hooks(&mut self, folder: &Path) -> io::Result<Option<bool>> {
        let listed = self.call("hooks/list", json!({ "cwds": [folder.to_string_lossy()] })).await?;
        let mut hooks = listed["data"][0]["hooks"].as_array().into_iter().flatten();
        let own = hooks.find(|it| it["eventName"] == "sessionEnd" && Client::Codex.owns_hook(it));
        let is_trusted = |it: &Json| it["trustStatus"] == "trusted" || it["isManaged"] == true;
        Ok(own.map(|hook| hook["enabled"] == true && is_trusted(hook)))
    }
}

/// Whether the daemon runs the conversation `thread`.
pub(super) async fn is_loaded(thread: &str) -> bool {
    let loaded = async { Daemon::connect().await?.loaded().await };
    loaded.await.is_ok_and(|all| all.iter().any(|id| id == thread))
}

pub(super) fn start_waiter(link: &Link, agent: &str, thread: &str) -> Option<Child> {
    is_name(thread).then(|| waking::start_codex_hook(link, &["--waiter", agent, thread]))?
}

/// Tells `thread` of the mail to `agent`, until the conversation ends, another process waits for
/// it, or Codex refuses.
pub(super) async fn wait(link: Link, agent: &str, thread: &str) -> Option<()> {
    let mailbox = Mailbox::new(link, agent);
    let waiter = Waiter::register(&mailbox.sessions, agent)?;
    let is_wanted = || {
        waiter.is_current()
            && sessions::conversation_of(&mailbox.sessions, agent).is_some_and(|id| id == thread)
    };
    let has_daemon = is_loaded(thread).await;
    loop {
        let news = mailbox.until_new(is_wanted).await?;
        if has_daemon {
            let mut daemon = Daemon::connect().await.ok()?;
            match daemon.thread(thread).await.ok()?["status"]["type"].as_str()? {
                "active" => continue,
                "notLoaded" => return None,
                _ => {}
            }
            // Unlike a queued message, this also works after the user has interrupted a turn.
            let input = json!([{ "type": "text", "text": news.text }]);
            daemon.call("turn/start", json!({ "threadId": thread, "input": input })).await.ok()?;
        } else {
            let mut queue = Command::new("codex");
            queue.args(["queue", "--thread", thread, "--message", &news.text]);
            queue.status().ok().filter(|status| status.success())?;
        }
        mailbox.remember(&news)?;
    }
}

/// Keeps a waiter running for each window that the daemon `pid` has in the current folder, while
/// the parent process lives. Ends at once if `pid` is no daemon, or `setup` has not been run.
pub(super) async fn watch(link: &Link, pid: u32) -> Option<()> {
    let (parent, folder) = (parent_id(), std::env::current_dir().ok()?);
    let mut watcher =
        Watcher { link, pid, folder: &folder, is_window: HashMap::new(), waiters: Vec::new() };
    while parent_id() == parent {
        let gone = [io::ErrorKind::NotFound, io::ErrorKind::ConnectionRefused];
        if watcher.poll().await.is_err_and(|error| gone.contains(&error.kind())) {
            break;
        }
        sleep(WATCH_INTERVAL).await;
    }
    Some(())
}

struct Watcher<'a> {
    link: &'a Link,
    pid: u32,
    folder: &'a Path,
    /// For each loaded conversation, whether it is that of a window in the folder.
    is_window: HashMap<String, bool>,
    waiters: Vec<Child>,
}

impl Watcher<'_> {
    async fn poll(&mut self) -> io::Result<()> {
        let mut daemon = Daemon::connect().await?;
        if daemon.pid != Some(self.pid) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let sessions = sessions::folder(self.link);
        let loaded = daemon.loaded().await?;
        for (conversation, is_window) in self.is_window.extract_if(|id, _| !loaded.contains(id)) {
            if is_window {
                sessions::tell(&sessions, self.pid, &Event::Ended { conversation });
            }
        }
        self.waiters.retain_mut(|waiter| matches!(waiter.try_wait(), Ok(None)));
        for id in loaded {
            let is_new = !self.is_window.contains_key(&id);
            if !is_new && !self.is_window[&id] {
                continue;
            }
            let Ok(thread) = daemon.thread(&id).await else { continue };
            if is_new {
                if !daemon.trusts_hooks(self.folder).await?.ok_or(io::ErrorKind::NotFound)? {
                    return Ok(());
                }
                self.is_window.insert(id.clone(), self.has_window(&thread));
            }
            if self.is_window[&id]
                && let Some(agent) = sessions::begin(&sessions, self.pid, self.folder, &id)
            {
                let mailbox = Mailbox::new(self.link.clone(), &agent);
                if thread["status"]["type"] == "systemError" {
                    mailbox.turn_failed();
                }
                if !waking::has_waiter(&sessions, &agent) {
                    if is_new {
                        mailbox.forget();
                    }
                    self.waiters.extend(start_waiter(self.link, &agent, &id));
                }
            }
        }
        Ok(())
    }

    /// Subagents have a parent, and the conversations that generate a title are ephemeral.
    fn has_window(&self, thread: &Json) -> bool {
        let folder = thread["cwd"].as_str().and_then(|cwd| Path::new(cwd).canonicalize().ok());
        folder.as_deref() == Some(self.folder)
            && thread["parentThreadId"].is_null()
            && thread["ephemeral"] != true
            && thread["originator"] != "codex_exec"
    }
}
