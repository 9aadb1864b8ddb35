//! The long connection: many requests and streams at once, over one WebSocket (ADR 0064).
//!
//! Each request runs as a task of its own, and waits for nothing but a place in the queue of its
//! connection. So a client that stops reading holds up only itself.

use std::collections::HashMap;
use std::mem::take;
use std::sync::{Arc, LazyLock, Weak};
use std::time::{Duration, Instant};

use futures_util::{Sink, SinkExt, Stream, StreamExt};
use hyper::{Method, StatusCode};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role};
use tokio_tungstenite::tungstenite::{self, Message};

use crate::error::{Code, Error, Failed, MAX_BODY};
use crate::operation::{Arguments, Entry, Head, Headers, Incoming, Refusal, Reply, Told};
use crate::operations;
use crate::state::Served;
use crate::wire::{self, Parts};

/// The most requests and streams of one connection at a time.
const MAX_RUNNING: usize = 1_024;
/// The most bytes in their bodies.
const MAX_RUNNING_BYTES: usize = 16 << 20;
/// The most bytes in the answers to reads that wait to be written, unless there is only one.
const MAX_UNSENT: usize = 32 << 20;
/// How many messages wait to be written.
const QUEUE: usize = 32;
/// How long the node tries to say why it closes a connection.
const CLOSE_WITHIN: Duration = Duration::from_secs(1);
/// How long the node looks for the next request before it sleeps, if the last two answers were less
/// than twice this time apart (ADR 0071).
const STAY_AWAKE: Duration = Duration::from_micros(100);

static OPERATIONS: LazyLock<Vec<Entry>> = LazyLock::new(operations::all);

/// Serves a connection after its handshake, until the client closes it or sends something wrong.
pub(super) async fn serve<S>(stream: S, served: Served, is_from_owner: bool)
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let settings = Some(wire::settings(wire::MAX_HEAD + MAX_BODY));
    let socket = WebSocketStream::from_raw_socket(stream, Role::Server, settings).await;
    let (mut sink, source) = socket.split();
    let (out, queue) = mpsc::channel(QUEUE);
    let unanswered = Arc::new(());
    let requests = Requests {
        unanswered: Arc::downgrade(&unanswered),
        served,
        is_from_owner,
        out,
        unsent: Arc::new(Semaphore::new(MAX_UNSENT)),
        tasks: JoinSet::new(),
        running: HashMap::new(),
        bytes: 0,
        last_id: 0,
    };
    let why = tokio::select! {
        why = requests.read(source) => why,
        _ = write(&mut sink, queue, &unanswered) => return,
    };
    // The connection ends whether or not the client gets this.
    let _ = timeout(CLOSE_WITHIN, async {
        match why {
            Some(why) => sink.send(Message::Close(Some(why))).await,
            None => sink.close().await,
        }
    })
    .await;
}

/// A message, and the room that it takes until it is written.
struct Outgoing(Message, Option<OwnedSemaphorePermit>);

impl From<Message> for Outgoing {
    fn from(message: Message) -> Self {
        Outgoing(message, None)
    }
}

/// Writes what is in the queue with as few calls of the system as possible.
async fn write<S>(
    sink: &mut S,
    mut queue: mpsc::Receiver<Outgoing>,
    unanswered: &Arc<()>,
) -> Result<(), S::Error>
where
    S: Sink<Message> + Unpin,
{
    let mut answered: Option<Instant> = None;
    let mut has_answer = false;
    while let Some(Outgoing(message, _room)) = queue.recv().await {
        has_answer |= is_answer(&message);
        sink.feed(message).await?;
        if queue.is_empty() && Arc::strong_count(unanswered) > 1 {
            // The answers of other requests may be ready as well.
            tokio::task::yield_now().await;
        }
        if queue.is_empty() {
            sink.flush().await?;
            let now = Instant::now();
            let is_in_a_row = take(&mut has_answer)
                && answered.replace(now).is_some_and(|last| now - last < 2 * STAY_AWAKE);
            while is_in_a_row && queue.is_empty() && now.elapsed() < STAY_AWAKE {
                // The client may be waiting for this core.
                std::thread::yield_now();
                tokio::task::yield_now().await;
            }
        }
    }
    Ok(())
}

/// Whether a status follows the id. No request follows the events of a stream.
fn is_answer(message: &Message) -> bool {
    let after_id = message.to_text().ok().and_then(|text| text.split_once(' '));
    after_id.is_some_and(|(_, rest)| rest.starts_with(|first: char| first.is_ascii_digit()))
}

/// The requests of one connection. Dropping them ends them.
struct Requests {
    served: Served,
    is_from_owner: bool,
    out: mpsc::Sender<Outgoing>,
    /// The room for answers to reads, in bytes.
    unsent: Arc<Semaphore>,
    /// Each request holds a reference until its handler has returned, so that they can be counted.
    unanswered: Weak<()>,
    /// Each returns the id of its request.
    tasks: JoinSet<u64>,
    running: HashMap<u64, Running>,
    /// The size of the bodies of the running requests.
    bytes: usize,
    last_id: u64,
}

struct Running {
    task: AbortHandle,
    bytes: usize,
    /// How many bytes of events the client has allowed in all, if the answer may be a stream.
    allowed: Option<watch::Sender<u64>>,
}

fn closed_for(code: CloseCode, reason: &'static str) -> CloseFrame {
    CloseFrame { code, reason: reason.into() }
}

fn malformed() -> CloseFrame {
    closed_for(CloseCode::Protocol, "a message is malformed; see docs/HTTP.md")
}

impl Requests {
    /// Returns why the node closes the connection, or `None` if the client did.
    async fn read<S>(mut self, mut source: S) -> Option<CloseFrame>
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
                    return Some(closed_for(CloseCode::Size, "a message has more than 520 KiB"));
                }
                Err(_) => return Some(malformed()),
            };
            let Some(parts) = wire::split(&message) else { return Some(malformed()) };
            if let Err(why) = self.take(parts).await {
                return Some(why);
            }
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
                if let Some(allowed) = self.running.get(&id).and_then(|it| it.allowed.as_ref()) {
                    allowed.send_modify(|bytes| *bytes = bytes.saturating_add(more));
                }
            }
            _ if id <= self.last_id => {
                return Err(closed_for(CloseCode::Protocol, "each request needs a greater id"));
            }
            _ => {
                self.last_id = id;
                if let Err(error) = self.start(parts) {
                    // If the queue is closed, the connection is ending.
                    let _ = self.out.send(refusal(id, error.into())).await;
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

    fn start(&mut self, parts: Parts<'_>) -> Result<(), Error> {
        let Parts { id, verb, rest: target, headers, body } = parts;
        let bytes = body.len();
        if bytes > MAX_BODY {
            return Err(Error::body_too_large());
        }
        if self.running.len() >= MAX_RUNNING || self.bytes + bytes > MAX_RUNNING_BYTES {
            let message = "a connection carries 1,024 requests and 16 MiB at a time";
            return Err(
                Error::with_code(Code::Busy, message, "wait for answers, and try again").passing()
            );
        }
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let entry = find(verb, path)?;
        let headers = headers.lines().filter_map(|line| line.split_once(':'));
        let incoming = Incoming {
            arguments: Arguments::unescape(&path[entry.route.start().len()..], query, body),
            headers: Headers::read(headers),
            is_from_owner: self.is_from_owner,
        };
        let (allowed, window) = entry.route.waits.then(|| watch::channel(wire::WINDOW)).unzip();
        let answer = entry.run(self.served.clone(), incoming);
        let out = self.out.clone();
        let room = (entry.route.method == Method::GET).then(|| Arc::clone(&self.unsent));
        let unanswered = self.unanswered.upgrade();
        let task = self.tasks.spawn(async move {
            let answer = answer.await;
            drop(unanswered);
            send_answer(id, answer, window, room, &out).await;
            id
        });
        self.bytes += bytes;
        self.running.insert(id, Running { task, bytes, allowed });
        Ok(())
    }
}

fn find(method: &str, path: &str) -> Result<&'static Entry, Error> {
    let mut at_path = OPERATIONS.iter().filter(|entry| entry.route.matches(path)).peekable();
    at_path.peek().ok_or_else(|| Error::no_such_path(path))?;
    let found = at_path.find(|entry| entry.route.method == method);
    found.ok_or_else(|| Error::no_such_method(path, method))
}

fn refusal(id: u64, Refusal { status, error }: Refusal) -> Outgoing {
    let headers = Vec::from_iter(error.retry_after().map(|it| ("retry-after", it.to_string())));
    let json = serde_json::to_string(&Failed { error }).unwrap_or_default();
    whole_answer(id, &Head { status, headers }, &json).into()
}

fn whole_answer(id: u64, Head { status, headers }: &Head, json: &str) -> Message {
    let lines =
        String::from_iter(headers.iter().flat_map(|(name, value)| ["\n", name, ": ", value]));
    let json = if *status == StatusCode::NOT_MODIFIED { "" } else { json };
    Message::text(format!("{id} {}{lines}\n\n{json}", status.as_str()))
}

/// A read can be repeated, so it is refused if the client has left too many answers unread.
fn within(room: Option<Arc<Semaphore>>, id: u64, answer: Message) -> Outgoing {
    let size = answer.len().min(MAX_UNSENT) as u32;
    match room.map(|room| room.try_acquire_many_owned(size)).transpose() {
        Ok(room) => Outgoing(answer, room),
        Err(_) => {
            let message = "32 MiB of answers wait for this connection to read them";
            let error = Error::with_code(Code::Busy, message, "read them, and try again");
            refusal(id, error.passing().into())
        }
    }
}

/// Returns `None` if the connection or the request has ended before the answer did.
async fn send_answer(
    id: u64,
    answer: Result<(Head, Reply), Refusal>,
    window: Option<watch::Receiver<u64>>,
    room: Option<Arc<Semaphore>>,
    out: &mpsc::Sender<Outgoing>,
) -> Option<()> {
    let send = async |text: String| out.send(Message::text(text).into()).await.ok();
    let mut events = match answer {
        Err(why) => return out.send(refusal(id, why)).await.ok(),
        Ok((head, Reply::One(json))) => {
            let answer = within(room, id, whole_answer(id, &head, &json));
            drop(json);
            return out.send(answer).await.ok();
        }
        Ok((_, Reply::Many(events))) => events,
        Ok((_, Reply::Bytes(_))) => {
            return out.send(refusal(id, Error::needs_http().into())).await.ok();
        }
    };
    let mut window = window?;
    let mut sent = 0;
    send(format!("{id} OPEN")).await?;
    loop {
        // Until the client has room, events stay in the node's queue, which reports what it drops.
        window.wait_for(|allowed| sent < *allowed).await.ok()?;
        let message = match events.next().await {
            None => return send(format!("{id} END")).await,
            Some(Told { event: Some(json), position: Some(at) }) => {
                format!("{id} EVENT {at}\n\n{json}")
            }
            Some(Told { event: Some(json), position: None }) => format!("{id} EVENT\n\n{json}"),
            Some(Told { event: None, position: Some(at) }) => format!("{id} EVENT {at}"),
            Some(_) => continue,
        };
        sent += message.len() as u64;
        send(message).await?;
    }
}
