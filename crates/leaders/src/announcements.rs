//! Which announcement of each group a node follows (ADR 0098). Any member that may lead can write
//! one, so it counts only if its author was a voter before:
//!
//! ```text
//!   the founder's ─names─► a voter's ─names─► a voter's      the last of this chain is the anchor
//! ```
//!
//! A node also trusts the voters in its own log, and an announcement that a voter sends it. If the
//! chain may have a gap, the newest announcement counts, because claims would stop for ever
//! otherwise.
//!
//! Of two groups, the one with the greater id counts. `succession` has the exceptions for a group
//! that a delegate has begun.

mod chains;
mod signatures;
mod succession;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::node::Node;
use knhk_mesh_core::summary::Roles;
use knhk_mesh_node::node_task::{NodeHandle, NodeView};
use knhk_mesh_node::protocol::Group;
use openraft::RaftMetrics;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use super::members::{is_gone, reaches};
use crate::dropped::Dropped;
use crate::protocol::copies::ShortGroupId;
use crate::protocol::delegation::Chain;
use crate::protocol::{self, Announcement, GroupId, NodeKey, SeatState, VoterAddress, VoterId};
use signatures::Signatures;
use succession::Succession;

pub(crate) use succession::Verdict;

/// The most groups that a node knows.
const MAX_GROUPS: usize = 1_024;

/// The newest announcement of a group that this node trusts.
pub(crate) struct Anchor {
    last: Announcement,
    sender: NodeKey,
    /// False if the chain begins with an announcement that was merely the first to arrive.
    is_rooted: bool,
}

impl Announcement {
    /// Whether `node` votes or leads. A leader that hands over has no seat any more.
    pub(crate) fn names(&self, node: NodeKey) -> bool {
        self.leader == node || self.voter_nodes().any(|voter| voter == node)
    }
}

impl Anchor {
    /// Begins a chain at the founder's among the sorted `records` of a group, else at the newest.
    fn first(records: &[Announcement]) -> Option<Anchor> {
        let of_founder = records.iter().find(|it| it.group.was_begun_by(it.leader));
        let last = of_founder.or(records.last())?.clone();
        Some(Anchor { sender: last.leader, last, is_rooted: of_founder.is_some() })
    }

    fn advance(&mut self, records: &[Announcement], in_own_log: &[NodeKey]) {
        for next in records {
            if *next > self.last
                && (self.last.names(next.leader) || in_own_log.contains(&next.leader))
            {
                self.last = next.clone();
                self.sender = next.leader;
            }
        }
    }
}

/// The valid announcements in the records, sorted.
fn records(node: &Node) -> Vec<Announcement> {
    let read = |(author, bytes): (&NodeId, &[u8])| {
        let read: Announcement =
            protocol::decode(bytes).or_debug("an announcement is not valid")?;
        let region = &read.group.region;
        let is_there =
            region.is_empty() || node.member(author).is_none_or(|it| it.region == *region);
        (read.leader == author.0 && is_there && !node.is_excluded(author)).then_some(read)
    };
    let all: BTreeSet<_> = node.announced_groups_by_author().filter_map(read).collect();
    all.into_iter().collect()
}

/// The log of one of this node's voters, whose members it trusts.
pub(crate) struct OwnLog {
    pub(crate) group: GroupId,
    pub(crate) id: VoterId,
    pub(crate) metrics: watch::Receiver<RaftMetrics<VoterId, NodeKey>>,
}

impl OwnLog {
    /// The voters; both the old and the new ones while they change.
    pub(super) fn seats(&self) -> BTreeMap<VoterId, NodeKey> {
        let members = Arc::clone(&self.metrics.borrow().membership_config);
        let with_node = |id| Some((id, *members.membership().get_node(&id)?));
        members.voter_ids().filter_map(with_node).collect()
    }
}

/// Where the requests for a group go.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Leader {
    pub(crate) node: NodeKey,
    /// The region of its group.
    pub(crate) region: String,
}

/// What this node knows of all groups.
pub struct Announcements {
    me: NodeKey,
    signatures: Signatures,
    handle: NodeHandle,
    /// The announcement of each group that this node follows, by its region.
    groups: watch::Sender<BTreeMap<String, Announcement>>,
    anchors: Mutex<BTreeMap<String, Anchor>>,
    /// By scope.
    own_logs: Mutex<[Weak<OwnLog>; 2]>,
    /// What the voters answered when they were last asked.
    pub(crate) seats: Mutex<BTreeMap<VoterId, SeatState>>,
    /// The chains that the records give to this node, unverified.
    chains: Mutex<Vec<Chain>>,
    succession: Mutex<Succession>,
    /// The announcements whose voters have to be asked for a [`Verdict`].
    contested: watch::Sender<BTreeSet<Announcement>>,
}

impl Announcements {
    pub(crate) fn new(node: &Node, handle: NodeHandle) -> Self {
        Announcements {
            me: node.id().0,
            signatures: Signatures::new(Arc::clone(node.settings())),
            handle,
            groups: watch::Sender::default(),
            anchors: Mutex::default(),
            own_logs: Mutex::default(),
            seats: Mutex::default(),
            chains: Mutex::default(),
            succession: Mutex::default(),
            contested: watch::Sender::default(),
        }
    }

    /// The announcements that this node follows, by region.
    pub(crate) fn subscribe(&self) -> watch::Receiver<BTreeMap<String, Announcement>> {
        self.groups.subscribe()
    }

    /// The group that decides about the claims of `region`.
    pub fn deciding(&self, region: &str) -> Option<Announcement> {
        self.announced(region).or_else(|| self.announced(""))
    }

    /// The id of the group that decides about the claims of `region`. A recovery changes it.
    pub fn deciding_group(&self, region: &str) -> Option<ShortGroupId> {
        let groups = self.groups.borrow();
        let known = groups.get(region).or_else(|| groups.get(""))?;
        Some(ShortGroupId::of(&known.group))
    }

    /// Whether another group than `before` decides about the claims of `region` now.
    pub fn is_replaced(&self, region: &str, before: Option<ShortGroupId>) -> bool {
        before.is_some() && before != self.deciding_group(region)
    }

    /// The epoch of the group that decides about the claims of `region`.
    pub fn epoch(&self, region: &str) -> u16 {
        self.deciding(region).map_or(0, |known| known.group.epoch)
    }

    /// What the voter `id` on another node has answered; `None` if it has not.
    pub(super) fn state_of(
        &self,
        view: &NodeView<'_>,
        id: VoterId,
        node: NodeKey,
    ) -> Option<SeatState> {
        match self.seats.lock().get(&id) {
            Some(state) => Some(*state),
            None if is_gone(view.node, node) => Some(SeatState::Lost),
            None => None,
        }
    }

    /// The leader of the group that decides for `region`.
    pub(super) fn leader_for(&self, region: &str) -> Option<Leader> {
        let groups = self.groups.borrow();
        let known = groups.get(region).or_else(|| groups.get(""))?;
        Some(Leader { node: known.leader, region: known.group.region.clone() })
    }

    /// The voters of all groups.
    pub(crate) fn roles(&self) -> Roles {
        let groups = self.groups.borrow();
        let voters = |group: &Announcement| group.voter_nodes().map(NodeId).collect();
        let mut aggregators: BTreeMap<_, _> =
            groups.iter().map(|(region, group)| (region.clone(), voters(group))).collect();
        Roles { coordinators: aggregators.remove("").unwrap_or_default(), aggregators }
    }

    /// The groups that are announced, with their leaders and voters.
    pub fn groups(&self) -> Vec<Group> {
        let describe = |announced: &Announcement| Group {
            region: Some(announced.group.region.clone()).filter(|region| !region.is_empty()),
            epoch: announced.group.epoch,
            term: announced.term.number,
            leader: NodeId(announced.leader),
            voters: announced.voter_nodes().map(NodeId).collect(),
        };
        self.groups.borrow().values().map(describe).collect()
    }

    /// The greatest epoch among all groups.
    pub(super) fn last_epoch(&self) -> Option<u16> {
        self.groups.borrow().values().map(|known| known.group.epoch).max()
    }

    /// Whether the announcement of `group` names `node`; `None` if there is none.
    pub(super) fn is_announced_in(&self, group: &GroupId, node: NodeKey) -> Option<bool> {
        let groups = self.groups.borrow();
        groups.get(&group.region).filter(|known| known.group == *group).map(|it| it.names(node))
    }

    /// Trusts the voters in `log` for as long as that exists.
    pub(crate) fn trust(&self, log: &Arc<OwnLog>) {
        self.own_logs.lock()[log.group.scope() as usize] = Arc::downgrade(log);
    }

    fn own_log(&self, group: &GroupId) -> Option<Arc<OwnLog>> {
        let log = self.own_logs.lock()[group.scope() as usize].upgrade();
        log.filter(|log| log.group == *group)
    }

    pub(crate) fn announced(&self, region: &str) -> Option<Announcement> {
        self.groups.borrow().get(region).cloned()
    }

    /// The announcement of `group`, unless this node follows another group in its region.
    pub(crate) fn of_group(&self, group: &GroupId) -> Option<Announcement> {
        self.announced(&group.region).filter(|known| known.group == *group)
    }

    /// Whether the signature of `group` counts, and no other group has replaced it.
    pub(crate) fn is_possible(&self, group: &GroupId) -> bool {
        match self.announced(&group.region) {
            Some(known) if known.group >= *group => known.group == *group,
            _ => self.signatures.is_valid(group),
        }
    }

    /// Whether this node follows `group`, or would on hearing of it. The signature of a delegate is
    /// not enough for that.
    pub(crate) fn accepts(&self, group: &GroupId) -> bool {
        if !self.signatures.is_delegated(group) {
            return self.is_possible(group);
        }

        match self.announced(&group.region) {
            Some(known) => known.group == *group,
            // The group of the mesh founds the first one of a region.
            None => self.of_group(&GroupId { region: String::new(), ..group.clone() }).is_some(),
        }
    }

    /// Waits until this node accepts `group`, if a delegate has signed it. The first requests of a
    /// new leader overtake its announcement.
    pub(crate) async fn await_delegated(&self, group: &GroupId, limit: Duration) {
        if !self.signatures.is_delegated(group) {
            return;
        }

        let mut groups = self.groups.subscribe();
        let accepted = async { while !self.accepts(group) && groups.changed().await.is_ok() {} };
        // The caller refuses a group that is not accepted by then.
        let _ = timeout(limit, accepted).await;
    }

    /// Follows an announcement of this node.
    pub fn learn(&self, new: Announcement) {
        if self.is_possible(&new.group) && !self.is_overruled(&new.group) {
            self.anchor_at(new, self.me);
        }
    }

    /// Follows an announcement that `sender` has sent. Within a group, only its voters are heard.
    pub(super) async fn learn_from(&self, sender: NodeKey, new: Announcement) {
        if !self.is_possible(&new.group) {
            return;
        }
        // A member that has slept may still follow a delegated group that its voter has withdrawn.
        let is_followed = self.accepts(&new.group)
            || (new.names(sender) && self.yields_at_once(&new.group).await);
        if !is_followed {
            return;
        }

        let known = self.of_group(&new.group);
        let leader = NodeId(new.leader);
        let is_void =
            move |node: &Node| node.is_excluded(&leader) || node.is_retired(&NodeId(sender));
        if known.is_none_or(|known| known < new && known.names(sender))
            && self.handle.read_now(move |view| is_void(view.node)).await == Some(false)
        {
            self.anchor_at(new, sender);
        }
    }

    fn anchor_at(&self, last: Announcement, sender: NodeKey) {
        let mut anchors = self.anchors.lock();
        let region = last.group.region.clone();
        let is_news = anchors.get(&region).map_or(anchors.len() < MAX_GROUPS, |it| it.last < last);
        if is_news {
            self.publish(&last);
            anchors.insert(region, Anchor { last, sender, is_rooted: true });
        }
    }

    fn publish(&self, new: &Announcement) {
        self.groups.send_if_modified(|groups| {
            let old = groups.insert(new.group.region.clone(), new.clone());
            old.as_ref() != Some(new)
        });
    }

    /// Follows the announcements in the records. Returns whether one is newer than its anchor.
    pub async fn read(&self) -> bool {
        let mut sources: Vec<NodeKey> =
            self.anchors.lock().values().flat_map(|it| [it.sender, it.last.leader]).collect();
        let mut reached = self.groups.borrow().clone();
        let read = self.handle.read(move |view| {
            reached.retain(|_, known| reaches(view, known.leader) == Some(true));
            sources.retain(|source| view.node.is_excluded(&NodeId(*source)));
            let all = records(view.node);
            let mut retired: Vec<NodeKey> = all.iter().map(|record| record.leader).collect();
            retired.retain(|author| view.node.is_retired(&NodeId(*author)));
            (all, sources, retired, reached)
        });
        let Some((mut all, excluded, retired, reached)) = read.await else { return false };
        let reached = reached.into_iter().map(|(region, known)| (region, known.group));
        self.succession.lock().reached.extend(reached);
        let chains = all.iter().flat_map(|record| record.trailer.delegations.chains_of(self.me));
        *self.chains.lock() = chains.collect();

        let chosen = self.choose_successors(&all).await;
        all.retain(|record| match chosen.get(&record.group.region) {
            Some(group) => group.as_ref() == Some(&record.group),
            None => self.accepts(&record.group),
        });
        let mut newest: BTreeMap<&str, &[Announcement]> = BTreeMap::new();
        for records in all.chunk_by(|a, b| a.group == b.group) {
            let group = &records[0].group;
            // The records of a retired node link a chain, but its group replaces no other.
            let known = self.announced(&group.region).map(|known| known.group);
            let replaces = known.map_or(newest.contains_key(&group.region[..]), |it| it != *group);
            if !replaces || records.iter().any(|record| !retired.contains(&record.leader)) {
                newest.insert(&group.region[..], records);
            }
        }
        let mut has_unvouched = false;
        for (region, records) in newest {
            let Some(anchored) = self.advance_anchor(records, &excluded) else { continue };
            let mut unvouched = records.last().filter(|last| **last > anchored);
            if let Some(newest) = unvouched {
                has_unvouched = true;
                let lost = self.lost_seats(&anchored);
                if !self.chain_may_have_gap(anchored, lost.clone(), newest.leader).await {
                    unvouched = None;
                } else if !lost.is_empty() {
                    // This node stops asking the old voters now, and would forget that they have
                    // lost their logs. So the anchor moves too.
                    self.anchor_at(newest.clone(), newest.leader);
                }
            }
            if let Some(anchor) = self.anchors.lock().get(region) {
                self.publish(unvouched.map_or(&anchor.last, |it| it.max(&anchor.last)));
            }
        }
        has_unvouched
    }

    /// Moves the anchor of a group along its sorted `records`, and returns where it is then.
    fn advance_anchor(
        &self,
        records: &[Announcement],
        excluded: &[NodeKey],
    ) -> Option<Announcement> {
        let first = Anchor::first(records)?;
        let group = first.last.group.clone();
        let in_own_log: Vec<NodeKey> =
            self.own_log(&group).iter().flat_map(|log| log.seats().into_values()).collect();
        let mut anchors = self.anchors.lock();
        if anchors.len() >= MAX_GROUPS && !anchors.contains_key(&group.region) {
            return None;
        }
        let mut known = anchors.remove(&group.region);
        known.iter_mut().filter(|it| it.last.group == group).for_each(|it| {
            it.advance(records, &in_own_log);
        });
        let holds = |known: &Anchor| {
            let is_void = excluded.contains(&known.sender) || excluded.contains(&known.last.leader);
            known.last.group > group
                || (known.last.group == group && !is_void && (known.is_rooted || !first.is_rooted))
        };
        let mut anchor = known.filter(holds).unwrap_or(first);
        anchor.advance(records, &in_own_log);
        let last = anchor.last.clone();
        anchors.insert(group.region, anchor);
        Some(last)
    }

    /// The voters of `known` that have said that their logs do not vote any more.
    pub(super) fn lost_seats(&self, known: &Announcement) -> Vec<VoterId> {
        let own = self.own_log(&known.group).map(|log| log.id);
        let seats = self.seats.lock();
        let is_lost = |VoterAddress { id, node }: &&VoterAddress| match *node == self.me {
            true => own != Some(*id),
            false => matches!(seats.get(id), Some(SeatState::Lost | SeatState::Copy)),
        };
        known.voters.iter().filter(is_lost).map(|voter| voter.id).collect()
    }

    /// Whether `author` may have become a voter after `known` although no record shows it: the
    /// records of a voter are gone, or no majority is left that would tell.
    async fn chain_may_have_gap(
        &self,
        known: Announcement,
        lost: Vec<VoterId>,
        author: NodeKey,
    ) -> bool {
        let me = self.me;
        let decided = self.handle.read(move |view| {
            let node = view.node;
            let is_erased = |key: NodeKey| {
                key != me && (node.is_excluded(&NodeId(key)) || node.member(&NodeId(key)).is_none())
            };
            let has_ended =
                |voter: &VoterAddress| lost.contains(&voter.id) || is_gone(node, voter.node);
            let may_tell = |voter: &&VoterAddress| {
                !has_ended(voter) && reaches(view, voter.node) != Some(false)
            };
            let voters = &known.voters;
            let learners = &known.trailer.learners;
            let was_learner =
                learners.in_sync.contains(&author) || learners.behind.contains(&author);
            known.voter_nodes().any(is_erased)
                || (2 * voters.iter().filter(may_tell).count() <= voters.len()
                    && (was_learner || voters.iter().any(has_ended)))
        });
        decided.await == Some(true)
    }
}
