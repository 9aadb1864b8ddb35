//! A command's client for its node. A link connects on demand, so the node may restart between two
//! requests.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use knhk_mesh::TraceContext;
use knhk_mesh_gateway::operations::{Ask, GetInbox};
use knhk_mesh_gateway::{
    Client, EventStream, Json, Letter, Operation, Request, Scope, Streamed, Unread,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::claimant::random_nonce;
use super::idle_connections::IdleConnections;
use super::retry::Retry;
use super::{connect_long, connect_with, release, running};
use crate::failure::{Code, Failure, Local};
use crate::flags::{ConnectionFlags, InScope, ScopeFlag, millis};
use crate::output::eprint;
use crate::output::terminal::escaped;
use crate::process::BoxFuture;

/// An election or a restart of the node is shorter than this.
const REPORT_OUTAGE_AFTER: Duration = Duration::from_secs(5);

/// The parent trace of this process, from `TRACEPARENT`. As with the HTTP header, an invalid value
/// is ignored.
static TRACE: LazyLock<Option<TraceContext>> =
    LazyLock::new(|| std::env::var("TRACEPARENT").ok()?.parse().ok());

/// An operation that returns one answer, as opposed to a stream of events.
pub(crate) trait Unary: Operation<Answer: Serialize + DeserializeOwned> + Clone {}

impl<O: Operation<Answer: Serialize + DeserializeOwned> + Clone> Unary for O {}

/// An operation as a request. With its type erased, the code that sends it is compiled only once.
struct Encoded {
    request: Request,
    /// Whether the node accepts an idempotency key for it.
    counts_once: bool,
}

impl Encoded {
    fn new<O: Operation>(operation: O) -> Self {
        Encoded { request: Request::for_operation(operation), counts_once: O::counts_once() }
    }
}

/// The answer to an [`Encoded`] operation.
type Reply = Result<Json<()>, Failure>;

/// How [`Link::send`] treats a transient error.
enum Retries<'a> {
    None,
    /// Until `--timeout` is over, unless the node is down.
    WithinTimeout,
    /// Without a limit. The bar shows the last error.
    Forever(&'a ProgressBar),
}

/// What has to be true of a key for a write to it.
#[derive(Clone)]
pub(crate) enum Precondition {
    Absent,
    Version(String),
}

/// The socket of a node, and the settings of all requests to it.
#[derive(Clone)]
pub(crate) struct Link {
    pub(crate) socket: PathBuf,
    pub(crate) connection: ConnectionFlags,
    /// The agent in whose name the requests are made; `None` for the node itself.
    pub(crate) agent: Option<String>,
    /// The agent token that limits the requests.
    token: Option<Arc<str>>,
    scope: Scope,
    condition: Option<Precondition>,
    /// The shared connection of a persistent link. Otherwise each request opens its own.
    long: Option<Arc<Mutex<Option<Client>>>>,
    transfers: Arc<IdleConnections>,
    /// A node of an older release than this one is refused.
    oldest_release: &'static str,
    /// Whether the release of the node needs no further check.
    is_release_accepted: Arc<AtomicBool>,
    /// Whether an outage is printed if there is no terminal for the progress bar.
    reports_outages: bool,
    /// Whether tasks should come with their payloads of up to 32 KiB.
    prefers_inline: bool,
}

impl Link {
    /// The link to the node at `socket`.
    pub(crate) fn at(socket: PathBuf, connection: &ConnectionFlags) -> Link {
        let (connection, scope) = (connection.clone(), Scope::Mesh);
        Link {
            socket,
            connection,
            agent: None,
            token: None,
            scope,
            condition: None,
            long: None,
            transfers: Arc::default(),
            oldest_release: knhk_mesh::RELEASE,
            is_release_accepted: Arc::default(),
            reports_outages: false,
            prefers_inline: false,
        }
    }

    /// The same link, which also accepts a node of the last release. It is only for the commands
    /// that an upgrade needs before the node restarts.
    pub(crate) fn accepting_older_node(self) -> Link {
        Link { oldest_release: release::LAST_RELEASE, is_release_accepted: Arc::default(), ..self }
    }

    /// Sets whether [`Link::call_until_answered`] prints why it waits if its bar is hidden.
    pub(crate) fn reporting_outages(self, reports_outages: bool) -> Link {
        Link { reports_outages, ..self }
    }

    /// The same link for a command that reads the payloads of the tasks that it gets.
    pub(crate) fn preferring_inline(self) -> Link {
        Link { prefers_inline: true, ..self }
    }

    /// Makes this link and its clones share one long connection. If the node restarts during a
    /// write, the write is repeated under an idempotency key.
    pub(crate) fn persistent(self) -> Link {
        Link { long: Some(Arc::default()), ..self }
    }

    /// The same link, with a connection for each request.
    pub(super) fn per_request(&self) -> Link {
        Link { long: None, ..self.clone() }
    }

    /// The link to the node that the flags name, or else to the one that runs.
    pub(crate) fn to(connection: &ConnectionFlags) -> Result<Link, Failure> {
        Ok(Link::at(running::find(connection)?, connection))
    }

    /// The same link for the scope of the node's region.
    pub(crate) fn in_region(&self) -> Link {
        Link { scope: Scope::Region, ..self.clone() }
    }

    /// Does the same as [`Link::to`], for a command with `--scope`.
    pub(crate) fn in_scope(at: &InScope) -> Result<Link, Failure> {
        let scope = if at.scope == ScopeFlag::Region { Scope::Region } else { Scope::Mesh };
        Ok(Link { scope, ..Link::to(&at.connection)? })
    }

    pub(crate) fn for_agent(self, agent: Option<String>) -> Link {
        Link { agent, ..self }
    }

    /// The same link, with only the rights of an agent token. It shares no connection with others.
    pub(crate) fn with_token(self, token: &str) -> Link {
        let long = self.long.map(|_| Arc::default());
        Link { token: Some(token.into()), long, transfers: Arc::default(), ..self }
    }

    /// The same link, whose writes have this `condition`.
    pub(crate) fn with_condition(&self, condition: Precondition) -> Link {
        Link { condition: Some(condition), ..self.clone() }
    }

    /// The same link, whose requests may take `extra` longer.
    pub(crate) fn with_extra_timeout(&self, extra: Duration) -> Link {
        let mut link = self.clone();
        link.connection.timeout = Some(link.connection.request_timeout() + extra);
        link
    }

    /// Returns the answer to `operation`.
    pub(crate) async fn call<O: Unary>(&self, operation: O) -> Result<O::Answer, Failure> {
        parse(self.send(Encoded::new(operation), Retries::None).await)
    }

    /// Like [`Link::call`], but retries until `--timeout` is over, so that an election goes
    /// unnoticed. The operation has to be idempotent.
    pub(crate) async fn call_retrying<O: Unary>(&self, operation: O) -> Result<O::Answer, Failure> {
        parse(self.send(Encoded::new(operation), Retries::WithinTimeout).await)
    }

    /// Like [`Link::call`], but retries until the node and the voters answer, and shows on `bar`
    /// why they do not. The operation has to be idempotent.
    pub(crate) async fn call_until_answered<O: Unary>(
        &self,
        bar: &ProgressBar,
        operation: O,
    ) -> Result<O::Answer, Failure> {
        parse(self.send(Encoded::new(operation), Retries::Forever(bar)).await)
    }

    /// Returns the answer to `operation` as the node wrote it.
    pub(crate) async fn json<O: Unary>(&self, operation: O) -> Result<Json<O::Answer>, Failure> {
        self.send(Encoded::new(operation), Retries::None).await.map(Json::cast)
    }

    fn send<'a>(&'a self, operation: Encoded, retries: Retries<'a>) -> BoxFuture<'a, Reply> {
        Box::pin(async move {
            let mut retry = match retries {
                Retries::None => return self.send_once(&operation).await,
                Retries::WithinTimeout => {
                    Retry::within(self.connection.request_timeout()).unless_node_is_down()
                }
                Retries::Forever(_) => Retry::forever(),
            };
            let mut report_at = self.reports_outages.then(|| Instant::now() + REPORT_OUTAGE_AFTER);
            loop {
                let why = match self.send_once(&operation).await {
                    Ok(answer) => return Ok(answer),
                    Err(why) => why,
                };
                if let Retries::Forever(bar) = retries
                    && why.is_transient()
                {
                    bar.set_message(escaped(&why.message));
                    if bar.is_hidden() && report_at.take_if(|at| *at <= Instant::now()).is_some() {
                        let (message, help) = (escaped(&why.message), escaped(&why.help));
                        eprint(&format!("waiting: {message}\n  help: {help}\n"));
                    }
                }
                retry.after(why).await?;
            }
        })
    }

    async fn send_once(&self, Encoded { request, counts_once }: &Encoded) -> Reply {
        self.with_timeout(async {
            if *counts_once && self.long.is_some() {
                return self.write_with_key(request).await;
            }
            let mut request = request.clone();
            if self.prefers_inline {
                request = request.header("prefer", "inline");
            }
            Ok(self.client().await?.call_request(request).await?)
        })
        .await
    }

    /// Sends a write under one idempotency key, and repeats it across a restart of the node. Other
    /// errors are for the caller: a write in a partition, for example, has to fail at once.
    async fn write_with_key(&self, write: &Request) -> Reply {
        let key = format!("{:016x}{:016x}", random_nonce(), random_nonce());
        let (mut client, mut retry) = (self.client().await?, Retry::forever());
        loop {
            match client.once(&key).call_request(write.clone()).await {
                Err(why) if why.kind() == Code::Unreachable => {}
                answer => return Ok(answer?),
            }
            client = loop {
                retry.wait().await;
                match self.client().await {
                    Err(why) if why.is(Code::Unreachable) => {}
                    client => break client?,
                }
            };
        }
    }

    /// Begins a watch or a subscription.
    pub(crate) async fn stream<T>(
        &self,
        operation: impl Operation<Answer = Streamed<T>>,
    ) -> Result<EventStream<T>, Failure> {
        self.with_timeout(async { Ok(self.client().await?.stream(operation).await?) }).await
    }

    /// The messages in the inbox of the agent.
    pub(crate) async fn unread(&self) -> Result<Unread, Failure> {
        loop {
            match self.call(GetInbox::new()).await {
                // The node is catching up, and has waited for some seconds before this answer.
                Err(why) if why.is_catching_up => {}
                unread => return unread,
            }
        }
    }

    /// Waits without a limit until the agent has a message.
    pub(crate) async fn until_unread(&self) -> Result<Unread, Failure> {
        Ok(self.client().await?.call(GetInbox::new().wait(true)).await?)
    }

    /// Asks the receiver at `address`, and waits for its answer.
    pub(crate) async fn ask(
        &self,
        address: &str,
        question: Vec<u8>,
        within: Duration,
    ) -> Result<Json<Letter>, Failure> {
        // The node reports the timeout itself. The longer one here is for a node that hangs.
        let connection = ConnectionFlags {
            timeout: Some(within + ConnectionFlags::default().request_timeout()),
            ..self.connection.clone()
        };
        Link { connection, ..self.clone() }
            .json(Ask::new(address, question).timeout_ms(millis(within)))
            .await
    }

    /// Connects, without a time limit for what follows.
    pub(crate) fn client(&self) -> BoxFuture<'_, Result<Client, Failure>> {
        Box::pin(async move {
            let client = match &self.long {
                Some(long) => self.share(&mut *long.lock().await).await?,
                None => {
                    self.checked(connect_with(&self.socket, self.token.as_deref()).await?).await?
                }
            };
            Ok(self.configured(client))
        })
    }

    /// A client for an upload or a download, on the connection of an earlier one if that is open.
    pub(super) async fn transfer_client(&self) -> Result<Client, Failure> {
        match self.transfers.take() {
            Some(client) => Ok(self.configured(client)),
            None => self.per_request().client().await,
        }
    }

    /// Keeps the connection of a transfer that has read its whole answer.
    pub(super) fn keep_transfer_client(&self, client: Client) {
        self.transfers.put(client);
    }

    fn configured(&self, client: Client) -> Client {
        let mut client =
            client.at_node(self.connection.number).in_scope(self.scope).in_trace(*TRACE);
        match &self.condition {
            Some(Precondition::Absent) => client.if_none_match("*"),
            Some(Precondition::Version(version)) => client.if_match(version),
            None => &mut client,
        };
        client.as_agent(self.agent.as_deref())
    }

    /// Returns a client on the `cached` connection, and reconnects if that has closed.
    async fn share(&self, cached: &mut Option<Client>) -> Result<Client, Failure> {
        if let Some(client) = cached.as_ref().and_then(Client::share) {
            return Ok(client);
        }
        let client = self.checked(connect_long(&self.socket, self.token.as_deref()).await?).await?;
        *cached = client.share();
        Ok(client)
    }

    /// Checks the release of the node on a new connection. A refusal is not remembered, so the link
    /// works once the node has restarted.
    async fn checked(&self, mut client: Client) -> Result<Client, Failure> {
        if !self.is_release_accepted.load(Relaxed) {
            release::check(&mut client, &self.socket, self.oldest_release).await?;
            self.is_release_accepted.store(true, Relaxed);
        }
        Ok(client)
    }

    async fn with_timeout<T>(
        &self,
        asking: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let request_timeout = self.connection.request_timeout();
        timeout(request_timeout, asking).await.unwrap_or_else(|_| {
            Err(still_joining(&self.socket).unwrap_or_else(|| timed_out(request_timeout)))
        })
    }
}

fn parse<T: DeserializeOwned>(reply: Reply) -> Result<T, Failure> {
    Ok(reply?.cast::<T>().parse()?)
}

/// Why the node at `socket` does not answer, if it waits for an inviter.
pub(crate) fn still_joining(socket: &Path) -> Option<Failure> {
    let why = super::socket::join_note(socket)?;
    let message = format!("the node has not joined yet, and waits for an inviter: {why}");
    let help = "check that a node runs at each seed, that their names resolve, and that firewalls \
                allow UDP to them. The node keeps trying";
    Some(Failure::new(Local::Timeout, &message, help))
}

fn timed_out(timeout: Duration) -> Failure {
    let message = format!("no answer within {} s", timeout.as_secs_f32());
    let help = "a write may still happen: read the value before you repeat it; --timeout waits \
                longer, and `knhk-mesh status --timeout 30s` shows whether the node is ready or \
                lacks CPU time";
    Failure::new(Local::Timeout, &message, help)
}
