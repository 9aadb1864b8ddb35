//! The sessions of one `mcp` process: one for each conversation of its client (ADR 0105).

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use knhk_mesh::Rights;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::caller::{Caller, Owner};
use super::session::Session;
use super::workspace::Roots;
use super::{Mcp, SHUTDOWN_TIMEOUT};
use crate::coding_agent::sessions::{EVENT_INTERVAL, Event, Events};
use crate::coding_agent::waking;
use crate::failure::{Code, Failure};
use crate::process::boxed;

const MAX_CONVERSATIONS: usize = 64;
/// How many announced calls are remembered. A call that the user refuses never arrives.
const MAX_ANNOUNCED: usize = 256;

pub(super) struct Conversations {
    pub(super) options: Mcp,
    /// The rights that the options grant.
    pub(super) rights: Rights,
    /// The name of the client.
    pub(super) client: OnceLock<String>,
    pub(super) roots: Roots,
    input: watch::Receiver<()>,
    sessions: Mutex<Vec<Arc<Session>>>,
    /// The lock is held while a session opens or closes.
    hooks: tokio::sync::Mutex<Hooks>,
}

/// What the client's hooks have told this process.
#[derive(Default)]
struct Hooks {
    events: Option<Events>,
    /// The ids of calls that are about to arrive, each with its caller.
    announced: VecDeque<(String, Owner)>,
}

impl Conversations {
    pub(super) fn new(options: Mcp, rights: Rights, input: watch::Receiver<()>) -> Self {
        Conversations {
            options,
            rights,
            client: Default::default(),
            roots: Roots::default(),
            input,
            sessions: Default::default(),
            hooks: Default::default(),
        }
    }

    pub(super) fn all(&self) -> Vec<Arc<Session>> {
        self.sessions.lock().clone()
    }

    /// The session of `caller`, which is opened if there is none. If a hook has announced the call,
    /// this fills in its owner, and returns true as well.
    pub(super) async fn find(&self, caller: &mut Caller) -> Result<(Arc<Session>, bool), Failure> {
        let mut hooks = self.hooks.lock().await;
        self.handle_events(&mut hooks).await;
        let announced = hooks.announced.iter().find(|(id, _)| caller.tool_use.as_ref() == Some(id));
        let is_announced = announced.is_some();
        if let Some((_, owner)) = announced {
            caller.owner = owner.clone();
        }
        Ok((self.session(&mut hooks, caller.conversation.as_deref()).await?, is_announced))
    }

    /// The first session opens before any conversation is known, and goes to the first one.
    async fn session(&self, hooks: &mut Hooks, id: Option<&str>) -> Result<Arc<Session>, Failure> {
        let all = self.all();
        let of = |id: Option<&str>| all.iter().find(|session| session.conversation() == id);
        let known = of(id).or_else(|| if id.is_some() { of(None) } else { all.first() });
        let session = match known {
            Some(session) => Arc::clone(session),
            None if all.len() == MAX_CONVERSATIONS => {
                let message = format!("one `mcp` serves {MAX_CONVERSATIONS} conversations");
                return Err(Failure::new(Code::QuotaExceeded, &message, "close one first"));
            }
            None => {
                let client = self.client.get().map_or("agent", String::as_str);
                let taken: Vec<_> = all.iter().map(|session| session.name.clone()).collect();
                let Conversations { options, rights, .. } = self;
                let (input, roots) = (self.input.clone(), self.roots.clone());
                let session = Session::open(options, rights, client, input, roots, &taken).await?;
                if hooks.events.is_none() {
                    // If this fails, it is as if the client had no hooks.
                    hooks.events = Events::open(&session.registry, client).ok();
                    waking::watch_codex(client, &session.link);
                }
                self.sessions.lock().push(Arc::clone(&session));
                session
            }
        };
        if let Some(id) = id {
            session.bind(id);
        }
        Ok(session)
    }

    /// Handles the events of hooks also while no call arrives. Never returns.
    pub(super) async fn follow_hooks(&self) {
        loop {
            sleep(EVENT_INTERVAL).await;
            let mut hooks = self.hooks.lock().await;
            self.handle_events(&mut hooks).await;
        }
    }

    async fn handle_events(&self, hooks: &mut Hooks) {
        while let Some(event) = hooks.events.as_ref().and_then(Events::take) {
            match event {
                Event::Began { conversation } => {
                    // If this fails, the first call of the conversation returns the error.
                    let _ = self.session(hooks, Some(&conversation)).await;
                }
                Event::Ended { conversation } => self.end(&conversation).await,
                Event::Call { id, subagent } => {
                    hooks.announced.push_front((id, Owner(subagent.filter(|id| !id.is_empty()))));
                    hooks.announced.truncate(MAX_ANNOUNCED);
                }
                Event::SubagentEnded { subagent } => {
                    let subagent = Owner(Some(subagent));
                    for session in self.all() {
                        let _ = timeout(SHUTDOWN_TIMEOUT, session.end_subagent(&subagent)).await;
                    }
                }
            }
        }
    }

    /// If this takes too long, what the conversation holds expires after its time.
    async fn end(&self, conversation: &str) {
        let all = self.all();
        if let Some(ended) = all.iter().find(|one| one.conversation() == Some(conversation)) {
            self.sessions.lock().retain(|session| !Arc::ptr_eq(session, ended));
            ended.close(SHUTDOWN_TIMEOUT).await;
        } else if let Some(session) = all.iter().find(|one| one.conversation().is_none()) {
            // Claude Code goes on with a new conversation, under the same name.
            session.cursors.lock().clear();
            let _ = timeout(SHUTDOWN_TIMEOUT, session.release_holdings()).await;
        }
    }

    pub(super) async fn close(&self) {
        let mut closing = JoinSet::new();
        for session in self.all() {
            closing.spawn(boxed(async move { session.close(SHUTDOWN_TIMEOUT).await }));
        }
        closing.join_all().await;
        if let Ok(mut hooks) = self.hooks.try_lock() {
            hooks.events = None;
        }
    }
}
