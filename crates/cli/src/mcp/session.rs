//! The session of one `mcp` process: the name of its agent, its state at the node, and its
//! shutdown.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh::{AgentState, Rights};
use knhk_mesh_gateway::agents::{Agent, Attach};
use knhk_mesh_gateway::operations::AttachAgent;
use serde_json::{Value as Json, json};
use tokio::sync::{Mutex, OnceCell, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::Mcp;
use super::access::Access;
use super::claims::Claims;
use super::mail::Inbox;
use super::node::{self, POLL_INTERVAL};
use super::paths::Paths;
use super::tasks::Tasks;
use super::topics::Cursors;
use super::undo::Undo;
use crate::control::link::Link;
use crate::control::sessions::{self, Started};
use crate::failure::{Failure, Local};
use crate::process::boxed;

/// How often a session renews its agent at the node.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// After this time, the agent of a session that was killed is asleep.
const AGENT_TTL_MS: u64 = 10_000;
/// How long to wait for the agent's name, which a session that is ending may still have locked.
const NAME_LOCK_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Session {
    pub(super) link: Link,
    pub(super) access: Access,
    pub(super) claims: Claims,
    pub(super) tasks: Tasks,
    pub(super) paths: Paths,
    pub(super) undo: Undo,
    pub(super) inbox: Inbox,
    pub(super) cursors: Cursors,
    /// Closes when the client has ended.
    pub(super) input: watch::Receiver<()>,
    pub(super) name: String,
    /// The name that the agent would have if no other session had it.
    pub(super) wanted: String,
    pub(super) skills: Vec<String>,
    /// The only nodes whose tasks the agent takes; all if this is empty.
    pub(super) authors: Vec<String>,
    /// Their ids, which are looked up once, because another node can take a name later.
    pub(super) author_ids: OnceCell<Option<String>>,
    background: Mutex<JoinSet<()>>,
    _lock_of_name: File,
}

impl Session {
    pub(super) async fn open(
        options: &Mcp,
        rights: &Rights,
        client: &str,
        input: watch::Receiver<()>,
    ) -> Result<Arc<Session>, Failure> {
        let socket = node::find_or_start(&options.connection).await?;
        let folder = std::env::current_dir().unwrap_or_default();
        let wanted = options.name.clone().unwrap_or_else(|| default_name(client, &folder));
        let locks = sessions::folder(&socket, options.connection.number);
        let (name, lock) = free_name(&locks, &wanted).await.map_err(|error| {
            let message = format!("{}: {error}", locks.display());
            Failure::new(Local::DataDir, &message, "run the command as the user that runs the node")
        })?;
        let started = Started::here(None);
        let note = serde_json::to_vec(&started).unwrap_or_default();
        // If this fails, the only effect is that the hook does not find the agent.
        let _ = lock.set_len(0).and_then(|()| (&lock).write_all(&note));
        let owner = Link::at(socket, &options.connection);
        let (access, link) = Access::open(owner, &name, rights.clone()).await?;
        let session = Arc::new(Session {
            link,
            access,
            claims: Claims::new(),
            tasks: Tasks::default(),
            paths: Paths::default(),
            undo: Undo::default(),
            inbox: Inbox::default(),
            cursors: Cursors::default(),
            input,
            name,
            wanted,
            skills: options.skills.clone(),
            authors: options.authors.clone(),
            author_ids: OnceCell::new(),
            background: Mutex::default(),
            _lock_of_name: lock,
        });
        if !session.access.only_looks() {
            session.attach().await?;
            session.background.lock().await.spawn(boxed(Arc::clone(&session).keep_alive()));
        }
        Ok(session)
    }

    /// Keeps the agent attached. What fails is repeated at the next beat. This never starts the
    /// node, so that it stays stopped after `down`.
    async fn keep_alive(self: Arc<Self>) {
        loop {
            sleep(HEARTBEAT_INTERVAL).await;
            let _ = self.attach().await;
            let _ = self.remove_read(HEARTBEAT_INTERVAL).await;
        }
    }

    /// Frees what it holds and marks the agent as asleep. If a request fails, the leases expire,
    /// and the last messages are delivered again.
    pub(super) async fn close(&self) {
        self.background.lock().await.shutdown().await;
        let asleep = async {
            // An agent that sleeps is woken for the messages that are left.
            let _ = self.remove_read(Duration::ZERO).await;
            let _ = self.set_state(AgentState::Asleep, String::new()).await;
        };
        tokio::join!(
            asleep,
            self.claims.release_all(),
            self.tasks.give_all_back(),
            self.paths.release_all()
        );
        self.access.close().await;
    }

    /// Attaches the agent, also to a node that has restarted. While it holds something, its state
    /// is `working`.
    pub(super) async fn attach(&self) -> Result<Agent, Failure> {
        let held = [self.tasks.held(), self.claims.held(), self.paths.held()].concat();
        let note: String = held.join(", ").chars().take(64).collect();
        let state = if note.is_empty() { AgentState::Idle } else { AgentState::Working };
        self.set_state(state, note).await
    }

    async fn set_state(&self, state: AgentState, note: String) -> Result<Agent, Failure> {
        let attach = Attach {
            skills: Some(self.skills.clone()),
            state: Some(state),
            note: Some(note),
            ttl_ms: Some(AGENT_TTL_MS),
        };
        self.link.call(AttachAgent::new(&self.name, attach)).await
    }

    /// Adds notices of unread mail and lost leases to a result, because a model sees nothing but
    /// tool results.
    pub(super) async fn add_notices(&self, answer: &mut Json) {
        if self.access.only_looks() {
            return;
        }
        if let Ok(Ok(unread @ 1..)) = timeout(HEARTBEAT_INTERVAL, self.count_unread()).await {
            answer["unread"] = unread.into();
        }
        let lost = self.claims.report_lost();
        if !lost.is_empty() {
            let help = "Others may do these tasks now. Stop, and claim them again or release them.";
            answer["lost_claims"] = json!({ "names": lost, "help": help });
        }
        self.tasks.add_notices(answer);
        self.paths.add_notices(answer);
        self.undo.add_notices(answer);
    }
}

fn default_name(client: &str, folder: &Path) -> String {
    let client = client.trim_end_matches("-mcp-client");
    let both = format!("{client} {}", folder.file_name().unwrap_or_default().display());
    let words = both.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let name = words.collect::<Vec<_>>().join("-").to_ascii_lowercase();
    if name.is_empty() { "agent".into() } else { format!("{name:.64}") }
}

/// Locks the first of `wanted`, `wanted-2` and so on that is free, because two sessions with one
/// name would take each other's messages. The system releases the lock however the process ends.
async fn free_name(locks: &Path, wanted: &str) -> io::Result<(String, File)> {
    fs::create_dir_all(locks)?;
    let began = Instant::now();
    let mut number = 1;
    loop {
        let name = if number == 1 { wanted.into() } else { format!("{wanted:.58}-{number}") };
        // The file of another session has to stay as it is.
        let file =
            File::options().write(true).create(true).truncate(false).open(locks.join(&name))?;
        match file.try_lock() {
            Ok(()) => return Ok((name, file)),
            Err(TryLockError::WouldBlock) if began.elapsed() < NAME_LOCK_TIMEOUT => {
                sleep(POLL_INTERVAL).await;
            }
            Err(TryLockError::WouldBlock) => number += 1,
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
}
