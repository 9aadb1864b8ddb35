//! Quotas: the limited resources of a node, and their use.

use knhk_mesh_core::identity::Scope;

/// A quota becomes a problem at this level of use.
const WARN_AT_PERCENT: usize = 80;

/// What a quota limits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum QuotaKind {
    /// The keys of this node with values of up to 1 KiB.
    SmallValues(Scope),
    /// The keys of this node with longer values. Beyond 256 of them, values of up to 4 KiB count as
    /// medium.
    LargeValues(Scope),
    /// The queued bytes for the receiver with the largest backlog.
    Outbox,
    /// The unread bytes from the sender that has the most.
    Inbox,
    /// The claims of this node that are held or done.
    Claims(Scope),
    /// The attached agents.
    Agents,
    /// Their different skills.
    Skills,
    /// The different keys under which they report numbers.
    ReportKeys,
    /// The watches and subscriptions of other programs.
    Streams,
    /// The connections of other programs that are long-lived or waiting.
    Connections,
    /// The links with ephemeral members, each of which needs one.
    EphemeralLinks,
    /// The keys of this node with values of up to 4 KiB that are neither small nor large.
    MediumValues(Scope),
    /// The bytes of the files in the data folder, with the long bodies, results and logs of tasks.
    Files,
}

impl QuotaKind {
    /// The name in JSON and in metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            QuotaKind::SmallValues(Scope::Mesh) => "small_values",
            QuotaKind::SmallValues(Scope::Region) => "region_small_values",
            QuotaKind::MediumValues(Scope::Mesh) => "medium_values",
            QuotaKind::MediumValues(Scope::Region) => "region_medium_values",
            QuotaKind::LargeValues(Scope::Mesh) => "large_values",
            QuotaKind::LargeValues(Scope::Region) => "region_large_values",
            QuotaKind::Outbox => "outbox",
            QuotaKind::Inbox => "inbox",
            QuotaKind::Claims(Scope::Mesh) => "claims",
            QuotaKind::Claims(Scope::Region) => "region_claims",
            QuotaKind::Agents => "agents",
            QuotaKind::Skills => "skills",
            QuotaKind::ReportKeys => "report_keys",
            QuotaKind::Streams => "streams",
            QuotaKind::Connections => "connections",
            QuotaKind::EphemeralLinks => "ephemeral_links",
            QuotaKind::Files => "files",
        }
    }
}

/// A limited resource. When it is used up, the node refuses further use.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Quota {
    /// What it limits.
    pub kind: QuotaKind,
    /// How much is in use.
    pub used: usize,
    /// The limit. For mail and claims, it falls as others use the shared capacity.
    pub limit: usize,
    /// The receiver in the outbox, or the agent with the most messages in the inbox.
    pub(crate) whose: String,
}

impl Quota {
    pub(crate) const fn new(kind: QuotaKind, used: usize, limit: usize) -> Self {
        Quota { kind, used, limit, whose: String::new() }
    }

    /// The share that is in use, from 0 to 1.
    #[must_use]
    pub fn share(&self) -> f64 {
        if self.used >= self.limit { 1.0 } else { self.used as f64 / self.limit as f64 }
    }

    pub(crate) const fn is_short(&self) -> bool {
        self.used.saturating_mul(100) >= self.limit.saturating_mul(WARN_AT_PERCENT)
    }

    pub(super) fn warning(&self) -> String {
        let Quota { kind, used, limit, whose } = self;
        let scope = match kind {
            QuotaKind::SmallValues(Scope::Region)
            | QuotaKind::MediumValues(Scope::Region)
            | QuotaKind::LargeValues(Scope::Region)
            | QuotaKind::Claims(Scope::Region) => " in its region",
            _ => "",
        };
        let delete = "Delete keys that it wrote and nobody needs; the room of a key that others \
                      wrote too returns within two hours";
        let (what, remedy) = match kind {
            QuotaKind::SmallValues(_) => ("values of up to 1 KiB".into(), delete.into()),
            QuotaKind::MediumValues(_) => ("values of 1 to 4 KiB".into(), delete.into()),
            QuotaKind::LargeValues(_) => ("values of more than 1 KiB".into(), delete.into()),
            QuotaKind::Outbox => (
                format!("bytes of mail that waits for {whose}"),
                format!("Start {whose}, and read its inbox"),
            ),
            QuotaKind::Inbox => {
                let flag = if whose.is_empty() { String::new() } else { format!(" --as {whose}") };
                let remedy = format!("Read it: `knhk-mesh inbox{flag}`");
                ("bytes of unread mail from one sender".into(), remedy)
            }
            QuotaKind::Claims(_) => (
                "claims".into(),
                "Release claims instead of marking them as done, which keeps them for 30 days, or \
                 keep them for less with `claim --done-for`, or use a queue"
                    .into(),
            ),
            QuotaKind::Agents => ("agents".into(), "Detach agents that have ended".into()),
            QuotaKind::Skills => ("skills".into(), "Detach agents with rare skills".into()),
            QuotaKind::ReportKeys => {
                ("keys of reports".into(), "Detach agents that report under rare keys".into())
            }
            QuotaKind::EphemeralLinks => (
                "links with ephemeral members".into(),
                "Stop some of them, or raise `agent_count` on this node".into(),
            ),
            QuotaKind::Files => (
                "bytes of files".into(),
                "Delete some with `knhk-mesh file del`, forget the results and logs of finished \
                 tasks with `knhk-mesh task clear`, or raise `storage.file_quota_mib`"
                    .into(),
            ),
            QuotaKind::Connections => (
                "connections of agents".into(),
                "End some agents, or connect them to another node".into(),
            ),
            QuotaKind::Streams => (
                String::from("streams"),
                String::from("End a `knhk-mesh watch` or `knhk-mesh sub`"),
            ),
        };
        let percent = (100.0 * self.share()).floor();
        format!(
            "this node uses {percent} % of its room for {what}{scope} ({used} of {limit}), and \
             takes no more when it is full. {remedy}"
        )
    }
}
