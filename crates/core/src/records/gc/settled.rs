//! Up to which time every member has passed on its records: the *settled time* (ADR 0161). No
//! member that can return holds an earlier write that this node lacks. Whatever frees a record that
//! may hide such a write asks this, and nothing else.
//!
//! ```text
//!   evidence                     the member has passed on what it held
//!   an equal root                when it sent the root
//!   a matching fingerprint       when it signed that (fingerprint.rs)
//!   a new ephemeral pass         before its admission, when it held nothing
//! ```
//!
//! All times are verified wall times. The monotonic clock stands still while a machine sleeps, so
//! no time of that clock is converted.

use core::time::Duration;
use std::collections::BTreeMap;

use crate::admission::Pass;
use crate::identity::{NodeId, Scope};
use crate::records::context::MeshContext;
use crate::records::slots::Settled;
use crate::time::{Time, WallMs};
use crate::timekeeping::Times;

/// An upper bound on how long a record waits to be signed, so a root covers all older records.
const MAX_SIGNING_DELAY: Duration = Duration::from_millis(200);
/// An inviter whose clock is further off gets no link.
const MAX_INVITER_SKEW: Duration = Duration::from_secs(3_600);
/// The minimum time between two scans of all members, and what each member adds to it.
const SCAN_INTERVAL: Duration = Duration::from_millis(100);
const SCAN_INTERVAL_PER_MEMBER: Duration = Duration::from_micros(100);

/// What this process has learned about the records that other members hold in one scope.
#[derive(Default)]
pub(crate) struct Evidence {
    by_member: BTreeMap<NodeId, Passed>,
    next_scan: Time,
}

#[derive(Clone, Copy, Default)]
struct Passed {
    /// The member has passed on what it held at this time; zero if that is not known.
    time: WallMs,
    /// The stamp of its last fingerprint that was compared, with whichever result.
    compared: WallMs,
    /// Whether it has sent an equal root. Only that shows that it has no other record of this node.
    has_agreed: bool,
    /// What the last scan has found, if the member is ephemeral.
    admission: Option<Admission>,
}

/// The key of an ephemeral member may join again, without its records. The evidence of the new
/// membership says nothing about what the former one has given to an offline member.
#[derive(Clone, Copy)]
struct Admission {
    admitted: WallMs,
    passed: WallMs,
    /// What the former memberships had passed on, while they are waited for.
    formerly_passed: Option<WallMs>,
}

impl Evidence {
    /// Notes that `member` and this node both had the same root at `time`, or later.
    pub(crate) fn note_equal_root(&mut self, member: NodeId, time: WallMs) {
        let passed = self.by_member.entry(member).or_default();
        passed.time = passed.time.max(time.before(MAX_SIGNING_DELAY));
        passed.has_agreed = true;
    }

    /// Notes the result of comparing a fingerprint that `member` has signed at `time`.
    pub(super) fn note_fingerprint(&mut self, member: NodeId, time: WallMs, matches: bool) {
        let passed = self.by_member.entry(member).or_default();
        passed.compared = passed.compared.max(time);
        if matches {
            passed.time = passed.time.max(time.before(MAX_SIGNING_DELAY));
        }
    }

    /// The time up to which `member` has passed on its records; zero if that is not known.
    pub(super) fn passed_by(&self, member: &NodeId) -> WallMs {
        self.by_member.get(member).map_or(WallMs(0), |passed| passed.time)
    }

    /// The stamp of the last fingerprint of `member` that was compared.
    pub(super) fn last_compared(&self, member: &NodeId) -> WallMs {
        self.by_member.get(member).map_or(WallMs(0), |passed| passed.compared)
    }

    /// Lowers all times to `now`. After the clocks went back, new writes have earlier stamps.
    pub(crate) fn lower_to(&mut self, now: WallMs) {
        for passed in self.by_member.values_mut() {
            passed.time = passed.time.min(now.before(MAX_SIGNING_DELAY));
            passed.compared = passed.compared.min(now);
            if let Some(admission) = &mut passed.admission {
                admission.passed = admission.passed.min(now.before(MAX_SIGNING_DELAY));
            }
        }
        self.next_scan = Time::ZERO;
    }

    /// Keeps only the members for which `is_known` holds.
    pub(crate) fn retain(&mut self, is_known: impl Fn(&NodeId) -> bool) {
        self.by_member.retain(|member, _| is_known(member));
    }

    pub(crate) fn is_scan_due(&self, now: Time) -> bool {
        now >= self.next_scan
    }

    /// Computes the settled time of `scope`, for a process that runs since `started`.
    pub(crate) fn scan(
        &mut self,
        mesh: MeshContext<'_>,
        scope: Scope,
        now: Times,
        started: WallMs,
    ) -> Settled {
        let authors = mesh.store(Scope::Mesh).author_count() as u32;
        self.next_scan = now.mono + SCAN_INTERVAL + SCAN_INTERVAL_PER_MEMBER * authors;

        let latest = now.verified.before(MAX_SIGNING_DELAY);
        let mut settled = Settled { time: latest, permanent: latest, have_all_agreed: true };
        let mut has_members = false;
        let mut ended = Vec::new();
        for member in others_in_scope(mesh, scope) {
            let admitted = admitted_at(mesh, member);
            let time = self.passed_by(member).max(admitted.unwrap_or_default());
            if let Some(admitted) = admitted {
                self.note_admission(*member, admitted, time);
            }
            if let Some(end) = mesh.ended_at(member, now.verified) {
                ended.push((end, time));
                continue;
            }

            settled.time = settled.time.min(time);
            if admitted.is_none() {
                settled.permanent = settled.permanent.min(time);
            }

            // A lapsed member is not waited for: most were killed, and never agree again.
            if mesh.is_present(member) {
                let has_agreed = self.by_member.get(member).is_some_and(|it| it.has_agreed);
                settled.have_all_agreed &= has_agreed || admitted >= Some(started);
                has_members = true;
            }
        }

        // A node that knows no member may not have met its mesh yet.
        if !has_members && !mesh.knows_all_members {
            return Settled::default();
        }

        // A former member may have given its last writes to one that has been offline since.
        for (end, passed) in ended {
            if end > settled.permanent {
                settled.time = settled.time.min(passed);
            }
        }

        // So may a former membership, which ended no later than the key was admitted again.
        for admission in self.by_member.values_mut().filter_map(|it| it.admission.as_mut()) {
            if admission.admitted <= settled.permanent.before(MAX_INVITER_SKEW) {
                admission.formerly_passed = None;
            }
            if let Some(passed) = admission.formerly_passed {
                settled.time = settled.time.min(passed);
            }
        }
        settled
    }

    fn note_admission(&mut self, member: NodeId, admitted: WallMs, passed: WallMs) {
        let admission = &mut self.by_member.entry(member).or_default().admission;
        let mut formerly_passed = None;
        if let Some(before) = admission {
            let has_joined_again = admitted > before.admitted;
            formerly_passed = before.formerly_passed.or(has_joined_again.then_some(before.passed));
        }
        *admission = Some(Admission { admitted, passed, formerly_passed });
    }

    /// The permanent members that may hold a write from before `time` which this node lacks. One
    /// that has signed anything since was there, and its evidence is on the way.
    pub(crate) fn offline_since(
        &self,
        mesh: MeshContext<'_>,
        scope: Scope,
        time: WallMs,
    ) -> Vec<NodeId> {
        let mut offline = Vec::new();
        for member in others_in_scope(mesh, scope) {
            let is_permanent = mesh.is_present(member) && !mesh.policy().is_ephemeral(member);
            if is_permanent && self.passed_by(member).max(mesh.last_signed(member)) < time {
                offline.push(*member);
            }
        }
        offline
    }
}

/// The other members that hold records of `scope`, and the former ones.
pub(super) fn others_in_scope(
    mesh: MeshContext<'_>,
    scope: Scope,
) -> impl Iterator<Item = &NodeId> {
    mesh.store(Scope::Mesh).authors().filter(move |node| {
        let Some(member) = mesh.policy().member(node) else { return false };
        **node != mesh.me && (scope == Scope::Mesh || member.region == mesh.settings.region)
    })
}

/// A time before which `node` had no records, if it is ephemeral. Where such members come and go
/// all day, there is always one that has not agreed yet.
fn admitted_at(mesh: MeshContext<'_>, node: &NodeId) -> Option<WallMs> {
    let pass = mesh.policy().pass_of(node).filter(Pass::is_ephemeral)?;
    let issued = pass.original().terms().until.before(Pass::LASTS_EPHEMERAL);

    // A pass that the operator's key has renewed does not say when the first one was issued.
    let head = mesh.store(Scope::Mesh).head(node)?;
    Some(issued.min(WallMs(head.fields.incarnation.started_ms())).before(MAX_INVITER_SKEW))
}
