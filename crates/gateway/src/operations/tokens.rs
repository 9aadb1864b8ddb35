//! `/v1/tokens` makes, lists and revokes agent tokens. `/v1/rights` tells a client what it may do.

use knhk_mesh::config::is_name;
use knhk_mesh::{SendError, Stopped};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use crate::error::Error;
use crate::operation::{Call, JsonBody, Needs, operation};
use crate::state::{AgentToken, Served, TokenRights};
use crate::types::NAME;

/// The longest life of a token that ends: ten years.
const MAX_TTL_MS: u64 = 3_650 * 86_400_000;
/// The patterns of a right and of a role.
const RIGHT: &str =
    r"^(read|write|pub|send|claim|report|add|work|manage|call):([^*\x00-\x1f\x7f]+\*?|\*)$";
const ROLE: &str = r"^(reader|worker:([^*\x00-\x1f\x7f]+\*?|\*))$";

/// The token to make. Without rights and roles, it reads everything and changes nothing.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NewToken {
    /// The agent in whose name all its requests are made.
    #[schemars(pattern(NAME))]
    pub agent: String,
    /// Its rights, such as `write:notes/*`. It reads only the names in them, and `read:PREFIX*`
    /// adds more.
    #[serde(default)]
    #[schemars(inner(pattern(RIGHT)))]
    pub allow: Vec<String>,
    /// Roles whose rights it has too: `reader` or `worker:QUEUE`.
    #[serde(default)]
    #[schemars(inner(pattern(ROLE)))]
    pub roles: Vec<String>,
    /// The time after which it ends; never if absent.
    #[schemars(range(min = 1, max = MAX_TTL_MS))]
    pub ttl_ms: Option<u64>,
    /// Whether it is only for one run of a program. While no connection uses it, a new token may
    /// replace it: such a one of the same agent, or any if there is no room.
    #[serde(default)]
    pub session: bool,
}

impl NewToken {
    /// Returns a token for `agent` that can only look, and does not end.
    #[must_use]
    pub fn new(agent: impl Into<String>) -> Self {
        let agent = agent.into();
        NewToken { agent, allow: Vec::new(), roles: Vec::new(), ttl_ms: None, session: false }
    }
}

impl JsonBody for NewToken {}

/// An agent token, without its secret.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct TokenInfo {
    /// The name by which it is revoked. It is not a secret.
    pub id: String,
    /// The agent in whose name all its requests are made.
    pub agent: String,
    /// Its rights. Without any, it is read-only.
    pub rights: Vec<String>,
    /// When it was made, in milliseconds since 1970.
    pub created_ms: u64,
    /// When it ends; null if it does not.
    pub until_ms: Option<u64>,
    /// Whether it is only for one run of a program, such as `knhk-mesh mcp`.
    pub session: bool,
}

fn describe(token: &AgentToken) -> TokenInfo {
    TokenInfo {
        id: token.id().into(),
        agent: token.agent.clone(),
        rights: token.rights.texts(),
        created_ms: token.created_ms,
        until_ms: token.until_ms,
        session: token.is_session,
    }
}

/// A new agent token.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct CreatedToken {
    /// The secret, for `Authorization: Bearer`. The node cannot show it again.
    pub token: String,
    /// Where the node serves HTTP now; null if it has no port on loopback.
    pub url: Option<String>,
    /// What the list of tokens shows of it.
    #[serde(flatten)]
    pub info: TokenInfo,
}

operation! {
    /// Makes an agent token.
    CreateToken {
        route: post("/v1/tokens"),
        body: { wanted: NewToken },
        answer: CreatedToken,
        errors: [QuotaExceeded, DiskFailed],
        needs: Needs::Socket,
        handler: create_token,
    }
}

async fn create_token(create: CreateToken, call: Call) -> Result<CreatedToken, Error> {
    let NewToken { agent, allow, roles, ttl_ms, session } = create.wanted;
    if !is_name(&agent) {
        return Err(Error::usage(SendError::AgentName(agent)));
    }
    if ttl_ms.is_some_and(|ttl| !(1..=MAX_TTL_MS).contains(&ttl)) {
        return Err(Error::usage(
            "the TTL of a token must be from 1 ms to ten years; without one, it never expires",
        ));
    }
    let rights = TokenRights::parse(&allow, &roles)?;
    // A right that the node's pass lacks could never be used.
    rights.actions.iter().try_for_each(|right| call.may.require(right.verb(), right.name()))?;
    let url = call.served.access.as_ref().map(|access| format!("http://{}", access.address));
    let tokens = call.served.tokens;
    let created = spawn_blocking(move || tokens.create(agent, rights, ttl_ms, session)).await;
    let (token, created) = created.map_err(|_| Stopped)??;
    Ok(CreatedToken { token, url, info: describe(&created) })
}

operation! {
    /// Lists the agent tokens, the oldest first.
    ListTokens {
        route: get("/v1/tokens").without_node(),
        answer: Vec<TokenInfo>,
        errors: [],
        needs: Needs::Socket,
        handler: list_tokens,
    }
}

async fn list_tokens(_: ListTokens, served: Served) -> Result<Vec<TokenInfo>, Error> {
    Ok(served.tokens.list()?.iter().map(|token| describe(token)).collect())
}

operation! {
    /// Revokes the token with this id, or all of the agent with this name, and ends their
    /// connections.
    RevokeToken {
        route: delete("/v1/tokens/{name}").without_node(),
        path: { name: String },
        answer: Vec<TokenInfo>,
        errors: [DiskFailed],
        needs: Needs::Socket,
        handler: revoke_token,
    }
}

async fn revoke_token(revoke: RevokeToken, served: Served) -> Result<Vec<TokenInfo>, Error> {
    let revoked = spawn_blocking(move || served.tokens.revoke(&revoke.name)).await;
    Ok(revoked.map_err(|_| Stopped)??.iter().map(|token| describe(token)).collect())
}

/// What a client may do: all that both its token and the node's pass allow.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct ClientRights {
    /// The agent token of the request; null if it has none.
    pub token: Option<TokenInfo>,
    /// The rights in the node's pass; null if it has all.
    pub node: Option<Vec<String>>,
    /// Whether it may ask the node to freeze a member. The node also has to be an admin, or have
    /// the operator's key.
    pub freeze: bool,
    /// Whether it may inject faults, which only `knhk-mesh dev` has.
    pub faults: bool,
}

operation! {
    /// Returns the rights of this client.
    GetRights {
        route: get("/v1/rights"),
        answer: ClientRights,
        errors: [],
        needs: Needs::Look,
        handler: get_rights,
    }
}

async fn get_rights(_: GetRights, call: Call) -> Result<ClientRights, Error> {
    let token = call.may.token().map(describe);
    let faults = token.is_none() && call.served.faults.is_some();
    Ok(ClientRights {
        token,
        node: call.node.rights().texts(),
        freeze: call.may.freeze().is_ok(),
        faults,
    })
}
