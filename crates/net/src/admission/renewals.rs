//! An inviter's record of the members whose passes were always renewed in time (ADR 0155).
//!
//! A stolen inviter can sign a renewal of a pass that expired long ago, and nothing in that renewal
//! shows it. So each inviter checks the passes in the member records once an hour, and signs no
//! pass for a node that it has seen without a valid one.
//!
//! ```text
//!   the file   u64 time of the last check; for each member its id (32), the u64 expiry of its
//!              original pass, and that of its latest
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use knhk_mesh_core::codec::{Reader, Writer};
use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_core::node::Node;
use knhk_mesh_core::time::{Now, WallMs};

use super::{Pass, Trust};
use crate::dropped::Dropped;
use crate::fs::{new_file, sealed};

const FILE: &str = "renewals";
const FORMAT: u32 = 2;
/// The read limit, which is enough for a million members.
const MAX_BYTES: u64 = 64 << 20;
const CHECK_EVERY_MS: u64 = 3_600_000;
/// The most refusals that are logged between two checks.
const MAX_LOGGED: usize = 64;

/// A node and the expiry of its original pass. A node that has joined twice has two originals,
/// whose rights may differ.
type Key = (NodeId, WallMs);

fn key_of(pass: &Pass) -> Key {
    (pass.terms().node, pass.original().terms().until)
}

#[derive(Default)]
pub(super) struct Renewals {
    /// Zero before the first check, which therefore accepts every pass without a denied inviter.
    checked_at: WallMs,
    /// The members whose original had expired at that time, with the expiry of their latest pass.
    renewed: BTreeMap<Key, WallMs>,
    /// Whether the check was due at the last call of [`Trust::check_renewals`].
    was_due: bool,
    /// The nodes whose refusal was logged since the last check. They ask again and again.
    logged: BTreeSet<NodeId>,
}

impl Renewals {
    /// Reads the file in `folder`. Without a readable one, the node knows what a new inviter does.
    pub(super) fn open(folder: &Path) -> Self {
        let read = new_file::read(&folder.join(FILE), MAX_BYTES);
        let what = "the file `renewals` cannot be read, and is recreated";
        let Some(Some(bytes)) = read.or_warn(what) else { return Self::default() };
        Self::decode(&bytes).ok_or("it is damaged or newer").or_warn(what).unwrap_or_default()
    }

    pub(super) fn has_checked(&self) -> bool {
        self.checked_at != WallMs(0)
    }

    pub(super) fn log_refusal(&mut self, node: NodeId) {
        if self.logged.len() < MAX_LOGGED && self.logged.insert(node) {
            tracing::warn!(
                target: "knhk_mesh",
                %node,
                "refused to renew a pass that another inviter may have revived or widened; \
                 if you trust the node, let it join with a new invitation"
            );
        }
    }

    /// Whether the holder of `pass` had a valid pass at each check since it was invited.
    fn is_unbroken(&self, pass: &Pass) -> bool {
        pass.original().terms().until > self.checked_at || self.renewed.contains_key(&key_of(pass))
    }

    /// Whether `pass` needs no trust in a renewer other than the node `own`, or is what an honest
    /// one would have signed.
    pub(super) fn accepts(&self, pass: &Pass, own: NodeId) -> bool {
        let has_renewer = pass.inviters().any(|node| pass.is_only_renewed_by(&node));
        !has_renewer
            || pass.inviter() == Some(own)
            || (pass.keeps_original_terms() && self.is_unbroken(pass))
    }

    fn encode(&self) -> Vec<u8> {
        let mut w = Writer::default();
        w.u64(self.checked_at.0);
        for ((node, original), latest) in &self.renewed {
            w.bytes(&node.0).u64(original.0).u64(latest.0);
        }
        sealed::seal(FORMAT, &w.into_vec())
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let Ok((FORMAT, content)) = sealed::open(bytes, FORMAT) else { return None };
        let mut r = Reader::new(content);
        let mut read = Renewals { checked_at: WallMs(r.u64().ok()?), ..Self::default() };
        while r.remaining() > 0 {
            let key = (NodeId(r.array().ok()?), WallMs(r.u64().ok()?));
            read.renewed.insert(key, WallMs(r.u64().ok()?));
        }
        Some(read)
    }
}

impl Trust {
    /// At an inviter, checks the passes of all members if that is due. Call it every few seconds.
    pub fn check_renewals(&self, node: &Node, now: Now) {
        let time = node.verified_time(now);
        let mut state = self.state.lock();

        // Verified time also falls if only this node's clock goes back. Mesh time then stays, or
        // is known to be behind.
        let checked_ms = state.renewals.checked_at.0;
        let has_gone_back = checked_ms.saturating_sub(node.mesh_time(now).0) >= CHECK_EVERY_MS;
        let is_due = state.pass.as_ref().is_some_and(|own| own.terms().inviter)
            && (has_gone_back || time.0.saturating_sub(checked_ms) >= CHECK_EVERY_MS)
            && node.clock_behind(now).is_none()
            && node.linked().next().is_some()
            && node.has_seen_mesh()
            && node.behind(now).is_none();

        // A node that has just woken has old records, and does not know yet that it is behind.
        let was_due = std::mem::replace(&mut state.renewals.was_due, is_due);
        if !is_due || !was_due {
            return;
        }

        // A first check that finds nothing expired is not worth a write.
        let mut must_save = state.renewals.has_checked();

        // The clocks were ahead, so passes only seemed to have expired.
        if has_gone_back {
            state.renewals.checked_at = WallMs(0);
        }

        for author in node.store(Scope::Mesh).authors() {
            let Some(pass) = node.verified_pass(author) else { continue };
            if pass.original().terms().until > time {
                continue;
            }
            must_save = true;

            // What a denied key signs must not prolong anything, or be taken on trust.
            let is_known = state.renewals.renewed.contains_key(&key_of(&pass));
            let is_ignored =
                (is_known || !state.renewals.has_checked()) && state.has_denied_inviter(&pass);
            if !is_ignored && state.renewals.accepts(&pass, self.own) {
                state.renewals.renewed.insert(key_of(&pass), pass.terms().until);
            }
        }
        state.renewals.renewed.retain(|_, until| *until > time);
        state.renewals.checked_at = time;
        state.renewals.was_due = false;
        state.renewals.logged.clear();

        if must_save && let Some(folder) = &self.folder {
            let (path, bytes) = (folder.join(FILE), state.renewals.encode());
            tokio::task::spawn_blocking(move || {
                new_file::replace(&path, &bytes).or_warn("the file `renewals` cannot be written");
            });
        }
    }
}
