//! The data behind the web page. The nodes are surveyed only on request, and the picture is cached
//! briefly.

mod draw;
mod gather;

use std::time::Duration;

use schemars::JsonSchema;
use serde::Serialize;
use serde_json::json;
use tokio::time::{Instant, timeout};

use super::claims::{self, Claim};
use super::faults;
use crate::error::{Code, Error};
use crate::operation::{Call, Kind, Needs, operation};
use crate::state::{AGENT_TOKEN_PREFIX, Served};
use crate::types::Access;
use crate::types::faults::Order;
use crate::types::picture::Picture;

/// A larger mesh is drawn as regions.
const MAX_NODES: usize = 200;
const MAX_CLAIMS: usize = 100;

/// The picture of a larger mesh costs more, so it is made less often.
fn refresh_ms(nodes: usize) -> u64 {
    (5 * nodes as u64).clamp(400, 1_500)
}

operation! {
    /// Returns the address on loopback and its token.
    GetPage {
        route: get("/v1/page").without_node(),
        answer: Access,
        errors: [],
        needs: Needs::Socket,
        handler: get_page,
    }
}

async fn get_page(_: GetPage, served: Served) -> Result<Access, Error> {
    let help = "it has logged the reason at its start";
    let access = served.access.as_deref().cloned();
    access.ok_or_else(|| {
        Error::with_code(Code::NotFound, "this node does not listen on loopback", help)
    })
}

operation! {
    /// Returns an address of the page with other rights: `read-only` can only look, and `freeze`
    /// can also freeze members. Its token ends with the process.
    GetPageAs {
        route: get("/v1/page/{rights}").without_node(),
        path: { rights: String = json!({ "enum": ["read-only", "freeze"] }) },
        answer: Access,
        errors: [],
        needs: Needs::Socket,
        handler: get_page_as,
    }
}

async fn get_page_as(GetPageAs { rights }: GetPageAs, served: Served) -> Result<Access, Error> {
    let token = match &*rights {
        "read-only" => served.tokens.read_only.get(AGENT_TOKEN_PREFIX)?,
        "freeze" => served.freeze_token.get("")?,
        _ => return Err(Error::usage("the rights of a page must be read-only or freeze")),
    };
    let Access { url, address, .. } = get_page(GetPage::new(), served).await?;
    let page = url.split('#').next().unwrap_or_default();
    Ok(Access { url: format!("{page}#token={token}"), address, token })
}

operation! {
    /// Returns the mesh as the page draws it.
    GetPicture {
        route: get("/v1/picture").without_node(),
        answer: Picture,
        errors: [],
        needs: Needs::Look,
        handler: get_picture,
    }
}

async fn get_picture(_: GetPicture, served: Served) -> Result<Picture, Error> {
    let mut cache = served.picture.lock().await;
    if let Some((picture, _)) = cache.as_ref().filter(|(_, until)| Instant::now() < *until) {
        return Ok(picture.clone());
    }
    // The fault task is slow while it starts nodes. After the timeout, the last known faults are
    // shown.
    let refresh = Duration::from_millis(refresh_ms(served.nodes.len()));
    let faults = match timeout(refresh, faults::forward(&served, Order::Show)).await {
        Ok(answer) => answer.ok(),
        Err(_) => cache.as_ref().and_then(|(last, _)| last.faults.clone()),
    };
    let picture = draw::picture(&gather::survey(&served.nodes, faults).await?);
    *cache = Some((picture.clone(), Instant::now() + Duration::from_millis(picture.refresh_ms)));
    Ok(picture)
}

/// The claims of the mesh and of the node's region.
#[derive(Debug, Default, Serialize, JsonSchema)]
pub struct PictureClaims {
    /// Up to 100 of them, those that are held first.
    claims: Vec<Claim>,
    /// How many are held.
    held: usize,
    /// How many are done.
    done: usize,
    /// Why some or all are missing, and what to do.
    problem: Option<String>,
}

operation! {
    /// Returns the claims that the page shows.
    GetPictureClaims {
        route: get("/v1/picture/claims"),
        answer: PictureClaims,
        errors: [],
        needs: Needs::Look,
        handler: get_picture_claims,
    }
}

/// Unreachable leaders are reported in `problem`, for the page to show, and not as an error.
async fn get_picture_claims(
    _: GetPictureClaims,
    Call { node, may, .. }: Call,
) -> Result<PictureClaims, Error> {
    let names = node.names().await?;
    let mut all = PictureClaims::default();
    let region = node.region();
    for list in <[_; 2]>::from(tokio::join!(node.claims(""), region.claims(""))) {
        match list.map_err(Error::from) {
            Ok(list) => all.claims.extend(list.into_iter().map(|c| claims::describe(c, &names))),
            Err(error) => all.problem = Some(format!("{}; {}", error.message, error.help)),
        }
    }
    let readable = may.readable(Kind::Claim);
    all.claims.retain(|claim| readable.has(&claim.name));

    all.claims.sort_by_key(|claim| claim.state != "held");
    all.held = all.claims.partition_point(|claim| claim.state == "held");
    all.done = all.claims.len() - all.held;
    all.claims.truncate(MAX_CLAIMS);
    Ok(all)
}
