//! `/v1/reservations`: claims on the files and folders of a project.

use knhk_mesh::leaders::Action;
use knhk_mesh::{ClaimError, Mesh};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::claims::{Acted, Verb, describe, explained};
use super::tasks::{LEADER_ERRORS, ttl};
use crate::error::{Code, Error};
use crate::operation::{Authority, Call, JsonBody, Needs, operation};
use crate::types::NAME;

/// A request about paths, which acts on all of them or on none. It can be repeated.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("anyOf" = [
    { "properties": { "action": { "enum": ["release"] } } },
    { "properties": { "ttl_ms": { "minimum": 1_000, "maximum": 86_400_000 } } },
]))]
#[non_exhaustive]
pub struct Reservation {
    /// What to do.
    #[schemars(with = "String", extend("enum" = ["take", "renew", "release"]))]
    pub action: Verb,
    /// A random number that identifies the holder, the same in all its requests.
    pub nonce: u64,
    /// For how long to take or renew the paths (default 30 s). A release ignores it.
    pub ttl_ms: Option<u64>,
    /// Files or folders, relative to the root of the project. A pattern stands for its folder.
    #[schemars(length(min = 1, max = 64))]
    pub paths: Vec<String>,
}

impl Reservation {
    /// A request with the default time.
    #[must_use]
    pub const fn new(action: Verb, nonce: u64, paths: Vec<String>) -> Self {
        Reservation { action, nonce, ttl_ms: None, paths }
    }
}

impl JsonBody for Reservation {}

operation! {
    /// Takes, renews or releases files or folders of a project.
    ActOnPaths {
        route: post("/v1/reservations/{project}").in_scope().by_agent(),
        path: { project: String = json!({ "pattern": NAME }) },
        body: { reservation: Reservation },
        answer: Acted,
        errors: [Taken, Lost, QuotaExceeded, Unavailable; LEADER_ERRORS],
        needs: Needs::Right("claim:path:PROJECT/PATH", may_reserve),
        handler: act_on_paths,
    }
}

fn may_reserve(wanted: &ActOnPaths, may: &Authority) -> Result<(), Error> {
    for path in &wanted.reservation.paths {
        // The handler refuses a path that has no claim, and with it all others.
        let names = Mesh::claims_of_paths(&wanted.project, &[path]).unwrap_or_default();
        // The right may be written in either Unicode form.
        let allowed = names.iter().map(|name| may.require(knhk_mesh::Verb::Claim, name));
        allowed.reduce(Result::or).transpose()?;
    }
    may.require_any(knhk_mesh::Verb::Claim, &format!("path:{}", wanted.project))
}

async fn act_on_paths(wanted: ActOnPaths, call: Call) -> Result<Acted, Error> {
    let Reservation { action, nonce, ttl_ms, paths } = wanted.reservation;
    let action = match action {
        Verb::Take => Action::Take(ttl(ttl_ms)),
        Verb::Renew => Action::Renew(ttl(ttl_ms)),
        Verb::Release => Action::Release,
        Verb::Done => Action::Done,
    };
    super::claims::before_take(&call, action).await?;
    match call.node.act_on_paths(&wanted.project, &paths, nonce, action).await {
        Ok(fence) => Ok(Acted { fence }),
        Err(ClaimError::Taken(by)) => {
            let claim = describe(*by, &*call.node.labels().await?);
            let path = claim.name.split_once('/').map_or(".", |(_, path)| path);
            // Another member has chosen the path.
            let shown = path.replace(char::is_control, "\u{fffd}");
            let message =
                format!("{shown} is reserved by {}, so nothing was reserved", claim.holder);
            let mut details = json!(claim);
            details["path"] = path.into();
            let help = "work on other files, or wait for these with --wait";
            Err(Error::with_code(Code::Taken, message, help).with(&details))
        }
        Err(error) if error.is_invalid_path() && action != Action::Done => {
            Err(Error::with_code(Code::NotFound, error, "name a file or folder of the project"))
        }
        Err(error) => Err(explained(&call, error).await),
    }
}
