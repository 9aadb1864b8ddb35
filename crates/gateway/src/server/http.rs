//! Translates between HTTP and operations. Streams are sent as server-sent events.

use std::borrow::Cow;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, ETAG};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use axum::response::sse::{Event, Sse};
use axum::response::{AppendHeaders, IntoResponse, Response};
use axum::routing::{self, MethodFilter};
use axum::{Extension, Router};
use futures_util::{Stream, StreamExt, stream};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use tokio::time::{Instant, timeout_at};
use tokio_tungstenite::tungstenite::handshake::server::create_response;

use super::{Connection, IDLE_TIMEOUT, Upgrade};
use crate::error::{Error, MAX_BODY};
use crate::operation::{
    Arguments, Download, Entry, Headers, Incoming, KEEP_ALIVE, Refusal, Reply, StreamItem,
};
use crate::proxy::pool::Pools;
use crate::state::Served;
use crate::{operations, proxy, wire};

/// Adds all operations to `router`.
pub(super) fn router(mut router: Router, served: &Served) -> Router {
    for entry in operations::all() {
        let path = entry.route.path;
        let start = entry.route.start();
        let Ok(method) = MethodFilter::try_from(entry.route.method.clone()) else { continue };
        let served = served.clone();
        let handler =
            move |Extension(connection), request| answer(entry, served, connection, request);
        let route = routing::on(method, handler);
        // Also route an empty name to the handler, which gives a better error than 404.
        if start != path {
            router = router.route(start, route.clone());
        }
        router = router.route(path, route);
    }
    let (callee, pools) = (served.clone(), Arc::new(Pools::default()));
    let call = move |Extension(connection), request| async move {
        call(&connection, &callee, &pools, request).await.unwrap_or_else(proxy::failure)
    };
    router = router.route(&format!("{}{{*target}}", proxy::CALL_PATH), routing::any(call));
    let served = served.clone();
    let upgrade =
        move |Extension(connection), request| async move { upgrade(&connection, &served, request) };
    let router = router.route(wire::PATH, routing::get(upgrade));
    router.fallback(no_such_path).method_not_allowed_fallback(no_such_method)
}

async fn no_such_path(uri: Uri) -> Error {
    Error::no_such_path(uri.path())
}

async fn no_such_method(method: Method, uri: Uri) -> (StatusCode, Error) {
    (StatusCode::METHOD_NOT_ALLOWED, Error::no_such_method(uri.path(), method.as_str()))
}

async fn answer(
    entry: Entry,
    served: Served,
    connection: Connection,
    request: Request,
) -> Result<Response, Refusal> {
    let (parts, body) = request.into_parts();
    let origin = connection.authenticate(&served, &parts.headers)?;
    let name = parts.uri.path().strip_prefix(entry.route.start()).unwrap_or_default();
    let query = parts.uri.query().unwrap_or_default();
    let arguments = match entry.route.transfers {
        true => Arguments { stream: Some(body), ..Arguments::unescape(name, query, Bytes::new()) },
        false => Arguments::unescape(name, query, read_body(body).await?),
    };
    if entry.route.waits || entry.route.transfers {
        connection.make_persistent(&served)?;
    }
    let headers = headers(&parts, connection.is_from_owner());
    let wait_limit = headers.wait_limit();
    let may_keep = entry.route.transfers && served.has_spare_connections();
    let (head, reply) = entry.run(served, Incoming { arguments, headers, origin }).await?;
    let body = match reply {
        _ if head.status == StatusCode::NOT_MODIFIED => ().into_response(),
        Reply::One(json) => ([(CONTENT_TYPE, "application/json")], json).into_response(),
        Reply::Many(events) => Sse::new(events_until(events, wait_limit)).into_response(),
        Reply::Bytes(Download { length, etag, body }) => {
            let kind = (CONTENT_TYPE, "application/octet-stream".into());
            ([kind, (CONTENT_LENGTH, length.to_string()), (ETAG, etag)], body).into_response()
        }
    };
    // Clients keep the connection of a transfer for the next one only if they are told so.
    let keep_alive =
        may_keep.then(|| ("keep-alive", format!("timeout={}", IDLE_TIMEOUT.as_secs())));
    Ok((head.status, AppendHeaders(head.headers), AppendHeaders(keep_alive), body).into_response())
}

/// Forwards a request to an exposed server.
async fn call(
    connection: &Connection,
    served: &Served,
    pools: &Pools,
    request: Request,
) -> Result<Response, Error> {
    let origin = connection.authenticate(served, request.headers())?;
    connection.make_persistent(served)?;
    proxy::caller::call(served, pools, origin, request).await
}

/// Answers the handshake of a WebSocket (RFC 6455, 4.2), and marks the connection as persistent.
fn upgrade(
    connection: &Connection,
    served: &Served,
    mut request: Request,
) -> Result<Response, Error> {
    let origin = connection.authenticate(served, request.headers())?;
    let mut head = hyper::Request::new(());
    head.headers_mut().clone_from(request.headers());
    let answer = create_response(&head).map_err(|error| {
        Error::usage(format!("{} takes only the handshake of a WebSocket: {error}", wire::PATH))
    })?;
    connection.make_persistent(served)?;
    let sender = connection.sender(served, request.headers());
    let stream = hyper::upgrade::on(&mut request);
    connection.state.lock().upgrade = Some(Upgrade { stream, origin, sender });
    Ok(answer.map(|()| Body::empty()))
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        (self.status, self.error).into_response()
    }
}

/// Converts a stream to server-sent events, and ends it after `time` with a comment that says why.
/// While it is idle, empty comments serve as keep-alives, because some clients and proxies close a
/// silent stream.
fn events_until(
    events: impl Stream<Item = StreamItem<String>> + Unpin,
    time: Duration,
) -> impl Stream<Item = Result<Event, Infallible>> {
    let end = Instant::now() + time;
    stream::unfold(Some(events), move |events| async move {
        let mut events = events?;
        match timeout_at(end.min(Instant::now() + KEEP_ALIVE), events.next()).await {
            Err(_) if Instant::now() < end => {
                Some((Ok(Event::default().comment("")), Some(events)))
            }
            Ok(item) if Instant::now() < end || item.is_none() => {
                let StreamItem { event, position } = item?;
                let data = event.into_iter().fold(Event::default(), Event::data);
                let both = position.into_iter().fold(data, Event::id);
                Some((Ok(both), Some(events)))
            }
            _ => {
                let why = "the request timed out; the header `Prefer: wait=SECONDS` asks for more";
                Some((Ok(Event::default().comment(why)), None))
            }
        }
    })
}

/// Parses the headers of a request. On loopback, the wait defaults to one second unless the client
/// accepts `text/event-stream`, so that a client which reads each answer to its end does not hang.
pub(super) fn headers(parts: &Parts, is_from_owner: bool) -> Headers {
    // Values that are not ASCII are kept: dropping one would silently ignore an idempotency key or
    // a precondition.
    let all = parts.headers.iter();
    let texts: Vec<_> = all.map(|(name, value)| (name.as_str(), text_of(value))).collect();
    let lines = || texts.iter().map(|(name, value)| (*name, &**value));
    let mut headers = Headers::read(lines());
    let wants_events =
        |(name, value): (_, &str)| name == "accept" && value.contains("text/event-stream");
    if !is_from_owner && !lines().any(wants_events) {
        headers.wait.get_or_insert(Duration::from_secs(1));
    }
    headers
}

/// Returns the bearer token of a request, or an empty text.
pub(super) fn bearer(headers: &HeaderMap) -> &str {
    let value = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok());
    let parts = value.and_then(|value| value.split_once(' '));
    parts.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer")).map_or("", |it| it.1.trim())
}

/// Reads a value as UTF-8, or else as ISO 8859-1.
fn text_of(value: &HeaderValue) -> Cow<'_, str> {
    let bytes = value.as_bytes();
    str::from_utf8(bytes)
        .map_or_else(|_| bytes.iter().copied().map(char::from).collect(), Cow::from)
}

pub(super) async fn read_body(body: Body) -> Result<Bytes, Error> {
    match Limited::new(body, MAX_BODY).collect().await {
        Ok(all) => Ok(all.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(Error::body_too_large()),
        Err(error) => Err(Error::usage(error)),
    }
}
