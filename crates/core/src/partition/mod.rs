//! The partition detector: notices when this node is cut off from its quorum.
//!
//! Each node watches some members, its witnesses: all of them in a small mesh, and in a large one a
//! random sample that it draws itself. Linked nodes exchange heartbeats, which say whether the
//! sender hears the receiver. A witness is reachable if it was heard recently and hears this node.
//! What a node says about third parties is ignored, because liars could raise false alarms with it
//! (ADR 0022).
//!
//! Where all members watch each other, only neighbours in the ring of their ids exchange
//! heartbeats. Every partition cuts this ring. A node whose neighbour is late starts a roll call,
//! in which each member asks all others for a heartbeat (ADR 0042).
//!
//! ```text
//!             too few are reachable, at two checks in a row
//!   Healthy --------------------------------------------------> Partitioned
//!      ^                                                          |      ^
//!      | enough are for 1 s, and the links agree (or 5 s passed)  |enough| too few
//!      |                                                          v      |
//!      `--------------------------------------------------------- Recovering
//! ```
//!
//! With up to 64 members, the quorum is two thirds of them, or more than half if all that are
//! missing are in one of at least three zones (ADR 0135). In a larger mesh, and while a small one
//! grows fast, it is half of the witnesses, and six in ten to recover; by default in mode
//! `read_only`, `sampler.rs` decides instead. Failed members still count: otherwise every minority
//! would soon be a quorum of its own. In a mesh of two, the other member is usually asleep and not
//! cut off, so a partition is reported only if writes depend on it. Safety never depends on this
//! detector; it only lets writes fail early that would otherwise merge late.

mod idle;
mod pace;
mod quorum;
mod sample;
mod sampler;

use core::time::Duration;

use crate::config::{Mode, Settings};
use crate::identity::PeerIx;
use crate::time::Time;
pub use pace::{LARGE_MESH, WATCH_ALL_UP_TO};
pub(crate) use pace::{Pace, THRIFTY_INTERVAL, may_sample};
use quorum::Counting;
pub(crate) use quorum::{OwnVote, is_one_of_enough_zones, may_count_again};
pub(crate) use sample::Population;
pub(crate) use sampler::{NEIGHBOURS, Region, Sampler};

/// The number of consecutive failed checks after which a partition is reported.
const FAILED_CHECKS: u8 = 2;
/// How long enough members have to be reachable before the node is healthy again.
const MIN_HEALING: Duration = Duration::from_secs(1);
/// The maximum time spent in the state `Recovering`.
const MAX_HEALING: Duration = Duration::from_secs(5);
/// The same after the verdict of a sample. In a large region, roots are seldom equal.
const MAX_SAMPLED_HEALING: Duration = Duration::from_secs(2);
/// A check that is this late shows that the process was paused (Lifeguard's local health).
const PAUSE_THRESHOLD: Duration = Duration::from_millis(150);
/// A new witness counts as reachable for this long, until it has a link.
const GRACE: Duration = Duration::from_secs(5);
/// A distant witness may be silent for this much longer than a neighbour.
const SLACK: Duration = Duration::from_secs(8);
/// The limit of [`Detector::allowance`], so that an overloaded node still finds a partition.
const MAX_ALLOWANCE: Duration = Duration::from_secs(4);

/// Whether a node is cut off.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum PartitionStatus {
    /// Enough members are reachable.
    #[default]
    Healthy,
    /// Too few members are reachable.
    Partitioned {
        /// Members, or witnesses in a large mesh, that are reachable; this node counts.
        reachable: u32,
        /// The number that the quorum needs.
        required: u32,
    },
    /// Enough members are reachable again, and the node repairs its state.
    Recovering,
}

impl PartitionStatus {
    /// The name in the status and in errors.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            PartitionStatus::Healthy => "healthy",
            PartitionStatus::Partitioned { .. } => "partitioned",
            PartitionStatus::Recovering => "recovering",
        }
    }
}

/// The number of members, this node included.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Census {
    /// Members that count, including those that failed.
    pub members: usize,
    /// Those in the directory: witnesses are drawn from them.
    pub listed: usize,
}

/// A change of the status.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Change {
    /// Too few members are reachable.
    Partitioned {
        /// As in [`PartitionStatus`].
        reachable: u32,
        /// As in [`PartitionStatus`].
        required: u32,
    },
    /// Enough members are reachable again, and the node repairs its state.
    Recovering,
    /// The node has caught up; it took this long.
    Healed(Duration),
}

/// What a sample of the members has shown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Verdict {
    pub(crate) is_cut_off: bool,
    /// How many were reachable, and how many were required; `None` before the first sample.
    counts: Option<(u32, u32)>,
}

/// The partition detector of one node.
#[derive(Clone, Debug)]
pub struct Detector {
    pace: Pace,
    mode: Mode,
    pub(crate) own_vote: OwnVote,
    /// Whether the missing members are in one zone, so that a majority is a quorum.
    pub(crate) lacks_one_zone: bool,
    /// If this is set, it decides instead of a sample of witnesses.
    verdict: Option<Verdict>,
    /// By peer; at most as many as there may be links and witnesses.
    contacts: Vec<Contact>,
    state: State,
    started: Time,
    /// Whether enough members have been reachable once, or [`GRACE`] has passed. Before that, no
    /// partition is reported.
    formed: bool,
    /// The number of members at the last check.
    members: usize,
    next_heartbeat: Time,
    next_check: Time,
    /// This node starts at most one roll call an interval.
    next_roll_call: Time,
    /// Checks in a row that found too few.
    failed_checks: u8,
    /// As of the last check.
    reachable: u32,
    required: u32,
    last_recovery: Option<Duration>,
    paused: Option<Duration>,
    allowance_ms: u16,
    /// The number of checks before `next_check` that are skipped.
    skipped_checks: u8,
}

/// A peer that is a witness, has a link, or both.
#[derive(Clone, Copy, Debug)]
struct Contact {
    peer: PeerIx,
    is_witness: bool,
    is_linked: bool,
    /// As reported in its heartbeats.
    hears_this_node: bool,
    /// When the peer was last heard. For a new witness this is in the future, so that it counts as
    /// reachable at first.
    heard: Time,
    /// Whether it is a witness that is not a neighbour, and sends heartbeats only if it is asked.
    is_distant: bool,
    /// Extra silence that is tolerated from a distant witness.
    slack: Duration,
}

/// A heartbeat to send.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Heartbeat {
    /// The receiver.
    pub to: PeerIx,
    /// Whether it was heard lately.
    pub heard: bool,
    /// Whether it has to answer.
    pub answer: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Healthy,
    Partitioned,
    Recovering { since: Time },
}

impl Contact {
    fn is_heard(&self, now: Time, silence: Duration) -> bool {
        now.since(self.heard) < silence + self.slack
    }

    /// Whether the peer's heartbeat is late, but its silence is still shorter than `until`.
    fn is_late(&self, now: Time, pace: &Pace, until: Duration) -> bool {
        !self.is_heard(now, pace.late()) && self.is_heard(now, until)
    }

    fn hear(&mut self, now: Time) {
        self.heard = now;
        self.slack = if self.is_distant { SLACK } else { Duration::ZERO };
    }

    /// Removes the slack, but leaves the peer as much time to answer as one that has just become
    /// late.
    fn expect_heartbeat(&mut self, now: Time, pace: &Pace) {
        self.slack = self.slack.min(now.since(self.heard + pace.late()));
    }

    fn is_reachable(&self, now: Time, silence: Duration) -> bool {
        self.hears_this_node && self.is_heard(now, silence)
    }
}

impl Detector {
    /// A detector without witnesses. `phase`, which is shorter than the interval of heartbeats,
    /// keeps nodes that start together from sending them together.
    #[must_use]
    pub fn new(settings: &Settings, now: Time, phase: Duration) -> Self {
        let pace = Pace::of(settings, 1, false);
        Detector {
            pace,
            mode: settings.mode,
            own_vote: OwnVote::Counts,
            lacks_one_zone: false,
            verdict: None,
            contacts: Vec::new(),
            state: State::Healthy,
            started: now,
            formed: false,
            members: 0,
            next_heartbeat: now + phase,
            next_check: now + pace.check,
            next_roll_call: now,
            failed_checks: 0,
            reachable: 1,
            required: 1,
            last_recovery: None,
            paused: None,
            allowance_ms: 0,
            skipped_checks: 0,
        }
    }

    /// When heartbeats or a check are due.
    #[must_use]
    pub(crate) fn next_timeout(&self) -> Time {
        self.next_heartbeat.min(self.next_check)
    }

    /// Adapts the timeouts before a check, if messages take `delay` longer than usual. They shrink
    /// gradually, because the delay of a busy machine varies.
    pub(crate) fn allow_for(&mut self, delay: Duration) {
        let decayed = self.allowance().saturating_sub(self.check_interval() / 2);
        self.allowance_ms = decayed.max(2 * delay).min(MAX_ALLOWANCE).as_millis() as u16;
    }

    /// The extra time that a message gets because of queues (ADR 0148); zero on a healthy node.
    #[must_use]
    pub const fn allowance(&self) -> Duration {
        Duration::from_millis(self.allowance_ms as u64)
    }

    /// The timeout of a witness, with one allowance for its heartbeat and one for an answer.
    fn silence(&self) -> Duration {
        self.pace.silence + 2 * self.allowance()
    }

    /// Each check asks the late peers, so a node that is behind checks less often.
    fn check_interval(&self) -> Duration {
        self.pace.check + self.allowance() / 8
    }

    fn position(&self, peer: PeerIx) -> Result<usize, usize> {
        self.contacts.binary_search_by_key(&peer, |contact| contact.peer)
    }

    fn contact(&self, peer: PeerIx) -> Option<&Contact> {
        self.position(peer).ok().map(|at| &self.contacts[at])
    }

    fn contact_mut(&mut self, peer: PeerIx) -> Option<&mut Contact> {
        self.position(peer).ok().map(|at| &mut self.contacts[at])
    }

    /// The contact with `peer`; if it is new, it counts as heard at `heard`.
    fn contact_or_new(&mut self, peer: PeerIx, heard: Time) -> &mut Contact {
        let at = match self.position(peer) {
            Ok(at) => return &mut self.contacts[at],
            Err(at) => at,
        };

        let new = Contact {
            peer,
            is_witness: false,
            is_linked: false,
            hears_this_node: true,
            heard,
            is_distant: false,
            slack: Duration::ZERO,
        };
        self.contacts.insert(at, new);
        &mut self.contacts[at]
    }

    /// A link came up: both ends heard each other.
    pub(crate) fn link_up(&mut self, peer: PeerIx, now: Time) {
        let contact = self.contact_or_new(peer, now);
        contact.hear(now);
        contact.is_linked = true;
        contact.hears_this_node = true;
    }

    /// A link ended. A witness stays reachable until it has been silent for too long.
    pub(crate) fn link_down(&mut self, peer: PeerIx) {
        if let Some(contact) = self.contact_mut(peer) {
            contact.is_linked = false;
        }
        self.contacts.retain(|contact| contact.is_linked || contact.is_witness);
    }

    /// Records that a message came from `peer`.
    pub(crate) fn heard(&mut self, peer: PeerIx, now: Time) {
        if let Some(contact) = self.contact_mut(peer) {
            contact.hear(now);
        }
    }

    /// A heartbeat of `peer` says whether it hears this node.
    pub(crate) fn heartbeat_from(&mut self, peer: PeerIx, hears_this_node: bool) {
        if let Some(contact) = self.contact_mut(peer) {
            contact.hears_this_node = hears_this_node;
        }
    }

    /// Adapts the pace to the number of `members`, and to whether the mesh `grows`.
    pub(crate) fn set_members(
        &mut self,
        settings: &Settings,
        members: usize,
        grows: bool,
        now: Time,
    ) {
        let pace = Pace::of(settings, members, grows);
        if pace != self.pace {
            self.pace = pace;
            self.next_heartbeat = self.next_heartbeat.min(now + pace.interval);
            self.next_check = self.next_check.min(now + pace.check);
        }
    }

    /// How many witnesses there should be.
    #[must_use]
    pub(crate) const fn wanted(&self) -> usize {
        self.pace.witnesses
    }

    /// Whether all members are watched. Then the quorum counts them, otherwise the witnesses.
    #[must_use]
    pub(crate) const fn watches_all(&self) -> bool {
        self.pace.watches_all
    }

    /// Whether a cut is noticed in time without a sampler: all members are watched, and none counts
    /// as reachable without a link.
    pub(crate) fn is_settled(&self, now: Time) -> bool {
        self.watches_all() && self.formed && !self.unlinked().any(|peer| self.hears(peer, now))
    }

    /// The witnesses, by index.
    pub fn witnesses(&self) -> impl Iterator<Item = PeerIx> + '_ {
        self.witness_contacts().map(|contact| contact.peer)
    }

    fn witness_contacts(&self) -> impl Iterator<Item = &Contact> {
        self.contacts.iter().filter(|contact| contact.is_witness)
    }

    /// The witnesses without a link.
    pub(crate) fn unlinked(&self) -> impl Iterator<Item = PeerIx> + '_ {
        self.witness_contacts().filter(|contact| !contact.is_linked).map(|contact| contact.peer)
    }

    /// The witnesses that are not heard over a link.
    pub(crate) fn missing(&self, now: Time) -> impl Iterator<Item = PeerIx> + '_ {
        self.witness_contacts()
            .filter(move |contact| !contact.is_linked || !contact.is_heard(now, self.silence()))
            .map(|contact| contact.peer)
    }

    /// The number of witnesses that are not reachable.
    pub(crate) fn unreachable(&self, now: Time) -> usize {
        let silence = self.silence();
        self.witness_contacts().filter(|contact| !contact.is_reachable(now, silence)).count()
    }

    /// The shortest silence among the silent witnesses.
    #[must_use]
    pub fn latest_silence(&self, now: Time) -> Option<Duration> {
        self.witness_contacts()
            .filter(|contact| !contact.is_heard(now, self.silence()))
            .map(|contact| now.since(contact.heard))
            .min()
    }

    /// For how long `peer` has not been heard; `None` if it is not a witness.
    pub(crate) fn silence_of(&self, peer: PeerIx, now: Time) -> Option<Duration> {
        let contact = self.contact(peer).filter(|contact| contact.is_witness)?;
        Some(now.since(contact.heard))
    }

    /// Whether a witness has a link and is not heard over it.
    #[must_use]
    pub(crate) fn has_silent_link(&self, now: Time) -> bool {
        self.witness_contacts()
            .any(|contact| contact.is_linked && !contact.is_heard(now, self.silence()))
    }

    /// Whether `peer` is reachable; `None` if it is not a witness.
    #[must_use]
    pub(crate) fn watches(&self, peer: PeerIx, now: Time) -> Option<bool> {
        let contact = self.contact(peer).filter(|contact| contact.is_witness)?;
        Some(contact.is_reachable(now, self.silence()))
    }

    /// Whether `peer` is a witness.
    #[must_use]
    pub(crate) fn is_witness(&self, peer: PeerIx) -> bool {
        self.contact(peer).is_some_and(|contact| contact.is_witness)
    }

    /// Whether `peer` has a link that works in both directions.
    #[must_use]
    pub(crate) fn reaches(&self, peer: PeerIx, now: Time) -> bool {
        let Some(contact) = self.contact(peer) else { return false };
        contact.is_linked && contact.is_reachable(now, self.silence())
    }

    /// Whether `peer` was heard within the timeout.
    pub(crate) fn hears(&self, peer: PeerIx, now: Time) -> bool {
        self.contact(peer).is_some_and(|contact| contact.is_heard(now, self.silence()))
    }

    /// Makes `peer` a witness. It counts as reachable for some seconds, until it has a link.
    pub(crate) fn add_witness(&mut self, peer: PeerIx, now: Time) {
        self.contact_or_new(peer, now + GRACE).is_witness = true;
    }

    /// Drops the witnesses that `keep` does not want.
    pub(crate) fn retain_witnesses(&mut self, keep: impl Fn(PeerIx) -> bool) {
        for contact in self.contacts.iter_mut().filter(|contact| contact.is_witness) {
            contact.is_witness = keep(contact.peer);
        }
        self.contacts.retain(|contact| contact.is_linked || contact.is_witness);
    }

    /// Sets the witnesses that are not neighbours.
    pub(crate) fn set_distant(&mut self, distant: &[PeerIx]) {
        for contact in &mut self.contacts {
            contact.is_distant = distant.contains(&contact.peer);
        }
    }

    fn links(&self) -> impl Iterator<Item = &Contact> {
        self.contacts.iter().filter(|contact| contact.is_linked)
    }

    fn heartbeat(&self, contact: &Contact, now: Time, answer: bool) -> Heartbeat {
        Heartbeat { to: contact.peer, heard: contact.is_heard(now, self.silence()), answer }
    }

    /// The heartbeats that are due. A distant witness gets one only while it is unreachable. The
    /// next ones are due after the interval minus `jitter`.
    pub(crate) fn heartbeats(&mut self, now: Time, jitter: Duration) -> Vec<Heartbeat> {
        if now < self.next_heartbeat {
            return Vec::new();
        }
        self.next_heartbeat = now + self.pace.interval.saturating_sub(jitter);

        let mut heartbeats = Vec::new();
        for contact in self.links() {
            if contact.is_distant && contact.is_reachable(now, self.silence()) {
                continue;
            }
            // Distant witnesses exchange no regular heartbeats, so this one asks for an answer.
            heartbeats.push(self.heartbeat(contact, now, contact.is_distant));
        }
        heartbeats
    }

    /// The heartbeats that ask late peers for an answer, at each check. Peers that have just timed
    /// out get one too, and so learn that they are not heard.
    #[must_use]
    pub(crate) fn questions(&self, now: Time) -> Vec<Heartbeat> {
        let until = self.pace.silence + self.allowance() + 2 * self.check_interval();
        self.links()
            .filter(|contact| contact.is_late(now - self.allowance(), &self.pace, until))
            .map(|contact| self.heartbeat(contact, now, true))
            .collect()
    }

    /// Starts a roll call if a neighbour is late. Returns the peers to tell.
    pub(crate) fn start_roll_call(&mut self, now: Time) -> Vec<PeerIx> {
        if now < self.next_roll_call || !self.contacts.iter().any(|contact| contact.is_distant) {
            return Vec::new();
        }

        // Long enough that a neighbour still counts as late when the next roll call is allowed.
        let until = self.pace.silence + self.allowance() + self.pace.interval;
        let has_late_neighbour = self.witness_contacts().any(|contact| {
            !contact.is_distant && contact.is_late(now - self.allowance(), &self.pace, until)
        });
        if !has_late_neighbour {
            return Vec::new();
        }

        self.next_roll_call = now + self.pace.interval + self.allowance();
        self.expect_heartbeats(now);
        self.links().filter(|contact| contact.is_witness).map(|contact| contact.peer).collect()
    }

    /// Handles a roll call: distant witnesses lose their slack, so that silent ones are asked.
    pub(crate) fn expect_heartbeats(&mut self, now: Time) {
        let since = now - self.allowance();
        for contact in &mut self.contacts {
            contact.expect_heartbeat(since, &self.pace);
        }
    }

    /// The interval of heartbeats.
    #[must_use]
    pub(crate) const fn interval(&self) -> Duration {
        self.pace.interval
    }

    /// Links that were silent for so long that only a new one can help.
    #[must_use]
    pub(crate) fn dead_links(&self, now: Time) -> Vec<PeerIx> {
        self.links()
            .filter(|contact| {
                !contact.is_heard(now, self.pace.link_timeout() + 4 * self.allowance())
            })
            .map(|contact| contact.peer)
            .collect()
    }

    /// The time of the check that comes about `pause` after the last one.
    #[must_use]
    pub(crate) fn check_after(&self, pause: Duration) -> Time {
        self.next_check + pause.saturating_sub(self.pace.check)
    }

    /// Sets what the samples have shown. A change is checked at once.
    pub(crate) fn set_verdict(&mut self, verdict: Option<Verdict>, now: Time) {
        if self.verdict != verdict {
            self.verdict = verdict;
            self.next_check = self.next_check.min(now);
        }
    }

    /// Whether [`Detector::check`] is due.
    #[must_use]
    pub(crate) fn is_due(&self, now: Time) -> bool {
        now >= self.next_check
    }

    /// Counts the reachable witnesses and updates the status. `converged` says whether the links
    /// agree with this node.
    pub(crate) fn check(&mut self, now: Time, census: Census, converged: bool) -> Option<Change> {
        self.discount_pause(now);
        self.next_check = now + self.check_interval();
        self.skipped_checks = 0;
        let since = now - self.allowance();
        for contact in &mut self.contacts {
            if !contact.is_distant || !contact.is_linked {
                contact.expect_heartbeat(since, &self.pace);
            }
        }

        // Both counts include this node.
        let watched = 1 + self.witnesses().count();
        let reachable = watched - self.unreachable(now);
        let counting = match (self.pace.watches_all, self.lacks_one_zone) {
            (false, _) => Counting::Sample,
            (true, false) => Counting::All,
            (true, true) => Counting::WithoutOneZone,
        };
        let needed = self.own_vote.thresholds(census, watched, reachable, counting, self.mode);

        if 4 * census.members > 5 * self.members {
            // The directory has just arrived. Its members need time to be linked.
            self.formed = false;
            self.started = now;
        }
        self.members = census.members;
        self.reachable = reachable as u32;
        self.required = needed.to_stay_healthy as u32;

        let mut enough = reachable >= needed.to_heal;
        if enough || now.since(self.started) >= GRACE {
            self.formed = true;
        }
        self.failed_checks = if reachable >= needed.to_stay_healthy || !self.formed {
            0
        } else {
            (self.failed_checks + 1).min(FAILED_CHECKS)
        };

        // A node whose vote is awaited has no quorum, whatever a sample shows. Where all members
        // are watched, the majority that a sample shows may be less than the quorum.
        if self.own_vote != OwnVote::Awaited
            && let Some(verdict) = self.verdict
            && (verdict.is_cut_off || !self.pace.watches_all)
        {
            if let Some((reachable, required)) = verdict.counts {
                self.reachable = reachable;
                self.required = required;
            }
            self.failed_checks = if verdict.is_cut_off { FAILED_CHECKS } else { 0 };
            enough = !verdict.is_cut_off;
        }

        self.update_status(now, enough, converged)
    }

    /// If the process was paused before this check, that time does not count as silence.
    fn discount_pause(&mut self, now: Time) {
        let late = now.since(self.next_check);
        if late <= PAUSE_THRESHOLD {
            self.paused = None;
            return;
        }

        self.paused = Some(late);
        for contact in &mut self.contacts {
            contact.heard = contact.heard + late;
        }
    }

    fn update_status(&mut self, now: Time, enough: bool, converged: bool) -> Option<Change> {
        match self.state {
            State::Healthy | State::Recovering { .. } if self.failed_checks >= FAILED_CHECKS => {
                self.state = State::Partitioned;
                Some(Change::Partitioned { reachable: self.reachable, required: self.required })
            }
            State::Partitioned if enough => {
                self.state = State::Recovering { since: now };
                Some(Change::Recovering)
            }
            State::Recovering { since } => {
                let span = now.since(since);
                let longest =
                    if self.verdict.is_some() { MAX_SAMPLED_HEALING } else { MAX_HEALING };
                if span < MIN_HEALING || (!converged && span < longest) {
                    return None;
                }

                self.state = State::Healthy;
                self.last_recovery = Some(span);
                Some(Change::Healed(span))
            }
            _ => None,
        }
    }

    /// Whether this node is cut off.
    #[must_use]
    pub const fn status(&self) -> PartitionStatus {
        let reachable = self.reachable;
        let required = self.required;
        match self.state {
            State::Healthy => PartitionStatus::Healthy,
            State::Partitioned => PartitionStatus::Partitioned { reachable, required },
            State::Recovering { .. } => PartitionStatus::Recovering,
        }
    }

    /// Whether there are other members, and none of them is reachable.
    #[must_use]
    pub(crate) const fn is_alone(&self) -> bool {
        self.reachable == 1 && self.members > 1
    }

    /// How many members or witnesses were reachable at the last check, and how many were required.
    #[must_use]
    pub const fn counted(&self) -> (u32, u32) {
        (self.reachable, self.required)
    }

    /// How long this process was paused before the last check, if it was.
    #[must_use]
    pub(crate) const fn paused(&self) -> Option<Duration> {
        self.paused
    }

    /// How long the last recovery took.
    #[must_use]
    pub(crate) const fn last_recovery(&self) -> Option<Duration> {
        self.last_recovery
    }
}

#[cfg(test)]
mod cuts;
#[cfg(test)]
mod tests;
