//! The state of a node as a person wants to know it: whether it is a member, who else is here, who
//! is asleep, what is wrong, and what to do about it.

use std::net::SocketAddr;
use std::time::Duration;

use knhk_mesh_core::WIRE_VERSION;
use knhk_mesh_core::error::{StoreFault, wrong_clock};
use knhk_mesh_core::frame::header::MAX_AHEAD;
use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::node::Phase;
use knhk_mesh_core::partition::PartitionStatus;
use knhk_mesh_core::partition::WATCH_ALL_UP_TO;

use crate::error::Stopped;
use crate::mesh::Mesh;
use crate::names::{labels, members};
use crate::node_task::TaskContext;
use crate::storage::Health;

/// A member that this node does not watch counts as asleep after this silence.
const SILENT: Duration = Duration::from_secs(30);

/// The state of a node and its mesh: [`Mesh::overview`].
#[derive(Clone, PartialEq, Debug)]
pub struct Overview {
    /// Whether this node is a member. If not, one of the problems says why.
    pub is_member: bool,
    /// This node and the other members, sorted by name.
    pub members: Vec<MemberStatus>,
    /// What is wrong. The text of each problem also says what to do.
    pub problems: Vec<Problem>,
}

/// A member as this node sees it.
#[derive(Clone, PartialEq, Debug)]
pub struct MemberStatus {
    /// Its key.
    pub id: NodeId,
    /// What to call it: see [`Mesh::names`].
    pub name: String,
    /// Whether it is this node.
    pub is_self: bool,
    /// Whether it answers.
    pub presence: Presence,
    /// The address of its link, or the first one at which others reach it.
    pub address: Option<SocketAddr>,
    /// The smoothed round-trip time, if it was measured.
    pub rtt: Option<Duration>,
}

/// Whether a member answers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Presence {
    /// It does, or other nodes watch it and do not suspect it.
    Here,
    /// It does not: it sleeps, was stopped, or is cut off.
    Asleep {
        /// The time since this process last heard it; `None` if that is not known.
        since: Option<Duration>,
    },
}

impl Presence {
    /// The name in JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Presence::Here => "here",
            Presence::Asleep { .. } => "asleep",
        }
    }
}

/// Something that is wrong, and what to do about it.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Problem {
    /// Another node refused this one, and no other node has a link with it.
    #[error(
        "this node is not a member: {0} refused it. Ask a member for an invitation (`knhk-mesh \
         invite`) and join with it"
    )]
    Refused(SocketAddr),
    /// The operator removed this node.
    #[error(
        "this node was removed from the mesh. To come back, it needs a new data folder and a new \
         invitation"
    )]
    Removed,
    /// The key signed contradicting records.
    #[error(
        "two copies of this node's key wrote at once, so that the others refuse it. Move its \
         data folder away, and join again with an invitation"
    )]
    Convicted,
    /// Another process uses the key.
    #[error("another process uses this node's key and folder. Stop one of the two")]
    KeyInUse,
    /// The clock is wrong.
    #[error("{}", wrong_clock(*ahead_ms))]
    Clock {
        /// How many milliseconds it is ahead of the others; negative if it is behind.
        ahead_ms: i64,
    },
    /// Too few members answer.
    #[error(
        "too few members answer: {reachable} with this node, instead of at least {required}. {}. \
         Start the members that are asleep, or check the network of this node",
        if *read_only {
            "Until then, this node refuses writes"
        } else {
            "Writes still work, and the others get them when they are back"
        }
    )]
    Partitioned {
        /// How many members answer; this node counts.
        reachable: u32,
        /// How many are needed.
        required: u32,
        /// Whether this node refuses writes meanwhile.
        read_only: bool,
    },
    /// At least half of the voters that decide about claims of this node are asleep.
    #[error(
        "claims are stopped, because too many leaders are asleep. `knhk-mesh leaders` names them"
    )]
    NoMajority,
    /// A node speaks another version of the protocol, so that there can be no link with it.
    #[error(
        "{who} speaks version {theirs} of the protocol and this node {WIRE_VERSION}: upgrade \
         knhk-mesh on {}",
        if *theirs < WIRE_VERSION { who } else { "this machine" }
    )]
    OtherVersion {
        /// The name of the node and its address, or only that.
        who: String,
        /// Its version.
        theirs: u8,
    },
    /// The disk failed.
    #[error("the disk of this node failed ({0}), so it refuses writes. Check the disk")]
    Disk(StoreFault),
    /// No seed answers, and the node knows no other member.
    #[error(
        "{seed} does not answer: {why}. Check that the node there runs, and that the firewalls let \
         its UDP port through"
    )]
    Unreached {
        /// The seed.
        seed: String,
        /// Why the last dial failed.
        why: String,
    },
}

impl Problem {
    /// The name in JSON.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Problem::Refused(_) => "refused",
            Problem::Removed => "removed",
            Problem::Convicted => "convicted",
            Problem::KeyInUse => "key_in_use",
            Problem::Clock { .. } => "wrong_clock",
            Problem::Partitioned { .. } => "partitioned",
            Problem::NoMajority => "no_majority",
            Problem::Disk(_) => "disk_failed",
            Problem::OtherVersion { .. } => "other_version",
            Problem::Unreached { .. } => "unreached",
        }
    }
}

impl Mesh {
    /// Whether this node is a member, who else is here or asleep, and what is wrong.
    ///
    /// # Errors
    /// [`Stopped`].
    pub async fn overview(&self) -> Result<Overview, Stopped> {
        let mut groups = self.leaders();
        self.with_node(move |task| {
            let members = members_of(task);
            let mut problems = problems(task, members.len());
            let own = &task.node.settings().region;
            groups.retain(|group| group.region.as_ref().is_none_or(|region| region == own));
            if groups.iter().any(|group| group.lacks_majority(task.node, task.now)) {
                problems.push(Problem::NoMajority);
            }
            let is_refused = problems.iter().any(|problem| matches!(problem, Problem::Refused(_)));
            let phase = task.node.status(task.now).phase;
            let takes_part = matches!(phase, Phase::Recovering | Phase::Starting | Phase::Ready);
            Overview { is_member: takes_part && !is_refused, members, problems }
        })
        .await
    }
}

fn members_of(task: &TaskContext<'_>) -> Vec<MemberStatus> {
    let links = task.effects.links.describe();
    let describe = |(id, name)| {
        let is_self = id == task.node.id();
        let link = links.iter().find(|link| link.node == id);
        let address = link.map(|link| link.address);
        let address = address.or_else(|| task.node.addresses_of(&id).first().copied());
        MemberStatus {
            id,
            name,
            is_self,
            presence: if is_self { Presence::Here } else { presence(task, &id, link.is_some()) },
            address: if is_self { task.node.addresses().first().copied() } else { address },
            rtt: link.and_then(|link| link.rtt),
        }
    };
    let mut members: Vec<MemberStatus> =
        labels(&members(task.node)).into_iter().map(describe).collect();
    members.sort_by(|a, b| a.name.cmp(&b.name));
    members
}

/// Whether members can be well and yet have no link with this node, which has links with others.
fn links_only_some(task: &TaskContext<'_>) -> bool {
    let registry = task.node.registry();
    let region = &task.node.settings().region;
    let has_regions = registry.members_in(region) > 1 && registry.members_outside(region) > 2;
    (has_regions || registry.members() > WATCH_ALL_UP_TO) && !task.effects.links.is_empty()
}

fn presence(task: &TaskContext<'_>, id: &NodeId, is_linked: bool) -> Presence {
    let Some(peer) = task.node.peer(id) else { return Presence::Asleep { since: None } };
    // A member that this process never heard was read from the disk or from another member.
    let heard = task.node.registry().get(peer).filter(|view| view.last_seen > view.registered);
    let since = heard.map(|view| task.now.mono.since(view.last_seen));
    let is_suspected = task.node.standing(id, task.now).suspected.is_some();
    if links_only_some(task) && !is_suspected && task.node.reaches(peer, task.now).is_none() {
        return Presence::Here;
    }
    if !is_linked && since.is_none() {
        return Presence::Asleep { since };
    }
    let recent = is_linked || (!is_suspected && since.is_some_and(|since| since <= SILENT));
    match task.node.reaches(peer, task.now).unwrap_or(recent) {
        true => Presence::Here,
        false => Presence::Asleep { since },
    }
}

fn problems(task: &mut TaskContext<'_>, count: usize) -> Vec<Problem> {
    let status = task.node.status(task.now);
    let mut problems = Vec::new();
    problems.extend(match status.phase {
        Phase::Denied => Some(Problem::Removed),
        Phase::Convicted => Some(Problem::Convicted),
        Phase::KeyInUse => Some(Problem::KeyInUse),
        Phase::Recovering | Phase::Starting | Phase::Ready | Phase::Left => None,
    });
    let takes_part = problems.is_empty();
    let dialler = &task.effects.dialler;
    if takes_part && status.links == 0 {
        let unreached = dialler.seeds().into_iter().find_map(|seed| {
            let why = seed.failure?.to_string();
            Some(Problem::Unreached { seed: seed.seed, why })
        });
        let refused = dialler.refused_by().map(Problem::Refused);
        problems.extend(refused.or(unreached.filter(|_| count == 1)));
    }
    let names = labels(&members(task.node));
    problems.extend(dialler.other_versions().map(|(addr, other)| {
        let name = other.node.and_then(|node| names.get(&node));
        let who = name.map_or_else(|| addr.to_string(), |name| format!("{name} ({addr})"));
        Problem::OtherVersion { who, theirs: other.version }
    }));
    let skew = task.node.clock_skew_ms(task.now).unwrap_or(0);
    if u128::from(skew.unsigned_abs()) > MAX_AHEAD.as_millis() {
        problems.push(Problem::Clock { ahead_ms: skew });
    }
    if takes_part && let PartitionStatus::Partitioned { reachable, required } = status.partition {
        let read_only = status.mode == knhk_mesh_core::config::Mode::ReadOnly;
        problems.push(Problem::Partitioned { reachable, required, read_only });
    }
    if let Health::Failed(fault) = task.effects.health() {
        problems.push(Problem::Disk(fault));
    }
    problems
}
