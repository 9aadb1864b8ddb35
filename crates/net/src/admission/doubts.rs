//! What this node has seen of the clocks, passes and certificates of others. A wrong clock keeps
//! two nodes from linking, so each of them has to find out by itself which machine is to blame.
//!
//! | evidence | what it shows |
//! |---|---|
//! | a digest | the peer's clock |
//! | a TLS key outside its dates | the direction, and a least difference |
//! | the peer refuses the dates of the own TLS key | the own clock is at least an hour ahead |
//!
//! Nothing here decides about admission.

use std::collections::BTreeMap;
use std::time::Duration;

use knhk_mesh_core::config::CheckProof;
use knhk_mesh_core::frame::header::MAX_AHEAD;
use knhk_mesh_core::identity::{NodeId, Signer};
use knhk_mesh_core::time::WallMs;
use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::time::Instant;
use webpki::KeyUsage;

use super::certificates::BACKDATED;
use super::{Anchors, Credentials, Trust, chain};

/// The most nodes that are remembered.
const MAX_NODES: usize = 256;
/// How long a doubt lasts. A member is dialled again sooner than that.
const LASTS: Duration = Duration::from_secs(90);

/// What is wrong between this node and another one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Doubt {
    /// Its clock is this many milliseconds ahead of the own one.
    Clock(i64),
    /// Its clock is at least this far ahead, or behind, so that there can be no link.
    FarClock(i64),
    /// Its pass has ended.
    Pass,
    /// The certificate that an authority gave it is outside its dates.
    Certificate,
}

#[derive(Default)]
pub struct Doubts {
    all: BTreeMap<NodeId, (Doubt, Instant)>,
    /// Whether the clock of a peer has agreed with the own one since that was last set.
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

    pub fn forget(&mut self, node: &NodeId) {
        self.all.remove(node);
    }

    /// A digest of `node` showed the time `theirs`.
    pub fn hear_clock(&mut self, node: NodeId, theirs: WallMs, own: WallMs) {
        let ahead_ms = theirs.0.wrapping_sub(own.0).cast_signed();
        if u128::from(ahead_ms.unsigned_abs()) > MAX_AHEAD.as_millis() {
            return self.note(node, Doubt::Clock(ahead_ms));
        }
        self.is_clock_confirmed = true;
        self.forget(&node);
    }

    pub fn recent(&self) -> Vec<(NodeId, Doubt)> {
        let recent = self.all.iter().filter(|(_, (_, at))| at.elapsed() < LASTS);
        recent.map(|(node, (doubt, _))| (*node, *doubt)).collect()
    }
}

impl Trust {
    /// Notes why the dates of `chain` were refused at `now`.
    pub(super) fn doubt_dates(&self, chain: &[CertificateDer<'_>], now: WallMs) -> Option<()> {
        let (from, until) = chain::validity(chain.first()?).ok()?;
        // Without the signature, anybody could name any node.
        let then = UnixTime::since_unix_epoch(Duration::from_millis(from.0));
        let node = Anchors::Themselves.prove(chain, then, KeyUsage::client_auth()).ok()?.node;
        let made = from.0 + BACKDATED.as_millis() as u64;
        let doubt = if now < from {
            Doubt::FarClock((made - now.0).cast_signed())
        } else if now >= until {
            // A node replaces its key soon after half of its time.
            let replaced = made + until.0.saturating_sub(made) / 5 * 3;
            Doubt::FarClock(replaced.wrapping_sub(now.0).cast_signed())
        } else {
            Doubt::Certificate
        };
        self.doubts().note(node, doubt);
        Some(())
    }

    /// `node`, whose certificates this node has accepted, refused the dates of the own ones.
    pub(crate) fn dates_refused_by(&self, node: NodeId) {
        let is_issued =
            matches!(self.credentials, Credentials::Certificate { .. }) || self.gate.uses_tokens();
        if !is_issued || self.check(&self.keypair.node_id(), &self.own_proof(), self.now()) {
            self.doubts().note(node, Doubt::FarClock(-(BACKDATED.as_millis() as i64)));
        }
    }
}
