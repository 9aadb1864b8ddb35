//! The server's node: passes the request on a stream to the exposed URL, and names its caller.

use std::convert::Infallible;
use std::fmt::Display;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use hyper::body::{Bytes, Frame, Incoming, SizeHint};
use hyper::header::{self, HeaderValue};
use hyper::service::service_fn;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use knhk_mesh::identity::NodeId;
use knhk_mesh::refusals::RefusalLog;
use knhk_mesh::streams::{Accepted, Stream};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use super::cards::read_card;
use super::first_event::{FirstEvent, is_stream};
use super::health::{Fault, Kind};
use super::slots::{Slot, Slots};
use super::subscription::Subscription;
use super::{
    CALLER, CALLER_ID, Connection, METADATA, OWN_PREFIX, PROBE, PROBE_LOAD, PROBE_SLOT, SERVER,
    SLOT, STREAM_PATH, ServerUrl, close_after, failure, remove_headers, retarget, server_builder,
    set, text,
};
use crate::error::{Code, Error};
use crate::state::Host;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a call that is not from a pool waits for a slot.
const SLOT_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between two reports of the load, for each of their readers beyond [`PROMPT_READERS`].
/// So a server's node sends about 2,000 reports a second at most.
const REPORT_PAUSE: Duration = Duration::from_micros(500);
const PROMPT_READERS: usize = 8;
/// Servers believe these headers of a client on loopback, which they take for their own proxy.
const PROXY_HEADERS: [&str; 5] =
    ["forwarded", "x-forwarded-", "x-real-ip", "x-original-", "x-rewrite-url"];

/// An exposed server.
pub(crate) struct Upstream {
    pub(crate) host: Arc<Host>,
    pub(crate) url: ServerUrl,
    pub(crate) slots: Arc<Slots>,
}

/// The stream of one call.
struct Inbound<'a> {
    server: &'a Arc<Upstream>,
    node: NodeId,
    agent: &'a str,
    /// What the caller has asked for ahead of its request.
    reserved: Mutex<Option<(Slot, TcpStream)>>,
}

/// Serves the call of a stream. If the stream ends first, the server's connection closes.
pub(crate) async fn serve(server: Arc<Upstream>, refusals: Arc<RefusalLog>, accepted: Accepted) {
    let Accepted { node, agent, stream: Stream { io, status }, .. } = accepted;
    let log_refusal = |cause: String| {
        let by = if agent.is_empty() { "" } else { " by " };
        let request = format_args!("a call{by}{agent} to the server at {}", server.url.authority);
        refusals.record(format_args!("node {node}"), request, cause);
    };
    let refuse = |error: Error| {
        log_refusal(error.cause_for_log());
        failure(error)
    };
    let inbound = Inbound { server: &server, node, agent: &agent, reserved: Mutex::default() };
    let service = service_fn(|request: Request<Incoming>| {
        let response = inbound.answer(request.map(Body::new));
        async {
            let mut response = response.await.unwrap_or_else(&refuse);
            if inbound.reserved.lock().is_none() {
                close_after(&mut response);
            }
            Ok::<_, Infallible>(response)
        }
    });
    let connection = server_builder().serve_connection(TokioIo::new(io), service);
    // The caller notices a response that is cut short.
    tokio::select! {
        biased;
        _ = status.ended() => {}
        served = connection => {
            if let Some(error) = served.err().filter(hyper::Error::is_parse) {
                log_refusal(error.to_string());
            }
        }
    }
}

impl Inbound<'_> {
    async fn answer(&self, request: Request<Body>) -> Result<Response, Error> {
        let reserved = self.reserved.lock().take();
        match text(request.headers(), PROBE) {
            Some(PROBE_LOAD) => Ok(reports(Arc::clone(self.server))),
            Some(PROBE_SLOT) if reserved.is_none() => {
                let for_metadata = request.headers().contains_key(METADATA);
                self.reserve(if for_metadata { Kind::Metadata } else { Kind::Write }).await
            }
            Some(_) => Ok(StatusCode::NO_CONTENT.into_response()),
            None => self.forward(request, reserved).await,
        }
    }

    /// Connects to the server at once, so that a refusal comes before the call is sent.
    async fn reserve(&self, kind: Kind) -> Result<Response, Error> {
        let slot = self.server.slots.reserve(kind).await;
        if self.server.slots.load().down {
            return Err(self.server.unreachable(&"it is down"));
        }
        let connection = self.server.connect_for_call().await?;
        let tier = slot.tier();
        *self.reserved.lock() = Some((slot, connection));
        Ok((StatusCode::NO_CONTENT, [(SLOT, tier.header())]).into_response())
    }

    async fn forward(
        &self,
        mut request: Request<Body>,
        reserved: Option<(Slot, TcpStream)>,
    ) -> Result<Response, Error> {
        let Inbound { server, node, agent, .. } = self;
        let Upstream { host, url, .. } = &**self.server;
        let rest = request.uri().path().strip_prefix(STREAM_PATH);
        let rest = rest.ok_or_else(|| Error::no_such_path("that path"))?;
        let kind = Kind::of(request.method(), rest);
        let path = url.path_for(rest)?;
        retarget(&mut request, &url.authority, &path)?;
        let headers = request.headers_mut();
        remove_headers(headers, |name| {
            name.starts_with(OWN_PREFIX) || PROXY_HEADERS.iter().any(|it| name.starts_with(it))
        });
        let label = host.name_of(*node).await?.unwrap_or_else(|| node.to_string());
        set(headers, CALLER, &if agent.is_empty() { label } else { format!("{agent}@{label}") })?;
        set(headers, CALLER_ID, &node.to_string())?;
        headers.append(header::VIA, HeaderValue::from_static("1.1 knhk-mesh"));
        let mut response = server.call(request, kind, reserved).await.map_err(|error| Error {
            message: format!("at the node {}, {}", host.node.name(), error.message),
            ..error
        })?;
        set(response.headers_mut(), SERVER, &url.to_string())?;
        Ok(response)
    }
}

/// A response with the load now, and after each change.
fn reports(server: Arc<Upstream>) -> Response {
    let mut changes = server.slots.subscribe();
    changes.mark_changed();
    let state = (server, changes, Instant::now());
    let lines = stream::unfold(state, |(server, mut changes, reported_at)| async move {
        if let excess @ 1.. = server.slots.subscribers().saturating_sub(PROMPT_READERS) {
            sleep(REPORT_PAUSE * excess as u32).await;
        }
        tokio::select! {
            changed = changes.changed() => changed.ok()?,
            () = server.slots.until_trial(reported_at) => {}
        }

        let now = Instant::now();
        let line = format!("{}\n", json!(server.slots.load()));
        Some((Ok::<_, Infallible>(line), (server, changes, now)))
    });
    Body::from_stream(lines).into_response()
}

impl Upstream {
    fn unreachable(&self, why: &dyn Display) -> Error {
        let help = "start the server, or check its log; its node has to reach it at this URL";
        Error::with_code(Code::Unreachable, format!("{} does not answer: {why}", self.url), help)
    }

    async fn connect(&self) -> Result<TcpStream, Error> {
        let connecting = TcpStream::connect((self.url.host.as_str(), self.url.port));
        let connected = timeout(CONNECT_TIMEOUT, connecting).await;
        let connected = connected.map_err(|why| self.unreachable(&why))?;
        let connection = connected.map_err(|why| self.unreachable(&why))?;
        // A failure only delays events.
        let _ = connection.set_nodelay(true);
        Ok(connection)
    }

    async fn connect_for_call(&self) -> Result<TcpStream, Error> {
        self.connect().await.inspect_err(|_| self.slots.count_failure(true))
    }

    async fn send(&self, socket: TcpStream, request: Request<Body>) -> Result<Response, Error> {
        let sending = async {
            let mut connection = Connection::new(Box::new(socket)).await?;
            let mut response = connection.send(request).await?;
            self.slots.note_activity();
            remove_headers(response.headers_mut(), |name| name.starts_with(OWN_PREFIX));
            Ok::<_, hyper::Error>(connection.pass_on(response))
        };
        sending.await.map_err(|why| self.unreachable(&why))
    }

    async fn call(
        &self,
        request: Request<Body>,
        kind: Kind,
        reserved: Option<(Slot, TcpStream)>,
    ) -> Result<Response, Error> {
        // A caller must not get around the concurrency by announcing a request for metadata.
        let reserved = reserved.filter(|(slot, _)| slot.is_for(kind));
        let (mut slot, socket) = if let Some(reserved) = reserved {
            reserved
        } else {
            let slot = timeout(SLOT_TIMEOUT, self.slots.acquire(kind)).await.map_err(|_| {
                let message = format!("{} had no free slot for {SLOT_TIMEOUT:?}", self.url);
                Error::with_code(Code::Busy, message, "nothing was sent; try again later")
            })?;
            (slot, self.connect_for_call().await?)
        };

        let (request, subscription) = Subscription::watch(request);
        // A server that ends may still accept the connection of the next call.
        let response = slot.call(kind, self.send(socket, request)).await;
        let response = response.inspect_err(|_| slot.note_failure(Fault::NoAnswer))?;

        let is_subscription = subscription.has_begun(response.headers());
        let is_stream = kind == Kind::Write && !is_subscription && is_stream(response.headers());
        slot.note_status(response.status(), is_stream);
        if is_subscription {
            slot.free_early();
        }

        let slots = Arc::clone(&self.slots);
        let first_event = if is_stream { Some(FirstEvent::default()) } else { None };
        Ok(response.map(|body| Body::new(JudgedBody { body, slots, slot, first_event })))
    }

    /// The server's A2A card; `None` if it answers, but has none. This also finds out whether the
    /// server is down. A model server answers 503 while it loads its model.
    pub(crate) async fn fetch_card(&self) -> Result<Option<Value>, Error> {
        for file in ["agent-card.json", "agent.json"] {
            let mut request = Request::new(Body::empty());
            let path = self.url.path_for(&format!("/.well-known/{file}"))?;
            retarget(&mut request, &self.url.authority, &path)?;
            let socket = self.connect().await.inspect_err(|_| self.slots.set_down(true))?;
            let response = self.send(socket, request).await?;
            self.slots.set_down(response.status() == StatusCode::SERVICE_UNAVAILABLE);
            if response.status().is_server_error() {
                let message = format!("{} answers {} for its card", self.url, response.status());
                let help = "check the log of the server";
                return Err(Error::with_code(Code::Unavailable, message, help));
            }
            if response.status().is_success() {
                let card = serde_json::from_slice(&read_card(response.into_body()).await?);
                return Ok(card.ok().filter(Value::is_object));
            }
        }
        Ok(None)
    }
}

/// The body of a response, which tells the slot of its call how it goes.
struct JudgedBody {
    body: Body,
    slots: Arc<Slots>,
    slot: Slot,
    /// Only for a stream.
    first_event: Option<FirstEvent>,
}

impl hyper::body::Body for JudgedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let JudgedBody { body, slots, slot, first_event } = &mut *self;
        let next = ready!(Pin::new(&mut *body).poll_frame(context));
        match &next {
            Some(Ok(_)) => slots.note_activity(),
            Some(Err(_)) => slot.note_failure(Fault::BrokenOff),
            None => {}
        }

        if let Some(first_event) = first_event {
            if let Some(Ok(frame)) = &next
                && let Some(start) = frame.data_ref().and_then(|bytes| first_event.read(bytes))
            {
                slot.note_start(start);
            }
            // A body with a known length is not polled for its end.
            if next.is_none() || body.is_end_stream() {
                slot.note_start(first_event.at_end());
            }
        }
        Poll::Ready(next)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
