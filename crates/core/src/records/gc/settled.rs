//! The *settled time*: the last time at which every member was in sync with this node (ADR 0072).
//! No member has an earlier write that this node lacks, or lacks an earlier deletion of this node.
//! Members that have stopped or failed count too.

use core::time::Duration;
use std::collections::BTreeMap;

use crate::admission::Pass;
use crate::identity::{NodeId, Scope};
use crate::records::context::MeshContext;
use crate::time::{Time, WallMs};
use crate::timekeeping::Times;

/// An upper bound on how long a record waits to be signed, so a root covers all older records.
const MAX_SIGNING_DELAY: Duration = Duration::from_millis(200);
/// An inviter whose clock is further off gets no link.
const MAX_INVITER_SKEW: Duration = Duration::from_secs(3_600);
/// The minimum time between two scans of all members, and what each member adds to it.
const SCAN_INTERVAL: Duration = Duration::from_millis(100);
const SCAN_INTERVAL_PER_MEMBER: Duration = Duration::from_micros(100);

/// When each peer last had the same records of a scope as this node.
#[derive(Default)]
pub(crate) struct Agreements {
    by_peer: BTreeMap<NodeId, Time>,
    next_scan: Time,
}

/// The result of a scan of all members.
#[derive(Clone, Copy)]
pub(crate) struct Settled {
    /// The settled time; zero if a member has not agreed since this start.
    pub(crate) time: WallMs,
    next_scan: Time,
}

impl Agreements {
    /// Notes that `peer` has sent a root that this node had at `time`.
    pub(crate) fn note(&mut self, peer: NodeId, time: Time) {
        let known = self.by_peer.entry(peer).or_insert(time);
        *known = time.max(*known);
    }

    pub(crate) fn last_with(&self, peer: &NodeId) -> Option<Time> {
        self.by_peer.get(peer).copied()
    }

    /// Keeps only the peers for which `is_known` holds.
    pub(crate) fn retain(&mut self, is_known: impl Fn(&NodeId) -> bool) {
        self.by_peer.retain(|peer, _| is_known(peer));
    }

    pub(crate) fn is_scan_due(&self, now: Time) -> bool {
        now >= self.next_scan
    }

    /// Delays the next scan by what this one has cost.
    pub(crate) const fn note_scan(&mut self, scan: Settled) {
        self.next_scan = scan.next_scan;
    }

    /// Computes the settled time of `scope`, for a process that runs since `started`.
    pub(crate) fn settled_time(
        &self,
        mesh: MeshContext<'_>,
        scope: Scope,
        now: Times,
        started: Time,
    ) -> Settled {
        let mut scanned = 0;
        let mut earliest = Some(Time::NEVER);
        for node in mesh.store(Scope::Mesh).authors() {
            scanned += 1;
            if *node == mesh.me || !mesh.is_present(node) || !is_in_scope(mesh, node, scope) {
                continue;
            }

            // `None` is the least: one member without an agreement decides.
            let agreed = self.last_with(node).or_else(|| admitted_at(mesh, node, now, started));
            earliest = earliest.min(agreed);
            if earliest.is_none() {
                break;
            }
        }

        // A node that knows no member may not have met its mesh yet.
        if earliest == Some(Time::NEVER) && !mesh.knows_all_members {
            earliest = None;
        }

        let mut time = WallMs(0);
        if let Some(agreed) = earliest {
            let age = now.mono.since(agreed.min(now.mono)) + MAX_SIGNING_DELAY;
            time = WallMs(now.verified.0.saturating_sub(age.as_millis() as u64));
        }
        Settled { time, next_scan: now.mono + SCAN_INTERVAL + SCAN_INTERVAL_PER_MEMBER * scanned }
    }
}

fn is_in_scope(mesh: MeshContext<'_>, node: &NodeId, scope: Scope) -> bool {
    let Some(member) = mesh.policy().member(node) else { return false };
    scope == Scope::Mesh || member.region == mesh.settings.region
}

/// A time before which `node` had no records, if it is ephemeral and this process ran then. Where
/// such members come and go all day, there is always one that has not agreed yet.
fn admitted_at(mesh: MeshContext<'_>, node: &NodeId, now: Times, started: Time) -> Option<Time> {
    let pass = mesh.policy().pass_of(node).filter(Pass::is_ephemeral)?;
    let before_end = (Pass::LASTS_EPHEMERAL + MAX_INVITER_SKEW).as_millis() as u64;
    let admitted = pass.original().terms().until.0.saturating_sub(before_end);

    let age = Duration::from_millis(now.mesh.0.checked_sub(admitted)?);
    if now.mono.since(started) < age {
        return None;
    }
    Some(now.mono - age)
}
