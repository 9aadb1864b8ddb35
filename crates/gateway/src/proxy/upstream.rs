//! The server's node: passes the request on a stream to the exposed URL, and names its caller.

use std::convert::Infallible;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use knhk_mesh::identity::NodeId;
use knhk_mesh::refusals::RefusalLog;
use knhk_mesh::streams::{Accepted, Stream};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::caller::read_card;
use super::{
    CALLER, CALLER_ID, OWN_PREFIX, PROBE, SERVER, STREAM_PATH, ServerUrl, exchange, failure,
    remove_headers, retarget, server_builder, set,
};
use crate::error::{Code, Error};
use crate::state::Host;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Servers believe these headers of a client on loopback, which they take for their own proxy.
const PROXY_HEADERS: [&str; 5] =
    ["forwarded", "x-forwarded-", "x-real-ip", "x-original-", "x-rewrite-url"];

/// Serves the one request of a stream. If the stream ends first, the server's connection closes.
pub(crate) async fn serve(
    host: Arc<Host>,
    server: Arc<ServerUrl>,
    refusals: Arc<RefusalLog>,
    accepted: Accepted,
) {
    let Accepted { node, agent, stream: Stream { io, status }, .. } = accepted;
    let log_refusal = |cause: String| {
        let by = if agent.is_empty() { "" } else { " by " };
        let request = format_args!("a call{by}{agent} to the server at {}", server.authority);
        refusals.record(format_args!("node {node}"), request, cause);
    };
    let refuse = |error: Error| {
        log_refusal(error.cause_for_log());
        failure(error)
    };
    let service = service_fn(|request: Request<Incoming>| {
        let response = forward(&host, &server, node, &agent, request.map(Body::new));
        async { Ok::<_, Infallible>(response.await.unwrap_or_else(&refuse)) }
    });
    let connection = server_builder().keep_alive(false).serve_connection(TokioIo::new(io), service);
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

async fn forward(
    host: &Host,
    server: &ServerUrl,
    node: NodeId,
    agent: &str,
    mut request: Request<Body>,
) -> Result<Response, Error> {
    if request.headers().contains_key(PROBE) {
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    let rest = request.uri().path().strip_prefix(STREAM_PATH);
    let path = server.path_for(rest.ok_or_else(|| Error::no_such_path("that path"))?)?;
    retarget(&mut request, &server.authority, &path)?;
    let headers = request.headers_mut();
    remove_headers(headers, |name| {
        name.starts_with(OWN_PREFIX) || PROXY_HEADERS.iter().any(|start| name.starts_with(start))
    });
    let label = host.name_of(node).await?.unwrap_or_else(|| node.to_string());
    set(headers, CALLER, &if agent.is_empty() { label } else { format!("{agent}@{label}") })?;
    set(headers, CALLER_ID, &node.to_string())?;
    let mut response = send(server, request).await.map_err(|error| Error {
        message: format!("at the node {}, {}", host.node.name(), error.message),
        ..error
    })?;
    remove_headers(response.headers_mut(), |name| name.starts_with(OWN_PREFIX));
    set(response.headers_mut(), SERVER, &server.to_string())?;
    Ok(response)
}

async fn send(server: &ServerUrl, request: Request<Body>) -> Result<Response, Error> {
    let down = |why: &dyn Display| {
        let help = "start the server, or check its log; its node has to reach it at this URL";
        Error::with_code(Code::Unreachable, format!("{server} does not answer: {why}"), help)
    };
    let connecting = TcpStream::connect((server.host.as_str(), server.port));
    let connected = timeout(CONNECT_TIMEOUT, connecting).await.map_err(|why| down(&why))?;
    let connection = connected.map_err(|why| down(&why))?;
    // A failure only delays events.
    let _ = connection.set_nodelay(true);
    exchange(Box::new(connection), request).await.map_err(|why| down(&why))
}

/// The server's A2A card; `None` if it answers, but has none.
pub(crate) async fn fetch_card(server: &ServerUrl) -> Result<Option<Value>, Error> {
    for file in ["agent-card.json", "agent.json"] {
        let mut request = Request::new(Body::empty());
        let path = server.path_for(&format!("/.well-known/{file}"))?;
        retarget(&mut request, &server.authority, &path)?;
        let response = send(server, request).await?;
        if response.status().is_server_error() {
            let message = format!("{server} answers {} for its card", response.status());
            return Err(Error::with_code(
                Code::Unavailable,
                message,
                "check the log of the server",
            ));
        }
        if response.status().is_success() {
            let card = serde_json::from_slice(&read_card(response.into_body()).await?);
            return Ok(card.ok().filter(Value::is_object));
        }
    }
    Ok(None)
}
