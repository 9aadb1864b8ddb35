//! The caller's node: serves `/v1/call/ADDRESS/PATH` through a stream to that agent.

use axum::body::{Body, Bytes};
use axum::response::Response;
use http_body_util::{BodyExt, Limited};
use hyper::body::Body as _;
use hyper::{Method, Request, header};
use knhk_mesh::config::is_name;
use knhk_mesh::streams::{Stream, StreamError};
use knhk_mesh::{Address, FindError, Mesh, SendError, Verb};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use super::{
    AGENT, AUTHORIZATION, BASE, CALL_PATH, NODE, OWN_PREFIX, PROBE, SERVER, STREAM_PATH, ServerUrl,
    exchange, remove_headers, retarget, set, text, with_guard,
};
use crate::error::{Code, Error};
use crate::operation::{Authority, Origin};
use crate::state::Served;

/// The ends of the paths at which A2A serves a card.
const CARD_PATHS: [&str; 5] = [
    "/.well-known/agent-card.json",
    "/.well-known/agent.json",
    "/extendedAgentCard",
    "/agent/authenticatedExtendedCard",
    "/v1/card",
];
/// The methods of JSON-RPC whose result is a card.
const CARD_METHODS: [&str; 2] = ["GetExtendedAgentCard", "agent/getAuthenticatedExtendedCard"];
/// A request for one of these methods is no longer than this.
const MAX_CARD_REQUEST_BYTES: u64 = 1_024;
const MAX_CARD_BYTES: usize = 4 << 20;

/// Forwards a request, and returns the server's response as soon as its head is there.
pub(crate) async fn call(
    served: &Served,
    origin: Origin,
    mut request: Request<Body>,
) -> Result<Response, Error> {
    let path = request.uri().path().strip_prefix(CALL_PATH).unwrap_or_default().to_owned();
    let (name, rest) = path.split_at(path.find('/').unwrap_or(path.len()));
    let address = percent_decode_str(name).decode_utf8_lossy().into_owned();
    let node = authorize(served, origin, request.headers(), &address)?;
    let base = text(request.headers(), BASE).map(String::from).unwrap_or_else(|| {
        let host = text(request.headers(), "host").unwrap_or("localhost");
        format!("http://{host}{CALL_PATH}{name}")
    });
    retarget(&mut request, "mesh", &format!("{STREAM_PATH}{rest}"))?;
    let headers = request.headers_mut();
    headers.remove(header::AUTHORIZATION);
    if let Some(credentials) = headers.remove(AUTHORIZATION) {
        headers.insert(header::AUTHORIZATION, credentials);
    }
    remove_headers(headers, |name| name.starts_with(OWN_PREFIX) && name != PROBE);
    let card = card_position(&mut request, rest).await?;
    if card.is_some() {
        remove_headers(request.headers_mut(), |name| ["accept-encoding", "range"].contains(&name));
    }

    let to = find(&node, &address).await?;
    let failed = |why, was_open| stream_failure(&address, &to.agent, why, was_open);
    let Stream { io, status } =
        node.open_stream(to.node, &to.agent).await.map_err(|why| failed(why, false))?;
    let response = exchange(Box::new(io), request).await;
    let response =
        response.map_err(|_| failed(status.error().unwrap_or(StreamError::Lost), true))?;
    rewrite(with_guard(response, status), card, base.trim_end_matches('/')).await
}

/// Checks the token and the pass, and returns the node in the name of the calling agent.
fn authorize(
    served: &Served,
    origin: Origin,
    headers: &hyper::HeaderMap,
    address: &str,
) -> Result<Mesh, Error> {
    let number = text(headers, NODE).map_or(Ok(0), str::parse).map_err(Error::usage)?;
    let node = served.node(number)?;
    let may = Authority::new(origin, node.rights());
    let agent = text(headers, AGENT).or(may.token().map(|token| token.agent.as_str()));
    let callee = address.rsplit_once('@').map_or(address, |(agent, _)| agent);
    if let Some(wrong) = agent.into_iter().chain([callee]).find(|name| !is_name(name)) {
        return Err(Error::usage(SendError::AgentName(wrong.into())));
    }
    agent.map_or(Ok(()), |agent| may.name(agent))?;
    may.require(Verb::Call, callee)?;
    Ok(node.named(agent.unwrap_or_default()))
}

async fn find(node: &Mesh, address: &str) -> Result<Address, Error> {
    if address.contains('@') {
        return Ok(node.resolve(address).await?);
    }
    match node.find_agent(address).await {
        Ok((found, _)) => Ok(found),
        Err(FindError::UnknownAddress(_)) => {
            let help = "see `knhk-mesh agents`; `knhk-mesh expose` has to run beside the server";
            Err(Error::with_code(Code::NotFound, format!("no agent is called {address:?}"), help))
        }
        Err(error) => Err(error.into()),
    }
}

fn stream_failure(address: &str, agent: &str, why: StreamError, was_open: bool) -> Error {
    let (code, help) = match why {
        StreamError::NoListener => (Code::NotFound, "run `knhk-mesh expose` beside the server"),
        StreamError::NotAllowed => (Code::Denied, "join with an invitation that has the right"),
        StreamError::Full => (Code::Busy, "end some calls, or try again later"),
        StreamError::NodeOutdated => (Code::Conflict, "upgrade it; see `knhk-mesh peers`"),
        _ if was_open => {
            (Code::Unreachable, "the server may have got the request; see `knhk-mesh peers`")
        }
        _ => {
            (Code::Unreachable, "nothing was sent; try again when `knhk-mesh peers` shows its node")
        }
    };
    let error = Error::with_code(code, format!("{address} cannot be called: {why}"), help);
    if code == Code::Denied {
        error.with(&json!({ "right": format!("call:{agent}") }))
    } else {
        error
    }
}

/// If the response to `request` has a card, returns the JSON pointer to it.
async fn card_position(
    request: &mut Request<Body>,
    path: &str,
) -> Result<Option<&'static str>, Error> {
    if request.method() == Method::GET {
        return Ok(CARD_PATHS.iter().any(|end| path.ends_with(end)).then_some(""));
    }
    let is_json = text(request.headers(), "content-type").is_some_and(|it| it.contains("json"));
    let length = request.body().size_hint().exact();
    if !is_json || length.is_none_or(|length| length > MAX_CARD_REQUEST_BYTES) {
        return Ok(None);
    }
    let body = std::mem::take(request.body_mut()).collect().await.map_err(Error::usage)?.to_bytes();
    let call: Value = serde_json::from_slice(&body).unwrap_or_default();
    *request.body_mut() = body.into();
    Ok(CARD_METHODS.iter().any(|method| call["method"] == *method).then_some("/result"))
}

/// Replaces the server's addresses by `base`.
async fn rewrite(
    mut response: Response,
    card: Option<&str>,
    base: &str,
) -> Result<Response, Error> {
    // Without this header, the other node has answered itself.
    let Some(server) = text(response.headers(), SERVER) else { return Ok(response) };
    let server = ServerUrl::parse(server)?;
    response.headers_mut().remove(SERVER);
    if let Some(location) = text(response.headers(), "location") {
        match server.link_for(location, base) {
            Some(location) => set(response.headers_mut(), "location", &location)?,
            None if response.status().is_redirection() => {
                let message = format!("the server redirects to {location:?}, outside of {server}");
                let help = "expose a URL that includes this one";
                return Err(Error::with_code(Code::Unavailable, message, help));
            }
            None => drop(response.headers_mut().remove(header::LOCATION)),
        }
    }
    let Some(pointer) = card.filter(|_| response.status().is_success()) else {
        return Ok(response);
    };
    let (mut head, body) = response.into_parts();
    let mut body = read_card(body).await?;
    if let Ok(mut json) = serde_json::from_slice::<Value>(&body)
        && let Some(card) = json.pointer_mut(pointer)
    {
        server.rewrite_card(card, base)?;
        body = json.to_string().into();
        head.headers.remove(header::CONTENT_LENGTH);
    }
    Ok(Response::from_parts(head, body.into()))
}

pub(super) async fn read_card(body: Body) -> Result<Bytes, Error> {
    let all = Limited::new(body, MAX_CARD_BYTES).collect().await.map_err(|why| {
        let help = "a card has at most 4 MiB; check the log of the server";
        Error::with_code(Code::Unavailable, format!("the card cannot be read: {why}"), help)
    });
    Ok(all?.to_bytes())
}
