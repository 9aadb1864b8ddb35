//! Suspicions, and what follows from them: a confirmed failure or a refutation.
//!
//! Each node writes the members that it suspects into its slot 1, and the list is replicated like
//! any other record. A suspicion names the member record that was current at the time. So the
//! member can refute it by writing a new one, and nobody else can.
//!
//! Only the suspicions of a member's observers count. Each member record has its own observers: the
//! 31 listed members of its region with the lowest hash of their id and the record. If more than
//! half of them suspect the member for 10 s, its failure is confirmed. A refutation draws new
//! observers, so a key crafted to become an observer is useful only once.
//!
//! A node that is cut off confirms nothing, and nobody confirms the failure of a member with which
//! it has a link. An hour after its failure, a member stops counting for the quorum; otherwise
//! crashes would raise the quorum for ever. A minority never lowers the quorum, because it confirms
//! nothing.

use core::cmp::Reverse;
use core::time::Duration;
use std::collections::BTreeSet;

use super::probes::Probe;
use super::{Context, Due, Member, Membership};
use crate::codec::{Reader, Writer};
use crate::error::Refused;
use crate::frame::Slot;
use crate::identity::{Incarnation, NodeId, Seq};
use crate::messages::Sink;
use crate::rng::mix;
use crate::telemetry::Event;
use crate::time::{Time, WallMs};

/// How many members observe one member.
const OBSERVERS: usize = 31;
/// How long a quorum of observers has to suspect a member, which gives it time to refute.
const CONFIRM_AFTER: Duration = Duration::from_secs(10);
/// After this time, a node's own suspicion counts as a failure, whatever the observers say.
const CONFIRM_ALONE_AFTER: Duration = Duration::from_secs(300);
/// The seconds after its failure at which a member stops counting for the quorum.
const EXPIRY_SECS: u32 = 3_600;
/// The minimum time between two counts of the suspicions, and between two lists written by this
/// node.
const UPDATE_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum number of expired members that are remembered.
const MAX_LONG_GONE: usize = 1_024;
/// The shortest time between two refutations.
const REFUTE_INTERVAL: Duration = Duration::from_secs(5);

/// Identifies one version of a node's member record: its incarnation and sequence number.
pub type Version = (Incarnation, Seq);

/// A member that the author of the list cannot reach.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Suspicion {
    /// The member.
    pub node: NodeId,
    /// Its member record. A newer one refutes the suspicion.
    pub version: Version,
    /// Since when it cannot be reached, in seconds since 1970 by mesh time.
    pub since: u32,
}

impl Suspicion {
    /// The maximum number of suspicions in one list, which then takes 13 KiB.
    pub(crate) const MAX: usize = 255;
    const LEN: usize = 32 + 8 + 8 + 4;

    /// The payload of a list, which is sorted by node; only the first [`Suspicion::MAX`] are
    /// written.
    #[must_use]
    pub(crate) fn encode(list: &[Suspicion]) -> Vec<u8> {
        let list = &list[..list.len().min(Self::MAX)];
        let mut w = Writer::with_capacity(1 + list.len() * Self::LEN);
        w.u8(list.len() as u8);
        for Suspicion { node, version: (incarnation, seq), since } in list {
            w.bytes(&node.0).u64(incarnation.0).u64(seq.0).u32(*since);
        }
        w.into_vec()
    }

    /// Reads the payload of a list. Later versions may append bytes.
    ///
    /// # Errors
    /// [`Refused`] if it is not a list, or names a member twice.
    pub(crate) fn decode(payload: &[u8]) -> Result<Vec<Self>, Refused> {
        let mut r = Reader::new(payload);
        let count = usize::from(r.u8()?);
        let one = |_| {
            let node = NodeId(r.array()?);
            let version = (Incarnation(r.u64()?), Seq(r.u64()?));
            Ok(Suspicion { node, version, since: r.u32()? })
        };
        let list: Vec<Self> = (0..count).map(one).collect::<Result<_, Refused>>()?;
        if !list.is_sorted_by(|a, b| a.node < b.node) {
            return Err(Refused::Malformed);
        }
        Ok(list)
    }
}

/// The state of the suspicions against one member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Suspected {
    /// The number of its observers that suspect it.
    pub observers: usize,
    /// The number of observers needed to confirm its failure.
    pub quorum: usize,
    /// Whether a quorum has suspected it for long enough.
    pub confirmed: bool,
    /// Whether this node's own probe of it has failed.
    pub by_this_node: bool,
}

/// The suspicions of all members.
#[derive(Debug, Default)]
pub(super) struct Suspicions {
    /// Sorted by node.
    suspects: Vec<Suspect>,
    /// This node's own suspicions.
    own: Vec<Suspicion>,
    /// Whether nothing changed since they were counted.
    pub(super) are_counted: bool,
    next_count: Time,
    next_list: Time,
    next_refutation: Time,
    /// Members that failed so long ago that they do not count any more; at most [`MAX_LONG_GONE`].
    long_gone: BTreeSet<NodeId>,
}

/// A member that somebody suspects.
#[derive(Debug)]
struct Suspect {
    node: NodeId,
    version: Version,
    /// How many of its observers suspect it.
    count: usize,
    quorum: usize,
    /// Since when a quorum of them cannot reach it, in seconds since 1970.
    since: u32,
    /// Since when this node knows of the quorum and believes it.
    confirmed: Option<Time>,
    /// Whether this node is one of its observers.
    is_observed: bool,
    /// Whether this node suspects it.
    is_suspected: bool,
    /// The smallest id among the other nodes that suspect it.
    first: Option<NodeId>,
}

impl Suspect {
    fn is_confirmed(&self, now: Time) -> bool {
        self.confirmed.is_some_and(|since| now.since(since) >= CONFIRM_AFTER)
    }
}

impl Suspicions {
    /// Whether nobody is suspected, and there is nothing to count.
    pub(super) fn is_empty(&self) -> bool {
        self.are_counted && self.suspects.is_empty() && self.own.is_empty()
    }

    /// Delays all confirmations, because this process was paused for `pause`.
    pub(super) fn postpone(&mut self, pause: Duration, now: Time) {
        for since in self.suspects.iter_mut().filter_map(|suspect| suspect.confirmed.as_mut()) {
            *since = now.min(*since + 10 * pause);
        }
    }

    /// Records that `node` is alive. If it stays suspected, its failure has to be confirmed again.
    pub(super) fn note_alive(&mut self, node: &NodeId) {
        self.are_counted &= self.suspects.is_empty() && self.own.is_empty();
        self.suspects.retain(|suspect| suspect.node != *node);
        self.long_gone.remove(node);
    }

    fn get(&self, node: &NodeId) -> Option<&Suspect> {
        let at = self.suspects.binary_search_by_key(&node, |suspect| &suspect.node).ok()?;
        self.suspects.get(at)
    }

    /// Members that some of their observers suspect, but too few.
    pub(super) fn unconfirmed(&self) -> impl Iterator<Item = NodeId> {
        let few = |suspect: &&Suspect| (1..suspect.quorum).contains(&suspect.count);
        self.suspects.iter().filter(few).map(|suspect| suspect.node)
    }
}

impl<S: Sink + ?Sized> Context<'_, S> {
    /// The newest member record of a node, unless it left.
    fn member_record(&self, node: &NodeId) -> Option<(Version, Member)> {
        let live = self.store.record(node, Slot::MEMBER)?;
        let member = Member::decode(live.record.payload).ok().filter(|member| !member.left)?;
        Some(((live.incarnation, live.seq), member))
    }

    fn version_of(&self, node: &NodeId) -> Option<Version> {
        self.member_record(node).map(|(version, _)| version)
    }

    fn suspicions_of(&self, node: &NodeId) -> Vec<Suspicion> {
        let live = self.store.record(node, Slot::SUSPICIONS);
        live.and_then(|live| Suspicion::decode(live.record.payload).ok()).unwrap_or_default()
    }

    fn suspicion(&self, node: NodeId, since: Time) -> Option<Suspicion> {
        let ago = self.now.since(since).as_secs() as u32;
        let since = seconds(self.mesh_time).saturating_sub(ago);
        Some(Suspicion { node, version: self.version_of(&node)?, since })
    }
}

impl Membership {
    /// `node` wrote a new member record, which refutes every suspicion of the older one.
    pub(crate) fn refuted(&mut self, node: &NodeId) {
        self.probes.end(node);
        self.suspicions.note_alive(node);
        self.suspicions.are_counted = false;
    }

    /// Schedules a recount, because a list of suspicions or the set of members has changed.
    pub(crate) const fn suspicions_changed(&mut self) {
        self.suspicions.are_counted = false;
    }

    /// Members that failed so long ago that they do not count any more.
    pub(crate) fn long_gone(&self) -> impl Iterator<Item = &NodeId> {
        self.suspicions.long_gone.iter()
    }

    /// How many members somebody suspects.
    #[must_use]
    pub(crate) const fn suspects(&self) -> usize {
        self.suspicions.suspects.len()
    }

    /// The state of the suspicions against `node`, if there are any.
    #[must_use]
    pub(crate) fn suspected(&self, node: &NodeId, now: Time) -> Option<Suspected> {
        let by_this_node = self.probes.get(node).is_some_and(Probe::is_suspected);
        let suspect = self.suspicions.get(node).filter(|suspect| suspect.count > 0);
        if suspect.is_none() && !by_this_node {
            return None;
        }
        Some(Suspected {
            observers: suspect.map_or(0, |suspect| suspect.count),
            quorum: suspect.map_or(0, |suspect| suspect.quorum),
            confirmed: suspect.is_some_and(|suspect| suspect.is_confirmed(now)),
            by_this_node,
        })
    }

    /// Recounts the suspicions if they changed, confirms failures, and decides whether to refute or
    /// to write a new list.
    pub(super) fn handle_suspicions<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
        due: &mut Due,
    ) {
        let may_be_cut_off = self.may_be_cut_off();
        if !self.suspicions.are_counted && context.now >= self.suspicions.next_count {
            self.count_suspicions(context);
        }
        let long_ago = seconds(context.mesh_time).saturating_sub(EXPIRY_SECS);
        for suspect in &mut self.suspicions.suspects {
            // A new node has to accept old failures even while it is cut off, or it would never
            // reach a quorum.
            let is_old = suspect.since <= long_ago && !self.probes.has_met(&suspect.node);
            let confirmed = suspect.count >= suspect.quorum && (!may_be_cut_off || is_old);
            if !confirmed {
                suspect.confirmed = None;
            } else if suspect.confirmed.is_none() {
                suspect.confirmed = Some(context.now);
            }
        }
        self.confirm_failures(context, long_ago);
        if !may_be_cut_off {
            self.probe_as_observer(context);
        }
        let suspicions = &mut self.suspicions;
        // Refute before the quorum is reached: other nodes may know more members and count more
        // suspicions.
        let is_close = |me: &Suspect| me.count > 0 && me.count >= me.quorum - me.quorum / 4;
        due.refute = suspicions.get(&context.me).is_some_and(is_close)
            && context.now >= suspicions.next_refutation;
        if due.refute {
            suspicions.next_refutation = context.now + REFUTE_INTERVAL;
        }
        if context.now >= suspicions.next_list
            && context.suspicions_of(&context.me) != suspicions.own
        {
            suspicions.next_list = context.now + UPDATE_INTERVAL;
            due.suspicions = Some(suspicions.own.clone());
        }
    }

    /// Reads the lists of all members, and decides which members this node suspects.
    fn count_suspicions<S: Sink + ?Sized>(&mut self, context: &Context<'_, S>) {
        let me = Candidate { id: context.me, region: &context.settings.region };
        let mut candidates = vec![me];
        let mut all = Vec::new();
        let views = context.registry.all().filter_map(|peer| context.registry.get(peer));
        for view in views.filter(|view| view.is_member() && context.registry.is_counted(view.ix)) {
            let candidate = Candidate { id: view.id, region: view.region };
            all.extend(context.suspicions_of(&view.id).into_iter().map(|one| (one, candidate)));
            // A new node may list many members that failed long ago. Those cannot observe.
            if self.probes.get(&view.id).is_none_or(|probe| !probe.is_unreachable) {
                candidates.push(candidate);
            }
        }
        all.extend(self.own_suspicions(context).into_iter().map(|one| (one, me)));
        all.sort_unstable();
        let mut suspects = Vec::new();
        let mut own = Vec::new();
        for of_one in all.chunk_by(|a, b| a.0.node == b.0.node) {
            let by_me = of_one.iter().find(|(_, by)| *by == me).map(|(one, _)| *one);
            match self.judge(context, of_one, &candidates) {
                Some(suspect) => {
                    if suspect.is_observed {
                        own.extend(by_me);
                    }
                    suspects.push(suspect);
                }
                // It does not count here any more, but new nodes still have to hear of its failure.
                None => own.extend(by_me),
            }
        }
        own.extend(self.reports(context, &suspects));
        // If there are too many, the oldest are left out.
        own.sort_unstable_by_key(|one| (Reverse(one.since), one.node));
        own.truncate(Suspicion::MAX);
        own.sort_unstable_by_key(|one| one.node);
        self.suspicions.own = own;
        self.suspicions.suspects = suspects;
        self.suspicions.are_counted = true;
        self.suspicions.next_count = context.now + UPDATE_INTERVAL;
    }

    /// Counts how many observers of one member suspect it; `None` if it is not a member any more.
    fn judge<S: Sink + ?Sized>(
        &self,
        context: &Context<'_, S>,
        suspicions: &[(Suspicion, Candidate<'_>)],
        candidates: &[Candidate<'_>],
    ) -> Option<Suspect> {
        let me = candidates.first()?;
        let node = suspicions.first()?.0.node;
        let is_member = node == me.id || context.registry.is_known(&node);
        let counts = |peer| context.registry.is_counted(peer);
        let is_member = is_member && context.registry.by_id(&node).is_none_or(counts);
        if !is_member {
            return None;
        }

        let (version, member) = context.member_record(&node)?;
        let observers = Observers::of(&node, version, &member.region, candidates);
        let current = suspicions.iter().filter(|(one, _)| one.version == version);
        let counted = current.clone().filter(|(_, by)| observers.contain(by));
        let mut since: Vec<u32> = counted.map(|(one, _)| one.since).collect();
        since.sort_unstable();
        let before = self.suspicions.get(&node).filter(|before| before.version == version);
        Some(Suspect {
            node,
            version,
            count: since.len(),
            quorum: observers.quorum,
            since: since.get(observers.quorum - 1).copied().unwrap_or(u32::MAX),
            confirmed: before.and_then(|before| before.confirmed),
            is_observed: node != me.id && observers.contain(me),
            is_suspected: suspicions.iter().any(|(_, by)| by == me),
            first: current.map(|(_, by)| by.id).filter(|by| *by != me.id).min(),
        })
    }

    /// The suspicions of this node: new ones, and those of before that were not refuted.
    fn own_suspicions<S: Sink + ?Sized>(&self, context: &Context<'_, S>) -> Vec<Suspicion> {
        let mut own = context.suspicions_of(&context.me);
        for probe in self.probes.iter().filter(|probe| probe.is_suspected()) {
            if let Some(new) = context.suspicion(probe.node, probe.since)
                && !own.iter().any(|old| old.node == new.node && old.version == new.version)
            {
                own.push(new);
            }
        }
        // A member that is still probed was only reported.
        let is_probed = |node: &NodeId| self.probes.get(node).is_some_and(|p| !p.is_suspected());
        own.retain(|one| {
            context.version_of(&one.node) == Some(one.version)
                && !context.is_linked(&one.node)
                && !is_probed(&one.node)
        });
        own
    }

    /// The members that this node reports to their observers, because none of those suspects them
    /// yet. If several nodes report a member, only the one with the smallest id continues.
    fn reports<S: Sink + ?Sized>(
        &self,
        context: &Context<'_, S>,
        suspects: &[Suspect],
    ) -> Vec<Suspicion> {
        if context.links_whole_region() {
            return Vec::new();
        }
        let is_needed = |node: &NodeId| {
            let suspect = suspects.iter().find(|suspect| suspect.node == *node);
            suspect.is_none_or(|s| s.count == 0 && s.first.is_none_or(|first| first > context.me))
        };
        let before = context.suspicions_of(&context.me);
        let reported = self.probes.iter().filter(|probe| probe.is_reported);
        let needed = reported.filter(|probe| is_needed(&probe.node));
        let reports = needed.filter_map(|probe| {
            let before = before.iter().find(|before| before.node == probe.node).copied();
            before.or_else(|| context.suspicion(probe.node, probe.since))
        });
        reports.filter(|one| context.version_of(&one.node) == Some(one.version)).collect()
    }

    /// Unlists the members whose failure is confirmed, or that this node has suspected for very
    /// long. Those that failed before `long_ago` stop counting for the quorum.
    fn confirm_failures<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>, long_ago: u32) {
        let now = context.now;
        let confirmed = self.suspicions.suspects.iter().filter(|suspect| suspect.is_confirmed(now));
        let mut failed: Vec<(NodeId, u32)> = confirmed.map(|one| (one.node, one.since)).collect();
        let alone = self.probes.iter().filter(|probe| probe.is_suspected());
        let alone = alone.filter(|probe| now.since(probe.since) >= CONFIRM_ALONE_AFTER);
        failed.extend(alone.map(|probe| (probe.node, u32::MAX)));
        for (node, since) in failed {
            if context.is_linked(&node) {
                continue;
            }
            if let Some(peer) = context.registry.by_id(&node) {
                context.registry.mark_failed(peer);
                context.sink.emit(Event::MemberFailed(node));
            } else if since > long_ago || !context.registry.forget(&node) {
                continue;
            } else if self.suspicions.long_gone.len() < MAX_LONG_GONE {
                self.suspicions.long_gone.insert(node);
            }
            self.probes.end(&node);
            self.suspicions.are_counted = false;
        }
    }

    /// Probes members that this node observes and others suspect.
    fn probe_as_observer<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>) {
        let open = |suspect: &&Suspect| suspect.is_observed && !suspect.is_suspected;
        for suspect in self.suspicions.suspects.iter().filter(open) {
            if !context.is_linked(&suspect.node) {
                let delay = context.rng.part_of(UPDATE_INTERVAL);
                self.probes.start(suspect.node, delay, context.now);
            }
        }
    }
}

/// Wall time in seconds, as used in suspicions.
fn seconds(wall: WallMs) -> u32 {
    u32::try_from(wall.0 / 1_000).unwrap_or(u32::MAX)
}

/// The part of an id that decides who observes whom.
fn short(id: &NodeId) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = id.0;
    u64::from_le_bytes([a, b, c, d, e, f, g, h])
}

/// A node that may suspect others: a listed member, or this node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Candidate<'a> {
    id: NodeId,
    region: &'a str,
}

/// The observers of one member record: the members of its region whose hash with it is low enough.
struct Observers<'a> {
    region: &'a str,
    salt: u64,
    highest: u64,
    /// How many of them have to suspect the member.
    quorum: usize,
}

impl<'a> Observers<'a> {
    /// Draws the observers of `node`, whose member record names `version` and `region`.
    fn of(node: &NodeId, version: Version, region: &'a str, candidates: &[Candidate<'_>]) -> Self {
        let salt = mix(short(node) ^ mix(version.0.0 ^ mix(version.1.0)));
        let others = candidates.iter().filter(|other| other.id != *node && other.region == region);
        let mut hashes: Vec<u64> = others.map(|other| mix(short(&other.id) ^ salt)).collect();
        if hashes.len() > OBSERVERS {
            hashes.select_nth_unstable(OBSERVERS);
            hashes.truncate(OBSERVERS);
        }
        let highest = hashes.iter().max().copied().unwrap_or(0);
        Observers { region, salt, highest, quorum: hashes.len() / 2 + 1 }
    }

    fn contain(&self, node: &Candidate<'_>) -> bool {
        node.region == self.region && mix(short(&node.id) ^ self.salt) <= self.highest
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const VERSION: Version = (Incarnation(7), Seq(3));

    fn id(n: u64) -> NodeId {
        let mut id = [0; 32];
        id[..8].copy_from_slice(&mix(n + 1).to_le_bytes());
        NodeId(id)
    }

    /// `n` members of the region "eu".
    fn members(n: u64) -> Vec<Candidate<'static>> {
        (0..n).map(|n| Candidate { id: id(n), region: "eu" }).collect()
    }

    /// Which of `members` observe `node` in the region "eu", and how many of them make a quorum.
    fn observers<'a>(
        members: &[Candidate<'a>],
        node: &NodeId,
        version: Version,
    ) -> (Vec<Candidate<'a>>, usize) {
        let observers = Observers::of(node, version, "eu", members);
        let all = members.iter().filter(|member| member.id != *node && observers.contain(member));
        (all.copied().collect(), observers.quorum)
    }

    proptest! {
        #[test]
        fn a_list_survives_its_encoding(
            entries in proptest::collection::vec(any::<([u8; 32], u64, u64, u32)>(), 0..300),
        ) {
            let one = |(node, incarnation, seq, since)| {
                let version = (Incarnation(incarnation), Seq(seq));
                Suspicion { node: NodeId(node), version, since }
            };
            let mut list: Vec<Suspicion> = entries.into_iter().map(one).collect();
            list.sort_unstable();
            let mut bytes = Suspicion::encode(&list);
            bytes.extend_from_slice(b"of a later version");
            let kept = list[..list.len().min(Suspicion::MAX)].to_vec();
            prop_assert_eq!(Suspicion::decode(&bytes), Ok(kept));
            prop_assert!(bytes.len() <= 16_384, "a reserved slot holds it");
        }

        #[test]
        fn arbitrary_bytes_do_no_harm(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
            if let Ok(list) = Suspicion::decode(&bytes) {
                prop_assert!(list.len() <= Suspicion::MAX);
            }
        }
    }

    #[test]
    fn a_list_names_each_member_once() {
        let entry = |n, since| Suspicion { node: id(n), version: VERSION, since };
        let mut list = vec![entry(1, 5), entry(1, 6)];
        assert_eq!(Suspicion::decode(&Suspicion::encode(&list)), Err(Refused::Malformed));
        list.truncate(1);
        assert_eq!(Suspicion::decode(&Suspicion::encode(&list)), Ok(list));
    }

    #[test]
    fn up_to_32_members_observe_each_other_and_a_third_of_liars_decides_nothing() {
        for n in 2..=32 {
            let members = members(n);
            let (observers, quorum) = observers(&members, &members[0].id, VERSION);
            assert_eq!(observers, members[1..], "of {n}");
            let liars = (members.len() - 1) / 3;
            assert!(liars < quorum, "{liars} of {n} confirm a failure");
            assert!(liars == 0 || observers.len() - liars >= quorum, "{liars} of {n} prevent it");
        }
    }

    #[test]
    fn of_more_members_31_observe_and_each_member_record_has_others() {
        let members = members(1_000);
        let (first, quorum) = observers(&members, &members[5].id, VERSION);
        assert_eq!((first.len(), quorum), (31, 16));
        let (later, _) = observers(&members, &members[5].id, (VERSION.0, Seq(4)));
        let same = later.iter().filter(|id| first.contains(id)).count();
        assert!(same < 10, "{same} of 31 observe it again");
    }

    #[test]
    fn only_members_of_its_region_observe_a_member() {
        let mut members = members(100);
        members.iter_mut().skip(10).for_each(|member| member.region = "us");
        let (observers, quorum) = observers(&members, &members[0].id, VERSION);
        assert_eq!((observers, quorum), (members[1..10].to_vec(), 5));
    }

    #[test]
    fn nodes_that_list_nearly_the_same_members_draw_nearly_the_same_observers() {
        let members = members(1_000);
        let (of_all, _) = observers(&members, &members[5].id, VERSION);
        let (of_most, _) = observers(&members[..950], &members[5].id, VERSION);
        let mut common = of_all.iter().filter(|id| members[..950].contains(id));
        assert!(common.clone().count() >= 26);
        assert!(
            common.all(|id| of_most.contains(id)),
            "an observer that both list is drawn by both"
        );
    }
}
