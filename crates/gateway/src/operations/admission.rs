//! `/v1/invitations` makes invitations. `/v1/denials` has the nodes that were denied or forgotten.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use hyper::body::Bytes;
use knhk_mesh::admission::{self, AdmissionError, Denial, InviteError, NotAdmitted};
use knhk_mesh::clock::WallClock;
use knhk_mesh::identity::Keypair;
use knhk_mesh::{Rights, key_file};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::contacts::{MAX_HOSTS, parse_hosts};
use super::invitations::{Invitations, used_by};
use crate::error::{Code, Error};
use crate::operation::{Call, JsonBody, Needs, operation};

/// What an invitation grants.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Grant {
    /// How many nodes may use it; any number if absent.
    #[schemars(range(min = 1, max = 1_000))]
    pub uses: Option<u32>,
    /// How long it can be used; 24 hours if absent.
    #[schemars(range(min = 1_000))]
    pub within_ms: Option<u64>,
    /// The only region in which the nodes become members; any if absent.
    pub region: Option<String>,
    /// Whether the nodes may invite others.
    pub inviter: bool,
    /// Whether the nodes may not become voters.
    pub no_lead: bool,
    /// Whether the nodes are ephemeral: they never count for a quorum, and are gone when they stop.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ephemeral: bool,
    /// Whether the nodes are admins, which may do what needs the operator's key. Such an invitation
    /// admits one node if `uses` is absent.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub admin: bool,
    /// The public hosts of the nodes. This node dials them for an hour, so that they need not reach
    /// a member. Each is a name or an IP address, with a port unless that is 9000.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = MAX_HOSTS))]
    pub via: Vec<String>,
    /// The only rights of the nodes, such as `write:ci/*`. They have all rights if this and `roles`
    /// are absent, and none if both are empty. With a list of rights, they never vote or invite.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allow: Option<Vec<String>>,
    /// Roles whose rights the nodes have too: `reader` or `worker:QUEUE`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub roles: Option<Vec<String>>,
}

/// An invitation.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Invited {
    /// The line of text. It is a secret.
    pub invitation: String,
    /// When it ends.
    pub until_ms: u64,
    /// The names and addresses that a machine tries when it joins.
    pub addresses: Vec<String>,
    /// What to do if machines in other networks cannot use any of them; otherwise null.
    pub advice: Option<String>,
    /// The id under which it is listed and revoked. It is not secret.
    pub id: String,
}

/// The effect of a denial.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Denied {
    /// The id of the node.
    pub node: String,
    /// False if the denial was in force already.
    pub new: bool,
    /// Whether the invitations of this node ended.
    pub invitations_ended: bool,
    /// The number of records of the node that this one has deleted.
    pub records: usize,
    /// The number of its records that this one keeps. A denial after a freeze keeps none.
    pub kept: usize,
    /// Whether the deleted records and the results come back when all members run release 0.1.7 or
    /// a later one. This node holds them until then.
    pub postponed: bool,
    /// Whether results are not kept, because no leader has answered and this node has no copy of
    /// the tasks.
    pub results_missing: bool,
    /// Whether records that only other members hold are not kept, because none has answered.
    pub members_not_reached: bool,
    /// The region of the node, if that is another one and none of its members has answered. What
    /// the node did in the scope of that region is not kept.
    pub region_not_reached: Option<String>,
    /// The names of the members that are excluded too, because their passes depend on the node.
    pub also_excluded: Vec<String>,
    /// The ids of the nodes whose denials are revoked, because they depend on this former admin.
    pub revoked: Vec<String>,
    /// The invitations with which the machine could have returned. Each inviter ends those that
    /// are not a fleet's when it hears of the denial.
    pub joined_with: Invitations,
}

/// How a node is denied.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Exclusion {
    /// Whether only what the node wrote until now is void, so that it can start again.
    pub forget: bool,
    /// The file of the operator's key on the node's machine. An admin needs none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<PathBuf>,
}

impl Exclusion {
    /// Returns an exclusion for ever, unless `forget` is set.
    #[must_use]
    pub fn new(forget: bool) -> Self {
        Exclusion { forget, key: None }
    }

    /// Lets the operator's key in the file `key` sign it.
    #[must_use]
    pub fn with_key(self, key: Option<PathBuf>) -> Self {
        Exclusion { key, ..self }
    }
}

/// A node that is denied or forgotten.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Excluded {
    /// Its id.
    pub node: String,
    /// When it was decided, in milliseconds since 1970.
    pub at_ms: u64,
    /// The last incarnation that was forgotten; null if the node is denied.
    pub up_to: Option<u64>,
    /// The id of the admin that signed it; null if the operator's key did.
    pub by: Option<String>,
}

impl Grant {
    fn rights(&self) -> Result<Rights, Error> {
        if self.allow.is_none() && self.roles.is_none() {
            return Ok(Rights::all());
        }
        let [allow, roles] = [&self.allow, &self.roles].map(|it| it.as_deref().unwrap_or_default());
        let rights = Rights::parse(allow, roles);
        let rights =
            rights.map_err(|why| Error::with_code(Code::Usage, why, "correct the list"))?;
        Ok(if rights.is_all() { Rights::none() } else { rights })
    }
}

impl JsonBody for Grant {}

operation! {
    /// Makes an invitation.
    Invite {
        route: post("/v1/invitations"),
        body: { grant: Grant },
        answer: Invited,
        errors: [OpenMesh, Conflict],
        needs: Needs::Socket,
        handler: invite,
    }
}

async fn invite(Invite { grant }: Invite, call: Call) -> Result<Invited, Error> {
    let rights = grant.rights()?;
    let Grant { uses, within_ms, region, inviter, no_lead, ephemeral, admin, via, .. } = grant;
    let hosts = parse_hosts(&via)?;
    let defaults = admission::Grant::default();
    let within = within_ms.map_or(defaults.within, Duration::from_millis);
    let grant = admission::Grant { uses, within, region, inviter, may_lead: !no_lead };
    let made = match (ephemeral, admin) {
        (true, true) => Err(InviteError::EphemeralInviter),
        (true, false) => call.node.invite_limited_ephemeral(grant, rights).await,
        (false, true) if !rights.is_all() => Err(InviteError::LimitedInviter),
        (false, true) => call.node.invite_admin(grant).await,
        (false, false) => call.node.invite_limited(grant, rights).await,
    };
    let made = made.map_err(|error| {
        let (code, help) = match error {
            InviteError::NotNeeded => {
                (Code::OpenMesh, "start other nodes with `knhk-mesh run --seeds ADDRESS`")
            }
            InviteError::NotAnInviter | InviteError::NoOperatorKey => (
                Code::Denied,
                "run the command on that machine. If it is gone, copy operator.key into the data \
                 folder of this node, and restart it",
            ),
            InviteError::Denied | InviteError::Frozen => {
                (Code::Denied, "run the command on a machine that is a member")
            }
            InviteError::Region(_) => (Code::Denied, "name this region, or ask another inviter"),
            InviteError::ChainTooLong => (
                Code::Denied,
                "use an earlier admin, or --inviter. Or copy operator.key into the data folder of \
                 this node, and restart it",
            ),
            InviteError::OutOfRange | InviteError::LimitedAdmin => {
                (Code::Usage, "choose other limits")
            }
            InviteError::EphemeralInviter | InviteError::LimitedInviter => {
                (Code::Usage, "choose one of the two")
            }
            _ => (Code::Failed, "check the disk of the node, and try again"),
        };
        Error::with_code(code, error, help)
    })?;
    let line = call.node.invitation_line(made).await?;
    let (invitation, until_ms) = (line.to_string(), line.invitation.until.0);
    let advice = if hosts.is_empty() { line.advice() } else { None };
    call.node.dial_invited(hosts);
    let id = admission::invitation_id(&line.invitation).to_string();
    Ok(Invited { invitation, until_ms, addresses: line.addresses(), advice, id })
}

operation! {
    /// Passes the body, a denial that the operator signed, to the mesh. It keeps what the node
    /// wrote only if this node has the operator's key.
    Deny {
        route: post("/v1/denials"),
        body: { signed: Bytes },
        answer: Denied,
        errors: [Conflict, NoAdmissionKey, NotStored],
        needs: Needs::Socket,
        handler: deny,
    }
}

async fn deny(Deny { signed }: Deny, call: Call) -> Result<Denied, Error> {
    let denial = Denial::decode(&signed).ok().filter(|denial| denial.freezes().is_none());
    let denial = denial.ok_or_else(|| Error::usage("the body is not a signed denial"))?;
    apply(denial, None, &call).await
}

impl JsonBody for Exclusion {}

operation! {
    /// Denies the node with this name or id, and keeps its records and results unless it is frozen.
    /// Without the operator's key, the node that is asked has to be an admin.
    DenyNode {
        route: post("/v1/denials/{name}").optional_body(),
        path: { name: String },
        body: { how: Exclusion },
        answer: Denied,
        errors: [Ambiguous, Conflict, NoAdmissionKey, NotStored],
        needs: Needs::Socket,
        handler: deny_node,
    }
}

async fn deny_node(DenyNode { name, how }: DenyNode, call: Call) -> Result<Denied, Error> {
    let key = load_operator_key(how.key)?;
    let node = super::life::find(&call.node, &name).await?;

    let denial = if let Some(key) = &key {
        let so_far = call.node.incarnation_so_far(node).await?;
        let up_to = if how.forget { so_far } else { Denial::FOR_EVER };
        Denial::up_to(key, &call.node.mesh_id(), node, up_to, WallClock::system().now())
    } else {
        call.node.sign_denial(node, !how.forget).await.map_err(|error| failed(&error))?
    };
    apply(denial, key, &call).await
}

/// A permanent denial also ends the invitations of this node, because the denied one may know them.
async fn apply(denial: Denial, key: Option<Keypair>, call: &Call) -> Result<Denied, Error> {
    if denial.node == call.node.node_id() {
        let help = "run the command on another admin, or on another machine with a copy of the \
                    operator's key: --key FILE";
        let message = "a node cannot remove itself: everything that it wrote could be lost";
        return Err(Error::with_code(Code::Conflict, message, help));
    }
    let denied = denial.node.to_string();
    let is_permanent = denial.is_for_ever();
    let node = denial.node;
    let held = call.node.records_of(node).await?;
    let revoked = call.node.denials().await?.into_iter().filter(|other| denial.revokes(other));
    let revoked = revoked.map(|other| other.node.to_string()).collect();
    let mut excluded = call.node.member_states().await?;
    let joined_with = match is_permanent && call.node.names().await?.contains_key(&node) {
        true => used_by(&call.node, node).await?,
        false => Invitations::default(),
    };
    let outcome = call.node.deny_with_key(denial, key).await.map_err(|error| failed(&error))?;
    let remaining = call.node.member_states().await?;
    let remaining: BTreeSet<_> = remaining.iter().map(|member| member.id).chain([node]).collect();
    excluded.retain(|member| !remaining.contains(&member.id));
    let also_excluded = excluded.into_iter().map(|member| member.name).collect();
    let kept = call.node.records_of(node).await?;
    let ended =
        is_permanent && call.node.end_invitations().await.map_err(|error| failed(&error))?;
    Ok(Denied {
        node: denied,
        new: outcome.is_new,
        invitations_ended: ended,
        records: held.saturating_sub(kept),
        kept,
        postponed: outcome.is_postponed,
        results_missing: outcome.lacks_results,
        members_not_reached: outcome.may_lack_records,
        region_not_reached: outcome.unreached_region,
        also_excluded,
        revoked,
        joined_with,
    })
}

operation! {
    /// Lists the nodes that are denied or forgotten.
    ListDenials {
        route: get("/v1/denials").paged(),
        query: {
            /// The most items of a page; without it, all. `Link` leads to the next page.
            limit: usize,
            /// The id of the node after which the page begins.
            after: Option<String>,
        },
        answer: Vec<Excluded>,
        errors: [],
        needs: Needs::Look,
        handler: list_denials,
    }
}

async fn list_denials(wanted: ListDenials, call: Call) -> Result<Vec<Excluded>, Error> {
    let all = call.node.denials().await?;
    let one = |denial: &Denial| {
        let up_to = (!denial.is_for_ever()).then_some(denial.up_to.0);
        let by = denial.signer().map(|admin| admin.to_string());
        Excluded { node: denial.node.to_string(), at_ms: denial.at.0, up_to, by }
    };
    let page = (wanted.limit, wanted.after.as_deref());
    call.answer.page(all.iter().map(one).collect(), page, |one| Vec::from(&*one.node))
}

/// Reads the operator's key, if the request names its file.
pub(super) fn load_operator_key(file: Option<PathBuf>) -> Result<Option<Keypair>, Error> {
    let key = file.map(|file| key_file::load(&file)).transpose();
    key.map_err(|error| Error::with_code(Code::Usage, error, "name a copy of operator.key"))
}

pub(super) fn failed(error: &AdmissionError) -> Error {
    let failed = |code, help| Error::with_code(code, error, help);
    match error {
        AdmissionError::NoKey => failed(
            Code::NoAdmissionKey,
            "a mesh can deny nodes only if mesh.admission_key was set when it was founded",
        ),
        AdmissionError::Refused(NotAdmitted::Signature) => {
            failed(Code::Denied, "use the key whose id is mesh.admission_key")
        }
        AdmissionError::NotAnAdmin => failed(Code::Denied, "`knhk-mesh status` lists the admins"),
        AdmissionError::OwnInviter => failed(
            Code::Conflict,
            "use another admin, or `retire` the machine if it is only gone. To keep this node, \
             first let it join with another admin's `invite --admin`",
        ),
        AdmissionError::Refused(NotAdmitted::Denied) => Error::with_code(
            Code::Denied,
            "the admin that signed this was excluded",
            "nothing was changed",
        ),
        AdmissionError::Io { .. } | AdmissionError::NotStored(_) => {
            failed(Code::NotStored, "check the disk of the node")
        }
        _ => failed(Code::Failed, "nothing was changed"),
    }
}
