//! Whether a node follows a group that a delegate has begun (ADR 0180). A valid proof may be stale,
//! so it does not win by its greater id alone, as the signature of an admin does:
//!
//! - A group with one voter yields to that voter and to its learners.
//! - Any other group yields once half of its voters have ended.
//! - Records arrive in any order, so a node may follow a stale proof first. It returns to the
//!   group that has not yielded when that proves to work.
//! - It also returns from a group that was withdrawn while it was away.
//!
//! Only the voters can tell whether a group works. This module lists the announcements about which
//! it needs a [`Verdict`], and `group/contest.rs` asks for them.

use std::collections::{BTreeMap, BTreeSet};

use knhk_mesh_core::identity::{NodeId, Scope};
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Anchor, Announcements, records};
use crate::members::is_gone;
use crate::protocol::delegation::Proof;
use crate::protocol::{Announcement, GroupId, NodeKey, VoterId};

/// The most groups of one region to which a node considers returning.
const MAX_EARLIER_GROUPS: usize = 8;

/// What the voters of an announcement have answered.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Verdict {
    /// Whether most of them vote, and its leader has a majority.
    pub(crate) works: bool,
    /// Those whose logs do not vote any more.
    pub(crate) lost: Vec<VoterId>,
}

/// What a node remembers between two scans of the records.
#[derive(Default)]
pub(super) struct Succession {
    verdicts: BTreeMap<Announcement, Verdict>,
    /// By region, the last group whose leader this process has reached while it followed it.
    pub(super) reached: BTreeMap<String, GroupId>,
    /// By scope, until when the own voter counts as a part of a working majority.
    in_majority_until: [Option<Instant>; 2],
    /// By scope, the group of the own log, if an earlier group has not yielded to it.
    overruled: [Option<GroupId>; 2],
}

impl Announcement {
    const fn has_several_voters(&self) -> bool {
        self.voters.len() > 1
    }

    /// Whether `node` is a learner of its single voter, or one of the last that were.
    fn has_learner(&self, node: NodeKey) -> bool {
        let learners = &self.trailer.learners;
        let mut links = self.trailer.delegations.links.iter();
        learners.in_sync.contains(&node)
            || learners.behind.contains(&node)
            || links.any(|link| link.node == node && link.region == self.group.region)
    }

    /// Whether it has one voter, and `node` is that voter or its learner.
    pub(crate) fn lets_recover(&self, node: NodeKey) -> bool {
        matches!(self.voters[..], [voter] if voter.node == node || self.has_learner(node))
    }

    /// Whether its single voter or a learner has signed `group`.
    fn yields_to(&self, group: &GroupId, gone: &BTreeSet<NodeKey>) -> bool {
        signers_of(group, gone).first().is_some_and(|signer| self.lets_recover(*signer))
    }
}

/// The node that has signed the delegated `group`, and then those from which it has its right, up
/// to the first that is `gone`.
fn signers_of(group: &GroupId, gone: &BTreeSet<NodeKey>) -> Vec<NodeKey> {
    // Any member can copy the proof of the mesh-wide group into the id of a region.
    let Some(proof) = Proof::of(group).filter(|proof| proof.region == group.region) else {
        return Vec::new();
    };
    proof.chain.nodes().rev().take_while(|node| !gone.contains(node)).collect()
}

/// The choice among the groups of one region.
struct Contest<'a> {
    announcements: &'a Announcements,
    state: &'a mut Succession,
    gone: &'a BTreeSet<NodeKey>,
    /// The sorted records of each group with a valid id, from the least group on.
    groups: Vec<&'a [Announcement]>,
    /// The announcements whose verdicts the choice depends on.
    asked: &'a mut BTreeSet<Announcement>,
}

impl Announcements {
    /// The announcements about which the last choice needed a verdict.
    pub(crate) fn contested(&self) -> watch::Receiver<BTreeSet<Announcement>> {
        self.contested.subscribe()
    }

    /// Returns whether they differ from the last ones.
    pub(crate) fn set_verdicts(&self, verdicts: BTreeMap<Announcement, Verdict>) -> bool {
        let mut state = self.succession.lock();
        std::mem::replace(&mut state.verdicts, verdicts) != state.verdicts
    }

    pub(crate) fn set_in_majority(&self, scope: Scope, until: Instant) {
        self.succession.lock().in_majority_until[scope as usize] = Some(until);
    }

    /// Whether this node has a log of the delegated `group`, but an earlier group has not yielded.
    pub(crate) fn is_overruled(&self, group: &GroupId) -> bool {
        self.succession.lock().overruled[group.scope() as usize].as_ref() == Some(group)
    }

    /// Replaces this node's record of the overruled `group` by one that is no announcement. The
    /// earlier group would yield to it if it had one voter again.
    pub(crate) async fn withdraw(&self, group: &GroupId) {
        let (me, own) = (self.me, group.clone());
        let has_record = self.handle.read(move |view| {
            records(view.node).iter().any(|record| record.leader == me && record.group == own)
        });
        if has_record.await == Some(true) {
            self.handle.announce_group(group.scope(), 0_u8, |_, _| ()).await;
        }
    }

    /// Chooses the group of each region in which a delegate has signed one, from the sorted
    /// records. The choice is `None` if the node has to wait for an announcement.
    pub(super) async fn choose_successors(
        &self,
        all: &[Announcement],
    ) -> BTreeMap<String, Option<GroupId>> {
        let followed = Vec::from_iter(self.groups.borrow().values().cloned());
        let mut groups = Vec::from_iter(all.iter().chain(&followed).map(|it| it.group.clone()));
        for log in self.own_logs.lock().iter().filter_map(std::sync::Weak::upgrade) {
            groups.push(log.group.clone());
        }
        groups.retain(|group| self.signatures.is_delegated(group));
        groups.retain(|group| self.signatures.is_valid(group));

        let mut named = BTreeSet::new();
        for proof in groups.iter().filter_map(Proof::of) {
            named.extend(proof.chain.nodes());
        }
        let regions = BTreeSet::from_iter(groups.into_iter().map(|group| group.region));
        for known in all.iter().chain(&followed).filter(|it| regions.contains(&it.group.region)) {
            named.extend(known.voter_nodes().chain([known.leader]));
        }
        let gone = self.gone_among(named).await;

        let mut state = self.succession.lock();
        state.overruled = Default::default();
        let mut asked = BTreeSet::new();
        let mut chosen = BTreeMap::new();
        for region in regions {
            let mut groups = Vec::from_iter(all.chunk_by(|a, b| a.group == b.group));
            groups.retain(|records| records[0].group.region == region);
            groups.retain(|records| self.signatures.is_valid(&records[0].group));
            let (state, gone, asked) = (&mut *state, &gone, &mut asked);
            let group = Contest { announcements: self, state, gone, groups, asked }.choose(&region);
            chosen.insert(region, group);
        }
        self.contested.send_if_modified(|old| std::mem::replace(old, asked) != *old);
        chosen
    }

    /// Whether this node follows the delegated `group` at once, when its voter tells it of that.
    pub(super) async fn yields_at_once(&self, group: &GroupId) -> bool {
        let Some(proof) = Proof::of(group) else { return false };
        if !self.signatures.is_valid(group) {
            return false;
        }

        self.read().await;
        let gone = self.gone_among(proof.chain.nodes().collect()).await;
        let Some(known) = self.announced(&group.region) else {
            return !self.votes_among_several(&group.region);
        };
        let is_in_majority = self.is_in_majority(&self.succession.lock(), &known.group);
        known.yields_to(group, &gone) && !is_in_majority
    }

    async fn gone_among(&self, mut nodes: BTreeSet<NodeKey>) -> BTreeSet<NodeKey> {
        if nodes.is_empty() {
            return nodes;
        }

        let all = nodes.clone();
        let gone = self.handle.read(move |view| {
            nodes.retain(|key| {
                let id = NodeId(*key);
                is_gone(view.node, *key) || view.node.is_excluded(&id) || view.node.is_retired(&id)
            });
            nodes
        });
        // A node that stops moves to no other group.
        gone.await.unwrap_or(all)
    }

    /// The group of this node's log in `region`.
    fn own_group(&self, region: &str) -> Option<GroupId> {
        let logs = self.own_logs.lock();
        let mut groups = logs.iter().filter_map(|log| Some(log.upgrade()?.group.clone()));
        groups.find(|group| group.region == region)
    }

    /// Whether the own log says that this node is one of several voters of `group`.
    fn has_seat(&self, group: &GroupId) -> bool {
        self.own_log(group).is_some_and(|log| {
            let seats = log.seats();
            seats.len() > 1 && seats.contains_key(&log.id)
        })
    }

    fn votes_among_several(&self, region: &str) -> bool {
        self.own_group(region).is_some_and(|group| self.has_seat(&group))
    }

    /// Whether this node is one of several voters of `group` that work. It may know that before
    /// their announcement arrives.
    fn is_in_majority(&self, state: &Succession, group: &GroupId) -> bool {
        let until = state.in_majority_until[group.scope() as usize];
        self.has_seat(group) && until.is_some_and(|until| Instant::now() < until)
    }
}

impl Contest<'_> {
    fn choose(&mut self, region: &str) -> Option<GroupId> {
        let mut current = self.incumbent(region);
        for records in self.groups.clone() {
            let Some(next) = self.trusted(records) else { continue };
            let is_next = match &current {
                Some(current) if next.group <= current.group => false,
                Some(current) => self.has_member(records) && self.moves_on(current, &next),
                None => !self.announcements.votes_among_several(region),
            };
            if is_next {
                current = Some(next);
            }
        }

        let mut current = current?;
        if let Some(earlier) = self.earlier_that_stands(&current) {
            let anchor = Anchor { last: earlier.clone(), sender: earlier.leader, is_rooted: true };
            self.announcements.anchors.lock().insert(region.to_owned(), anchor);
            self.announcements.publish(&earlier);
            current = earlier;
        }

        if let Some(own) = self.announcements.own_group(region)
            && own > current.group
            && self.is_delegated(&own)
            && self.overrules(&current, &own)
        {
            let scope = own.scope();
            self.state.overruled[scope as usize] = Some(own);
        }
        Some(current.group)
    }

    fn is_delegated(&self, group: &GroupId) -> bool {
        self.announcements.signatures.is_delegated(group)
    }

    /// Whether the single voter of `known` yields to `group`. A learner that has led once has
    /// delegates of any age, so these count only as far as its record shows that they are recent.
    fn yields(&self, known: &Announcement, group: &GroupId) -> bool {
        if known.yields_to(group, self.gone) {
            return true;
        }

        let signers = signers_of(group, self.gone);
        for record in self.groups.iter().copied().flatten() {
            if !known.lets_recover(record.leader) || self.gone.contains(&record.leader) {
                continue;
            }

            // `known` has missed a recovery.
            let has_led_since = record.group > known.group;
            if has_led_since && signers.contains(&record.leader) {
                return true;
            }
            // Two learners of a lost voter may both have recovered, and one need not know the
            // other. Neither would return to the group of the other, so the lesser one yields.
            let may_be_rival = has_led_since || self.is_delegated(&known.group);
            if may_be_rival && record.yields_to(group, self.gone) {
                return true;
            }
        }
        false
    }

    /// Whether this node gives up its log of the greater group `own`, for the one of `current`.
    fn overrules(&mut self, current: &Announcement, own: &GroupId) -> bool {
        // A voter has no record yet while it begins its group.
        let log = self.announcements.own_log(own);
        let is_learner = !own.was_begun_by(self.announcements.me)
            && log.is_some_and(|log| !log.seats().contains_key(&log.id));
        if is_learner && !self.has_record(own) {
            return self.works(current) == Some(true);
        }
        !self.yields(current, own) && self.is_firm(current) == Some(true)
    }

    fn has_record(&self, group: &GroupId) -> bool {
        self.groups.iter().any(|records| records[0].group == *group)
    }

    /// Whether a member has announced the group. That of a retired node replaces no other.
    fn has_member(&self, records: &[Announcement]) -> bool {
        records.iter().any(|record| !self.gone.contains(&record.leader))
    }

    /// The group that the node follows or has a log of, unless an admin has signed a later one.
    fn incumbent(&self, region: &str) -> Option<Announcement> {
        let followed = self.announcements.announced(region);
        let own = followed.as_ref().map(|it| it.group.clone());
        let own = own.or_else(|| self.announcements.own_group(region));

        let mut incumbent = followed;
        for records in &self.groups {
            let group = &records[0].group;
            let is_later = incumbent.as_ref().is_none_or(|it| it.group < *group);
            let replaces = incumbent.is_none() || self.has_member(records);
            if Some(group) == own.as_ref() || (is_later && replaces && !self.is_delegated(group)) {
                incumbent = incumbent.max(self.trusted(records));
            }
        }
        incumbent
    }

    /// The newest of the `records` of a group that an earlier one vouches for.
    fn trusted(&self, records: &[Announcement]) -> Option<Announcement> {
        let mut anchor = Anchor::first(records)?;
        if let Some(known) = self.announcements.anchors.lock().get(&anchor.last.group.region)
            && known.last.group == anchor.last.group
            && (known.is_rooted || !anchor.is_rooted)
        {
            anchor.last = known.last.clone();
        }
        anchor.advance(records, &[]);
        Some(anchor.last)
    }

    /// Whether the node leaves `current` for the greater group of `next`.
    fn moves_on(&mut self, current: &Announcement, next: &Announcement) -> bool {
        if self.announcements.is_in_majority(self.state, &current.group) {
            // That may end without a new record, and each verdict leads to another choice.
            self.asked.insert(current.clone());
            return false;
        }
        if self.yields(current, &next.group) || self.has_ended(current) {
            return true;
        }
        if self.announcements.has_seat(&current.group) {
            return false;
        }

        // The announcement that shows why `current` has yielded may be overwritten, or its signer
        // may have left. And `current` may be the stale one.
        let was_reached = self.state.reached.get(&current.group.region) == Some(&current.group);
        let is_weak = if next.has_several_voters() {
            self.is_firm(current) == Some(false)
        } else {
            !was_reached && self.works(current) == Some(false)
        };
        is_weak && self.works(next) == Some(true)
    }

    /// A lesser group than the delegated `current` that works. It must not yield to `current`,
    /// unless that was withdrawn.
    fn earlier_that_stands(&mut self, current: &Announcement) -> Option<Announcement> {
        if !self.is_delegated(&current.group) {
            return None;
        }

        let mut rivals = Vec::new();
        for records in self.groups.iter().rev().filter(|it| it[0].group < current.group) {
            rivals.extend(self.credible(records));
        }
        // The record of a group that works may still be on its way.
        let is_withdrawn = !self.has_record(&current.group) && self.works(current) == Some(false);
        rivals.retain(|(rival, is_of_admin)| {
            let stands =
                (*is_of_admin || rival.has_several_voters()) && !self.yields(rival, &current.group);
            (stands || is_withdrawn) && !self.gone.contains(&rival.leader)
        });
        // Delegates cannot crowd out the groups of admins.
        rivals.sort_by_key(|(_, is_of_admin)| !is_of_admin);

        for (rival, is_of_admin) in rivals.into_iter().take(MAX_EARLIER_GROUPS) {
            if self.has_ended(&rival) || self.works(&rival) != Some(true) {
                continue;
            }

            // Several voters yield only to several that descend from an admin's founder.
            if !current.has_several_voters() || (is_of_admin && rival.has_several_voters()) {
                return Some(rival);
            }
            let has_seat = self.announcements.has_seat(&current.group);
            if !has_seat && self.works(current) == Some(false) {
                return Some(rival);
            }
        }
        None
    }

    /// The `records` of a group that no ordinary member can have made up: the last one that its
    /// founder vouches for, and a newer one of a delegate. Each comes with whether that vouching
    /// goes back to the signature of an admin.
    fn credible(&self, records: &[Announcement]) -> Vec<(Announcement, bool)> {
        let mut credible = Vec::new();
        if let Some(mut anchor) = Anchor::first(records).filter(|anchor| anchor.is_rooted) {
            anchor.advance(records, &[]);
            let is_of_admin = !self.is_delegated(&anchor.last.group);
            credible.push((anchor.last, is_of_admin));
        }

        let is_of_delegate = |record: &&Announcement| {
            record.trailer.delegations.chain.as_ref().is_some_and(|chain| {
                chain.holder() == record.leader
                    && self.announcements.signatures.is_valid_for(chain, &record.group.region)
            })
        };
        if let Some(newest) = records.iter().rfind(is_of_delegate)
            && credible.iter().all(|(rooted, _)| rooted < newest)
        {
            credible.push((newest.clone(), false));
        }
        credible
    }

    /// Whether so many voters of `known` have ended that no majority is left. A voter that is only
    /// out of reach may still be a part of one.
    fn has_ended(&mut self, known: &Announcement) -> bool {
        // The own voter is also absent while it restarts. Only the verdict tells that from a loss.
        let me = self.announcements.me;
        let mut lost = self.announcements.lost_seats(known);
        lost.retain(|id| known.voters.iter().any(|it| it.id == *id && it.node != me));
        let lacks_majority = |lost: &[VoterId]| {
            let voters = known.voters.iter();
            let left = voters.filter(|it| !lost.contains(&it.id) && !self.gone.contains(&it.node));
            2 * left.count() <= known.voters.len()
        };
        if lacks_majority(&lost) {
            return true;
        }

        self.asked.insert(known.clone());
        lost.extend(self.state.verdicts.get(known).iter().flat_map(|verdict| &verdict.lost));
        lacks_majority(&lost)
    }

    /// `None` until its voters were asked.
    fn works(&mut self, known: &Announcement) -> Option<bool> {
        self.asked.insert(known.clone());
        self.state.verdicts.get(known).map(|verdict| verdict.works)
    }

    /// Whether the group works, and one delegate alone cannot have set it up.
    fn is_firm(&mut self, known: &Announcement) -> Option<bool> {
        if !known.has_several_voters() && self.is_delegated(&known.group) {
            return Some(false);
        }
        self.works(known)
    }
}
