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
    /// The number of files in the data folder, with the copies for other members.
    FileCount,
    /// The number of long bodies, results and logs of tasks in the data folder.
    TaskContents,
    /// The bytes of the disk that files may use. Of a large disk, only the last 5 GiB count.
    Disk,
    /// The inodes of the disk. Of a large disk, only the last 50,000 count.
    Inodes,
    /// The bytes of this node's unfinished tasks in its fullest queue. At the leader, those of the
    /// node with the fullest queue.
    Tasks(Scope),
    /// The queues with tasks of this node. At the leader, those of the node with the most.
    Queues(Scope),
    /// The bytes of all finished tasks, at the leader and at the nodes that added some.
    FinishedTasks(Scope),
    /// The agent tokens.
    Tokens,
    /// The members that this node has retired.
    Retirements,
    /// The open calls to exposed servers: with one peer or with all, whichever is fuller.
    Calls,
    /// The links of this node, if not every member can have one.
    Links,
    /// Like [`QuotaKind::Tasks`], by their number.
    TaskCount(Scope),
    /// Like [`QuotaKind::FinishedTasks`], by their number.
    FinishedTaskCount(Scope),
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
            QuotaKind::FileCount => "file_count",
            QuotaKind::TaskContents => "task_contents",
            QuotaKind::Disk => "disk",
            QuotaKind::Inodes => "inodes",
            QuotaKind::Tasks(Scope::Mesh) => "tasks",
            QuotaKind::Tasks(Scope::Region) => "region_tasks",
            QuotaKind::Queues(Scope::Mesh) => "queues",
            QuotaKind::Queues(Scope::Region) => "region_queues",
            QuotaKind::FinishedTasks(Scope::Mesh) => "finished_tasks",
            QuotaKind::FinishedTasks(Scope::Region) => "region_finished_tasks",
            QuotaKind::Tokens => "tokens",
            QuotaKind::Retirements => "retirements",
            QuotaKind::Calls => "calls",
            QuotaKind::Links => "links",
            QuotaKind::TaskCount(Scope::Mesh) => "task_count",
            QuotaKind::TaskCount(Scope::Region) => "region_task_count",
            QuotaKind::FinishedTaskCount(Scope::Mesh) => "finished_task_count",
            QuotaKind::FinishedTaskCount(Scope::Region) => "region_finished_task_count",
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
    /// The limit. For messages, claims and tasks, it falls as others use the shared capacity.
    pub limit: usize,
    /// The receiver in the outbox, the agent with the most messages in the inbox, or the queue and
    /// the author of the tasks.
    pub(crate) whose: String,
}

impl Quota {
    pub(crate) const fn new(kind: QuotaKind, used: usize, limit: usize) -> Self {
        Quota { kind, used, limit, whose: String::new() }
    }

    pub(crate) fn of_u64(kind: QuotaKind, (used, limit): (u64, u64)) -> Self {
        let [used, limit] = [used, limit].map(|it| usize::try_from(it).unwrap_or(usize::MAX));
        Quota::new(kind, used, limit)
    }

    /// The share that is in use, from 0 to 1.
    #[must_use]
    pub fn share(&self) -> f64 {
        if self.used >= self.limit { 1.0 } else { self.used as f64 / self.limit as f64 }
    }

    pub(crate) const fn is_short(&self) -> bool {
        self.used.saturating_mul(100) >= self.limit.saturating_mul(WARN_AT_PERCENT)
    }

    /// A busy queue keeps its capacity for finished tasks full, so that is only a warning.
    pub(crate) const fn is_problem(&self) -> bool {
        self.is_short()
            && !matches!(self.kind, QuotaKind::FinishedTasks(_) | QuotaKind::FinishedTaskCount(_))
    }

    pub(super) fn warning(&self) -> String {
        let Quota { kind, used, limit, whose } = self;
        let scope = if kind.name().starts_with("region_") { " in its region" } else { "" };
        let (percent, left) = ((100.0 * self.share()).floor(), limit.saturating_sub(*used));
        let (what, remedy) = self.subject_and_remedy();
        match kind {
            QuotaKind::Disk | QuotaKind::Inodes => format!(
                "the disk of this node is nearly full: {left} {what} are left for files, and \
                 writes fail when it is full. {remedy}"
            ),
            QuotaKind::Tasks(_) | QuotaKind::TaskCount(_) => format!(
                "the unfinished tasks {whose}{scope} use {percent} % of their quota ({used} of \
                 {limit} {what}), and new ones are refused when it is full. {remedy}"
            ),
            QuotaKind::FinishedTasks(_) | QuotaKind::FinishedTaskCount(_) => format!(
                "finished tasks{scope} use {percent} % of their capacity ({used} of {limit} \
                 {what}), and the oldest results are forgotten early when it is full. {remedy}"
            ),
            _ => format!(
                "this node uses {percent} % of its quota for {what}{scope} ({used} of {limit}), \
                 and takes no more when it is full. {remedy}"
            ),
        }
    }

    fn subject_and_remedy(&self) -> (String, String) {
        let whose = &self.whose;
        let delete = "Delete keys that it wrote and nobody needs; the slot of a key that others \
                      wrote too returns within two hours";
        let more_links = "With TCP, raise the limit of open files (`ulimit -n`); in a program, \
                          raise `Config::max_links`";
        let clear = "Read the results that you need, and run `knhk-mesh task clear QUEUE`";
        let work = "Start workers, use `knhk-mesh task cancel`, or raise `knhk-mesh task budget`";
        let keep = "Read the results that you need, and run `knhk-mesh task clear QUEUE`, or raise \
                    `knhk-mesh task budget`";
        let (what, remedy) = match self.kind {
            QuotaKind::SmallValues(_) => ("values of up to 1 KiB", delete),
            QuotaKind::MediumValues(_) => ("values of 1 to 4 KiB", delete),
            QuotaKind::LargeValues(_) => ("values of more than 1 KiB", delete),
            QuotaKind::Outbox => {
                let remedy = format!("Start {whose}, and read its inbox");
                return (format!("bytes of messages that wait for {whose}"), remedy);
            }
            QuotaKind::Inbox => {
                let flag = if whose.is_empty() { String::new() } else { format!(" --as {whose}") };
                let remedy = format!("Read it: `knhk-mesh inbox{flag}`");
                return ("bytes of unread messages from one sender".into(), remedy);
            }
            QuotaKind::Claims(_) => (
                "claims",
                "Release claims instead of marking them as done, which keeps them for 30 days, or \
                 keep them for less with `claim --done-for`, or use a queue",
            ),
            QuotaKind::Agents => ("agents", "Detach agents that have ended"),
            QuotaKind::Skills => ("skills", "Detach agents with rare skills"),
            QuotaKind::ReportKeys => {
                ("keys of reports", "Detach agents that report under rare keys")
            }
            QuotaKind::EphemeralLinks => ("links with ephemeral members", more_links),
            QuotaKind::Links => ("links", more_links),
            QuotaKind::Files => (
                "bytes of files",
                "Delete some with `knhk-mesh file del`, forget the results and logs of finished \
                 tasks with `knhk-mesh task clear`, or raise `storage.file_quota_mib`",
            ),
            QuotaKind::FileCount => {
                ("files", "Delete some with `knhk-mesh file del`, or put new ones with `--ttl`")
            }
            QuotaKind::TaskContents => ("long bodies, results and logs of tasks", clear),
            QuotaKind::Disk => ("bytes", "Free space on it, or enlarge it"),
            QuotaKind::Inodes => ("inodes", "Delete other programs' files on it, or enlarge it"),
            QuotaKind::Tasks(_) => ("bytes", work),
            QuotaKind::TaskCount(_) => ("tasks", work),
            QuotaKind::Queues(_) => ("queues", clear),
            QuotaKind::FinishedTasks(_) => ("bytes", keep),
            QuotaKind::FinishedTaskCount(_) => ("tasks", keep),
            QuotaKind::Tokens => ("agent tokens", "Revoke some with `knhk-mesh token revoke`"),
            QuotaKind::Retirements => {
                ("retired members", "Retire further ones at another node that can invite")
            }
            QuotaKind::Calls => ("open calls to exposed servers", "End some of the calls"),
            QuotaKind::Connections => {
                ("connections of agents", "End some agents, or connect them to another node")
            }
            QuotaKind::Streams => ("streams", "End a `knhk-mesh watch` or `knhk-mesh sub`"),
        };
        (what.into(), remedy.into())
    }
}
