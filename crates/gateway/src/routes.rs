//! The router, and what every request has in common: a node, a scope and parameters.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{FromRequest, FromRequestParts, Query, Request};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, Uri};
use axum::{Json, Router, body::Bytes};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use knhk_mesh::config::is_name;
use knhk_mesh::{AgentState, Mesh, NotADuration, SendError, Stopped, parse_duration};
use percent_encoding::percent_decode_str;
use schemars::JsonSchema;
use serde::de::{self, DeserializeOwned};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

use crate::agents::StateName;
use crate::attached::Host;
use crate::error::Error;
use crate::loopback::OverTcp;
use crate::openapi::Operation;
use crate::operations::{self, NAME};
use crate::server::Served;

/// The longest body in bytes: a member of a set with 64,000 bytes, each escaped in JSON.
pub const MAX_BODY: usize = 512 * 1024;

/// The result of most requests.
pub(crate) type Answer<T> = Result<Json<T>, Error>;

pub(crate) fn router(served: Served) -> Router {
    let mut router = crate::page::files();
    for Operation { path, route, .. } in operations::all() {
        // If the name at the end is empty, the handler says what is wrong with that.
        if let Some((start, _)) = path.split_once('{') {
            router = router.route(start, route.clone());
        }
        router = router.route(path, route);
    }
    router.fallback(no_such_path).method_not_allowed_fallback(no_such_method).with_state(served)
}

async fn no_such_path(uri: Uri) -> Error {
    let message = format!("there is nothing at {}", uri.path());
    Error::new("no_such_path", message, "docs/CLI.md lists the paths")
}

async fn no_such_method(method: Method, uri: Uri) -> (StatusCode, Error) {
    let message = format!("{} does not support {method}", uri.path());
    (StatusCode::METHOD_NOT_ALLOWED, Error::usage(message))
}

/// The parameters in the query. Each request uses some of them; unknown ones are refused.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Params {
    /// The state of the whole mesh, or that of the node's region.
    pub(crate) scope: Scope,
    /// The number of the node in `knhk-mesh dev`.
    pub(crate) node: usize,
    /// The first characters of the keys or names; without it, all of them.
    prefix: String,
    /// Whether a watch begins with the keys that exist.
    pub(crate) existing: bool,
    /// How old the messages may be with which a subscription begins.
    #[serde(deserialize_with = "milliseconds")]
    #[schemars(with = "u64")]
    pub(crate) since_ms: Option<u64>,
    /// The type of the value.
    #[serde(rename = "type")]
    #[schemars(with = "String")]
    pub(crate) kind: Option<String>,
    /// The time after which a new value is no longer shown.
    #[serde(deserialize_with = "milliseconds")]
    #[schemars(with = "u64")]
    pub(crate) ttl_ms: Option<u64>,
    /// The agent in whose name the request is made.
    #[schemars(with = "String", pattern(NAME))]
    pub(crate) agent: Option<String>,
    /// Whether to wait for a direct message.
    pub(crate) wait: bool,
    /// Whether to explain the reputation of each node, or the topology in the status.
    pub(crate) explain: bool,
    /// The skill of the agents to find.
    #[schemars(with = "String")]
    pub(crate) skill: Option<String>,
    /// The state of the agents to find.
    #[schemars(with = "StateName")]
    pub(crate) state: Option<AgentState>,
    /// The region of the agents to find.
    #[schemars(with = "String")]
    pub(crate) region: Option<String>,
    /// The most agents to list.
    #[schemars(with = "usize")]
    pub(crate) limit: Option<usize>,
}

/// Reads a number of milliseconds, or a duration such as `7d`.
fn milliseconds<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    let text = String::deserialize(from)?;
    text.parse().or_else(|_| in_milliseconds(&text)).map(Some).map_err(de::Error::custom)
}

fn in_milliseconds(text: &str) -> Result<u64, NotADuration> {
    parse_duration(text).map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
}

/// The two scopes of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Scope {
    #[default]
    Mesh,
    Region,
}

impl Scope {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Scope::Mesh => "mesh",
            Scope::Region => "region",
        }
    }

    pub(crate) fn other(self) -> Scope {
        match self {
            Scope::Mesh => Scope::Region,
            Scope::Region => Scope::Mesh,
        }
    }
}

/// A request without its body.
pub(crate) struct Call {
    /// The node, for the scope that was asked for.
    pub(crate) node: Mesh,
    pub(crate) host: Arc<Host>,
    pub(crate) params: Params,
    /// How long a stream lasts, or the inbox waits.
    pub(crate) patience: Duration,
    path: String,
}

impl Call {
    /// What follows `start` in the path, decoded.
    pub(crate) fn rest(&self, start: &str) -> Vec<u8> {
        let rest = self.path.strip_prefix(start).unwrap_or_default();
        percent_decode_str(rest).collect()
    }

    pub(crate) fn prefix(&self) -> &str {
        &self.params.prefix
    }
}

impl FromRequestParts<Served> for Call {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, served: &Served) -> Result<Self, Error> {
        let params = Query::<Params>::try_from_uri(&parts.uri);
        let Query(params) = params.map_err(|error| Error::usage(error.body_text()))?;
        let node = served.node(params.node)?;
        let node = if params.scope == Scope::Region { node.region() } else { node };
        if let Some(bad) = params.agent.as_ref().filter(|agent| !is_name(agent)) {
            return Err(Error::usage(SendError::AgentName(bad.clone())));
        }
        let node = params.agent.iter().fold(node, |node, agent| node.named(agent));
        let host = served.nodes.host(params.node).ok_or(Stopped)?;
        params.agent.iter().for_each(|agent| host.seen.add(node.node_id(), agent));
        let path = parts.uri.path().to_owned();
        Ok(Call { node, host, params, patience: patience(parts), path })
    }
}

/// How long a request is meant to wait. On loopback, a client that reads each answer to its end
/// must not hang, so it has to ask for more than a second (RFC 7240).
pub(crate) fn patience(parts: &Parts) -> Duration {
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

/// The body of a request.
pub(crate) struct Body(pub(crate) Bytes);

impl Body {
    pub(crate) async fn read(body: axum::body::Body) -> Result<Self, Error> {
        match Limited::new(body, MAX_BODY).collect().await {
            Ok(all) => Ok(Body(all.to_bytes())),
            Err(error) if error.is::<LengthLimitError>() => Err(Error::body_too_large()),
            Err(error) => Err(Error::usage(error)),
        }
    }

    /// The body as a JSON object, whatever its content type is.
    pub(crate) fn json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        // serde would also read a struct from a list.
        serde_json::from_slice(&self.0)
            .and_then(with_durations)
            .and_then(|object| serde_json::from_value(with_integers(Value::Object(object))))
            .map_err(|error| Error::usage(format!("the body is not the expected JSON: {error}")))
    }
}

/// Replaces a duration such as `"7d"` by its number, in the fields that take milliseconds.
fn with_durations(mut fields: Map<String, Value>) -> serde_json::Result<Map<String, Value>> {
    for (name, value) in fields.iter_mut().filter(|(name, _)| name.ends_with("_ms")) {
        if let Some(text) = value.as_str() {
            let wrong = |why| de::Error::custom(format!("{name} is no whole number; or {why}"));
            *value = in_milliseconds(text).map_err::<serde_json::Error, _>(wrong)?.into();
        }
    }
    Ok(fields)
}

/// Replaces `5.0` by `5`. Both are integers in a JSON schema, but only one is for serde.
fn with_integers(value: Value) -> Value {
    if let Value::Object(fields) = value {
        return fields.into_iter().map(|(name, value)| (name, with_integers(value))).collect();
    }
    // Beyond this, the number may have been rounded.
    let exact = 2_f64.powi(53);
    let whole = value.as_f64().filter(|x| value.is_f64() && x.fract() == 0.0 && x.abs() <= exact);
    whole.map_or(value, |x| (x as i64).into())
}

impl<S: Send + Sync> FromRequest<S> for Body {
    type Rejection = Error;

    async fn from_request(request: Request, _: &S) -> Result<Self, Error> {
        Body::read(request.into_body()).await
    }
}

impl Error {
    pub(crate) fn body_too_large() -> Self {
        let message = format!("the request has more than {MAX_BODY} bytes");
        Error::new("too_large", message, "store the value elsewhere, and its location here")
    }
}
