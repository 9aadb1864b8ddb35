//! `/v1/status` and `/v1/digest`: the state of the node, and a hash of its records.

use std::collections::BTreeMap;

use knhk_mesh::status::{Counters, Phase, Refused};
use knhk_mesh::storage::Health;
use knhk_mesh::{MemberStatus, Presence, SeedStatus};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::paths::{self, Path, Reach};
use super::topology::{self, Topology};
use super::versions::Versions;
use super::zones::ZoneWarning;
use crate::error::Error;
use crate::operation::{Call, Needs, Scope, operation};
use crate::types::{Copies, Problem};

/// The state of a node.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Status {
    /// The name of the node.
    pub name: String,
    /// The id of the node.
    pub node: String,
    /// Its incarnation, which increases with each restart.
    pub incarnation: u64,
    /// The id of the mesh.
    pub mesh: String,
    /// The region of the node.
    pub region: String,
    /// `starting` or `recovering` (writes wait), `ready`, `refused` (it is not a member),
    /// `convicted`, `denied`, `frozen`, `key_in_use` or `left`.
    pub state: String,
    /// What is wrong.
    pub problems: Vec<Problem>,
    /// The other members.
    pub others: Vec<Member>,
    /// The node without which the claims of the mesh stop, if there is only one voter.
    pub only_voter: Option<String>,
    /// The number of members, this node included.
    pub members: usize,
    /// The number of links.
    pub links: usize,
    /// Whether all peers hold the same records.
    pub converged: bool,
    /// How long the peers have differed.
    pub lag_ms: u64,
    /// A hash of the records of the mesh.
    pub root: String,
    /// The number of records.
    pub records: usize,
    /// How far the node's clock is ahead of those of the members that it watches.
    pub clock_skew_ms: Option<i64>,
    /// `healthy`, `partitioned` or `recovering`.
    pub partition: String,
    /// What the node does when it is cut off: `available` or `read_only`.
    pub partition_mode: String,
    /// The number of members that the node reaches.
    pub reachable: Option<u32>,
    /// The number that it has to reach.
    pub required: Option<u32>,
    /// How long the last recovery took.
    pub recovery_ms: Option<u64>,
    /// `ok`, `memory` (no data folder) or `failed`.
    pub storage: String,
    /// Why the disk failed.
    pub storage_error: Option<String>,
    /// The size of the file with the records of other nodes.
    pub others_bytes: Option<u64>,
    /// Why that file is not used, or why it had to be started anew.
    pub others_error: Option<String>,
    /// The seeds.
    pub seeds: Vec<Seed>,
    /// What was refused since the start.
    pub refused: Refusals,
    /// The latency groups, with `explain=true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub topology: Option<Topology>,
    /// The releases of the members.
    #[serde(flatten)]
    pub versions: Versions,
    /// What works, how full the quotas are, and when the credentials end.
    pub health: super::health::Health,
    /// Whether the node leaves the mesh when it stops.
    pub ephemeral: bool,
    /// Whether the node is an admin, which may do what needs the operator's key.
    pub admin: bool,
    /// The names of all admins, sorted.
    pub admins: Vec<String>,
    /// The names of the frozen nodes, sorted.
    pub frozen: Vec<String>,
    /// The only rights of the node, such as `write:ci/*`; null if it has all rights.
    pub rights: Option<Vec<String>>,
    /// How each member with a link is reached, by its name.
    pub paths: BTreeMap<String, Path>,
    /// How others reach the node.
    pub reach: Reach,
    /// Where the claims and tasks of the mesh, and then of the node's region, are stored.
    pub copies: Vec<Copies>,
    /// The zone of the node; null if it has none.
    pub zone: Option<String>,
    /// The zone of each member that has one, this node included, by its name.
    pub zones: BTreeMap<String, String>,
    /// The groups that have most of their voters in one zone.
    pub zone_warnings: Vec<ZoneWarning>,
    /// What puts data or availability at risk, although the node works.
    pub warnings: Vec<Problem>,
}

impl Status {
    /// Those of the [warnings](Self::warnings) that say that results may be forgotten early.
    #[must_use]
    pub fn budget_warnings(&self) -> Vec<String> {
        let quotas = self.health.quotas.iter();
        let finished = quotas.filter(|it| it.name.contains("finished_task") && it.limit > 0);
        let full = finished.filter(|it| it.used >= it.limit / 5 * 4).map(|it| {
            format!(
                "the quota `{}` is {} % full, and beyond it the oldest results are forgotten. Read \
                 them, and run `knhk-mesh task clear`, or raise `knhk-mesh task budget`",
                it.name,
                100 * it.used as u64 / it.limit as u64
            )
        });
        full.collect()
    }
}

/// Another member.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Member {
    /// Its name, with the start of its id if another member has the same one.
    pub name: String,
    /// `here` or `asleep`.
    pub state: String,
    /// The time since its last contact, if it is offline and this process had contact with it.
    pub asleep_s: Option<u64>,
    /// Its address.
    pub address: Option<String>,
}

impl From<&MemberStatus> for Member {
    fn from(member: &MemberStatus) -> Self {
        let since = match member.presence {
            Presence::Here => None,
            Presence::Asleep { since } => since,
        };
        Member {
            name: member.name.clone(),
            state: member.presence.name().into(),
            asleep_s: since.map(|since| since.as_secs()),
            address: member.address.map(|address| address.to_string()),
        }
    }
}

/// An address at which the node joins the mesh.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Seed {
    /// The address.
    pub address: String,
    /// Why the last attempt to connect failed; null if it succeeded or none has ended.
    pub failure: Option<String>,
}

impl From<SeedStatus> for Seed {
    fn from(seed: SeedStatus) -> Self {
        let failure = seed.failure.map(|why| why.to_string());
        Seed { address: seed.seed, failure }
    }
}

/// Numbers of refused links and messages since the start, by reason.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Refusals {
    /// Refused links.
    pub links: BTreeMap<String, u64>,
    /// Refused messages.
    pub messages: BTreeMap<String, u64>,
}

fn only_voter(node: &knhk_mesh::Mesh, members: &[MemberStatus]) -> Option<String> {
    let group = node.leaders().into_iter().find(|group| group.region.is_none())?;
    members.iter().find(|member| group.voters == [member.id]).map(|member| member.name.clone())
}

operation! {
    /// Returns the state of the node.
    GetStatus {
        route: get("/v1/status"),
        query: {
            /// Whether to add the round-trip times and the latency groups.
            explain: bool,
        },
        answer: Status,
        errors: [],
        needs: Needs::Look,
        handler: get_status,
    }
}

async fn get_status(GetStatus { explain }: GetStatus, call: Call) -> Result<Status, Error> {
    let node = &call.node;
    let (health, status) = (node.health().await?, node.status().await?);
    let (network, others_file) = (node.network().await?, node.others_file().await?);
    let (storage, storage_error) = storage_state(node.storage().await?);
    let members = node.member_states().await?;
    let (own, others): (Vec<_>, Vec<_>) = members.iter().partition(|one| one.is_self);
    let topology = if explain { Some(topology::of(node, &status.counters).await?) } else { None };

    let names = node.labels().await?;
    let name = |id| names.get(&id).cloned().unwrap_or_else(|| id.to_string());
    let paths = paths::of(node).await?.into_iter();
    let admins = node.admins().await?;
    let zones = node.zones().await?;

    Ok(Status {
        name: own.first().map(|own| own.name.clone()).unwrap_or_default(),
        node: status.node.to_string(),
        incarnation: status.incarnation.0,
        mesh: status.mesh.to_string(),
        state: state_name(status.phase, &health).into(),
        problems: health.problems.iter().map(Problem::from).collect(),
        others: others.into_iter().map(Member::from).collect(),
        only_voter: only_voter(node, &members),
        // The count in `status` includes linked nodes whose member record has not arrived yet.
        members: members.len(),
        links: status.links,
        converged: status.converged,
        lag_ms: u64::try_from(status.lag.as_millis()).unwrap_or(u64::MAX),
        root: data_encoding::HEXLOWER.encode(&status.root.0),
        records: status.records.iter().sum(),
        clock_skew_ms: network.clock_skew_ms,
        partition: status.partition.name().into(),
        partition_mode: status.mode.name().into(),
        reachable: status.reachable.map(|(reachable, _)| reachable),
        required: status.reachable.map(|(_, required)| required),
        recovery_ms: status.recovery.map(|span| span.as_millis() as u64),
        storage: storage.into(),
        storage_error,
        others_bytes: others_file.as_ref().map(|file| file.bytes),
        others_error: others_file.and_then(|file| file.problem()),
        seeds: network.seeds.into_iter().map(Seed::from).collect(),
        refused: refusals(network.refused.into_iter(), &status.counters),
        region: status.region,
        topology,
        versions: node.versions().await?.into(),
        health: (&health).into(),
        ephemeral: node.is_ephemeral().await?,
        admin: admins.contains(&node.node_id()),
        admins: sorted(admins.iter().filter_map(|id| names.get(id).cloned())),
        frozen: sorted(node.frozen().await?.into_iter().map(name)),
        rights: node.rights().texts(),
        paths: paths.filter_map(|(id, path)| Some((names.get(&id)?.clone(), path))).collect(),
        reach: Reach::of(node).await?,
        copies: node.copies().await?.into_iter().map(Copies::from).collect(),
        zone: zones.get(&node.node_id()).map(|(_, zone)| zone.clone()),
        zones: zones.into_iter().map(|(id, (_, zone))| (name(id), zone)).collect(),
        zone_warnings: health.warnings.iter().filter_map(ZoneWarning::of).collect(),
        warnings: health.warnings.iter().map(Problem::from).collect(),
    })
}

fn state_name(phase: Phase, health: &knhk_mesh::health::Health) -> &'static str {
    match phase {
        Phase::Ready if health.problems.contains(&knhk_mesh::Problem::Frozen) => "frozen",
        Phase::Recovering | Phase::Starting | Phase::Ready if !health.is_member => "refused",
        Phase::Recovering => "recovering",
        Phase::Starting => "starting",
        Phase::Ready => "ready",
        Phase::Convicted => "convicted",
        Phase::Denied => "denied",
        Phase::KeyInUse => "key_in_use",
        Phase::Left => "left",
    }
}

/// The state of the storage, and why the disk failed.
fn storage_state(storage: Health) -> (&'static str, Option<String>) {
    match storage {
        Health::Memory => ("memory", None),
        Health::Good => ("ok", None),
        Health::Failed(why) => ("failed", Some(why.0)),
    }
}

fn sorted(names: impl Iterator<Item = String>) -> Vec<String> {
    let mut names = Vec::from_iter(names);
    names.sort_unstable();
    names
}

fn refusals(links: impl Iterator<Item = (&'static str, u64)>, counters: &Counters) -> Refusals {
    let count = |reason: Refused| (reason.name(), counters.refused_for(reason).into());
    Refusals { links: nonzero(links), messages: nonzero(Refused::ALL.into_iter().map(count)) }
}

fn nonzero(all: impl Iterator<Item = (&'static str, u64)>) -> BTreeMap<String, u64> {
    all.filter(|(_, count)| *count > 0).map(|(name, count)| (name.into(), count)).collect()
}

/// A hash of the records of one scope, which is equal at nodes with equal records.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Digest {
    /// `mesh` or `region`.
    pub scope: String,
    /// The hash.
    pub root: String,
    /// The number of records.
    pub count: usize,
}

operation! {
    /// Returns a hash of the node's records.
    GetDigest {
        route: get("/v1/digest").in_scope(),
        answer: Digest,
        errors: [],
        needs: Needs::Look,
        handler: get_digest,
    }
}

async fn get_digest(_: GetDigest, call: Call) -> Result<Digest, Error> {
    let root = call.node.digest().await?;
    let status = call.node.status().await?;
    let scope = call.scope;
    let count = status.records[usize::from(scope == Scope::Region)];
    let root = data_encoding::HEXLOWER.encode(&root.0);
    Ok(Digest { scope: scope.name().into(), root, count })
}
