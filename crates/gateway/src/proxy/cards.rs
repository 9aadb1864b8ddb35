//! Finds the A2A cards among the responses of a server, and gives them the caller's URL.

use axum::body::{Body, Bytes};
use axum::response::Response;
use http_body_util::{BodyExt, Limited};
use hyper::body::Body as _;
use hyper::{HeaderMap, Method, Request};
use percent_encoding::percent_decode_str;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::read_ahead::peek;
use super::{ServerUrl, remove_headers, text};
use crate::error::{Code, Error};

/// The ends of the paths at which A2A serves a card.
const WELL_KNOWN_PATHS: [&str; 2] = ["/.well-known/agent-card.json", "/.well-known/agent.json"];
/// Other servers may have these paths too.
const OTHER_PATHS: [&str; 3] =
    ["/extendedAgentCard", "/agent/authenticatedExtendedCard", "/v1/card"];
/// A card has one of these lists.
const CARD_FIELDS: [&str; 3] = ["skills", "supportedInterfaces", "additionalInterfaces"];
/// The methods of JSON-RPC whose result is a card.
const CARD_METHODS: [&str; 2] = ["GetExtendedAgentCard", "agent/getAuthenticatedExtendedCard"];
/// A request for one of these methods is no longer than this.
const MAX_CARD_REQUEST_BYTES: usize = 8 << 10;
const MAX_CARD_BYTES: usize = 4 << 20;

/// Where a response has a card.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Position {
    Body,
    /// The body, if it looks like a card.
    MaybeBody,
    /// The `result` of a JSON-RPC response.
    RpcResult,
}

fn media_type(headers: &HeaderMap) -> String {
    let value = text(headers, "content-type").unwrap_or_default();
    value.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

/// Tells whether the response to `request` may have a card, and if so asks for it as plain text.
pub(super) async fn prepare_request(request: &mut Request<Body>, path: &str) -> Option<Position> {
    let position = position(request, path).await?;
    remove_headers(request.headers_mut(), |name| ["accept-encoding", "range"].contains(&name));
    Some(position)
}

async fn position(request: &mut Request<Body>, path: &str) -> Option<Position> {
    if request.method() == Method::GET {
        let path = percent_decode_str(path).decode_utf8_lossy();
        let is_among =
            |ends: &[&str]| ends.iter().any(|it| path.trim_end_matches('/').ends_with(it));
        let maybe = is_among(&OTHER_PATHS).then_some(Position::MaybeBody);
        return is_among(&WELL_KNOWN_PATHS).then_some(Position::Body).or(maybe);
    }
    let kind = media_type(request.headers());
    let may_be_call = match request.body().size_hint().exact() {
        Some(length) => {
            kind.contains("json") && (1..=MAX_CARD_REQUEST_BYTES as u64).contains(&length)
        }
        // A client that streams lines of JSON may wait for the response first.
        None => kind == "application/json" || kind.ends_with("+json"),
    };
    if !may_be_call {
        return None;
    }
    let is_whole =
        |json: &[u8]| !serde_json::from_slice::<IgnoredAny>(json).is_err_and(|it| it.is_eof());
    let call = peek(request.body_mut(), MAX_CARD_REQUEST_BYTES, is_whole).await;
    let call: Value = serde_json::from_slice(&call).ok()?;
    CARD_METHODS.iter().any(|method| call["method"] == *method).then_some(Position::RpcResult)
}

/// Replaces the server's addresses by `base`. A response without a card stays as it is.
pub(super) async fn rewrite(
    mut response: Response,
    position: Position,
    server: &ServerUrl,
    base: &str,
) -> Result<Response, Error> {
    let kind = media_type(response.headers());
    let is_other = position == Position::MaybeBody && !kind.is_empty() && !kind.ends_with("json");
    if !response.status().is_success() || is_other {
        return Ok(response);
    }
    let bytes = peek(response.body_mut(), MAX_CARD_BYTES, |_| false).await;
    if bytes.len() > MAX_CARD_BYTES && position != Position::MaybeBody {
        return Err(unreadable(&"it is too long"));
    }
    let Ok(mut json) = serde_json::from_slice::<Value>(&bytes) else { return Ok(response) };
    let is_card = |it: &&mut Value| {
        position != Position::MaybeBody || CARD_FIELDS.iter().any(|name| it[name].is_array())
    };
    let pointer = if position == Position::RpcResult { "/result" } else { "" };
    if let Some(card) = json.pointer_mut(pointer).filter(is_card) {
        server.rewrite_card(card, base)?;
        *response.body_mut() = json.to_string().into();
        let outdated = ["content-length", "content-digest", "repr-digest", "digest"];
        remove_headers(response.headers_mut(), |name| outdated.contains(&name));
    }
    Ok(response)
}

fn unreadable(why: &dyn std::fmt::Display) -> Error {
    let help = "a card has at most 4 MiB; check the log of the server";
    Error::with_code(Code::Unavailable, format!("the card cannot be read: {why}"), help)
}

pub(super) async fn read_card(body: Body) -> Result<Bytes, Error> {
    let all = Limited::new(body, MAX_CARD_BYTES).collect().await;
    Ok(all.map_err(|why| unreadable(&why))?.to_bytes())
}
