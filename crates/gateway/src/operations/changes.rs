//! `/v1/changes`: what one node has done to values, files, tasks and claims.

use knhk_mesh::clock::WallMs;
use knhk_mesh::identity::Scope;
use knhk_mesh::{MAX_CHANGES, NodeChange};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::error::{Code, Error};
use crate::operation::{Call, Kind, Needs, operation};
use crate::types::Data;

const DEFAULT_LIMIT: usize = 20_000;

/// Something that a node did.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct MadeChange {
    /// `mesh` or `region`.
    pub scope: String,
    /// `value`, `file`, `task` or `claim`.
    pub kind: String,
    /// For a value or a file, `written` or `deleted`. For a task, `added`, `taken`, `finished`,
    /// `failed`, `cancelled`, `retried`, `cleared` or `merged` from a backup. For a claim, `held`,
    /// `done` or `reopened`.
    pub action: String,
    /// The key, or the name of the file, the queue or the claim.
    pub name: Data,
    /// The id of the task.
    pub task: Option<String>,
    /// The fence of the attempt or the claim.
    pub fence: Option<u64>,
    /// How many tasks were cleared or merged.
    pub count: Option<u64>,
    /// The agent; null for the node itself.
    pub agent: Option<String>,
    /// When it happened, in milliseconds since 1970; null for a claim that is held or done.
    pub at_ms: Option<u64>,
}

/// What a node did, as far as it is still known.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct MadeChanges {
    /// The id of the node.
    pub node: String,
    /// The oldest first, after the claims that have no time.
    pub changes: Vec<MadeChange>,
    /// Whether older ones are left out, because of `limit` or because the voters dropped them.
    pub truncated: bool,
    /// Why tasks and claims are missing, if the voters could not be asked.
    pub leaders_error: Option<String>,
}

operation! {
    /// Lists what a node has done to values, files, tasks and claims.
    ListChanges {
        route: get("/v1/changes/{name}"),
        path: { name: String },
        query: {
            /// Leaves out what is older than this time, in milliseconds since 1970.
            since_ms: Option<u64>,
            /// How many of the newest changes to list (default 20,000).
            limit: Option<u64> = json!({ "minimum": 1, "maximum": MAX_CHANGES }),
        },
        answer: MadeChanges,
        errors: [Ambiguous],
        needs: Needs::Look,
        handler: list_changes,
    }
}

async fn list_changes(wanted: ListChanges, call: Call) -> Result<MadeChanges, Error> {
    let ListChanges { name, since_ms, limit } = wanted;
    let limit = limit.map_or(DEFAULT_LIMIT, |limit| usize::try_from(limit).unwrap_or(usize::MAX));
    if !(1..=MAX_CHANGES).contains(&limit) {
        return Err(Error::usage("the limit must be from 1 to 100,000"));
    }
    let node = match super::life::find(&call.node, &name).await {
        Ok(node) => node,
        // A denial may delete the member record, but tasks and claims still show the short id.
        Err(mut error) => {
            let denials = call.node.denials().await?;
            if error.kind() == Code::NotFound && !denials.is_empty() {
                error.help +=
                    "; a denied node may have only its id, which `knhk-mesh denied` lists";
            }
            denials
                .into_iter()
                .map(|denial| denial.node)
                .find(|node| node.short() == name)
                .ok_or(error)?
        }
    };
    let mut all = call.node.changes_by(node, WallMs(since_ms.unwrap_or(0)), limit).await?;
    let [keys, queues, claims] =
        [Kind::Key, Kind::Queue, Kind::Claim].map(|it| call.may.readable(it));
    all.changes.retain(|change| match change.kind {
        "task" => queues.has(&change.name),
        "claim" => claims.has(&change.name),
        _ => keys.has(&change.name),
    });

    let describe = |change: NodeChange| MadeChange {
        scope: if change.scope == Scope::Mesh { "mesh" } else { "region" }.into(),
        kind: change.kind.into(),
        action: change.action.into(),
        name: Data::from(&change.name[..]),
        task: change.task,
        fence: change.fence,
        count: change.count,
        agent: Some(change.agent).filter(|agent| !agent.is_empty()),
        at_ms: change.at.map(|at| at.0),
    };
    Ok(MadeChanges {
        node: node.to_string(),
        changes: all.changes.into_iter().map(describe).collect(),
        truncated: all.is_truncated,
        leaders_error: all.leaders_error.map(|error| error.to_string()),
    })
}
