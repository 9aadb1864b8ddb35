//! `/v1/status` and `/v1/digest`: the state of the node, and a hash of its records.

use std::collections::BTreeMap;

use knhk_mesh::status::{Phase, Refused};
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
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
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
}

/// The state of a node.
// A wrapper, because a new field in the exhaustive `Status` would break programs that construct it.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Status")]
#[non_exhaustive]
pub struct WholeStatus {
    /// The fields that every release sends.
    #[serde(flatten)]
    pub status: Status,
    /// The releases of the members. A node of release 0.1.0 does not tell them.
    #[serde(flatten)]
    #[schemars(with = "Versions")]
    pub versions: Option<Versions>,
    /// What works, how full the quotas are, and when the credentials end. A node of release 0.1.0
    /// does not tell it.
    #[schemars(with = "super::health::Health")]
    pub health: Option<super::health::Health>,
    /// Whether the node leaves the mesh when it stops.
    #[serde(default)]
    pub ephemeral: bool,
    /// Whether the node is an admin, which may do what needs the operator's key.
    #[serde(default)]
    pub admin: bool,
    /// The names of all admins, sorted.
    #[serde(default)]
    pub admins: Vec<String>,
    /// The names of the frozen nodes, sorted.
    #[serde(default)]
    pub frozen: Vec<String>,
    /// The only rights of the node, such as `write:ci/*`; null if it has all rights.
    #[serde(default)]
    pub rights: Option<Vec<String>>,
    /// How each member with a link is reached, by its name.
    #[serde(default)]
    pub paths: BTreeMap<String, Path>,
    /// How others reach the node. A node of release 0.1.0 does not tell it.
    #[schemars(with = "Reach")]
    pub reach: Option<Reach>,
    /// Where the claims and tasks of the mesh, and then of the node's region, are stored.
    #[serde(default)]
    pub copies: Vec<Copies>,
    /// The zone of the node; null if it has none.
    #[serde(default)]
    pub zone: Option<String>,
    /// The zone of each member that has one, this node included, by its name.
    #[serde(default)]
    pub zones: BTreeMap<String, String>,
    /// The groups that have most of their voters in one zone.
    #[serde(default)]
    pub zone_warnings: Vec<ZoneWarning>,
    /// What puts data or availability at risk, although the node works. Nodes before release 0.1.6
    /// do not tell it.
    #[serde(default)]
    #[schemars(with = "Vec<Problem>")]
    pub warnings: Option<Vec<Problem>>,
}

impl WholeStatus {
    /// What needs attention although it is not among the problems. A report may say that there are
    /// no problems only if this is empty too.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        match &self.warnings {
            Some(warnings) => warnings.iter().map(|warning| warning.message.clone()).collect(),
            None => self.warnings_of_older_node(),
        }
    }

    /// Derives the warnings of a node that does not list them.
    fn warnings_of_older_node(&self) -> Vec<String> {
        let is_offline = |name: &&String| {
            self.status.others.iter().any(|other| other.name == **name && other.state == "asleep")
        };
        let warning = |copies: &Copies| {
            // An offline learner is normal, and only a single voter has learners. A node of an
            // older release lists an offline voter as current.
            let are_voters = copies.region.is_none() && self.status.only_voter.is_none();
            let voters_behind = if are_voters { &copies.behind[..] } else { &[] };
            let voters = copies.current.iter().chain(voters_behind);
            let offline = Vec::from_iter(voters.filter(is_offline).cloned());
            let of = copies.region.as_ref().map(|region| format!(" of region {region}"));
            let (of, names) = (of.unwrap_or_default(), offline.join(", "));
            let stale =
                format!("an offline copy may lack the latest tasks and claims{of}: {names}");
            copies.warning.clone().or((!offline.is_empty()).then_some(stale))
        };
        let of_zones = self.zone_warnings.iter().map(|warning| warning.message.clone());
        let of_zones = of_zones.chain(self.zone_quorum_warning());
        self.copies
            .iter()
            .filter_map(warning)
            .chain(of_zones)
            .chain(self.budget_warnings())
            .collect()
    }

    /// Names an outdated member that may be why a node with a zone has no quorum (ADR 0135).
    fn zone_quorum_warning(&self) -> Option<String> {
        if self.zone.is_none() || self.status.partition != "partitioned" {
            return None;
        }

        let releases = &self.versions.as_ref()?.releases;
        let (name, _) = releases.iter().find(|(_, release)| release.protocol < 5)?;
        Some(format!(
            "the region of {name} needs two thirds of its members even if only one zone is \
             missing, because {name} has an older release. Upgrade it, or retire it if it is gone"
        ))
    }

    /// Those of the [warnings](Self::warnings) that say that results may be forgotten early.
    #[must_use]
    pub fn budget_warnings(&self) -> Vec<String> {
        let quotas = self.health.iter().flat_map(|health| &health.quotas);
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
        answer: WholeStatus,
        errors: [],
        needs: Needs::Look,
        handler: get_status,
    }
}

async fn get_status(GetStatus { explain }: GetStatus, call: Call) -> Result<WholeStatus, Error> {
    let health = call.node.health().await?;
    let status = state_of(&call, &health, explain).await?;
    let versions = Some(call.node.versions().await?.into());
    let ephemeral = call.node.is_ephemeral().await?;
    let names = call.node.labels().await?;
    let paths = paths::of(&call.node).await?.into_iter();
    let paths = paths.filter_map(|(id, path)| Some((names.get(&id)?.clone(), path))).collect();
    let reach = Some(Reach::of(&call.node).await?);
    let admins = call.node.admins().await?;
    let admin = admins.contains(&call.node.node_id());
    let mut admins: Vec<_> = admins.iter().filter_map(|id| names.get(id).cloned()).collect();
    admins.sort_unstable();
    let name = |id| names.get(&id).cloned().unwrap_or_else(|| id.to_string());
    let mut frozen: Vec<_> = call.node.frozen().await?.into_iter().map(name).collect();
    frozen.sort_unstable();
    let copies = call.node.copies().await?.into_iter().map(Copies::from).collect();
    let warnings = Some(health.warnings.iter().map(Problem::from).collect());
    let zone_warnings = health.warnings.iter().filter_map(ZoneWarning::of).collect();
    let health = Some((&health).into());
    let rights = call.node.rights().texts();

    let places = call.node.zones().await?;
    let zone = places.get(&call.node.node_id()).map(|(_, zone)| zone.clone());
    let zones = places.into_iter().map(|(id, (_, zone))| (name(id), zone)).collect();

    Ok(WholeStatus {
        status,
        versions,
        health,
        ephemeral,
        admin,
        admins,
        frozen,
        rights,
        paths,
        reach,
        copies,
        zone,
        zones,
        zone_warnings,
        warnings,
    })
}

async fn state_of(
    call: &Call,
    health: &knhk_mesh::health::Health,
    explain: bool,
) -> Result<Status, Error> {
    let status = call.node.status().await?;
    let network = call.node.network().await?;
    let storage = call.node.storage().await?;
    let others = call.node.others_file().await?;
    let members = call.node.member_states().await?;
    let (own, other_members): (Vec<_>, Vec<_>) = members.iter().partition(|one| one.is_self);
    let state = match status.phase {
        Phase::Ready if health.problems.contains(&knhk_mesh::Problem::Frozen) => "frozen",
        Phase::Recovering | Phase::Starting | Phase::Ready if !health.is_member => "refused",
        Phase::Recovering => "recovering",
        Phase::Starting => "starting",
        Phase::Ready => "ready",
        Phase::Convicted => "convicted",
        Phase::Denied => "denied",
        Phase::KeyInUse => "key_in_use",
        Phase::Left => "left",
    };
    let (storage, storage_error) = match storage {
        Health::Memory => ("memory", None),
        Health::Good => ("ok", None),
        Health::Failed(why) => ("failed", Some(why.0)),
    };
    Ok(Status {
        name: own.first().map(|own| own.name.clone()).unwrap_or_default(),
        problems: health.problems.iter().map(Problem::from).collect(),
        others: other_members.into_iter().map(Member::from).collect(),
        node: status.node.to_string(),
        incarnation: status.incarnation.0,
        mesh: status.mesh.to_string(),
        region: status.region,
        state: state.into(),
        // The count in `status` includes linked nodes whose member record has not arrived yet.
        members: members.len(),
        only_voter: only_voter(&call.node, &members),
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
        others_bytes: others.as_ref().map(|others| others.bytes),
        others_error: others.and_then(|others| others.problem()),
        seeds: network.seeds.into_iter().map(Seed::from).collect(),
        topology: match explain {
            true => Some(topology::of(&call.node, &status.counters).await?),
            false => None,
        },
        refused: Refusals {
            links: nonzero(network.refused.into_iter()),
            messages: nonzero(
                Refused::ALL
                    .into_iter()
                    .map(|reason| (reason.name(), status.counters.refused_for(reason).into())),
            ),
        },
    })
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
