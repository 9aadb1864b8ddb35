//! Lists and revokes the invitations of all inviters.

use knhk_mesh::admission::{NEVER, OpenInvitation};
use knhk_mesh::identity::NodeId;
use knhk_mesh::{InvitationList, Mesh, RevokeError};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::error::{Code, Error};
use crate::operation::{Call, Needs, operation};

/// An id has to be given with at least this many characters.
const MIN_ID: usize = 4;

/// The id and the terms of an invitation, without its secret.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct InvitationInfo {
    /// Its id.
    pub id: String,
    /// The name of the node that made it; null for the standing invitation of a fleet.
    pub made_by: Option<String>,
    /// When it expires, in milliseconds since 1970; null for never.
    pub until_ms: Option<u64>,
    /// How many nodes may use it, a standing one at each inviter; null for any number.
    pub uses: Option<u32>,
    /// How many nodes have used it. Each inviter counts up to 1,000.
    pub used: u32,
    /// The only region in which the nodes become members; null for any.
    pub region: Option<String>,
    /// Whether the nodes may invite others.
    pub inviter: bool,
    /// Whether the nodes are admins.
    pub admin: bool,
    /// Whether the nodes are ephemeral.
    pub ephemeral: bool,
    /// Whether the nodes may not vote.
    pub no_lead: bool,
    /// The only rights of the nodes; null if they have all.
    pub rights: Option<Vec<String>>,
}

/// The invitations of the inviters that have answered.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Invitations {
    /// A standing invitation is among them once a node has used it.
    pub invitations: Vec<InvitationInfo>,
    /// The names of the inviters that are offline.
    pub not_reached: Vec<String>,
}

fn info(open: OpenInvitation, inviter: String) -> InvitationInfo {
    let OpenInvitation { uses, used, region, admin, ephemeral, rights, .. } = open;
    InvitationInfo {
        id: NodeId(open.id).to_string(),
        made_by: (!open.is_standing).then_some(inviter),
        until_ms: Some(open.until_ms).filter(|until| *until != NEVER.0),
        uses,
        used,
        region,
        inviter: open.inviter,
        admin,
        ephemeral,
        no_lead: !open.may_lead,
        rights,
    }
}

async fn describe(node: &Mesh, list: InvitationList) -> Result<Invitations, Error> {
    let names = node.names().await?;
    let name = |id: &NodeId| names.get(id).cloned().unwrap_or_else(|| id.short());
    let mut invitations: Vec<InvitationInfo> = Vec::new();
    for (inviter, open) in list.invitations {
        let new = info(open, name(&inviter));
        match invitations.iter_mut().find(|it| it.made_by.is_none() && it.id == new.id) {
            Some(same) => same.used = same.used.saturating_add(new.used),
            None => invitations.push(new),
        }
    }
    Ok(Invitations { invitations, not_reached: list.not_reached.iter().map(name).collect() })
}

/// The invitations with which the machine of `member` could join again.
pub(super) async fn used_by(node: &Mesh, member: NodeId) -> Result<Invitations, Error> {
    describe(node, node.invitations(Some(member)).await?).await
}

async fn all_open(node: &Mesh) -> Result<InvitationList, Error> {
    if !node.rights().is_all() {
        let message = "a member with limited rights cannot list or revoke invitations";
        let help = "run the command on a machine that can invite";
        return Err(Error::with_code(Code::Denied, message, help));
    }
    if !node.recent_health().await?.is_member {
        let message = "this node is not a member, so it cannot ask the inviters";
        return Err(Error::with_code(Code::Denied, message, "`knhk-mesh status` says why"));
    }
    Ok(node.invitations(None).await?)
}

operation! {
    /// Lists the invitations of all inviters that still admit, without their secrets.
    ListInvitations {
        route: get("/v1/invitations"),
        answer: Invitations,
        errors: [],
        needs: Needs::Socket,
        handler: list_invitations,
    }
}

async fn list_invitations(_: ListInvitations, call: Call) -> Result<Invitations, Error> {
    describe(&call.node, all_open(&call.node).await?).await
}

operation! {
    /// Revokes the invitation whose id begins like this, or `all` that are not a fleet's. Those of
    /// other inviters need an admin, or the operator's key in the data folder. Members stay. It
    /// answers with those that have ended.
    RevokeInvitations {
        route: delete("/v1/invitations/{name}"),
        path: { name: String },
        answer: Invitations,
        errors: [Ambiguous, Conflict, NotStored, Unreachable],
        needs: Needs::Socket,
        handler: revoke_invitations,
    }
}

async fn revoke_invitations(
    RevokeInvitations { name }: RevokeInvitations,
    call: Call,
) -> Result<Invitations, Error> {
    let (node, name) = (&call.node, name.trim().to_ascii_lowercase());
    let mut list = all_open(node).await?;
    if name == "all" {
        if !node.inviters().await?.contains(&node.node_id()) {
            let help = "run the command on an admin, or on the machine that made the invitations";
            return Err(Error::with_code(Code::Denied, "this node makes no invitations", help));
        }
        return describe(node, node.revoke_invitations().await?).await;
    }
    list.invitations
        .retain(|(_, open)| name.len() >= MIN_ID && NodeId(open.id).to_string().starts_with(&name));
    let Some((_, open)) = list.invitations.first().cloned() else {
        return Err(not_found(&describe(node, list).await?.not_reached));
    };
    if list.invitations.iter().any(|(_, other)| other.id != open.id) {
        let message = "the ids of several invitations begin like this";
        return Err(Error::with_code(Code::Ambiguous, message, "give more of the id"));
    }
    // An inviter that lies may list the id of another's invitation, so each that lists it is asked.
    let is_standing = list.invitations.iter().all(|(_, open)| open.is_standing);
    list.invitations.retain(|(_, open)| open.is_standing == is_standing);
    list.invitations.truncate(if is_standing { 1 } else { usize::MAX });
    let mut all = InvitationList::default();
    for (inviter, open) in &list.invitations {
        let ended = node.revoke_invitation(*inviter, open).await.map_err(not_revoked)?;
        all.invitations.extend(ended.invitations);
        all.not_reached.extend(ended.not_reached);
    }
    describe(node, all).await
}

fn not_revoked(error: RevokeError) -> Error {
    match error {
        RevokeError::Admission(error) => super::admission::failed(&error),
        RevokeError::Stopped(stopped) => stopped.into(),
        _ => {
            let help = "run the command on an admin, or on the machine that made the invitation. \
                        `knhk-mesh fleet revoke FILE` revokes a fleet's at any member";
            Error::with_code(Code::Denied, error, help)
        }
    }
}

fn not_found(not_reached: &[String]) -> Error {
    if not_reached.is_empty() {
        let message = "no open invitation has this id";
        return Error::with_code(
            Code::NotFound,
            message,
            "`knhk-mesh invite --list` shows the ids",
        );
    }
    let message =
        format!("it may be an invitation of {}, which has not answered", not_reached.join(" or "));
    Error::with_code(Code::Unreachable, message, "start that, and revoke it again")
}
