//! `/v1/usage`: the quotas and the unread messages of any member.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::health::Quota;
use crate::error::Error;
use crate::operation::{Call, Needs, operation};

/// What a member says about its resources.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Usage {
    /// The usage of each quota; null if the member does not answer.
    pub quotas: Option<Vec<Quota>>,
    /// The numbers of unread messages of up to 256 agents; the empty name is the node itself. It is
    /// null if `quotas` is, and for an agent token.
    pub unread: Option<BTreeMap<String, u64>>,
}

operation! {
    /// Asks the node with this name or id, also this one, for its quotas and unread messages.
    GetUsage {
        route: get("/v1/usage/{name}"),
        path: { name: String },
        answer: Usage,
        errors: [Ambiguous],
        needs: Needs::Look,
        handler: get_usage,
    }
}

async fn get_usage(GetUsage { name }: GetUsage, call: Call) -> Result<Usage, Error> {
    let usage = call.node.usage_of(super::life::find(&call.node, &name).await?).await?;
    let (quotas, unread) = usage.map(|usage| (usage.quotas, usage.unread)).unzip();
    let quota = |(name, used, limit)| Quota { name, used: used as usize, limit: limit as usize };
    Ok(Usage {
        quotas: quotas.map(|all| all.into_iter().map(quota).collect()),
        unread: if call.may.token().is_none() { unread } else { None },
    })
}
