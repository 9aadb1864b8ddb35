//! Carries HTTP requests to a server that an agent has exposed (ADR 0108). Each request has a
//! stream of its own between the two nodes, on which they speak HTTP/1.1.
//!
//! ```text
//!   client ─► reach.rs ─► caller.rs ─► stream ─► upstream.rs ─► server
//!             `reach`     its node               the node of `expose`
//! ```
//!
//! For a pool, `pool.rs` at the caller's node first gets a slot from `slots.rs` at a server's node,
//! on the stream that then carries the request (ADR 0127).
//!
//! This file has what all hops do. Only `upstream.rs` is trusted with what a caller may reach.

mod addresses;
pub(crate) mod caller;
mod cards;
mod first_event;
mod half_close;
pub(crate) mod health;
pub(crate) mod members;
pub(crate) mod pool;
mod reach;
mod read_ahead;
pub(crate) mod slots;
mod subscription;
pub(crate) mod upstream;

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use http_body_util::BodyExt;
use hyper::client::conn::http1;
use hyper::header::{self, HeaderName, HeaderValue};
use hyper::{HeaderMap, Request, StatusCode, Version};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::JoinSet;

use crate::error::{Code, Error};

pub(crate) use addresses::ServerUrl;
pub use pool::PoolOptions;
pub use reach::Forwarder;

/// The prefix of `/v1/call/ADDRESS/PATH`.
pub(crate) const CALL_PATH: &str = "/v1/call/";
/// What precedes the path at the server on a stream, since that path may be empty.
const STREAM_PATH: &str = "/call";

/// All headers that begin with this belong to the mesh, and pass neither to nor from a server.
const OWN_PREFIX: &str = "knhk-mesh-";
/// From a client: the server's `Authorization`, since that header carries the node's token.
const AUTHORIZATION: &str = "knhk-mesh-authorization";
/// From a client: the agent that calls, and the number of its node in `knhk-mesh dev`.
const AGENT: &str = "knhk-mesh-agent";
const NODE: &str = "knhk-mesh-node";
/// From a client: the URL at which it reaches the server.
const BASE: &str = "knhk-mesh-base";
/// From a client: the server's node answers 204 itself. From the caller's node, the values below
/// ask for more.
const PROBE: &str = "knhk-mesh-probe";
/// The answer has the load in a line of JSON, and a further line after each change.
const PROBE_LOAD: &str = "load";
/// The answer comes when the stream has a slot, and a connection to the server.
const PROBE_SLOT: &str = "slot";
/// Marks that answer, and has the [`health::Tier`] of the server.
const SLOT: &str = "knhk-mesh-slot";
/// With [`PROBE_SLOT`]: the call asks for metadata, and waits for no other call.
const METADATA: &str = "knhk-mesh-metadata";
/// From a client: the [`PoolOptions`] in JSON. In the answer to a probe: the number of servers.
const POOL: &str = "knhk-mesh-pool";
/// To the server: the address of the caller, and the id of its node.
const CALLER: &str = "knhk-mesh-caller";
const CALLER_ID: &str = "knhk-mesh-caller-id";
/// From the server's node to the caller's: the URL that is exposed.
const SERVER: &str = "knhk-mesh-server";
/// To the client: the code of an error that is the mesh's, and not the server's.
const ERROR: &str = "knhk-mesh-error";

/// The headers that concern only one connection (RFC 9110, 7.6.1), and those of features that are
/// not forwarded.
const HOP_BY_HOP: [&str; 9] = [
    "connection",
    "expect",
    "keep-alive",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];
const MAX_BUFFER_BYTES: usize = 64 << 10;
/// A connection is closed after this long without a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

fn set(headers: &mut HeaderMap, name: &'static str, value: &str) -> Result<(), Error> {
    let wrong = |_| Error::usage(format!("{value:?} cannot be the header {name}"));
    headers.insert(name, HeaderValue::try_from(value).map_err(wrong)?);
    Ok(())
}

/// Removes the headers whose names match. Many servers read `_` and `.` in a name as `-`.
fn remove_headers(headers: &mut HeaderMap, matches: impl Fn(&str) -> bool) {
    let is_match = |name: &&HeaderName| matches(&name.as_str().replace(['_', '.'], "-"));
    for name in headers.keys().filter(is_match).cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}

/// Makes `response` the last one of its connection.
fn close_after(response: &mut Response) {
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
}

/// Fails if the body has a transfer coding that the next hop would not learn of.
fn check_coding(headers: &HeaderMap) -> Result<(), String> {
    let lists = headers.get_all(header::TRANSFER_ENCODING).iter();
    let codings = lists.flat_map(|list| list.as_bytes().split(|byte| *byte == b','));
    let is_plain = |coding: &[u8]| {
        [&b""[..], b"chunked", b"identity"].iter().any(|it| it.eq_ignore_ascii_case(coding))
    };
    let other = codings.map(<[u8]>::trim_ascii).find(|coding| !is_plain(coding));
    other.map_or(Ok(()), |coding| {
        Err(format!("the transfer coding {} is not forwarded", coding.escape_ascii()))
    })
}

/// Returns whether the body was chunked.
fn remove_hop_by_hop(headers: &mut HeaderMap) -> bool {
    let is_chunked = headers.contains_key(header::TRANSFER_ENCODING);
    let listed = headers.get_all(header::CONNECTION).iter().filter_map(|it| it.to_str().ok());
    let listed = listed.flat_map(|list| list.split(',')).map(|it| it.trim().to_ascii_lowercase());
    for name in listed.collect::<Vec<_>>().iter().map(String::as_str).chain(HOP_BY_HOP) {
        headers.remove(name);
    }
    if is_chunked {
        headers.remove(header::CONTENT_LENGTH);
    }
    is_chunked
}

/// Prepares a request for the next hop, with `path` and its own query. Headers that are set
/// afterwards cannot be removed through `Connection`.
fn retarget(request: &mut Request<Body>, host: &str, path: &str) -> Result<(), Error> {
    let wants_websocket = text(request.headers(), "upgrade")
        .is_some_and(|protocol| protocol.eq_ignore_ascii_case("websocket"));
    if wants_websocket || request.method() == hyper::Method::CONNECT {
        let help = "use plain requests, or server-sent events";
        return Err(Error::with_code(
            Code::Usage,
            "WebSockets and CONNECT are not forwarded",
            help,
        ));
    }
    check_coding(request.headers())
        .map_err(|why| Error::with_code(Code::Usage, why, "use Content-Encoding instead"))?;
    let query = request.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
    *request.uri_mut() = format!("{path}{query}").parse().map_err(Error::usage)?;
    *request.version_mut() = Version::HTTP_11;
    if remove_hop_by_hop(request.headers_mut()) {
        // Without it, hyper takes a GET to have no body.
        set(request.headers_mut(), "transfer-encoding", "chunked")?;
    }
    set(request.headers_mut(), "host", host)
}

trait Io: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}

/// A connection to the next hop, which is closed when it is dropped.
struct Connection {
    sender: http1::SendRequest<Body>,
    _task: JoinSet<hyper::Result<()>>,
}

impl Connection {
    async fn new(io: Box<dyn Io>) -> hyper::Result<Self> {
        let mut builder = http1::Builder::new();
        let handshake =
            builder.max_buf_size(MAX_BUFFER_BYTES).handshake(TokioIo::new(StallOnWriteError(io)));
        let (sender, connection) = handshake.await?;
        Ok(Connection { sender, _task: JoinSet::from_iter([connection]) })
    }

    async fn send(&mut self, request: Request<Body>) -> hyper::Result<Response> {
        self.sender.ready().await?;
        Ok(self.sender.send_request(request).await?.map(Body::new))
    }

    /// Prepares the last response for the hop before. The connection stays open until its body is
    /// dropped.
    fn pass_on(self, mut response: Response) -> Response {
        if let Err(why) = check_coding(response.headers()) {
            let help = "let the server use Content-Encoding instead";
            return failure(Error::with_code(Code::Unavailable, why, help));
        }
        remove_hop_by_hop(response.headers_mut());
        *response.version_mut() = Version::HTTP_11;
        with_guard(response, self)
    }
}

/// Sends one request on `io`.
async fn exchange(io: Box<dyn Io>, request: Request<Body>) -> hyper::Result<Response> {
    let mut connection = Connection::new(io).await?;
    let response = connection.send(request).await?;
    Ok(connection.pass_on(response))
}

/// Keeps `guard` until the body of `response` is dropped.
fn with_guard(response: Response, guard: impl Send + 'static) -> Response {
    response.map(|body| {
        Body::new(body.map_err(move |error| {
            let _held = &guard;
            error
        }))
    })
}

fn server_builder() -> hyper::server::conn::http1::Builder {
    let mut builder = hyper::server::conn::http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
    builder.max_buf_size(MAX_BUFFER_BYTES);
    builder
}

/// The response for an error of the mesh. Unless the request is at fault, the status is 502.
pub(crate) fn failure(error: Error) -> Response {
    let (kind, code) = (error.kind(), HeaderValue::from_static(error.kind().name()));
    let mut response = error.into_response();
    match kind {
        Code::Usage | Code::Unauthorized | Code::Denied | Code::NoSuchPath => {}
        Code::Busy => *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE,
        _ => *response.status_mut() = StatusCode::BAD_GATEWAY,
    }
    response.headers_mut().insert(ERROR, code);
    response
}

/// A connection on which a failed write stalls. A server may answer and close before it has read
/// the whole request, and hyper would drop that answer. Reading reports the end in any case.
struct StallOnWriteError(Box<dyn Io>);

fn stall_on_error<T>(result: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
    if matches!(result, Poll::Ready(Err(_))) { Poll::Pending } else { result }
}

impl AsyncRead for StallOnWriteError {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl AsyncWrite for StallOnWriteError {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        stall_on_error(Pin::new(&mut self.0).poll_write(cx, bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
