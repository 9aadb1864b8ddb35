//! The session of one conversation: the name of its agent, its state at the node, and its shutdown.

use std::fs::File;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use knhk_mesh::{AgentState, Rights};
use knhk_mesh_gateway::agents::{Agent, Attach};
use knhk_mesh_gateway::operations::AttachAgent;
use serde_json::{Value as Json, json};
use tokio::sync::{Mutex, OnceCell, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Mcp;
use super::access::Access;
use super::caller::Owner;
use super::claims::Claims;
use super::kept::Kept;
use super::mail::Inbox;
use super::names::{LockedName, Names};
use super::node;
use super::paths::Paths;
use super::restarts::Restarts;
use super::seen::Seen;
use super::tasks::Tasks;
use super::topics::Cursors;
use super::undo::Undo;
use super::workspace::Roots;
use crate::coding_agent::sessions::{self, Started};
use crate::coding_agent::waking;
use crate::control::link::Link;
use crate::failure::Failure;
use crate::process::boxed;

/// How often a session renews its agent at the node.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// After this time, the agent of a session that was killed is asleep.
const AGENT_TTL_MS: u64 = 10_000;
/// How long others wait for what a session held that was killed.
const DEFAULT_TTL: Duration = Duration::from_secs(30);
/// With `--keep-holdings`, a lease also has to last while the model thinks.
const DEFAULT_KEPT_TTL: Duration = Duration::from_secs(60);

pub(super) struct Session {
    pub(super) link: Link,
    pub(super) access: Access,
    pub(super) claims: Claims,
    pub(super) tasks: Tasks,
    pub(super) paths: Paths,
    pub(super) undo: Undo,
    pub(super) inbox: Inbox,
    pub(super) cursors: Cursors,
    pub(super) seen: Seen,
    /// Closes when the client has ended.
    pub(super) input: watch::Receiver<()>,
    pub(super) name: String,
    /// The name that the agent would have if no other session had it.
    pub(super) wanted: String,
    pub(super) names: Names,
    pub(super) roots: Roots,
    pub(super) skills: Vec<String>,
    /// The only nodes whose tasks the agent takes; all if this is empty.
    pub(super) authors: Vec<String>,
    /// Their ids, which are looked up once, because another node can take a name later.
    pub(super) author_ids: OnceCell<Option<String>>,
    /// How long a claim, a task or a path stays held without a renewal.
    pub(super) ttl: Duration,
    pub(super) max_wait: Duration,
    /// The folder of [`sessions`].
    pub(super) registry: PathBuf,
    /// Only with `--keep-holdings`.
    pub(super) kept: Option<Kept>,
    /// Only without `--keep-holdings`.
    pub(super) restarts: Option<Restarts>,
    /// The name of the client.
    client: String,
    conversation: OnceLock<String>,
    is_closed: watch::Sender<bool>,
    background: Mutex<JoinSet<()>>,
    lock_of_name: File,
}

impl Session {
    /// `taken` has the names of the other sessions of this process.
    pub(super) async fn open(
        options: &Mcp,
        rights: &Rights,
        client: &str,
        input: watch::Receiver<()>,
        roots: Roots,
        taken: &[String],
    ) -> Result<Arc<Session>, Failure> {
        let socket = node::find_or_start(&options.connection).await?;
        let owner = Link::at(socket, &options.connection);
        let registry = sessions::folder(&owner);
        let keeps = options.keep_holdings;

        let names = Names::new(owner.clone(), &roots).await;
        let LockedName { name, wanted, lock } = names.lock(options, client, taken).await?;
        // If this fails, the only effect is that the hook does not find the agent.
        let _ = Started::here(client, None).in_project(names.project()).write(&lock);

        let (access, link) = Access::open(owner, &name, rights.clone(), &options.rights).await?;
        let session = Arc::new(Session {
            link,
            access,
            claims: Claims::new(),
            tasks: Tasks::default(),
            paths: Paths::default(),
            undo: Undo::default(),
            inbox: Inbox::default(),
            cursors: Cursors::default(),
            seen: Seen::default(),
            input,
            kept: keeps.then(|| Kept::new(&registry, &name)),
            restarts: (!keeps).then(|| Restarts::read(&registry, &name)),
            name,
            wanted,
            names,
            roots,
            skills: options.skills.clone(),
            authors: options.authors.clone(),
            author_ids: OnceCell::new(),
            ttl: options.ttl.unwrap_or(if keeps { DEFAULT_KEPT_TTL } else { DEFAULT_TTL }),
            max_wait: options.max_wait,
            registry,
            client: client.into(),
            conversation: OnceLock::new(),
            is_closed: watch::Sender::new(false),
            background: Mutex::default(),
            lock_of_name: lock,
        });
        if !session.access.is_read_only() {
            session.attach().await?;
            session.background.lock().await.spawn(boxed(Arc::clone(&session).keep_alive()));
        }
        Ok(session)
    }

    /// The client's id of the conversation, once a call or a hook has named it.
    pub(super) fn conversation(&self) -> Option<&str> {
        self.conversation.get().map(String::as_str)
    }

    pub(super) fn bind(&self, conversation: &str) {
        if self.conversation.set(conversation.into()).is_ok() {
            // If this fails, the only effect is that the hook does not find the agent.
            let started = Started::here(&self.client, Some(conversation.into()));
            let _ = started.in_project(self.names.project()).write(&self.lock_of_name);
        }
    }

    /// The claims, tasks and paths of these owners.
    pub(super) fn held(&self, of: impl Fn(&Owner) -> bool) -> [Vec<String>; 3] {
        [self.claims.held(&of), self.tasks.held(&of), self.paths.held(&of)]
    }

    /// See [`Kept::merge`]. Does nothing without `--keep-holdings`.
    pub(super) async fn merge_kept(
        self: &Arc<Self>,
        adopts: bool,
        within: Duration,
    ) -> Result<(), Failure> {
        match &self.kept {
            Some(kept) if !self.is_closed() => kept.merge(self, adopts, within).await,
            _ => Ok(()),
        }
    }

    /// Frees the paths of a subagent. Its claims and tasks pass to its parent, which may still have
    /// to finish them.
    pub(super) async fn end_subagent(&self, subagent: &Owner) {
        self.claims.pass_to_parent(subagent);
        self.tasks.pass_to_parent(subagent);
        self.undo.pass_to_parent(subagent);
        self.cursors.lock().retain(|(owner, _), _| owner != subagent);
        self.paths.take_from(subagent).await;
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

    /// Frees what the session holds, unless `--keep-holdings` keeps it.
    pub(super) async fn release_holdings(&self) {
        if self.kept.is_none() {
            let Session { claims, tasks, paths, .. } = self;
            tokio::join!(claims.release_all(), tasks.give_all_back(), paths.release_all());
        } else if self.is_closed() {
            // The renewals of claims would keep the session alive.
            self.claims.forget_all();
        }
    }

    /// Releases what it holds, marks the agent as asleep, and frees its name. If a request fails
    /// or takes too long, the leases expire, and the last messages are delivered again.
    pub(super) async fn close(&self, within: Duration) {
        self.is_closed.send_replace(true);
        self.background.lock().await.shutdown().await;
        if let Some(restarts) = &self.restarts
            && !self.held(|_| true).concat().is_empty()
        {
            restarts.record_freeing();
        }
        let asleep = async {
            // An agent that sleeps is woken for the messages that are left.
            let _ = self.remove_read(Duration::ZERO).await;
            let _ = self.set_state(AgentState::Asleep, String::new()).await;
        };
        let closing = async {
            tokio::join!(asleep, self.release_holdings());
            self.access.close().await;
        };
        let _ = timeout(within, closing).await;
        // A call that is still running would keep the file open.
        let _ = self.lock_of_name.unlock();
    }

    pub(super) fn is_closed(&self) -> bool {
        *self.is_closed.borrow()
    }

    pub(super) async fn closed(&self) {
        // This cannot fail, because `self` has the sender.
        let _ = self.is_closed.subscribe().wait_for(|is_closed| *is_closed).await;
    }

    /// Attaches the agent, also to a node that has restarted. While it holds something, its state
    /// is `working`.
    pub(super) async fn attach(&self) -> Result<Agent, Failure> {
        let [claims, tasks, paths] = self.held(|_| true);
        let held = [tasks, claims, paths].concat();
        let note: String = held.join(", ").chars().take(64).collect();
        let state = if note.is_empty() { AgentState::Idle } else { AgentState::Working };
        self.set_state(state, waking::note(&self.registry, &self.name, &self.client, note)).await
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

    /// Adds notices of unread messages and lost leases to a result, because a model sees nothing
    /// but tool results.
    pub(super) async fn add_notices(&self, owner: &Owner, answer: &mut Json) {
        if self.access.is_read_only() {
            return;
        }
        // A subagent that is told of messages would read them, and its parent would miss them.
        if !owner.is_subagent()
            && let Ok(Ok(unread @ 1..)) = timeout(HEARTBEAT_INTERVAL, self.count_unread()).await
        {
            answer["unread"] = unread.into();
        }
        let lost = self.claims.report_lost(owner);
        if !lost.is_empty() {
            let help = "Others may do these tasks now. Stop, and claim them again or release them.";
            answer["lost_claims"] = json!({ "names": lost, "help": help });
        }
        self.tasks.add_notices(owner, answer);
        self.paths.add_notices(owner, answer);
        self.undo.add_notices(owner, answer);
        let losses = ["lost_claims", "lost_tasks", "lost_paths"];
        let has_lost = losses.into_iter().any(|field| answer.get(field).is_some());
        if self.kept.is_some() && has_lost {
            let ttl = knhk_mesh::in_words(self.ttl);
            let advice = format!(
                "What you hold lasts {ttl} after your last call. Your user can raise that with \
                 `knhk-mesh mcp --ttl`."
            );
            answer["advice"] = advice.into();
        }
    }
}
