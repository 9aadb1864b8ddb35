//! The caller's node: serves `/v1/call/ADDRESS/PATH` through a stream to that agent.

use std::convert::Infallible;

use axum::body::{Body, Bytes};
use axum::response::Response;
use futures_util::stream;
use hyper::header::{self, HeaderValue};
use hyper::{Method, Request, StatusCode};
use knhk_mesh::config::is_name;
use knhk_mesh::streams::StreamError;
use knhk_mesh::{Address, FindError, Mesh, SendError, Verb};
use percent_encoding::percent_decode_str;
use serde_json::json;

use super::health::Kind;
use super::members::Channel;
use super::pool::Pools;
use super::{
    AGENT, AUTHORIZATION, BASE, CALL_PATH, NODE, OWN_PREFIX, POOL, PROBE, PoolOptions, SERVER,
    STREAM_PATH, ServerUrl, cards, read_ahead, remove_headers, retarget, set, text,
};
use crate::error::{Code, Error};
use crate::operation::{Authority, Origin};
use crate::state::Served;

/// Forwards a request, and returns the server's response as soon as its head is there.
pub(crate) async fn call(
    served: &Served,
    pools: &Pools,
    origin: Origin,
    mut request: Request<Body>,
) -> Result<Response, Error> {
    let path = request.uri().path().strip_prefix(CALL_PATH).unwrap_or_default().to_owned();
    let (name, rest) = path.split_at(path.find('/').unwrap_or(path.len()));
    let address = percent_decode_str(name).decode_utf8_lossy().into_owned();
    let (node, agent) = authorize(served, origin, request.headers(), &address)?;
    let pool = request.headers().get(POOL).map(|it| PoolOptions::parse(it.as_bytes(), &address));
    let pool = pool.transpose()?;
    let is_probe = request.headers().contains_key(PROBE);
    let is_head = request.method() == Method::HEAD;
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
    // `Referer` would show the secret of `reach` to the server.
    remove_headers(headers, |name| name.starts_with(OWN_PREFIX) || name == "referer");
    if is_probe {
        set(headers, PROBE, "1")?;
    }
    let card = cards::prepare_request(&mut request, rest).await;

    let failed = |why, was_open| stream_failure(&address, why, was_open);
    let channel = match pool {
        Some(options) if is_probe => return pools.probe((&node, &agent), &address, &options).await,
        Some(options) => {
            let for_metadata = Kind::of(request.method(), rest) == Kind::Metadata;
            let waiting = pools.acquire((&node, &agent), &address, &options, for_metadata);
            read_ahead::during(request.body_mut(), waiting).await?
        }
        None => {
            let to = find(&node, &address).await?;
            Channel::open(&node, to.node, &to.agent).await.map_err(|why| failed(why, false))?
        }
    };
    let mut response = channel.finish(request).await.map_err(|why| failed(why, true))?;
    // Without this header, the other node has answered itself.
    let Some(server) = response.headers_mut().remove(SERVER) else { return Ok(response) };
    let server = ServerUrl::parse(server.to_str().unwrap_or_default())?;
    let base = base.trim_end_matches('/');
    rewrite_locations(&mut response, rest, &server, base)?;
    if is_head || [StatusCode::NO_CONTENT, StatusCode::NOT_MODIFIED].contains(&response.status()) {
        // The router would add the length of an empty body.
        *response.body_mut() = Body::from_stream(stream::empty::<Result<Bytes, Infallible>>());
    } else if let Some(position) = card {
        return cards::rewrite(response, position, &server, base).await;
    }
    Ok(response)
}

/// Gives each `Location` in the response for the path `rest` the caller's URL.
fn rewrite_locations(
    response: &mut Response,
    rest: &str,
    server: &ServerUrl,
    base: &str,
) -> Result<(), Error> {
    let all = Vec::from_iter(response.headers().get_all(header::LOCATION).iter().cloned());
    response.headers_mut().remove(header::LOCATION);
    for value in all {
        let location = String::from_utf8_lossy(value.as_bytes()).into_owned();
        let new = match server.link_for(&server.anchored(&location, rest), base) {
            Some(new) if new == location => value,
            Some(new) => HeaderValue::try_from(new).map_err(Error::usage)?,
            None if response.status().is_redirection() => {
                let message = format!("the server redirects to {location:?}, outside of {server}");
                let help = "expose a URL that includes this one";
                return Err(Error::with_code(Code::Unavailable, message, help));
            }
            None => continue,
        };
        response.headers_mut().append(header::LOCATION, new);
    }
    Ok(())
}

/// Checks the token and the pass. Returns the node in the name of the calling agent, and that name.
fn authorize(
    served: &Served,
    origin: Origin,
    headers: &hyper::HeaderMap,
    address: &str,
) -> Result<(Mesh, String), Error> {
    let number = text(headers, NODE).map_or(Ok(0), str::parse).map_err(Error::usage)?;
    let node = served.node(number)?;
    let may = Authority::new(origin, node.rights());
    let agent = text(headers, AGENT).or(may.token().map(|token| token.agent.as_str()));
    let callee = agent_of(address);
    if let Some(wrong) = agent.into_iter().chain([callee]).find(|name| !is_name(name)) {
        return Err(Error::usage(SendError::AgentName(wrong.into())));
    }
    agent.map_or(Ok(()), |agent| may.name(agent))?;
    may.require(Verb::Call, callee)?;
    let agent = agent.unwrap_or_default();
    Ok((node.named(agent), agent.into()))
}

/// The agent of `name` or `name@node`.
fn agent_of(address: &str) -> &str {
    address.rsplit_once('@').map_or(address, |(agent, _)| agent)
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

fn stream_failure(address: &str, why: StreamError, was_open: bool) -> Error {
    let (code, help) = match why {
        StreamError::NoListener => (Code::NotFound, "run `knhk-mesh expose` beside the server"),
        StreamError::NotAllowed => (Code::Denied, "join with an invitation that has the right"),
        StreamError::Full => (Code::Busy, "end some calls, or try again later"),
        _ if was_open => {
            (Code::Unreachable, "the server may have got the request; see `knhk-mesh peers`")
        }
        _ => {
            (Code::Unreachable, "nothing was sent; try again when `knhk-mesh peers` shows its node")
        }
    };
    let error = Error::with_code(code, format!("{address} cannot be called: {why}"), help);
    if code == Code::Denied {
        error.with(&json!({ "right": format!("call:{}", agent_of(address)) }))
    } else {
        error
    }
}
