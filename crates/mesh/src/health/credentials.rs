//! When the pass and the certificates of this node end.

use std::time::Duration;

use knhk_mesh_core::error::in_words;
use knhk_mesh_core::time::WallMs;

use super::Names;
use crate::admission::addresses_of_inviter;
use crate::node_task::TaskContext;

/// A credential is a problem from this time before its end on.
const WARN_AHEAD: Duration = Duration::from_secs(14 * 24 * 3_600);
/// The same for the short pass of an ephemeral node, whose renewal is then half a day overdue.
const WARN_AHEAD_EPHEMERAL: Duration = Duration::from_secs(3 * 24 * 3_600);
/// The most inviters that a remedy names.
const MOST_NAMED: usize = 3;

/// What admits a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum CredentialKind {
    /// Its pass, which an inviter renews.
    Pass,
    /// Its certificate, which an authority issues.
    Certificate,
    /// The certificate of that authority; of several, the one that ends last.
    Authority,
}

impl CredentialKind {
    /// The name in JSON and in metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            CredentialKind::Pass => "pass",
            CredentialKind::Certificate => "certificate",
            CredentialKind::Authority => "authority",
        }
    }

    pub(super) const fn problem(self) -> &'static str {
        match self {
            CredentialKind::Pass => "pass_ends",
            CredentialKind::Certificate => "certificate_ends",
            CredentialKind::Authority => "authority_ends",
        }
    }
}

/// A pass or a certificate that ends.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Credential {
    /// What it is.
    pub kind: CredentialKind,
    /// When it ends.
    pub until: WallMs,
    /// The time until then; zero if it has ended.
    pub left: Duration,
    pub(super) ends_soon: bool,
    /// The members that can renew a pass that ends soon.
    inviters: Vec<String>,
}

impl Credential {
    pub(super) fn warning(&self) -> String {
        let ends = match self.left.is_zero() {
            true => "has ended".into(),
            false => format!("ends in {}", in_words(self.left)),
        };
        match self.kind {
            CredentialKind::Pass => {
                let who = match self.inviters.is_empty() {
                    true => "the node that founded the mesh".into(),
                    false => self.inviters.join(" or "),
                };
                format!(
                    "the pass of this node {ends}, and no inviter has renewed it. Start {who} \
                     before then, and the pass is renewed within a minute"
                )
            }
            CredentialKind::Certificate => format!(
                "the certificate of this node {ends}, and the others refuse a node without a valid \
                 one. Renew it with `knhk-mesh cert rotate`, and restart the node"
            ),
            CredentialKind::Authority => format!(
                "the certificate of the authority {ends}. Add a newer one to the file of roots, \
                 and restart the node"
            ),
        }
    }
}

pub(super) fn all(task: &TaskContext<'_>, names: &Names<'_>) -> Vec<Credential> {
    let is_ephemeral = task.transport.trust().pass().is_some_and(|pass| pass.is_ephemeral());
    let ahead = if is_ephemeral { WARN_AHEAD_EPHEMERAL } else { WARN_AHEAD };
    let describe = |(kind, until): (CredentialKind, WallMs)| {
        let left = Duration::from_millis(until.0.saturating_sub(task.now.wall.0));
        let ends_soon = left <= ahead;
        let mut inviters = Vec::new();
        if ends_soon && kind == CredentialKind::Pass {
            let all = names.iter().filter(|(id, _)| addresses_of_inviter(task.node, id).is_some());
            inviters.extend(all.take(MOST_NAMED).map(|(_, name)| name.clone()));
        }
        Credential { kind, until, left, ends_soon, inviters }
    };
    task.transport.trust().ends().into_iter().map(describe).collect()
}
