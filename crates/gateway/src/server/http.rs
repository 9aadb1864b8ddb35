//! Translates between HTTP and operations. Streams are sent as server-sent events.

use std::convert::Infallible;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, Uri};
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use axum::routing::{self, MethodFilter};
use futures_util::{Stream, StreamExt, stream};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use percent_encoding::percent_decode_str;
use tokio::time::{Instant, timeout_at};

use crate::error::{Code, Error, MAX_BODY};
use crate::operation::{Arguments, Entry, Incoming, Refusal, Reply, in_milliseconds};
use crate::operations;
use crate::state::Served;

/// Marks the requests that did not arrive on the socket.
#[derive(Clone, Copy)]
pub(super) struct OverTcp;

pub(super) fn router(served: &Served) -> Router {
    let mut router = super::page::files();
    for entry in operations::all() {
        let (path, start) = (entry.route.path, entry.route.start());
        let Ok(method) = MethodFilter::try_from(entry.route.method.clone()) else { continue };
        let served = served.clone();
        let route = routing::on(method, move |request| answer(entry, served, request));
        // If the name at the end is empty, the handler says what is wrong with that.
        if start != path {
            router = router.route(start, route.clone());
        }
        router = router.route(path, route);
    }
    router.fallback(no_such_path).method_not_allowed_fallback(no_such_method)
}

async fn no_such_path(uri: Uri) -> Error {
    let message = format!("there is nothing at {}", uri.path());
    Error::with_code(Code::NoSuchPath, message, "docs/HTTP.md lists the paths")
}

async fn no_such_method(method: Method, uri: Uri) -> (StatusCode, Error) {
    let message = format!("{} does not support {method}", uri.path());
    (StatusCode::METHOD_NOT_ALLOWED, Error::usage(message))
}

async fn answer(entry: Entry, served: Served, request: Request) -> Result<Response, Refusal> {
    let (parts, body) = request.into_parts();
    let name = parts.uri.path().strip_prefix(entry.route.start()).unwrap_or_default();
    let query = form_urlencoded::parse(parts.uri.query().unwrap_or_default().as_bytes());
    let arguments = Arguments {
        name: percent_decode_str(name).collect(),
        query: query.into_owned().collect(),
        body: read_body(body).await?,
    };
    let patience = patience(&parts);
    let is_from_owner = parts.extensions.get::<OverTcp>().is_none();
    Ok(match (entry.run)(served, Incoming { arguments, patience, is_from_owner }).await? {
        Reply::One(json) => ([(CONTENT_TYPE, "application/json")], json).into_response(),
        Reply::Many(events) => Sse::new(events_until(events, patience)).into_response(),
    })
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        (self.status, self.error).into_response()
    }
}

/// Ends a stream after `time`, with a comment that says why.
fn events_until(
    events: impl Stream<Item = String> + Unpin,
    time: Duration,
) -> impl Stream<Item = Result<Event, Infallible>> {
    let end = Instant::now() + time;
    stream::unfold(Some(events), move |events| async move {
        let mut events = events?;
        match timeout_at(end, events.next()).await {
            Ok(json) if Instant::now() < end || json.is_none() => {
                Some((Ok(Event::default().data(json?)), Some(events)))
            }
            _ => {
                let why = "the time is over; the header `Prefer: wait=SECONDS` asks for more";
                Some((Ok(Event::default().comment(why)), None))
            }
        }
    })
}

/// How long a request is meant to wait. On loopback, a client that reads each answer to its end
/// must not hang, so it has to ask for more than a second (RFC 7240).
pub(super) fn patience(parts: &Parts) -> Duration {
    let list = |name| {
        let texts = parts.headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
        texts.flat_map(|text| text.split([',', ';'])).map(str::trim)
    };
    let seconds = list("prefer").find_map(|wish| {
        let time = wish.strip_prefix("wait=")?;
        time.parse().ok().or_else(|| Some(in_milliseconds(time).ok()?.div_ceil(1_000)))
    });
    let can_wait = parts.extensions.get::<OverTcp>().is_none()
        || list("accept").any(|accepted| accepted == "text/event-stream");
    Duration::from_secs(seconds.unwrap_or(if can_wait { u64::MAX } else { 1 }).min(u32::MAX.into()))
}

pub(super) async fn read_body(body: Body) -> Result<Bytes, Error> {
    match Limited::new(body, MAX_BODY).collect().await {
        Ok(all) => Ok(all.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(Error::body_too_large()),
        Err(error) => Err(Error::usage(error)),
    }
}
