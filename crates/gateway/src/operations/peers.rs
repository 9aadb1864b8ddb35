//! `/v1/nodes`: the other nodes of the mesh, as this one sees them.

use std::time::Duration;

use knhk_mesh::identity::NodeId;
use knhk_mesh::status::{self, Blame, Refused, Standing};
use knhk_mesh::{FindError, LinkInfo, MemberStatus, Stopped};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::paths::{self, Path};
use crate::error::{Code, Error};
use crate::operation::{Call, Needs, operation};

/// Another node, as this one sees it.
#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Peer {
    /// Its name, with the start of its id if another member has the same one.
    pub name: String,
    /// Its id.
    pub node: String,
    /// The address of the link with it; without a direct one, the first that it announced.
    pub address: Option<String>,
    /// Its region.
    pub region: String,
    /// `here` or `asleep`; with an explanation also `failed`, `denied`, `convicted` or `unlisted`.
    pub state: String,
    /// The round trip that was measured last.
    pub rtt_ms: Option<f64>,
    /// From 1 down to 0.
    pub reputation: f64,
    /// `dialled` or `accepted`, from the side of this node; null without a link.
    pub link: Option<String>,
    /// The explanation of the reputation; only if it was asked for.
    #[serde(flatten)]
    pub explained: Option<Explained>,
    /// Its zone; null if it has none, or is not a member.
    pub zone: Option<String>,
    /// The release that it runs; null if it is not a member.
    pub release: Option<String>,
    /// The highest protocol version that it reads; null if it is not a member.
    pub protocol: Option<u8>,
    /// The protocol version of the mesh, which is the same in all rows.
    pub mesh_version: u8,
    /// Whether it is an admin, which may do what needs the operator's key.
    pub admin: bool,
    /// Whether it is frozen: it has no links, and all nodes ignore what it wrote.
    pub frozen: bool,
    /// Its only rights, such as `write:ci/*`; null if it has all rights, or is not a member.
    pub rights: Option<Vec<String>>,
    /// How it is reached.
    #[serde(flatten)]
    pub path: Path,
}

/// Adds the zone, the version, the rights and the path to each peer.
async fn rows(call: &Call, peers: Vec<Peer>) -> Result<Vec<Peer>, Error> {
    let versions = call.node.versions().await?;
    let paths = paths::of(&call.node).await?;
    let (admins, frozen) = (call.node.admins().await?, call.node.frozen().await?);
    let limited = call.node.limited_members().await?;
    let zones = call.node.zones().await?;
    let row = |peer: Peer| {
        let id: Option<NodeId> = peer.node.parse().ok();
        let member = id.and_then(|id| versions.members.get(&id));
        Peer {
            zone: id.and_then(|id| zones.get(&id)).map(|(_, zone)| zone.clone()),
            release: member.map(|member| member.release.clone()),
            protocol: member.map(|member| member.protocol),
            mesh_version: versions.mesh,
            admin: id.is_some_and(|id| admins.contains(&id)),
            frozen: id.is_some_and(|id| frozen.contains(&id)),
            rights: id.and_then(|id| limited.get(&id)?.texts()),
            path: id.and_then(|id| paths.get(&id).cloned()).unwrap_or_default(),
            ..peer
        }
    };
    Ok(peers.into_iter().map(row).collect())
}

/// The explanation of a peer's reputation.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Explained {
    /// The least reputation with which a peer is chosen for gossip.
    pub threshold: f64,
    /// Whether the reputation reaches the threshold.
    pub trusted: bool,
    /// What the peer lost, by reason.
    pub taken: Vec<Part>,
    /// What time restored, or, below zero, what the application subtracted.
    pub given_back: f64,
    /// The time until the peer is trusted again.
    pub trusted_in_s: u64,
    /// The time until the reputation is 1 again.
    pub whole_in_s: u64,
    /// How long this node still refuses links with it.
    pub barred_s: Option<u64>,
    /// Who cannot reach it.
    pub suspected: Option<Suspected>,
    /// The incarnations in which it signed contradicting records.
    pub convicted: usize,
    /// Whether there were so many that its key is void.
    pub key_convicted: bool,
    /// Whether the operator denied the node.
    pub denied: bool,
    /// The last incarnation whose records the operator made void.
    pub void_up_to: Option<u64>,
}

/// The reputation that a peer lost for one reason.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Part {
    /// The name of the reason.
    pub reason: String,
    /// The reason in words.
    pub means: String,
    /// How often it happened.
    pub times: u32,
    /// The total reputation lost.
    pub amount: f64,
    /// The time since it happened last.
    pub last_s: u64,
}

/// The members that cannot reach a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Suspected {
    /// How many of its observers cannot reach it.
    pub observers: usize,
    /// How many have to, so that it counts as failed.
    pub quorum: usize,
    /// Whether it counts as failed.
    pub confirmed: bool,
    /// Whether this node cannot reach it.
    pub by_this_node: bool,
}

impl From<status::Suspected> for Suspected {
    fn from(suspected: status::Suspected) -> Self {
        let status::Suspected { observers, quorum, confirmed, by_this_node } = suspected;
        Suspected { observers, quorum, confirmed, by_this_node }
    }
}

operation! {
    /// Lists the other nodes.
    ListNodes {
        route: get("/v1/nodes").paged(),
        query: {
            /// Whether to explain the reputation.
            explain: bool,
            /// The most items of a page; without it, all. `Link` leads to the next page.
            limit: usize,
            /// The id of the node after which the page begins.
            after: Option<String>,
        },
        answer: Vec<Peer>,
        errors: [],
        needs: Needs::Look,
        handler: list_nodes,
    }
}

async fn list_nodes(wanted: ListNodes, call: Call) -> Result<Vec<Peer>, Error> {
    let peers = peers(&call, wanted.explain).await?;
    let page = (wanted.limit, wanted.after.as_deref());
    let peers = call.answer.page(peers, page, |peer| Vec::from(&*peer.node))?;
    rows(&call, peers).await
}

operation! {
    /// Returns the other node with this name, id or start of an id.
    GetNode {
        route: get("/v1/nodes/{name}"),
        path: { name: String },
        query: {
            /// Whether to explain the reputation.
            explain: bool,
        },
        answer: Peer,
        errors: [Ambiguous],
        needs: Needs::Look,
        handler: get_node,
    }
}

/// A node that has left is found as long as this node holds any of its records.
async fn get_node(GetNode { name: wanted, explain }: GetNode, call: Call) -> Result<Peer, Error> {
    let id = super::life::find(&call.node, &wanted).await?;
    if id == call.node.node_id() {
        let help = "list the other nodes with `knhk-mesh peers`";
        return Err(Error::with_code(
            Code::NotFound,
            format!("{wanted} is this node itself"),
            help,
        ));
    }
    let text = id.to_string();
    let listed = peers(&call, explain).await?.into_iter().find(|peer| peer.node == text);
    let gone =
        call.node.labels().await?.get(&id).cloned().map(|name| unlisted(name, text, "unlisted"));
    rows(&call, Vec::from_iter(listed.or(gone))).await?.pop().ok_or_else(|| {
        let help = "list the peers with `knhk-mesh peers`";
        Error::with_code(Code::NotFound, format!("this node has no peer {wanted}"), help)
    })
}

impl From<FindError> for Error {
    fn from(error: FindError) -> Self {
        let help = "list the nodes with `knhk-mesh peers`";
        match error {
            FindError::Ambiguous { .. } => Error::with_code(Code::Ambiguous, error, help),
            FindError::AmbiguousAgent { ref addresses, .. }
            | FindError::NodeOrAgent { ref addresses, .. } => {
                let details = serde_json::json!({ "addresses": addresses });
                Error::with_code(Code::Ambiguous, error, "see `knhk-mesh agents`").with(&details)
            }
            FindError::UnknownAddress(_) => {
                let help = "list the nodes with `knhk-mesh peers`, and the agents with `knhk-mesh \
                            agents`; a message to AGENT@NODE waits for an agent that starts later";
                Error::with_code(Code::NotFound, error, help)
            }
            FindError::Stopped(stopped) => stopped.into(),
            _ => Error::with_code(Code::NotFound, error, help),
        }
    }
}

/// The other members, and with an explanation all nodes that have a reputation or a denial.
async fn peers(call: &Call, with_reasons: bool) -> Result<Vec<Peer>, Stopped> {
    let links = call.node.links().await?;
    let peers = call.node.peers().await?;
    let members = call.node.member_states().await?;
    let mut others = Vec::new();
    for member in members.iter().filter(|member| !member.is_self) {
        let at = peers.binary_search_by_key(&member.id, |peer| peer.id).ok();
        let mut peer = described(member, at.map(|at| &peers[at]), &links);
        if at.is_none() {
            peer.region = call.node.region_of(member.id).await?.unwrap_or_default();
        }
        others.push(peer);
    }
    if !with_reasons {
        return Ok(others);
    }
    let names = call.node.labels().await?;
    let one = |standing: &Standing| {
        let id = standing.node.to_string();
        let name = names.get(&standing.node).cloned().unwrap_or_default();
        explain(standing, name, others.iter().find(|peer| peer.node == id).cloned())
    };
    Ok(call.node.standings().await?.iter().map(one).collect())
}

fn described(member: &MemberStatus, peer: Option<&knhk_mesh::Peer>, links: &[LinkInfo]) -> Peer {
    let link = links.iter().find(|link| link.node == member.id);
    let rtt = member.rtt.or(peer.and_then(|peer| peer.latency));
    Peer {
        name: member.name.clone(),
        node: member.id.to_string(),
        address: member.address.map(|address| address.to_string()),
        region: peer.map(|peer| peer.region.clone()).unwrap_or_default(),
        state: member.presence.name().into(),
        rtt_ms: rtt.map(ms),
        reputation: peer.map_or(1.0, |peer| thousandths(peer.reputation)),
        link: link.map(|link| if link.dialled { "dialled" } else { "accepted" }.into()),
        ..Peer::default()
    }
}

/// A node that is no member.
fn unlisted(name: String, node: String, state: &str) -> Peer {
    Peer { name, node, state: state.into(), ..Peer::default() }
}

fn explain(standing: &Standing, name: String, peer: Option<Peer>) -> Peer {
    let denied = standing.void_up_to().is_some_and(|up_to| up_to.0 == u64::MAX);
    let confirmed = standing.suspected.is_some_and(|suspected| suspected.confirmed);
    let state = match () {
        () if denied => "denied",
        () if standing.key_convicted => "convicted",
        () if confirmed || standing.failed => "failed",
        () => "unlisted",
    };
    let mut peer = peer.unwrap_or_else(|| unlisted(name, standing.node.to_string(), state));
    // The peer list was read earlier, so its reputation may not match the explanation.
    peer.reputation = thousandths(standing.reputation);
    let part = |(taken, ago): &(_, Duration)| {
        let taken: &Blame = taken;
        Part {
            reason: taken.why.name().into(),
            means: means(taken.why),
            times: taken.times,
            amount: thousandths(taken.amount),
            last_s: ago.as_secs(),
        }
    };
    let explained = Explained {
        threshold: thousandths(standing.threshold),
        trusted: standing.reputation >= standing.threshold,
        taken: standing.blames.iter().map(part).collect(),
        given_back: thousandths(standing.restored()),
        trusted_in_s: ceil_seconds(standing.trusted_in),
        whole_in_s: ceil_seconds(standing.restored_in),
        barred_s: standing.barred.map(ceil_seconds),
        suspected: standing.suspected.map(Suspected::from),
        convicted: standing.convicted,
        key_convicted: standing.key_convicted,
        denied,
        void_up_to: if denied { None } else { standing.void_up_to().map(|up_to| up_to.0) },
    };
    Peer { explained: Some(explained), ..peer }
}

fn means(why: Refused) -> String {
    match why {
        Refused::Rate => "seconds in which it sent far too much".into(),
        other => other.to_string(),
    }
}

fn thousandths(value: f32) -> f64 {
    // Adding 0.0 turns -0.0 into 0.0.
    (f64::from(value) * 1_000.0).round() / 1_000.0 + 0.0
}

/// Rounded up, so that the time is over by then.
fn ceil_seconds(span: Duration) -> u64 {
    span.as_secs() + u64::from(span.subsec_nanos() > 0)
}

pub(super) fn ms(time: Duration) -> f64 {
    (time.as_secs_f64() * 1_000_000.0).round() / 1_000.0
}
