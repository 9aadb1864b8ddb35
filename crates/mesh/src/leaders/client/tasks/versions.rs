//! Sends a request only if the voters understand its protocol version. The highest version that
//! they have understood is cached, so that most requests need no scan of the members.

use std::sync::atomic::{AtomicU8, Ordering::Relaxed};
use std::time::Duration;

use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::node::Node;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::error::{Stopped, VersionError};
use crate::leaders::client::Client;
use crate::leaders::members::label;
use crate::leaders::verifier::accepts_unsigned;
use crate::members::{labels, members};
use crate::protocol::{Answer, ClaimError, Outcome, Query, Typed};

/// The version from which tasks are signed. Its requests fall back to version 2.
const SIGNED_VERSION: u8 = 3;
/// For how long a refusal of [`SIGNED_VERSION`] is cached.
const RECHECK: Duration = Duration::from_secs(1);

/// What this node knows about the versions of the voters that it asks.
#[derive(Default)]
pub(super) struct Versions {
    mesh: GroupVersion,
    region: GroupVersion,
}

impl Versions {
    fn of(&self, region: &str) -> &GroupVersion {
        if region.is_empty() { &self.mesh } else { &self.region }
    }
}

#[derive(Default)]
struct GroupVersion {
    /// The highest version in which the voters have lately understood a request.
    understood: AtomicU8,
    /// Why [`SIGNED_VERSION`] was last refused, and until when this is not checked again.
    refusal: Mutex<Option<(VersionError, Instant)>>,
}

impl GroupVersion {
    /// During an upgrade, each request tries [`SIGNED_VERSION`] before it falls back. The cached
    /// refusal makes that cheap.
    fn check_cached_refusal(&self, version: u8) -> Result<(), VersionError> {
        if version == SIGNED_VERSION
            && let Some((why, until)) = &*self.refusal.lock()
            && Instant::now() < *until
        {
            return Err(why.clone());
        }
        Ok(())
    }

    /// Learns from the answer to a request in `version`.
    fn record(&self, version: u8, answer: &Result<Answer, ClaimError>) {
        match answer {
            Ok(_) => {
                self.understood.fetch_max(version, Relaxed);
            }
            // These say nothing against the versions that were understood before.
            Err(ClaimError::Busy) => {}
            Err(ClaimError::Version(_)) if version > SIGNED_VERSION => {}
            Err(ClaimError::Version(why)) if version == SIGNED_VERSION => {
                self.understood.fetch_min(version - 1, Relaxed);
                *self.refusal.lock() = Some((why.clone(), Instant::now() + RECHECK));
            }
            // An older leader may have taken over, so the next request checks the voters again.
            Err(_) => self.understood.store(0, Relaxed),
        }
    }
}

/// Which nodes need to have a version.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Required {
    Voters,
    /// The voters, and each member that keeps the mesh below the version.
    AllMembers,
}

impl Client {
    /// Asks the leader something about its table that needs this protocol version.
    pub(crate) async fn ask_from_version<R>(
        &self,
        version: u8,
        region: &str,
        query: Typed<R, Query>,
    ) -> Result<R, ClaimError> {
        let answer = self.ask_in_version(region, version, query.body, 0).await?;
        (query.read_reply)(answer).ok_or(ClaimError::Unavailable)
    }

    /// Asks the leader something that needs `version`. `bytes` is the length of the request.
    pub(super) async fn ask_in_version(
        &self,
        region: &str,
        version: u8,
        query: Query,
        bytes: usize,
    ) -> Result<Answer, ClaimError> {
        let group = self.tasks.versions.of(region);
        group.check_cached_refusal(version)?;

        let answer = self.check_version_and_ask(region, version, query, bytes).await;
        group.record(version, &answer);
        answer
    }

    async fn check_version_and_ask(
        &self,
        region: &str,
        version: u8,
        query: Query,
        bytes: usize,
    ) -> Result<Answer, ClaimError> {
        if self.tasks.versions.of(region).understood.load(Relaxed) < version {
            // Version 2 replies lack details, so try 3 unless a voter is outdated.
            let required =
                if version == SIGNED_VERSION { Required::Voters } else { Required::AllMembers };
            self.require_version(region, version, required).await?;
        }

        let answer = self.ask_paced(region, query, bytes).await?;
        if !matches!(answer, Answer::Outcome(Outcome::Outdated)) {
            return Ok(answer);
        }

        // The leader names no member, so the error names those that this node knows as outdated.
        self.require_version(region, version, Required::AllMembers).await?;

        // A leader must not talk a node into dropping signatures.
        if version == SIGNED_VERSION {
            let may_fall_back = self.context.handle.read_now(|view| accepts_unsigned(view.node));
            if !may_fall_back.await.ok_or(Stopped)? {
                return Err(ClaimError::Unavailable);
            }
        }
        Err(VersionError::MeshNotSeen { needed: version }.into())
    }

    /// Fails if a node that is `required` for `region` lacks the protocol version `needed`.
    async fn require_version(
        &self,
        region: &str,
        needed: u8,
        required: Required,
    ) -> Result<(), ClaimError> {
        let mut voters = Vec::new();
        if let Some(group) = self.context.announcements.deciding(region) {
            voters.extend(group.voters.iter().map(|voter| NodeId(voter.node)));
        }

        let outdated = self
            .context
            .handle
            .read(move |view| outdated_machines(view.node, needed, required, &voters));
        let mut machines = outdated.await.ok_or(Stopped)?;
        if machines.is_empty() {
            return Ok(());
        }

        machines.sort_unstable();
        Err(VersionError::Outdated { needed, machines }.into())
    }
}

/// The names of the `required` nodes that announce a version below `needed`.
fn outdated_machines(
    node: &Node,
    needed: u8,
    required: Required,
    voters: &[NodeId],
) -> Vec<String> {
    let mut outdated = Vec::new();
    for (id, announced) in node.announced_by_members() {
        if announced.protocol >= needed {
            continue;
        }
        let delays_mesh = required == Required::AllMembers && node.mesh_version() < needed;
        if delays_mesh || voters.contains(&id) {
            outdated.push(id);
        }
    }

    // The names cost another scan of all members.
    if outdated.is_empty() {
        return Vec::new();
    }
    let mut names = labels(&members(node));
    outdated.iter().map(|id| names.remove(id).unwrap_or_else(|| label(node, id.0))).collect()
}
