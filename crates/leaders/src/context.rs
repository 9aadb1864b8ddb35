//! What all parts of the voters share: the own node, the settings and the announced groups.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock, Weak};

use knhk_mesh_core::PROTOCOL_VERSION;
use knhk_mesh_core::config::Settings;
use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_core::node::Node;
use knhk_mesh_core::rng::Rng;
use knhk_mesh_node::node_task::NodeHandle;
use knhk_mesh_store::blob_store::BlobStore;
use knhk_mesh_store::restored_contents::RestoredContents;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::announcements::Announcements;
use super::folder::LogFolder;
use super::members::label;
use super::settings::LeaderSettings;
use super::verifier::Verifier;
use crate::block_file::BlockFile;
use crate::clock::WallClock;
use crate::error::Stopped;
use crate::protocol::files::Content;
use crate::protocol::{Announcement, NodeKey};
use crate::refusals::RefusalLog;

/// The state that a node's voters share with its clients of claims and tasks.
pub struct Context {
    /// The key of this node.
    pub me: NodeKey,
    /// The settings of the own node.
    pub(crate) node: Arc<Settings>,
    /// The settings of its voters.
    pub settings: LeaderSettings,
    /// `None` if the node has no data folder.
    pub folder: Option<LogFolder>,
    /// The wall clock.
    pub clock: WallClock,
    /// Reaches the node task.
    pub handle: NodeHandle,
    /// What the leaders have announced about their groups.
    pub announcements: Announcements,
    /// Checks the signatures of tasks and results.
    pub verifier: Arc<Verifier>,
    /// Logs why requests of peers are refused.
    pub refusals: RefusalLog,
    rng: Mutex<Rng>,
    pub(crate) deadlines: Mutex<HandOverDeadlines>,
    /// Notified when a voter has stopped by itself, or has to give up its log.
    pub(crate) voter_failed: Notify,
    /// Where the long bodies and results are. Weak, so that it closes with the node.
    pub store: OnceLock<Weak<BlobStore>>,
    /// The short payloads of a restored backup, until they are in a table or in `store`.
    pub restored_contents: watch::Sender<Option<Arc<RestoredContents>>>,
    /// By scope.
    pub missing: [watch::Sender<MissingContents>; 2],
}

/// The deadlines of the states of a hand-over. A state holds until its deadline.
pub(crate) struct HandOverDeadlines {
    /// The node is about to stop, so it takes no seat.
    pub(crate) stops_until: Instant,
    /// A voter of this node takes part in a hand-over.
    pub(crate) hands_over_until: Instant,
    /// Requests wait for the end of a hand-over instead of failing.
    pub(crate) requests_wait_until: Instant,
}

/// The contents that a node lacks of the table of one scope.
#[derive(Default)]
pub struct MissingContents {
    /// The index of the entry up to which the tasks were scanned.
    pub applied: u64,
    /// Each with the node that has stored it.
    pub contents: BTreeMap<Content, NodeId>,
    /// Those that nobody has sent when they were last asked for.
    pub failed: BTreeSet<Content>,
}

impl MissingContents {
    pub(super) fn is_stuck(&self) -> bool {
        self.failed.iter().any(|content| self.contents.contains_key(content))
    }
}

/// The highest protocol version that all members read that may lead.
fn read_by_candidates(node: &Node) -> u8 {
    let mut lowest = PROTOCOL_VERSION;
    for (member, told) in node.announced_by_members() {
        if told.protocol < lowest && node.may_lead(&member) {
            lowest = told.protocol;
        }
    }
    lowest
}

impl Context {
    /// The context of a node that has just started.
    pub fn new(
        node: &Node,
        settings: LeaderSettings,
        clock: WallClock,
        handle: NodeHandle,
        random: u64,
    ) -> Self {
        // A node that starts again with a fixed seed must not draw the same ids.
        let rng = Mutex::new(Rng::new(random ^ knhk_mesh_core::rng::mix(clock.now().0)));
        let now = Instant::now();
        let deadlines =
            HandOverDeadlines { stops_until: now, hands_over_until: now, requests_wait_until: now };
        Context {
            me: node.id().0,
            node: Arc::clone(node.settings()),
            settings,
            folder: None,
            clock,
            announcements: Announcements::new(node, handle.clone()),
            handle,
            verifier: Arc::default(),
            refusals: RefusalLog::default(),
            rng,
            deadlines: Mutex::new(deadlines),
            voter_failed: Notify::new(),
            store: OnceLock::new(),
            restored_contents: watch::Sender::default(),
            missing: Default::default(),
        }
    }

    /// The announcement of the group of `region` that this node follows.
    pub fn announced(&self, region: &str) -> Option<Announcement> {
        self.announcements.announced(region)
    }

    /// The voter of `scope` leads a majority, or has heard from such a leader. That counts for
    /// longer than an election takes.
    pub(crate) fn note_majority(&self, scope: Scope) {
        self.announcements.set_in_majority(scope, Instant::now() + 10 * self.settings.failover);
    }

    pub(super) fn begin_hand_over(&self) {
        let until = Instant::now() + 2 * self.settings.failover;
        let mut deadlines = self.deadlines.lock();
        deadlines.hands_over_until = until;
        deadlines.requests_wait_until = until;
    }

    /// The next number of the node's seeded generator.
    pub fn random(&self) -> u64 {
        self.rng.lock().next_u64()
    }

    /// A number that no other start draws, even with the same seed and a clock that was set back.
    pub fn unique_random(&self) -> u64 {
        getrandom::u64().unwrap_or_else(|_| self.random())
    }

    /// The region in the names of claims and groups of `scope`, which is empty for the mesh.
    pub fn region_of(&self, scope: Scope) -> &str {
        if scope == Scope::Mesh { "" } else { &self.node.region }
    }

    /// Whether this node knows that it was retired.
    pub(crate) async fn is_retired(&self) -> bool {
        self.handle.read(|view| view.node.is_retired(&view.node.id())).await == Some(true)
    }

    /// Whether the pass of this node allows it to lead.
    pub async fn may_lead(&self) -> Result<bool, Stopped> {
        self.handle.read(|view| view.node.may_lead(&view.node.id())).await.ok_or(Stopped)
    }

    /// The highest protocol version that the mesh has, and all members read that may lead. Any of
    /// them may get the log, so that takes no later command.
    pub async fn common_version(&self) -> Result<u8, Stopped> {
        let lowest = self
            .handle
            .read_versions(|view| view.node.mesh_version().min(read_by_candidates(view.node)));
        lowest.await.ok_or(Stopped)
    }

    /// Whether a member that may lead runs the last release.
    pub(crate) async fn has_older_candidate(&self) -> Result<bool, Stopped> {
        let lowest = self.handle.read(|view| read_by_candidates(view.node));
        Ok(lowest.await.ok_or(Stopped)? < PROTOCOL_VERSION)
    }

    /// The label of `node`.
    pub async fn name_of(&self, node: NodeKey) -> Result<String, Stopped> {
        self.handle.read(move |view| label(view.node, node)).await.ok_or(Stopped)
    }

    /// Where the tables of `scope` keep their tasks, if the node has a data folder.
    pub(crate) fn blocks(&self, scope: Scope) -> Option<&Arc<BlockFile>> {
        self.folder.as_ref().map(|folder| folder.blocks(scope))
    }

    pub(crate) fn store(&self) -> Option<Arc<BlobStore>> {
        self.store.get()?.upgrade()
    }

    /// The file `restored.contents`, while the data folder has it.
    pub fn restored_contents(&self) -> Option<Arc<RestoredContents>> {
        self.restored_contents.borrow().clone()
    }

    /// The other nodes that have each acknowledged change of `scope`, if its group has one voter.
    pub fn copies_in_sync(&self, scope: Scope) -> Vec<NodeId> {
        let Some(known) = self.announcements.deciding(self.region_of(scope)) else {
            return Vec::new();
        };
        let [voter] = known.voters[..] else { return Vec::new() };
        let all = known.trailer.learners.in_sync.into_iter().chain([voter.node]);
        all.filter(|node| *node != self.me).map(NodeId).collect()
    }

    /// The scopes that have a group, each with its leader.
    pub fn led_scopes(&self) -> impl Iterator<Item = (Scope, NodeId)> {
        Scope::ALL.into_iter().filter_map(|scope| {
            let announced = self.announced(self.region_of(scope))?;
            Some((scope, NodeId(announced.leader)))
        })
    }
}
