//! Gossip spreads updates inside one scope in two ways:
//!
//! ```text
//!   tree    a new frame is sent to the eager links at once       about one copy a node
//!           (tree.rs)
//!   rounds  every interval: the root to `fanout` links           guarantees delivery
//!           equal                      nothing to do
//!           an earlier root of mine    "have" -> "want" -> frames
//!           unknown twice in a row     a session over the digest tree (reconcile.rs)
//!   filters while roots always differ: the recent frames to      finds gaps in the tree
//!           three links outside the tree (gaps.rs)
//! ```
//!
//! The tree is fast and cheap. Rounds send digests before payloads (Mercier et al., arXiv
//! 1709.00198). They alone deliver everything within the promised time, even if a third of the
//! links is silent and the tree is broken. Their interval backs off while all roots agree, and a
//! change resets it. In an idle scope, heartbeats carry them (idle.rs).

mod active;
mod backlog;
mod convergence;
mod filter;
mod gaps;
mod idle;
mod load;
mod partners;
pub mod reconcile;
mod regional;
mod replacements;
mod sessions;
mod tree;

use core::time::Duration;
use std::sync::Arc;

use crate::admission::{Admitted, Proof};
use crate::config::{Delivery, Settings};
use crate::crdt::Store;
use crate::crdt::store::EntryIx;
use crate::digest::Root;
use crate::frame::FrameRef;
use crate::identity::{NodeId, PeerIx, Scope};
use crate::links::{Link, Links};
use crate::messages::{Digest, Lane, MAX_REFS, Message, Sink};
use crate::partition::LARGE_MESH;
use crate::peer_registry::PeerRegistry;
use crate::rng::Rng;
use crate::security::{Debts, Request, price_of};
use crate::telemetry::{Counters, Event, Operation};
use crate::time::{Now, Time, WallMs};
use crate::topology::{Distance, Topology};
use active::{ACTIVE_GRACE, Unsent};
use gaps::RecentFrames;
use load::ScopeLoad;
use replacements::export_frames;
use sessions::Sessions;

pub use backlog::Behind;
pub(crate) use filter::Filter;
pub(crate) use load::MAX_INTERVAL as MAX_BATCH_INTERVAL;
pub(crate) use regional::CROSS_REGION_DELAY;
pub(crate) use replacements::{overtakes_newer_value, value_before};
pub(crate) use tree::MAX_BROADCAST;

/// The number of its own earlier roots that a node remembers.
pub(crate) const ROOTS: usize = 16;
/// The number of recent changes that a node remembers, to offer them to a peer with an earlier
/// root.
pub(crate) const RECENT: usize = 512;
/// The maximum number of doublings of the interval while nothing changes.
const MAX_QUIET_DOUBLINGS: u8 = 4;
/// The maximum number of doublings of the interval while timers fire late.
const MAX_LATE_DOUBLINGS: u8 = 4;
/// Late rounds raise the interval faster than punctual ones lower it: this many punctual rounds
/// undo one doubling (a single one undoes the last). The interval settles where one round in five
/// is late, which leaves the CPU to more urgent work.
const STEPS_PER_DOUBLING: u8 = 4;
/// The number of rounds without differences before the interval doubles for the first time. A round
/// reaches a node that lacks an update with a probability above 4 in 5, even if a third of the
/// nodes is silent, so that after eight rounds one node in a million is left.
const QUIET_ROUNDS: u8 = 8;
/// The number of rounds with the whole fanout after the tree has missed a frame at one end of a
/// link. It has probably missed other nodes too, whose own rounds have backed off.
const REPAIR_ROUNDS: u8 = 16;
/// The number of unequal digests in a row that start a session.
const MISMATCHES_BEFORE_SESSION: u8 = 2;
/// One round in 16 may go to distrusted peers, and one session in 16 may be with them, so that they
/// can regain trust.
const PROBE_EVERY: u32 = 16;
/// The maximum number of bytes sent in answer to one message.
const MAX_REPAIR: usize = 256 * 1024;

/// The number of proofs of admission in a message. Each has at most 4 KiB.
const PROOFS_PER_MESSAGE: usize = 64;

/// The maximum time after a restart during which a node sends no records in sessions.
const MAX_CATCH_UP: Duration = Duration::from_secs(60);

/// The gossip state of one scope.
#[derive(Debug)]
pub struct Gossip {
    scope: Scope,
    roots: Vec<PastRoot>,
    recent: Vec<Recent>,
    /// The number of changes that were removed from the front of `recent`.
    dropped: usize,
    /// The wall time of the last change.
    changed_at: WallMs,
    sessions: Sessions,
    next_round: Time,
    /// The earliest time of the next round with leaders of other regions.
    next_bridge_round: Time,
    /// The number of rounds in a row without differences.
    quiet_rounds: u8,
    /// The number of doublings because timers fire late, multiplied by [`STEPS_PER_DOUBLING`]. A
    /// busy machine does not benefit from more messages (Lifeguard's local health, arXiv
    /// 1707.00788).
    late_steps: u8,
    /// Whether something changed since the last round.
    changed: bool,
    /// Whether a peer had an unknown root since the last round, or repair found a difference.
    differed: bool,
    /// The author whose frames may currently prune the tree, and the time of its last frame.
    shaped_by: Option<Box<(NodeId, Time)>>,
    /// Set after a restart. The node's disk may be outdated, so it sends no records in sessions
    /// until it has caught up with a peer.
    catching_up: Option<CatchingUp>,
    load: ScopeLoad,
    unsent: Option<Box<Unsent>>,
    recent_frames: Option<Box<RecentFrames>>,
    /// So many further rounds have the whole fanout, because the tree has missed a frame.
    repair_rounds: u8,
    /// The number of sessions that this node has started in an active scope since the backoff
    /// ended. Each doubles the interval.
    empty_sessions: u8,
    /// While sessions back off, the earliest time of the next one.
    next_session: Time,
    /// The [second](active::second_of) in which this node last answered the session of a peer.
    last_answered: u8,
    has_lost_branch: bool,
    /// The number of truncated answers in sessions without a backlog, since the last equal root.
    truncated_steps: u8,
    /// [`Gossip::may_have_idle_peers`] at the last round.
    expects_idle_peers: bool,
}

#[derive(Clone, Copy, Debug)]
struct CatchingUp {
    /// Whether repair has brought something since the last session.
    repaired: bool,
    /// The deadline: catching up ends with the first session that ends after it. Without one, a
    /// peer could prolong it for ever by always sending something new.
    until: Time,
}

/// An earlier root of this node. A peer that sends it only lacks the changes since then.
#[derive(Clone, Copy, Debug)]
struct PastRoot {
    /// The tag of the root ([`Root::tag`]). If an attacker finds another root with the same tag, it
    /// is merely offered some records.
    tag: u64,
    /// The number of changes before this root.
    changes: usize,
    /// The time at which the node first had this root.
    since: Time,
    /// The wall time of the last change before it.
    changed_at: WallMs,
}

#[derive(Clone, Copy, Debug)]
struct Recent {
    entry: EntryIx,
    at: Time,
}

/// The parts of a node that gossip uses during one call.
pub struct Context<'a, S: Sink + ?Sized> {
    /// The current time.
    pub(crate) now: Now,
    /// The settings of the node.
    pub(crate) settings: &'a Arc<Settings>,
    /// The state of the scope.
    pub(crate) store: &'a mut Store,
    /// All links of the node, also those that do not carry the scope.
    pub(crate) links: &'a mut Links,
    /// The members.
    pub(crate) registry: &'a PeerRegistry,
    /// The latency groups of the linked peers.
    pub(crate) topology: &'a Topology,
    /// The cost of serving each peer, which limits its further requests.
    pub(crate) debts: &'a mut Debts,
    /// The proofs that the authors were admitted.
    pub(crate) admitted: &'a Admitted,
    /// The random numbers of the node.
    pub(crate) rng: &'a mut Rng,
    /// The counters of the node.
    pub(crate) counters: &'a mut Counters,
    /// The effects of the call.
    pub(crate) sink: &'a mut S,
}

impl<S: Sink + ?Sized> Context<'_, S> {
    fn send(&mut self, to: PeerIx, lane: Lane, message: &Message) {
        self.sink.send(&[to], lane, message);
    }

    fn distance(&self, peer: PeerIx) -> Distance {
        Distance::of_link(peer, self.registry, self.settings, self.sink.round_trip(peer))
    }

    /// Sends the admission proofs of these entries' authors, and returns their size in bytes. The
    /// peer refuses an author's records until it has the proof.
    fn send_proofs(&mut self, to: PeerIx, entries: &[EntryIx]) -> usize {
        let authors = self.store.authors_of(entries);
        let proofs: Vec<Proof> = self.admitted.of(&authors).cloned().collect();
        for some in proofs.chunks(PROOFS_PER_MESSAGE) {
            self.send(to, Lane::Bulk, &Message::Proofs(some.to_vec()));
        }
        proofs.iter().map(Proof::wire_len).sum()
    }

    fn send_signed(&mut self, to: PeerIx, lane: Lane, messages: Vec<bytes::Bytes>) -> u32 {
        let sent = messages.len() as u32;
        for message in messages {
            self.sink.send(&[to], lane, &Message::exported(message));
        }
        self.counters.repairs += u64::from(sent);
        sent
    }
}

impl Gossip {
    /// The gossip of an empty scope. The first round in the scope of the mesh is at a random time
    /// within the first interval, so that nodes that start together do not send at the same time. A
    /// region has no rounds until something is written in it.
    pub fn new(scope: Scope, settings: &Settings, rng: &mut Rng, now: Now) -> Self {
        let next_round = match scope {
            Scope::Mesh => now.mono + rng.part_of(settings.interval),
            Scope::Region => Time::NEVER,
        };
        Gossip {
            scope,
            roots: Vec::new(),
            recent: Vec::new(),
            dropped: 0,
            changed_at: WallMs(0),
            sessions: Sessions::default(),
            next_round,
            next_bridge_round: Time::ZERO,
            quiet_rounds: 0,
            late_steps: 0,
            changed: false,
            differed: false,
            shaped_by: None,
            catching_up: None,
            truncated_steps: 0,
            load: ScopeLoad::default(),
            unsent: None,
            recent_frames: None,
            repair_rounds: 0,
            empty_sessions: 0,
            next_session: Time::ZERO,
            last_answered: 0,
            has_lost_branch: false,
            expects_idle_peers: false,
        }
    }

    /// Starts catching up with peers. Call it after restoring the scope from disk.
    pub(crate) fn catch_up(&mut self, now: Time) {
        self.catching_up = Some(CatchingUp { repaired: false, until: now + MAX_CATCH_UP });
        self.compare_at(now);
    }

    /// Schedules a round no later than `time`, even in a region in which nothing was written yet.
    pub(crate) fn compare_at(&mut self, time: Time) {
        self.next_round = self.next_round.min(time);
    }

    /// Whether peers may have records that are newer than those from the disk.
    #[must_use]
    pub(crate) const fn is_catching_up(&self) -> bool {
        self.catching_up.is_some()
    }

    /// Records that repair has brought a message of `bytes` with something new from `peer`.
    pub(crate) fn repaired_by(&mut self, peer: PeerIx, bytes: usize, now: Time) {
        self.sessions.note_received(peer, bytes, now);
        self.repaired();
    }

    /// Records that repair has brought something new.
    pub(crate) const fn repaired(&mut self) {
        if let Some(catching_up) = &mut self.catching_up {
            catching_up.repaired = true;
        }
    }

    /// The time of the next timer.
    #[must_use]
    pub(crate) fn next_timeout(&self) -> Time {
        if self.has_lost_branch {
            return Time::ZERO;
        }
        let filter = self.recent_frames.as_deref().and_then(RecentFrames::next_timeout);
        self.sessions.next_timeout().into_iter().chain(filter).fold(self.next_round, Time::min)
    }

    /// Runs the timers that are due. Returns the peers to which the root was sent.
    pub(crate) fn on_timeout<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
    ) -> Vec<PeerIx> {
        self.replace_branch(context);
        let has_expired = self.sessions.next_timeout().is_some_and(|at| at <= context.now.mono);
        self.sessions.expire(context.now.mono, context.sink);
        if has_expired {
            self.continue_backlog(context);
        }
        if context.now.mono < self.next_round { Vec::new() } else { self.round(context) }
    }

    /// Sends the root to some links.
    fn round<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>) -> Vec<PeerIx> {
        context.sink.begin(Operation::Round);
        self.expects_idle_peers = Self::may_have_idle_peers(context);
        if !self.backs_off(context.now.mono) {
            self.end_backoff();
        }
        let late = context.now.mono.since(self.next_round) > context.settings.interval / 8;
        self.late_steps = if late || context.sink.is_overloaded() {
            (self.late_steps + STEPS_PER_DOUBLING).min(MAX_LATE_DOUBLINGS * STEPS_PER_DOUBLING)
        } else {
            self.late_steps - self.late_doublings()
        };
        context.sink.begin(Operation::ConvergenceCheck);
        let differ = self.peers_differ(context);
        context.sink.end(Operation::ConvergenceCheck);
        self.quiet_rounds = match (self.changed, differ) {
            (true, _) => self.quiet_rounds.min(QUIET_ROUNDS),
            (false, false) => (self.quiet_rounds + 1).min(QUIET_ROUNDS + MAX_QUIET_DOUBLINGS),
            (false, true) => 0,
        };
        if self.repair_rounds > 0 {
            self.repair_rounds -= 1;
            self.quiet_rounds = self.quiet_rounds.min(QUIET_ROUNDS);
            self.differed = true;
        }
        let fanout = self.fanout(context);
        let whole = self.effective_interval(context.settings);
        // The jitter of 10 % keeps the nodes from synchronising.
        self.next_round = context.now.mono + whole - context.rng.part_of(whole / 10);

        context.sink.begin(Operation::Selection);
        let mut to = self.partners(context, fanout);
        self.add_bridges(context, &mut to);
        self.changed = false;
        self.differed = false;
        context.sink.end(Operation::Selection);
        context.counters.rounds += 1;
        if !to.is_empty() {
            let digest = self.digest(context, false);
            context.sink.send(&to, Lane::Digest, &Message::Digest(digest));
        }
        context.sink.emit(Event::Round { links: to.len() as u32 });
        context.sink.end(Operation::Round);
        to
    }

    /// The current interval between two rounds.
    #[must_use]
    pub(crate) fn effective_interval(&self, settings: &Settings) -> Duration {
        let quiet = self.quiet_rounds.saturating_sub(QUIET_ROUNDS);
        settings.interval * (1 << quiet.max(self.late_doublings()).max(self.empty_sessions))
    }

    fn late_doublings(&self) -> u8 {
        self.late_steps.div_ceil(STEPS_PER_DOUBLING)
    }

    /// Records that entries changed, and schedules a round.
    pub(crate) fn note_changes<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
        entries: &[EntryIx],
    ) {
        let at = context.now.mono;
        self.changed_at = context.now.wall;
        self.recent.extend(entries.iter().map(|&entry| Recent { entry, at }));
        if self.recent.len() > 2 * RECENT
            && let keep = self.recent_to_keep(at)
            && self.recent.len() > 2 * keep
        {
            let excess = self.recent.len() - keep;
            self.recent.drain(..excess);
            self.dropped += excess;
        }
        // The more nodes there are, the more likely the tree misses one whose peers notice nothing.
        if context.registry.members() > LARGE_MESH {
            self.quiet_rounds = 0;
        }
        self.compare_soon(context);
    }

    /// Schedules a round, because records or messages on topics are new.
    pub(crate) fn compare_soon<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>) {
        self.changed = true;
        match context.settings.delivery {
            Delivery::TreeAndRounds => self.schedule_round(context),
            Delivery::RoundsOnly => self.compare_again(context),
        }
    }

    /// Resets the interval, because there may be differences that the tree did not repair.
    pub(crate) fn compare_again<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>) {
        self.quiet_rounds = 0;
        self.differed = true;
        let soon = context.rng.part_of(self.effective_interval(context.settings));
        self.next_round = self.next_round.min(context.now.mono + soon);
    }

    /// Resets the interval, and brings no round forward that is due within it.
    fn schedule_next_round<S: Sink + ?Sized>(&mut self, context: &Context<'_, S>) {
        self.quiet_rounds = 0;
        let interval = self.effective_interval(context.settings);
        self.next_round = self.next_round.min(context.now.mono + interval);
    }

    /// Schedules a round in the second half of the interval, after the tree had time to spread the
    /// change.
    fn schedule_round<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>) {
        self.quiet_rounds = self.quiet_rounds.min(QUIET_ROUNDS);
        let half = self.effective_interval(context.settings) / 2;
        let soon = half + context.rng.part_of(half);
        self.next_round = self.next_round.min(context.now.mono + soon);
    }

    /// Returns the current root, and adds it to the history of roots.
    pub fn current_root(&mut self, store: &mut Store, now: Time) -> Root {
        let root = store.root();
        let tag = root.tag();
        if self.roots.last().is_none_or(|last| last.tag != tag) {
            if self.roots.len() == ROOTS {
                self.roots.remove(0);
            }
            let changes = self.dropped + self.recent.len();
            self.roots.push(PastRoot { tag, changes, since: now, changed_at: self.changed_at });
        }
        root
    }

    /// A wall time at which this node had `root`, if it is one of its last roots.
    pub(crate) fn last_had(&self, root: &Root, now: WallMs) -> Option<WallMs> {
        let at = self.roots.iter().rposition(|past| past.tag == root.tag())?;
        Some(if at + 1 == self.roots.len() { now } else { self.roots[at].changed_at.min(now) })
    }

    /// The entries that changed since the node had `root`, except those younger than `grace`;
    /// `None` if the root is unknown or too old.
    fn changes_since(&self, root: &Root, grace: Duration, now: Time) -> Option<Vec<EntryIx>> {
        let past = self.roots.iter().rev().find(|past| past.tag == root.tag())?;
        let skip = past.changes.checked_sub(self.dropped)?;
        let without_recent = |r: &&Recent| now.since(r.at) >= grace;
        let mut entries: Vec<EntryIx> =
            self.recent.get(skip..)?.iter().filter(without_recent).map(|r| r.entry).collect();
        entries.sort_unstable();
        entries.dedup();
        entries.retain(|entry| !self.is_unsent(entry));
        Some(entries)
    }

    /// Removes the entries that the tree is still spreading, or has yet to, from `entries`.
    fn without_recent<S: Sink + ?Sized>(
        &self,
        context: &Context<'_, S>,
        mut entries: Vec<EntryIx>,
    ) -> Vec<EntryIx> {
        let grace = Self::grace(context.settings);
        let now = context.now.mono;
        let young = |r: &&Recent| now.since(r.at) < grace;
        let mut hot: Vec<EntryIx> =
            self.recent.iter().rev().take_while(young).map(|r| r.entry).collect();
        hot.sort_unstable();
        entries.retain(|entry| hot.binary_search(entry).is_err() && !self.is_unsent(entry));
        match self.backs_off(now) || self.is_overloaded(now) {
            true => self.without_newer(ACTIVE_GRACE, now, entries),
            false => entries,
        }
    }

    /// The time in which only the tree spreads a change.
    fn grace(settings: &Settings) -> Duration {
        match settings.delivery {
            Delivery::TreeAndRounds => settings.interval / 2,
            Delivery::RoundsOnly => Duration::ZERO,
        }
    }

    fn digest<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>, reply: bool) -> Digest {
        let root = self.current_root(context.store, context.now.mono);
        let count = context.store.len() as u32;
        let scope = context.settings.scope_id(self.scope);
        Digest { scope, reply, root, count, wall: context.now.wall }
    }

    /// Sends the root to a peer whose link has begun to carry the scope.
    pub(crate) fn send_root<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
        peer: PeerIx,
    ) {
        let digest = self.digest(context, false);
        context.send(peer, Lane::Digest, &Message::Digest(digest));
    }

    /// Handles the digest of a peer.
    pub(crate) fn on_digest<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
        from: PeerIx,
        theirs: &Digest,
    ) {
        context.counters.digests = context.counters.digests.saturating_add(1);
        let now = context.now.mono;
        let mine = self.current_root(context.store, now);
        let grace = Self::grace_for(context, from);
        let is_paused = context.sink.is_overloaded() && self.delays_session(context);
        self.track_backlog(context, from, theirs);
        let Some(in_scope) = context.links.in_scope_mut(from, self.scope) else { return };
        let first = in_scope.last_root.is_none();
        in_scope.set_root(&theirs.root, now);
        if theirs.root == mine {
            in_scope.unequal = 0;
            self.catching_up = None;
            self.truncated_steps = 0;
            return;
        }
        self.resume_rounds(now, context.settings);
        if let Some(lacking) = self.changes_since(&theirs.root, grace, now) {
            // Offers overtake records, so they could keep a congested link from ever sending those.
            if context.debts.allows(from, Request::Frames, now) && !context.sink.is_congested(from)
            {
                Self::offer(context, self.scope, from, &lacking);
            }
            return;
        }
        if is_paused {
            return;
        }
        self.differed = true;
        in_scope.unequal = (in_scope.unequal + 1).min(MISMATCHES_BEFORE_SESSION);
        let unequal = in_scope.unequal;
        let chosen = context.links.get(from).is_some_and(Link::chosen);
        if unequal >= MISMATCHES_BEFORE_SESSION || context.settings.delivery == Delivery::RoundsOnly
        {
            // This node probably lacks something, so it asks other peers as well. If all roots
            // differ for long, a round for each digest would make more digests without end.
            match self.sessions.backlog.is_some() || self.is_active(now) {
                true => self.schedule_next_round(context),
                false => self.compare_again(context),
            }
        }
        let threshold =
            if (first && chosen) || self.backs_off(now) { 1 } else { MISMATCHES_BEFORE_SESSION };
        if unequal >= threshold && self.start_session(context, from) {
            return;
        }
        if !theirs.reply && !self.in_session_with(from, now, context.settings.interval) {
            let digest = self.digest(context, true);
            context.send(from, Lane::Digest, &Message::Digest(digest));
        }
    }

    /// Offers a peer the frames that it lacks, and sends the entries that have no frame.
    fn offer<S: Sink + ?Sized>(
        context: &mut Context<'_, S>,
        scope: Scope,
        to: PeerIx,
        lacking: &[EntryIx],
    ) {
        let refs = lacking.iter().filter_map(|&entry| context.store.frame_ref(entry)).collect();
        Self::offer_frames(context, scope, to, refs);

        let unframed: Vec<EntryIx> =
            lacking.iter().filter(|&&e| context.store.frame_ref(e).is_none()).copied().collect();
        if !unframed.is_empty() {
            let repair = context.store.export(&unframed, MAX_REPAIR);
            context.debts.charge(to, Request::Frames, price_of(repair.len), context.now.mono);
            context.send_signed(to, Lane::Bulk, repair.messages);
        }
    }

    fn offer_frames<S: Sink + ?Sized>(
        context: &mut Context<'_, S>,
        scope: Scope,
        to: PeerIx,
        mut refs: Vec<FrameRef>,
    ) {
        refs.sort_unstable_by_key(|r| (r.author, r.incarnation, r.seq_lo, r.tag));
        refs.dedup();
        let scope = context.settings.scope_id(scope);
        for part in refs.chunks(MAX_REFS) {
            context.send(to, Lane::Control, &Message::Have(scope, part.to_vec()));
        }

        let price = price_of(size_of::<FrameRef>() * refs.len());
        context.debts.charge(to, Request::Frames, price, context.now.mono);
    }

    /// Requests those of the frames that this node lacks, and adds the link to the tree.
    pub(crate) fn on_have<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
        from: PeerIx,
        refs: &[FrameRef],
    ) {
        // They are probably queued, and another link in the tree would bring every frame twice.
        if context.sink.is_overloaded() {
            return;
        }
        // The running session of a backlog brings them.
        if self.sessions.backlog.is_some() && !self.sessions.running.is_empty() {
            return;
        }
        let mut lacking: Vec<FrameRef> =
            refs.iter().filter(|wanted| !context.store.has_frame(wanted)).copied().collect();
        self.drop_queued(context, &mut lacking);
        if !lacking.is_empty() {
            self.compare_again(context);
            self.note_gap(context);
            self.graft(context, from);
            let scope = context.settings.scope_id(self.scope);
            context.send(from, Lane::Control, &Message::Want(scope, lacking));
        }
    }

    /// Notes that the tree has missed a frame, at this node or at a peer.
    pub(crate) fn note_gap<S: Sink + ?Sized>(&mut self, context: &Context<'_, S>) {
        // In an active scope, digests reveal nothing, and filters find the other gaps.
        if context.settings.delivery == Delivery::TreeAndRounds && !self.is_active(context.now.mono)
        {
            self.repair_rounds = REPAIR_ROUNDS;
            self.schedule_next_round(context);
        }
    }

    /// Sends what is left of the frames that a peer lacks, and adds the link to the tree.
    pub(crate) fn on_want<S: Sink + ?Sized>(
        &self,
        context: &mut Context<'_, S>,
        from: PeerIx,
        refs: &[FrameRef],
    ) {
        self.graft(context, from);
        // On a congested link the frames are probably queued already. If not, the peer asks again.
        let is_allowed = context.debts.allows(from, Request::Frames, context.now.mono);
        if !is_allowed || context.sink.is_congested(from) {
            return;
        }
        // Duplicates in the list cost nothing.
        let mut refs = refs.to_vec();
        refs.sort_unstable_by_key(|r| (r.author, r.incarnation, r.seq_lo, r.tag));
        refs.dedup();
        let entries: Vec<_> = refs.iter().flat_map(|r| context.store.entries_of_frame(r)).collect();
        let repair = export_frames(context.store, &entries, context.now.wall, MAX_REPAIR);
        context.debts.charge(from, Request::Frames, price_of(repair.len), context.now.mono);
        context.send_signed(from, Lane::Delta, repair.messages);
    }
}

#[cfg(test)]
mod tests;
