//! Diagnosis of clock skew and expired credentials of peers. A wrong clock keeps two nodes from
//! linking, so each has to work out by itself which machine is wrong.
//!
//! | evidence | what it shows |
//! |---|---|
//! | a digest | the peer's clock |
//! | a TLS key outside its validity | the direction of the skew, and a lower bound |
//! | the peer refuses the validity of our TLS key | our clock is at least an hour ahead |
//!
//! The findings are only reported; they do not affect admission.

use std::collections::BTreeMap;
use std::time::Duration;

use knhk_mesh_core::config::CheckProof;
use knhk_mesh_core::frame::header::MAX_AHEAD;
use knhk_mesh_core::identity::{NodeId, Signer};
use knhk_mesh_core::membership::ClockFilter;
use knhk_mesh_core::time::{Now, WallMs};
use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::time::Instant;
use webpki::KeyUsage;

use super::certificates::BACKDATED;
use super::{Anchors, Credentials, Trust, chain};

/// The maximum number of nodes with a finding.
const MAX_NODES: usize = 256;
/// The maximum number of clock filters. The next digest of a peer without one counts as its first.
const MAX_FILTERS: usize = 1_024;
/// How long a finding is reported. A member is redialled sooner, which refreshes it.
const FINDING_TTL: Duration = Duration::from_secs(90);

/// A problem with the clock or the credentials of a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Doubt {
    /// Its clock is this many milliseconds ahead of ours; negative if behind.
    Clock(i64),
    /// Its clock is off by at least this many milliseconds, which prevents a link.
    FarClock(i64),
    /// Its pass has expired.
    Pass,
    /// Its certificate from the authority has expired, or is not valid yet.
    Certificate,
}

/// The latest finding about each peer.
#[derive(Default)]
pub struct Doubts {
    all: BTreeMap<NodeId, (Doubt, Instant)>,
    filters: BTreeMap<NodeId, ClockFilter>,
    /// Whether a peer's clock has agreed with ours since ours was last set.
    pub is_clock_confirmed: bool,
}

impl Doubts {
    pub(super) fn note(&mut self, node: NodeId, doubt: Doubt) {
        if self.all.len() >= MAX_NODES && !self.all.contains_key(&node) {
            let oldest = self.all.iter().min_by_key(|(_, (_, at))| *at).map(|(node, _)| *node);
            self.all.retain(|node, _| Some(*node) != oldest);
        }
        self.all.insert(node, (doubt, Instant::now()));
    }

    /// Drops the finding about `node`, and the estimate of its clock.
    pub fn forget(&mut self, node: &NodeId) {
        self.all.remove(node);
        self.filters.remove(node);
    }

    /// Compares our clock with `theirs`, from a digest of `node` that may have waited for `delay`.
    pub fn hear_clock(&mut self, node: NodeId, theirs: WallMs, delay: Duration, now: Now) {
        if self.filters.len() >= MAX_FILTERS && !self.filters.contains_key(&node) {
            // Most of them belong to links that have ended.
            self.filters.clear();
        }
        let ahead_ms = self.filters.entry(node).or_default().update(theirs, delay, now);
        if u128::from(ahead_ms.unsigned_abs()) > MAX_AHEAD.as_millis() {
            return self.note(node, Doubt::Clock(ahead_ms));
        }
        self.is_clock_confirmed = true;
        self.all.remove(&node);
    }

    /// The findings that have not expired.
    pub fn recent(&self) -> Vec<(NodeId, Doubt)> {
        let recent = self.all.iter().filter(|(_, (_, at))| at.elapsed() < FINDING_TTL);
        recent.map(|(node, (doubt, _))| (*node, *doubt)).collect()
    }
}

impl Trust {
    /// Records why `chain` is outside its validity at `now`, if it proves a node at all.
    pub(super) fn doubt_dates(&self, chain: &[CertificateDer<'_>], now: WallMs) {
        let Some(Ok((from, until))) = chain.first().map(chain::validity) else { return };
        // Verify the signature at a time when it was valid, or anybody could name any node.
        let then = UnixTime::since_unix_epoch(Duration::from_millis(from.0));
        let Ok(proven) = Anchors::SelfSigned.prove(chain, then, KeyUsage::client_auth()) else {
            return;
        };
        let made = from.0 + BACKDATED.as_millis() as u64;
        let doubt = if now < from {
            Doubt::FarClock((made - now.0).cast_signed())
        } else if now >= until {
            // A node rotates its key soon after half of the key's lifetime.
            let replaced = made + until.0.saturating_sub(made) / 5 * 3;
            Doubt::FarClock(replaced.wrapping_sub(now.0).cast_signed())
        } else {
            Doubt::Certificate
        };
        self.doubts.lock().note(proven.node, doubt);
    }

    /// Records that `node`, whose certificates we accepted, refused ours as outside their validity.
    pub(crate) fn dates_refused_by(&self, node: NodeId) {
        let is_issued =
            matches!(self.credentials, Credentials::Certificate { .. }) || self.gate.uses_tokens();
        if !is_issued || self.check(&self.keypair.node_id(), &self.own_proof(), self.now()) {
            self.doubts.lock().note(node, Doubt::FarClock(-(BACKDATED.as_millis() as i64)));
        }
    }
}
