//! `/v1/freezes` cuts a member off and hides what it did, and takes that back.

use std::path::PathBuf;

use knhk_mesh::FreezeError;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::error::{Code, Error};
use crate::operation::{Call, JsonBody, Needs, operation};

/// Whether a member is to be frozen.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Freezing {
    /// True to freeze the member, false to unfreeze it.
    pub frozen: bool,
    /// The file of the operator's key on the node's machine. An admin and the founder need none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<PathBuf>,
}

impl Freezing {
    /// Freezes or unfreezes, with the operator's key in the file `key`.
    #[must_use]
    pub const fn new(frozen: bool, key: Option<PathBuf>) -> Self {
        Freezing { frozen, key }
    }
}

impl JsonBody for Freezing {}

/// A member that was frozen or unfrozen.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Frozen {
    /// Its name.
    pub name: String,
    /// Its id.
    pub node: String,
    /// Whether it is frozen now.
    pub frozen: bool,
    /// Whether that has changed.
    pub new: bool,
    /// The number of its records, deletions included.
    pub records: usize,
    /// Whether it can sign passes. A freeze does not affect the members that it admits.
    pub inviter: bool,
}

operation! {
    /// Freezes or unfreezes the node with this name or id. A frozen node has no links, and all
    /// nodes ignore what it wrote.
    Freeze {
        route: post("/v1/freezes/{name}"),
        path: { name: String },
        body: { freezing: Freezing },
        answer: Frozen,
        errors: [Ambiguous, Conflict, NoAdmissionKey, NotStored],
        needs: Needs::Freeze,
        handler: freeze,
    }
}

async fn freeze(Freeze { name, freezing }: Freeze, call: Call) -> Result<Frozen, Error> {
    let Freezing { frozen, key } = freezing;
    if key.is_some() {
        // It names a file of the node's machine.
        call.may.socket()?;
    }
    let key = super::admission::load_operator_key(key)?;
    let (id, author) = super::life::author(&call.node, &name).await?;
    let inviter = call.node.inviters().await?.contains(&id);
    let changed = match frozen {
        true => call.node.freeze(id, key).await,
        false => call.node.unfreeze(id, key).await,
    };
    let new = changed.map_err(failed)?;
    Ok(Frozen {
        name: author.name,
        node: author.node,
        frozen,
        new,
        records: author.records,
        inviter,
    })
}

fn failed(error: FreezeError) -> Error {
    let (code, help) = match &error {
        FreezeError::Stopped(_) => return knhk_mesh::Stopped.into(),
        FreezeError::Admission(error) => return super::admission::failed(error),
        FreezeError::NoKey => (
            Code::NoAdmissionKey,
            "a mesh can freeze nodes only if mesh.admission_key was set when it was founded",
        ),
        FreezeError::Itself | FreezeError::Excluded => (
            Code::Conflict,
            "run the command on another admin, or on another machine with a copy of the \
             operator's key: --key FILE",
        ),
        FreezeError::Unknown(_) => (Code::NotFound, "list the nodes with `knhk-mesh peers`"),
        FreezeError::Denied(_) => (Code::Conflict, "`knhk-mesh denied` says who denied it"),
        _ => (
            Code::Denied,
            "run the command on an admin or on the machine that founded the mesh, or name a copy \
             of its operator.key: --key FILE",
        ),
    };
    Error::with_code(code, error, help)
}
