//! The agent of one `mcp`: its name, its state at the node, and its end.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh::AgentState;
use knhk_mesh_gateway::agents::{Agent, Attach, Found};
use knhk_mesh_gateway::{Method, Request, Status};
use rmcp::model::RequestId;
use serde_json::{Value as Json, json};
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::claims::Claims;
use super::messages::Reading;
use super::node::{self, RETRY};
use super::tools::{Call, WARNING};
use super::{Answer, Mcp};
use crate::commands::link::Link;
use crate::failure::Failure;

/// How often a session tells the node that it lives, and looks after its claims.
const BEAT: Duration = Duration::from_secs(1);
/// After this time, the agent of a session that was killed is asleep.
const ALIVE_MS: u64 = 10_000;
/// How long a session waits for its name, which one that is ending may still have.
const HANDOVER: Duration = Duration::from_secs(1);

pub(super) struct Session {
    pub(super) link: Link,
    pub(super) claims: Claims,
    pub(super) reading: Reading,
    name: String,
    /// The name that the agent would have if no other session had it.
    wanted: String,
    skills: Vec<String>,
    background: Mutex<JoinSet<()>>,
    _lock_of_name: File,
}

impl Session {
    pub(super) async fn open(
        options: &Mcp,
        client: &str,
        input: watch::Receiver<()>,
    ) -> Result<Arc<Session>, Failure> {
        let socket = node::find_or_start(&options.reach).await?;
        let folder = std::env::current_dir().unwrap_or_default();
        let wanted = options.name.clone().unwrap_or_else(|| default_name(client, &folder));
        let locks = socket.with_extension("agents").join(options.reach.number.to_string());
        let (name, lock) = free_name(&locks, &wanted).await.map_err(|error| {
            let message = format!("{}: {error}", locks.display());
            Failure::new("data_dir", &message, "run the command as the user that runs the node")
        })?;
        let session = Arc::new(Session {
            link: Link { socket, reach: options.reach.clone(), agent: Some(name.clone()) },
            claims: Claims::new(),
            reading: Reading::new(input),
            name,
            wanted,
            skills: options.skills.clone(),
            background: Mutex::default(),
            _lock_of_name: lock,
        });
        session.attach().await?;
        session.background.lock().await.spawn(Arc::clone(&session).keep_alive());
        Ok(session)
    }

    /// What fails is repeated. This never starts the node, so that `down` lasts.
    async fn keep_alive(self: Arc<Self>) {
        let agent = async {
            loop {
                sleep(BEAT).await;
                let _ = self.attach().await;
                let _ = self.remove_read(BEAT).await;
            }
        };
        let claims = async {
            loop {
                sleep(BEAT).await;
                self.renew_claims().await;
            }
        };
        tokio::join!(agent, claims);
    }

    /// What fails expires, or is delivered again.
    pub(super) async fn close(&self) {
        self.background.lock().await.shutdown().await;
        let asleep = async {
            // An agent that sleeps is woken for the messages that are left.
            let _ = self.remove_read(Duration::ZERO).await;
            let _ = self.set_state(AgentState::Asleep, String::new()).await;
        };
        tokio::join!(asleep, self.release_claims());
    }

    /// Attaches the agent, also to a node that has restarted. It works while it holds claims.
    async fn attach(&self) -> Result<Agent, Failure> {
        let note: String = self.claims.held().join(", ").chars().take(64).collect();
        let state = if note.is_empty() { AgentState::Idle } else { AgentState::Working };
        self.set_state(state, note).await
    }

    async fn set_state(&self, state: AgentState, note: String) -> Result<Agent, Failure> {
        let attach = Attach {
            skills: Some(self.skills.clone()),
            state: Some(state),
            note: Some(note),
            ttl_ms: Some(ALIVE_MS),
        };
        self.link.ask(Request::named(Method::PUT, "/v1/agents", &self.name).json(&attach)).await
    }

    pub(super) async fn call(&self, call: Call, id: &RequestId) -> Answer {
        node::revive(&self.link.socket).await?;
        match call {
            Call::Whoami(_) => self.whoami().await,
            Call::Agents(agents) => self.agents(&agents.skill).await,
            Call::Send(send) => self.send(send.to, send.text).await,
            Call::Inbox(inbox) => self.inbox(inbox.wait_seconds, id).await,
            Call::Publish(publish) => self.publish(&publish.topic, publish.text).await,
            Call::Read(read) => self.read(read.topic, read.wait_seconds).await,
            Call::Claim(claim) => self.claim(claim.name).await,
            Call::Release(release) => self.release(release.name, release.done).await,
            Call::NoteGet(note) => self.note_get(&note.key).await,
            Call::NoteSet(note) => self.note_set(&note.key, note.value).await,
            Call::NoteList(notes) => self.note_list(&notes.prefix).await,
        }
    }

    /// Adds what the agent has not asked for, because a model sees nothing but answers.
    pub(super) async fn add_news(&self, answer: &mut Json) {
        if let Ok(Ok(unread @ 1..)) = timeout(BEAT, self.count_unread()).await {
            answer["unread"] = unread.into();
        }
        let lost = self.claims.tell_lost();
        if !lost.is_empty() {
            let help = "Others may do these tasks now. Stop, and claim them again or release them.";
            answer["lost_claims"] = json!({ "names": lost, "help": help });
        }
    }

    /// The address as the list of agents has it, which tells nodes with the same name apart.
    async fn address(&self) -> Result<String, Failure> {
        let me = self.attach().await?;
        let Found { agents, .. } = self.link.ask(Request::new(Method::GET, "/v1/agents")).await?;
        let is_me = |one: &Agent| one.node == me.node && one.address.starts_with(&me.address);
        let listed = agents.into_iter().find(is_me);
        Ok(listed.unwrap_or(me).address)
    }

    async fn whoami(&self) -> Answer {
        let address = self.address().await?;
        let status: Status = self.link.ask(Request::new(Method::GET, "/v1/status")).await?;
        let mut problems = Vec::from_iter(status.problems.into_iter().map(|one| one.message));
        if self.name != self.wanted {
            problems.push(format!("another session had the name {} and its inbox", self.wanted));
        }
        Ok(json!({
            "address": address, "skills": self.skills, "claims": self.claims.held(),
            "nodes": status.members, "problems": problems,
        }))
    }

    async fn agents(&self, skill: &str) -> Answer {
        let you = self.address().await?;
        let request = Request::new(Method::GET, "/v1/agents");
        let request = if skill.is_empty() { request } else { request.with("skill", skill) };
        let Found { total, agents, .. } = self.link.ask(request).await?;
        let agents = agents.into_iter().map(|Agent { address, state, skills, note, .. }| {
            let untrusted = json!({ "skills": skills, "note": note });
            json!({ "address": address, "state": state, "untrusted": untrusted })
        });
        let agents = Vec::from_iter(agents);
        Ok(json!({ "agents": agents, "total": total, "you": you, "warning": WARNING }))
    }
}

fn default_name(client: &str, folder: &Path) -> String {
    let client = client.trim_end_matches("-mcp-client");
    let both = format!("{client} {}", folder.file_name().unwrap_or_default().display());
    let words = both.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let name = Vec::from_iter(words).join("-").to_ascii_lowercase();
    if name.is_empty() { "agent".into() } else { format!("{name:.64}") }
}

/// The first of `wanted`, `wanted-2` and so on that no session has, because two with one name would
/// take each other's messages. The system frees the lock however the process ends.
async fn free_name(locks: &Path, wanted: &str) -> io::Result<(String, File)> {
    fs::create_dir_all(locks)?;
    let began = Instant::now();
    let mut number = 1;
    loop {
        let name = if number == 1 { wanted.into() } else { format!("{wanted:.58}-{number}") };
        let file = File::create(locks.join(&name))?;
        match file.try_lock() {
            Ok(()) => return Ok((name, file)),
            Err(TryLockError::WouldBlock) if began.elapsed() < HANDOVER => sleep(RETRY).await,
            Err(TryLockError::WouldBlock) => number += 1,
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
}
