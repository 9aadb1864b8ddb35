//! Fingerprints: evidence for the [settled time](super::settled) that needs neither a link nor
//! equal roots, which a large or busy mesh rarely has (ADR 0161).
//!
//! A member signs the XOR of the ids of its own records, and of those of all members that cannot
//! return. Nobody else brings these. A node that computes the same has them all, however they have
//! arrived. Members that can return vouch for their own records, so their writes do not disturb the
//! comparison. Only their ids are included, so that the node knows of each one to wait for.

use core::time::Duration;

use super::settled::{Evidence, others_in_scope};
use crate::crdt::{LiveRecord, Store};
use crate::frame::{Hash, Kind, Slot};
use crate::identity::{NodeId, Scope};
use crate::records::context::MeshContext;
use crate::time::WallMs;
use crate::timekeeping::Times;

/// The most fingerprints of a scope in one interval of garbage collection. A larger mesh signs them
/// less often, so that each node gets one in ten seconds.
const MAX_PER_INTERVAL: usize = 360;
/// An older fingerprint waits for the next pass, because a node that catches up gets many at once.
const FRESH_FOR: Duration = Duration::from_secs(60);

/// The last fingerprint of `author`. It shares its slot with trace contexts: each is read when it
/// arrives.
fn last_of<'a>(store: &'a Store, author: &NodeId) -> Option<LiveRecord<'a>> {
    store.record(author, Slot::TRACE).filter(|live| live.record.head.kind == Kind::FINGERPRINT)
}

fn xor(mut sum: Hash, other: Hash) -> Hash {
    for (sum, byte) in sum.iter_mut().zip(other) {
        *sum ^= byte;
    }
    sum
}

/// The part that all fingerprints of `scope` have in common.
fn common_part(mesh: MeshContext<'_>, scope: Scope, verified: WallMs) -> Hash {
    let store = mesh.store(scope);
    let mut sum = mesh.me.0;
    for member in others_in_scope(mesh, scope) {
        let has_ended = mesh.has_ended(member, verified);
        sum = xor(sum, if has_ended { store.holdings(member).1 } else { member.0 });
    }
    sum
}

/// The fingerprint that this node signs now, if one is due. All its records have to be signed. It
/// `has_news` if any other record has changed since the last one, so an idle mesh stays idle.
pub(crate) fn next_own(
    mesh: MeshContext<'_>,
    scope: Scope,
    now: Times,
    uptime: Duration,
    has_news: bool,
) -> Option<Hash> {
    let store = mesh.store(scope);
    let last = last_of(store, &mesh.me);
    let age = last.map_or(uptime, |last| Duration::from_millis(age_ms(&last, now)));
    let intervals = mesh.roster.registry.members().div_ceil(MAX_PER_INTERVAL);
    if store.is_empty() || age < mesh.tuning.gc_interval * intervals as u32 {
        return None;
    }

    let own = xor(store.holdings(&mesh.me).1, common_part(mesh, scope, now.verified));
    let is_repeated = last.is_some_and(|last| last.record.payload == own);
    (has_news || !is_repeated).then_some(own)
}

fn age_ms(fingerprint: &LiveRecord<'_>, now: Times) -> u64 {
    now.verified.0.saturating_sub(fingerprint.record.head.hlc.wall().0)
}

impl Evidence {
    /// Compares the fingerprint of `author` that has just arrived, before its next writes do.
    pub(crate) fn compare_new_fingerprint(
        &mut self,
        mesh: MeshContext<'_>,
        scope: Scope,
        now: Times,
        author: &NodeId,
    ) {
        let Some(signed) = last_of(mesh.store(scope), author) else { return };

        // This also limits the work that a malicious author can cause.
        let known = self.passed_by(author).max(self.last_compared(author));
        let is_due = known < now.verified.before(mesh.tuning.gc_interval / 2);
        if is_due && u128::from(age_ms(&signed, now)) < FRESH_FOR.as_millis() {
            let common = common_part(mesh, scope, now.verified);
            self.compare(mesh.store(scope), &signed, common, now);
        }
    }

    /// Compares the stored fingerprints that would be new evidence. The records may have arrived
    /// after them, or this process has started since.
    pub(crate) fn compare_fingerprints(&mut self, mesh: MeshContext<'_>, scope: Scope, now: Times) {
        let store = mesh.store(scope);
        let mut common = None;
        for member in others_in_scope(mesh, scope) {
            if let Some(signed) = last_of(store, member)
                && signed.record.head.hlc.wall() > self.passed_by(member)
            {
                let common = common.get_or_insert_with(|| common_part(mesh, scope, now.verified));
                self.compare(store, &signed, *common, now);
            }
        }
    }

    fn compare(&mut self, store: &Store, signed: &LiveRecord<'_>, common: Hash, now: Times) {
        let matches = signed.record.payload == xor(store.holdings(&signed.author).1, common);
        let time = signed.record.head.hlc.wall().min(now.verified);
        self.note_fingerprint(signed.author, time, matches);
    }
}
