//! The long connection: many requests and streams at once, over one WebSocket (ADR 0064).
//!
//! Each request runs as its own task, and blocks only on the outgoing queue of its connection. So a
//! client that stops reading stalls only itself. A request that changes something begins in the
//! task of the connection, so those that arrive together reach the node together (ADR 0101).

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::maybe_done;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, Sink, SinkExt, Stream, StreamExt};
use hyper::{Method, StatusCode};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::error::ProtocolError;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role};
use tokio_tungstenite::tungstenite::{self, Message};

use super::OPERATIONS;
use super::refusals::{Logged, Sender};
use crate::error::{Code, Error, Failed, MAX_BODY};
use crate::operation::{
    Arguments, Entry, Head, Headers, Incoming, Origin, Refusal, Reply, StreamItem,
};
use crate::state::Served;
use crate::state::workers::ConnectedWorkers;
use crate::wire::{self, Parts};

/// Limit on the concurrent requests and streams of one connection.
const MAX_RUNNING: usize = 1_024;
/// Limit on the total size of their bodies.
const MAX_RUNNING_BYTES: usize = 16 << 20;
/// Limit on the queued answers to GET requests. A single answer may be larger.
const MAX_UNSENT_BYTES: usize = 32 << 20;
/// The capacity of the outgoing queue, in messages.
const QUEUE_CAPACITY: usize = 32;
/// How long the node goes on reading requests after a write has failed, and how long it waits for
/// removals from an inbox after the last request.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the node tries to send the close frame.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves a connection after its handshake, until the client closes it or sends something wrong.
pub(super) async fn serve<S>(stream: S, served: Served, origin: Origin, sender: Arc<Sender>)
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let settings = Some(wire::settings(wire::MAX_HEAD_BYTES + MAX_BODY));
    let socket = WebSocketStream::from_raw_socket(stream, Role::Server, settings).await;
    let (mut sink, source) = socket.split();
    let (out, mut queue) = mpsc::channel(QUEUE_CAPACITY);
    let unanswered = Arc::new(());
    let mut requests = Requests {
        unanswered: Arc::downgrade(&unanswered),
        served,
        origin: Origin { workers: Some(ConnectedWorkers::new(sender.pid())), ..origin },
        sender,
        out,
        unsent: Arc::new(Semaphore::new(MAX_UNSENT_BYTES)),
        tasks: JoinSet::new(),
        running: HashMap::new(),
        bytes: 0,
        last_id: 0,
    };
    let writing = async {
        // A write fails when the client is gone. Its last requests, such as removals from an inbox,
        // may still be unread. Discarding the answers keeps its streams open until they are read.
        let _ = write(&mut sink, &mut queue, &unanswered).await;
        timeout(DRAIN_TIMEOUT, async { while queue.recv().await.is_some() {} }).await
    };
    let reading = async move {
        let why = requests.read(source).await;
        if let Some(why) = &why {
            requests.sender.disconnected(&why.reason);
        }
        // After the timeout, the letters are delivered again.
        let _ = timeout(DRAIN_TIMEOUT, requests.finish_removals()).await;
        why
    };
    let why = tokio::select! {
        why = reading => why,
        _ = writing => return,
    };
    // The connection ends whether or not the client gets this.
    let _ = timeout(CLOSE_TIMEOUT, async {
        match why {
            Some(why) => sink.send(Message::Close(Some(why))).await,
            None => sink.close().await,
        }
    })
    .await;
}

struct Outgoing {
    message: Message,
    /// Its share of [`MAX_UNSENT_BYTES`], which is released once it is written.
    permit: Option<OwnedSemaphorePermit>,
}

impl From<Message> for Outgoing {
    fn from(message: Message) -> Self {
        Outgoing { message, permit: None }
    }
}

/// Writes the queued messages, and flushes only when the queue is empty, to save system calls.
async fn write<S>(
    sink: &mut S,
    queue: &mut mpsc::Receiver<Outgoing>,
    unanswered: &Arc<()>,
) -> Result<(), S::Error>
where
    S: Sink<Message> + Unpin,
{
    let mut unflushed = 0;
    while let Some(Outgoing { message, permit: _permit }) = queue.recv().await {
        sink.feed(message).await?;
        unflushed += 1;
        if queue.is_empty() && (unflushed > 1 || Arc::strong_count(unanswered) > 1) {
            // More events, or the answers of other requests, may be ready as well.
            tokio::task::yield_now().await;
        }
        if queue.is_empty() {
            sink.flush().await?;
            unflushed = 0;
        }
    }
    Ok(())
}

/// The requests of one connection. Dropping them ends them.
struct Requests {
    served: Served,
    origin: Origin,
    sender: Arc<Sender>,
    out: mpsc::Sender<Outgoing>,
    /// The remaining budget for queued answers to GET requests, in bytes.
    unsent: Arc<Semaphore>,
    /// A reference count of the handlers that have not returned yet.
    unanswered: Weak<()>,
    /// Each returns the id of its request.
    tasks: JoinSet<u64>,
    running: HashMap<u64, Running>,
    /// The size of the bodies of the running requests.
    bytes: usize,
    last_id: u64,
}

struct Running {
    entry: &'static Entry,
    task: AbortHandle,
    bytes: usize,
    /// The total flow-control credit that the client has granted, if the answer may be a stream.
    allowed: Option<watch::Sender<u64>>,
}

fn close_frame(code: CloseCode, reason: &'static str) -> CloseFrame {
    CloseFrame { code, reason: reason.into() }
}

fn malformed() -> CloseFrame {
    close_frame(CloseCode::Protocol, "a message is malformed; see docs/reference/http.md")
}

impl Requests {
    /// Returns why the node closes the connection, or `None` if the client did.
    async fn read<S>(&mut self, mut source: S) -> Option<CloseFrame>
    where
        S: Stream<Item = tungstenite::Result<Message>> + Unpin,
    {
        loop {
            let message = match source.next().await? {
                Ok(message @ (Message::Binary(_) | Message::Text(_))) => message.into_data(),
                Ok(Message::Close(_)) => return None,
                // tungstenite would buffer pongs without a limit for a client that does not read.
                Ok(Message::Ping(data)) => {
                    self.out.send(Message::Pong(data).into()).await.ok()?;
                    continue;
                }
                Ok(_) => continue,
                Err(tungstenite::Error::Capacity(_)) => {
                    return Some(close_frame(CloseCode::Size, "a message has more than 520 KiB"));
                }
                // A process that exits sends no Close frame.
                Err(
                    tungstenite::Error::Io(_)
                    | tungstenite::Error::Protocol(ProtocolError::ResetWithoutClosingHandshake),
                ) => return None,
                Err(_) => return Some(malformed()),
            };
            let Some(parts) = wire::split(&message) else { return Some(malformed()) };
            if let Err(why) = self.take(parts).await {
                return Some(why);
            }
        }
    }

    /// Waits for the removals from an inbox, which may not be in the node's queue yet. The streams
    /// of inboxes stay open meanwhile, so that no other reader gets a finished letter.
    async fn finish_removals(mut self) {
        let is_inbox = |it: &Running| it.entry.route.start().starts_with("/v1/inbox");
        self.running.values().filter(|it| !is_inbox(it)).for_each(|it| it.task.abort());
        while self
            .running
            .values()
            .any(|it| it.entry.route.method == Method::DELETE && is_inbox(it))
            && let Some(ended) = self.tasks.join_next().await
        {
            ended.into_iter().for_each(|id| self.remove(id));
        }
    }

    async fn take(&mut self, parts: Parts<'_>) -> Result<(), CloseFrame> {
        while let Some(ended) = self.tasks.try_join_next() {
            // A task that was cancelled has been removed already.
            ended.into_iter().for_each(|id| self.remove(id));
        }
        let id = parts.id;
        match parts.verb {
            "CANCEL" => self.remove(id),
            "MORE" => {
                let more: u64 = parts.rest.parse().map_err(|_| malformed())?;
                if let Some(allowed) =
                    self.running.get(&id).and_then(|running| running.allowed.as_ref())
                {
                    allowed.send_modify(|bytes| *bytes = bytes.saturating_add(more));
                }
            }
            _ if id <= self.last_id => {
                return Err(close_frame(CloseCode::Protocol, "each request needs a greater id"));
            }
            _ => {
                self.last_id = id;
                let mut request =
                    Request { id, logged: self.sender.request(parts.verb, parts.rest) };
                if let Err(error) = self.start(parts, &mut request.logged) {
                    // If the queue is closed, the connection is ending.
                    let _ = self.out.send(request.refusal(error.into())).await;
                }
            }
        }
        Ok(())
    }

    fn remove(&mut self, id: u64) {
        if let Some(running) = self.running.remove(&id) {
            running.task.abort();
            self.bytes -= running.bytes;
        }
    }

    /// Takes `logged` if the request starts.
    fn start(&mut self, parts: Parts<'_>, logged: &mut Option<Logged>) -> Result<(), Error> {
        let Parts { id, verb, rest: target, headers, body } = parts;
        let bytes = body.len();
        if bytes > MAX_BODY {
            return Err(Error::body_too_large());
        }
        if self.running.len() >= MAX_RUNNING || self.bytes + bytes > MAX_RUNNING_BYTES {
            let message = "a connection carries 1,024 requests and 16 MiB at a time";
            return Err(Error::with_code(Code::Busy, message, "wait for answers, and try again")
                .with_short_retry());
        }
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let entry = find(verb, path)?;
        let headers = headers.lines().filter_map(|line| line.split_once(':'));
        let incoming = Incoming {
            arguments: Arguments::unescape(&path[entry.route.start().len()..], query, body),
            headers: Headers::read(headers),
            origin: self.origin.clone(),
        };
        let (allowed, window) = entry.route.waits.then(|| watch::channel(wire::WINDOW)).unzip();
        let mut answer = Box::pin(maybe_done(entry.run(self.served.clone(), incoming)));
        if entry.route.method != Method::GET {
            // The task polls it again, and so registers its own waker.
            answer.as_mut().now_or_never();
        }
        let out = self.out.clone();
        let send_budget = (entry.route.method == Method::GET).then(|| Arc::clone(&self.unsent));
        let unanswered = self.unanswered.upgrade();
        let request = Request { id, logged: logged.take() };
        let task = self.tasks.spawn(async move {
            answer.as_mut().await;
            let output = answer.as_mut().take_output();
            drop((answer, unanswered));
            if let Some(output) = output {
                send_answer(request, output, window, send_budget, &out).await;
            }
            id
        });
        self.bytes += bytes;
        self.running.insert(id, Running { entry, task, bytes, allowed });
        Ok(())
    }
}

fn find(method: &str, path: &str) -> Result<&'static Entry, Error> {
    let starts = OPERATIONS.iter().filter(|(start, _)| path.starts_with(start));
    let mut at_path = starts.map(|(_, entry)| entry).filter(|it| it.route.matches(path)).peekable();
    at_path.peek().ok_or_else(|| Error::no_such_path(path))?;
    let found = at_path.find(|entry| entry.route.method == method);
    found.ok_or_else(|| Error::no_such_method(path, method))
}

/// A request that waits for its answer.
struct Request {
    id: u64,
    logged: Option<Logged>,
}

impl Request {
    /// Logs the refusal, and returns its message.
    fn refusal(&self, refusal: Refusal) -> Outgoing {
        let Refusal { status, error } = refusal;
        if let Some(logged) = &self.logged {
            logged.refused(&error);
        }
        let retry_after = error.retry_after().map(|seconds| ("retry-after", seconds.to_string()));
        let headers = retry_after.into_iter().collect();
        let json = serde_json::to_string(&Failed { error }).unwrap_or_default();
        whole_answer(self.id, &Head { status, headers }, &json).into()
    }
}

fn whole_answer(id: u64, Head { status, headers }: &Head, json: &str) -> Message {
    let lines: String =
        headers.iter().flat_map(|(name, value)| ["\n", name, ": ", value]).collect();
    let json = if *status == StatusCode::NOT_MODIFIED { "" } else { json };
    Message::text([&id.to_string(), " ", status.as_str(), &lines, "\n\n", json].concat())
}

/// Charges `answer` to the budget. If that is exhausted, the client gets `busy` instead, which is
/// safe because a GET can be repeated.
fn charge_budget(
    send_budget: Option<Arc<Semaphore>>,
    request: &Request,
    answer: Message,
) -> Outgoing {
    let size = answer.len().min(MAX_UNSENT_BYTES) as u32;
    match send_budget.map(|send_budget| send_budget.try_acquire_many_owned(size)).transpose() {
        Ok(permit) => Outgoing { message: answer, permit },
        Err(_) => {
            let message = "32 MiB of answers wait for this connection to read them";
            let error = Error::with_code(Code::Busy, message, "read them, and try again");
            request.refusal(error.with_short_retry().into())
        }
    }
}

async fn send_answer(
    request: Request,
    answer: Result<(Head, Reply), Refusal>,
    window: Option<watch::Receiver<u64>>,
    send_budget: Option<Arc<Semaphore>>,
    out: &mpsc::Sender<Outgoing>,
) {
    let outgoing = match answer {
        Err(why) => request.refusal(why),
        Ok((head, Reply::One(json))) => {
            charge_budget(send_budget, &request, whole_answer(request.id, &head, &json))
        }
        Ok((_, Reply::Bytes(_))) => request.refusal(Error::needs_http().into()),
        Ok((_, Reply::Many(events))) => {
            let Some(window) = window else { return };
            return send_events(request.id, events, window, out).await;
        }
    };
    // If the queue is closed, the connection is ending.
    let _ = out.send(outgoing).await;
}

/// Ends with the stream, the request or the connection.
async fn send_events(
    id: u64,
    mut events: BoxStream<'static, StreamItem<String>>,
    mut window: watch::Receiver<u64>,
    out: &mpsc::Sender<Outgoing>,
) {
    let send = async |text: String| out.send(Message::text(text).into()).await;
    let mut sent = 0;
    let Ok(()) = send(format!("{id} OPEN")).await else { return };
    // Backpressure: without credit, events stay in the node's queue, which reports any that it
    // drops.
    while window.wait_for(|allowed| sent < *allowed).await.is_ok() {
        let Some(StreamItem { event, position }) = events.next().await else {
            let _ = send(format!("{id} END")).await;
            return;
        };
        let message = match (event, position) {
            (Some(json), Some(at)) => format!("{id} EVENT {at}\n\n{json}"),
            (Some(json), None) => format!("{id} EVENT\n\n{json}"),
            (None, Some(at)) => format!("{id} EVENT {at}"),
            (None, None) => continue,
        };
        sent += message.len() as u64;
        let Ok(()) = send(message).await else { return };
    }
}
