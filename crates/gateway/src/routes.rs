//! All paths of the interface, and what every request has in common: a node, a scope and
//! parameters.

use axum::extract::rejection::BytesRejection;
use axum::extract::{DefaultBodyLimit, FromRequest, FromRequestParts, Query, Request};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, Uri};
use axum::routing::{delete, get, post};
use axum::{Json, Router, body::Bytes};
use knhk_mesh::config::is_name;
use knhk_mesh::{AgentState, Mesh, SendError};
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::error::Error;
use crate::server::Served;
use crate::{admission, agents, backup, claims, faults, keys, mail, peers, status, topics, watch};

/// The longest body in bytes: a member of a set with 64,000 bytes, each escaped in JSON.
pub const MAX_BODY: usize = 512 * 1024;

/// The result of most requests.
pub(crate) type Answer<T> = Result<Json<T>, Error>;

pub(crate) fn router(served: Served) -> Router {
    let key = get(keys::get).put(keys::put).post(keys::change).delete(keys::delete);
    let topic = get(topics::subscribe).post(topics::publish);
    Router::new()
        .route("/v1/status", get(status::status))
        .route("/v1/digest", get(status::digest))
        .route("/v1/nodes", get(peers::list))
        // Without a name, the error says where the names are listed.
        .route("/v1/nodes/", get(peers::one))
        .route("/v1/nodes/{node}", get(peers::one))
        .route("/v1/keys", get(keys::list))
        // Without a key, it says how long a key has to be.
        .route("/v1/keys/", key.clone())
        .route("/v1/keys/{*key}", key)
        .route("/v1/watch", get(watch::watch))
        // Without a topic, it says how long a topic has to be.
        .route("/v1/topics/", topic.clone())
        .route("/v1/topics/{*topic}", topic)
        .route("/v1/mail", get(mail::sent))
        .route("/v1/mail/", post(mail::send))
        .route("/v1/mail/{address}", post(mail::send))
        .route("/v1/inbox", get(mail::unread))
        .route("/v1/inbox/{id}", delete(mail::remove))
        .route("/v1/claims", get(claims::list))
        .route("/v1/claims/", post(claims::act))
        .route("/v1/claims/{*name}", post(claims::act))
        .route("/v1/leaders", get(claims::groups).post(claims::found))
        .route("/v1/agents", get(agents::find))
        .route("/v1/summaries/{key}", get(agents::summary).put(agents::report))
        .route("/v1/backup", post(backup::back_up))
        .route("/v1/invitations", post(admission::invite))
        .route("/v1/denials", get(admission::list).post(admission::deny))
        .route("/v1/faults", get(faults::show).post(faults::make).delete(faults::heal))
        .fallback(no_such_path)
        .method_not_allowed_fallback(no_such_method)
        .layer(DefaultBodyLimit::max(MAX_BODY))
        .with_state(served)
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
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Params {
    /// The state of the whole mesh, or that of the node's region.
    pub(crate) scope: Scope,
    /// The number of the node in `knhk-mesh dev`.
    node: usize,
    /// The first characters of the keys; without it, all keys.
    prefix: String,
    /// Whether a watch begins with the keys that exist.
    pub(crate) existing: bool,
    /// How old the messages may be with which a subscription begins.
    pub(crate) since_ms: Option<u64>,
    /// The type of the value.
    #[serde(rename = "type")]
    pub(crate) kind: Option<String>,
    /// The time after which a new value is no longer shown.
    pub(crate) ttl_ms: Option<u64>,
    /// The agent in whose name the request is made.
    pub(crate) agent: Option<String>,
    /// Whether to wait for a direct message.
    pub(crate) wait: bool,
    /// Whether to explain the reputation of each node, or the topology in the status.
    pub(crate) explain: bool,
    /// The skill of the agents to find.
    pub(crate) skill: Option<String>,
    /// Their state.
    pub(crate) state: Option<AgentState>,
    /// Their region.
    pub(crate) region: Option<String>,
    /// The most agents to list.
    pub(crate) limit: Option<usize>,
}

/// The two scopes of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Deserialize)]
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
    pub(crate) params: Params,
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
        Ok(Call { node, params, path: parts.uri.path().to_owned() })
    }
}

/// The body of a request.
pub(crate) struct Body(pub(crate) Bytes);

impl Body {
    /// The body as JSON, whatever its content type is.
    pub(crate) fn json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        serde_json::from_slice(&self.0)
            .map_err(|error| Error::usage(format!("the body is not the expected JSON: {error}")))
    }
}

impl<S: Send + Sync> FromRequest<S> for Body {
    type Rejection = Error;

    async fn from_request(request: Request, state: &S) -> Result<Self, Error> {
        let read = Bytes::from_request(request, state).await;
        read.map(Body).map_err(|error: BytesRejection| {
            let too_large = error.status() == StatusCode::PAYLOAD_TOO_LARGE;
            if too_large { Error::body_too_large() } else { Error::usage(error.body_text()) }
        })
    }
}

impl Error {
    pub(crate) fn body_too_large() -> Self {
        let message = format!("the request has more than {MAX_BODY} bytes");
        Error::new("too_large", message, "store the value elsewhere, and its location here")
    }
}
