//! The problems that a running node can report. Each text gives the cause and one remedy, and
//! docs/TROUBLESHOOTING.md lists each name.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use knhk_mesh_core::error::{StoreFault, WriteError, in_words, wrong_clock};
use knhk_mesh_core::mail::MailId;
use knhk_mesh_core::{OLDEST_PROTOCOL_VERSION, RELEASE};
use knhk_mesh_net::transport::OTHER_USER_REMEDY;

use super::obstacle::{Obstacle, ObstacleKind};
use super::{Credential, Quota};
use crate::clock::{WallMs, difference, far_off, in_utc};

const EPHEMERAL_JOINS_AGAIN: &str = ". That makes this ephemeral node a new member, without what \
    it has written offline: first copy the values that you need (`knhk-mesh list`), and write \
    them again afterwards";

/// Something that is wrong, and what to do about it.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Problem {
    /// Another node refused this one, and no other node has a link with it.
    #[error(
        "this node is not a member: {0} refused it. Ask a member for an invitation (`knhk-mesh \
         invite`) and join with it"
    )]
    Refused(SocketAddr),
    /// The same between two nodes without a membership, which have not shown one user's key.
    #[error("this node and {0} have not shown the same user's key. {OTHER_USER_REMEDY}")]
    OtherUser(SocketAddr),
    /// The operator removed this node.
    #[error(
        "this node was removed from the mesh. To come back, it needs a new data folder and a new \
         invitation. It returns by itself only if the operator's key denies the admin that \
         removed it"
    )]
    Removed,
    /// The key signed contradicting records.
    #[error(
        "two copies of this node's key wrote at once, so the others refuse it. Move its data \
         folder away, and join again with an invitation"
    )]
    Convicted,
    /// Another process uses the key.
    #[error(
        "another running process uses this node's key, so this one refuses writes. Stop it. \
         To use both, give one an empty data folder, and let it `knhk-mesh join` as a new member"
    )]
    KeyInUse,
    /// The clock is wrong.
    #[error("{}", wrong_clock(*ahead_ms))]
    Clock {
        /// How many milliseconds it is ahead of the others; negative if it is behind.
        ahead_ms: i64,
    },
    /// Too few members answer.
    #[error(
        "too few members answer: {reachable} with this node, instead of at least {required}. {}. \
         Start the members that are offline, or check the network of this node; `knhk-mesh retire` \
         removes those that are gone for good",
        if *read_only {
            "Until then, this node refuses writes"
        } else {
            "Writes still work, and the others get them when they are back"
        }
    )]
    Partitioned {
        /// How many members answer; this node counts.
        reachable: u32,
        /// How many are needed.
        required: u32,
        /// Whether this node refuses writes meanwhile.
        read_only: bool,
    },
    /// No leader with a majority of the voters answers this node.
    #[error(
        "tasks and claims are stopped, because this node reaches no majority of the voters. \
         Check its network, and start those that are offline; `knhk-mesh leaders` names them. If \
         they are gone for good, see docs/RECOVERY.md"
    )]
    NoMajority,
    /// One of two nodes is too old for a link with the other.
    #[error("{}", other_version(who, *theirs, release.as_deref()))]
    OtherVersion {
        /// The name of the node and its address, or only that.
        who: String,
        /// Its version.
        theirs: u8,
        /// Its release, if its member record names it.
        release: Option<String>,
    },
    /// The disk failed.
    #[error(
        "the disk of this node failed ({0}), so it refuses writes. Free space on the disk or \
         repair it; the node then resumes automatically"
    )]
    Disk(StoreFault),
    /// No seed answers, and the node knows no other member.
    #[error(
        "{seed} does not answer: {why}. Check that the node there runs, and that the firewalls let \
         its UDP port through. If it is gone, join again with an invitation from another member"
    )]
    Unreached {
        /// The seed.
        seed: String,
        /// Why the last dial failed.
        why: String,
    },
    /// The node waits for a peer to return its own records.
    #[error(
        "writes wait, because the disk of this node is new or was restored, and a member may hold \
         newer records. {}",
        if *is_empty_in_fleet {
            "Start a member that has its disk. If none has, restore a backup, or begin again \
             without one: run `knhk-mesh leaders recover --key operator.key --yes` on one node"
        } else if *is_of_new_fleet {
            "That is normal in a new fleet, and ends when its other nodes have started"
        } else if *is_alone {
            "It knows no other member. If there is none, run `knhk-mesh leaders recover --yes` \
             where `restore` has named that; otherwise stop it, move state.redb away, and run \
             `knhk-mesh restore BACKUP --newest`"
        } else {
            "Start another member, which sends them within seconds. If all are gone for good, stop \
             it, move state.redb away, and run `knhk-mesh restore BACKUP --newest`"
        }
    )]
    #[non_exhaustive]
    Recovering {
        /// Whether it knows neither a member nor a seed.
        is_alone: bool,
        /// Whether it was started from a secret with an empty disk, after the founding.
        is_empty_in_fleet: bool,
        /// The same during the founding.
        is_of_new_fleet: bool,
    },
    /// The node reaches its quorum again, and refuses writes until it has caught up.
    #[error(
        "writes are refused until this node has caught up with the members from which it was cut \
         off. Wait a few seconds"
    )]
    CatchingUp,
    /// The disk does not answer.
    #[error(
        "writes wait, because the disk of this node has not answered for {}. Find out what blocks \
         the disk; the node then resumes automatically",
        in_words(*.0)
    )]
    DiskStalled(Duration),
    /// The last writes were refused for a reason that no other problem gives.
    #[error("writes are refused: {0}")]
    WritesRefused(WriteError),
    /// Somebody asked for a claim, and the mesh has never had leaders.
    #[error(
        "claims fail, because this mesh has no voters. Run `knhk-mesh leaders init` once, on one \
         node"
    )]
    NoLeaders,
    /// The leader answers, but its log takes no claims.
    #[error(
        "claims fail, because the leader {0} answers but does not store them in time. Check the \
         disks and the load of the voters; `knhk-mesh leaders` names them"
    )]
    ClaimsNotStored(String),
    /// Voters run but cannot vote, or have no leader.
    #[error("{}. {}", .0.cause, capitalised(&.0.remedy))]
    Voters(Obstacle),
    /// Direct messages do not arrive at a member that is here.
    #[error(
        "messages for {to} have not been delivered for {}, although {to} is online. {}",
        in_words(*since),
        if *is_linked {
            format!("It is slow, or its disk fails: follow what `knhk-mesh status` says on {to}")
        } else {
            format!("This node cannot connect to it: allow UDP between this machine and {to}")
        }
    )]
    #[non_exhaustive]
    MailStuck {
        /// The name of the receiver.
        to: String,
        /// For how long nothing was delivered.
        since: Duration,
        /// Whether there is a link with the receiver.
        is_linked: bool,
    },
    /// A member, or an agent there, takes no more direct messages of this node.
    #[error(
        "messages for {to} wait, because its inbox is full. {how}",
        to = .0,
        how = how_to_read(.0)
    )]
    InboxFull(String),
    /// The readers of an inbox at this node keep ending while they work on one message.
    #[error("{}", redelivered(agent, *id, *deliveries))]
    #[non_exhaustive]
    Redelivered {
        /// The agent; empty for the node itself.
        agent: String,
        /// The id of the message.
        id: MailId,
        /// How often it was handed out, and not finished.
        deliveries: u32,
    },
    /// A quota is used to 80 % or more.
    #[error("{}", .0.warning())]
    Quota(Quota),
    /// A pass or a certificate ends within two weeks.
    #[error("{}", .0.warning())]
    Ends(Credential),
    /// An inviter or the operator has retired this node.
    #[error(
        "this node was retired, and is not a member. To come back, stop it with `knhk-mesh down`, \
         and run `knhk-mesh join` with a new invitation"
    )]
    Retired,
    /// The node had stopped gracefully, and reaches too few of the members that went on without it.
    #[error(
        "this node refuses writes until it reaches the members that ran when it stopped: {0}. \
         Start them; if they are gone for good, run `knhk-mesh retire` for each"
    )]
    NotCounted(String),
    /// The clock is so far from that of another member that there can be no link.
    #[error("{}. If it is right, set that of {from}", far_off(*ahead_ms, *shows, from))]
    #[non_exhaustive]
    FarClock {
        /// It is at least this many milliseconds ahead; negative if it is behind.
        ahead_ms: i64,
        /// What it shows.
        shows: WallMs,
        /// The name of the other member.
        from: String,
    },
    /// The clock is behind this node's own records, and no member has confirmed it.
    #[error(
        "this machine's clock is {} behind this node's latest record, so it is wrong now or was \
         ahead before. If it is wrong, set it, for example with `timedatectl set-ntp true`. If it \
         is right, the node corrects its records once a member confirms the time, or within an \
         hour if it is the only member",
        in_words(*by)
    )]
    #[non_exhaustive]
    ClockWentBack {
        /// How far it is behind.
        by: Duration,
    },
    /// The clock of another member is wrong.
    #[error(
        "the clock of {who} is {}{} this machine's, so {}. Set the clock on {who}; its node then \
         resumes automatically",
        if *is_exact { "" } else { "at least " },
        difference(*ahead_ms),
        if !*is_exact {
            "there is no link with it"
        } else if *stops_writes {
            "this node refuses writes, which that member would not accept"
        } else {
            "it cannot take part"
        }
    )]
    #[non_exhaustive]
    PeerClock {
        /// The name of the member.
        who: String,
        /// How many milliseconds its clock is ahead; negative if it is behind.
        ahead_ms: i64,
        /// Whether that was measured over a link. Otherwise the difference may be greater.
        is_exact: bool,
        /// Whether this node refuses writes, because too few other clocks agree with its own.
        stops_writes: bool,
    },
    /// The pass of this node has ended.
    #[error(
        "the pass of this node expired on {}, so the others refuse it. Get an invitation from a \
         member (`knhk-mesh invite`), and run `knhk-mesh down` and `knhk-mesh join INVITATION` \
         with the same data folder{}. If it is not {} now, set the clock instead",
        in_utc(*at),
        if *is_ephemeral { EPHEMERAL_JOINS_AGAIN } else { ", which keeps all data" },
        in_utc(*shows)
    )]
    #[non_exhaustive]
    PassEnded {
        /// When it ended.
        at: WallMs,
        /// What the clock shows.
        shows: WallMs,
        /// Whether the node is ephemeral, so that it cannot bring its data back.
        is_ephemeral: bool,
    },
    /// The pass or the certificate of another member has ended.
    #[error(
        "{}",
        if *has_pass {
            format!(
                "the pass of {who} has expired, so it is refused. Make an invitation (`knhk-mesh \
                 invite`), with which {who} joins again and keeps its data"
            )
        } else {
            format!(
                "the certificate of {who} has expired or is not valid yet, so it is refused. Renew \
                 it on {who} with `knhk-mesh cert rotate`"
            )
        }
    )]
    #[non_exhaustive]
    PeerNotAdmitted {
        /// The name of the member.
        who: String,
        /// Whether it is a pass.
        has_pass: bool,
    },
    /// The node was restored from a backup, and no leader has answered since.
    #[error(
        "this node was restored from a backup, and {}. Start the other members, if they are \
         offline. Only if claims still fail once they run, run `knhk-mesh leaders recover \
         --yes{}` once: on a single voter or one of its learners, on an admin, or on the node \
         that has operator.key",
        if *writes_wait { "writes and claims wait for others" } else { "no leader answers it" },
        if *is_of_region { " --scope region" } else { "" }
    )]
    #[non_exhaustive]
    Restored {
        /// Whether it also waits for a peer to return its newer records.
        writes_wait: bool,
        /// Whether only the voters of its region are missing.
        is_of_region: bool,
    },
    /// Members differ in the setting `small_room`.
    #[error(
        "`small_room` is {is_small} here and not on {others}. So members cannot exceed the smaller \
         key capacity, and nodes with that setting lack the values of members that already have. \
         Give all nodes the same value, and restart those that you have changed"
    )]
    #[non_exhaustive]
    OtherRoom {
        /// The setting of this node.
        is_small: bool,
        /// The names of the first members with the other one.
        others: String,
    },
    /// All slots were in use, so the node has freed deletions that an offline member may lack.
    #[error(
        "this node has no slots left for the deletions that it has made while {who} was offline. \
         It frees the oldest early, so {who} may bring back older values of those keys. Start \
         {who}, list its values with `knhk-mesh changes --by {who}`, and delete again those that \
         have returned. Only if it is gone for good, run `knhk-mesh retire` for it"
    )]
    #[non_exhaustive]
    DeletionsFreed {
        /// The permanent member.
        who: String,
    },
    /// The last scheduled backup has failed.
    #[error("scheduled backups fail: {why}. {}", capitalised(remedy))]
    #[non_exhaustive]
    BackupFailed {
        /// The cause.
        why: String,
        /// What to do.
        remedy: String,
    },
    /// A member that is here has no copy of the claims and tasks, and neither has any other.
    #[error(
        "tasks and claims are stored only on {only}, although {other} is online and could keep a \
         copy. If {other} does not catch up, check its disk and its link with {only}"
    )]
    #[non_exhaustive]
    OneCopy {
        /// The name of the only voter.
        only: String,
        /// The name of that member.
        other: String,
    },
    /// A copy of the claims and tasks on this node had diverged, and some of it was not merged.
    #[error(
        "this node has work that was not merged, and that the mesh may lack (tasks: {tasks}, \
         results: {results}, done claims: {claims}{}). {}",
        if *settings > 0 { format!(", settings: {settings}") } else { String::new() },
        match file {
            Some(file) => format!(
                "{} lists them. Remove the lines that are not needed, run `knhk-mesh leaders \
                 merge FILE` on an admin, and then delete the file. If there is a folder \
                 `unmerged` beside it, that belongs to the file",
                file.display()
            ),
            None => "Add again what is still needed; a restart ends this notice".into(),
        }
    )]
    #[non_exhaustive]
    Unmerged {
        /// The number of tasks without a result.
        tasks: usize,
        /// The number of tasks that were done.
        results: usize,
        /// The number of claims that were done.
        claims: usize,
        /// The list, if the node has a data folder.
        file: Option<PathBuf>,
        /// The number of throttles, budgets and counts of forgotten tasks.
        settings: usize,
    },
    /// The node is fetching records that it lacks, so reads may miss keys or show old values.
    #[error(
        "this node is still fetching the values of the mesh{}, and has got {:.1} MB so far. Until \
         it has all, reads here may miss keys or show old values. Wait; `knhk-mesh status` shows \
         the progress",
        if records < expected {
            format!(": it has {records} of {expected} records")
        } else {
            String::new()
        },
        *bytes as f64 / 1e6
    )]
    #[non_exhaustive]
    Behind {
        /// The number of records that it has.
        records: usize,
        /// The number that it expects. Newer versions of those that it has do not add to it.
        expected: usize,
        /// The bytes that it has fetched so far.
        bytes: u64,
    },
    /// An inviter on whom the pass of this node depends was denied.
    #[error(
        "this node is not a member, because the machine that invited it was denied. Run \
         `knhk-mesh down`, and `knhk-mesh join` with a new invitation. It keeps its data"
    )]
    InviterDenied,
    /// The operator or an admin froze this node.
    #[error(
        "this node is frozen: the others refuse it and ignore what it wrote. `knhk-mesh unfreeze` \
         on an admin, or with the operator's key, undoes that"
    )]
    Frozen,
    /// A background task of the node has ended with a panic or a fatal error.
    #[error(
        "a part of this node has failed: {part} ({cause}). {}. This is a bug in knhk-mesh; please \
         report it with the node's log",
        if *restarts {
            "The voter restarts by itself, and this notice ends after a minute without a failure"
        } else {
            "Restart the node; what is in its data folder stays"
        }
    )]
    #[non_exhaustive]
    PartFailed {
        /// The name of the task.
        part: &'static str,
        /// The text of the panic or the error.
        cause: String,
        /// Whether the node restarts that part by itself.
        restarts: bool,
    },
    /// The data folder has files that the node could not use.
    #[error(
        "{} has {:.1} MB of files that were set aside. {reason}. Delete that folder when you no \
         longer need them",
        folder.display(),
        (*bytes as f64 / 1e6).max(0.1)
    )]
    #[non_exhaustive]
    SetAside {
        /// Where they are.
        folder: PathBuf,
        /// Their size.
        bytes: u64,
        /// Why they are there, and what to do.
        reason: String,
    },
    /// A running voter has found its tasks damaged, and has restarted.
    #[error(
        "{0}. The voter of this node has stepped down, and rebuilds the file by itself. Check the \
         disk; this notice ends after ten minutes"
    )]
    TasksDamaged(String),
    /// A file that the node has open was deleted.
    #[error(
        "{} was deleted, and its content is lost when this node stops. Run `knhk-mesh backup FILE` \
         now, stop the node, and run `knhk-mesh restore FILE --replace`",
        .0.display()
    )]
    FileDeleted(PathBuf),
    /// The data folder had gone back in time, and the node has written over its own later records.
    #[error(
        "the data folder of this node lacked its latest writes, and it wrote before its peers had \
         returned them. {lost} of them may be lost, under these keys: {keys}. Check those values; \
         this notice ends after an hour"
    )]
    #[non_exhaustive]
    WritesDisplaced {
        /// The number of records that could not be written again.
        lost: u64,
        /// The first of their keys, quoted.
        keys: String,
    },
    /// This node has dropped visible records of a member, because their slots held two newer ones.
    #[error(
        "the data folder of {who} was rolled back more than once, or several machines have used \
         its key. {lost} of its writes are lost, under these keys: {keys}. Check those values; \
         this notice ends after an hour"
    )]
    #[non_exhaustive]
    RecordsDropped {
        /// The author of the records.
        who: String,
        /// Their number.
        lost: u64,
        /// The first of their keys, quoted.
        keys: String,
    },
    /// No member of a region or zone answers, and some have not shut down cleanly.
    #[error(
        "the {} {name} is offline: none of its nodes answers ({members}). Start them, or repair \
         the network to them if they still run. Only if they are gone for good, run `knhk-mesh \
         retire` for each",
        if *is_zone { "zone" } else { "region" }
    )]
    #[non_exhaustive]
    DomainOffline {
        /// The region, or `REGION/ZONE`.
        name: String,
        /// Whether it is a zone.
        is_zone: bool,
        /// The names of its first permanent members.
        members: String,
    },
    /// The node gets more work than it has CPU time for, or did so a few seconds ago.
    #[error(
        "this node is overloaded{}.{}{} Give it more CPU time, or lower the rate of writes and \
         messages in the mesh; it then catches up by itself",
        lag_in_words(*behind),
        if *limits_writes { " Its writes wait, or fail with `busy`." } else { "" },
        if *delays_claims { " Its claims and tasks time out." } else { "" }
    )]
    #[non_exhaustive]
    Overloaded {
        /// How late it handles what it receives.
        behind: Duration,
        /// Whether it rate-limits its own writes and messages.
        limits_writes: bool,
        /// Whether claims time out, although a majority of the voters runs.
        delays_claims: bool,
    },
    /// The inviter that renewed the pass of this node was denied, and none has replaced it yet.
    #[error(
        "members refuse this node, because the machine that renewed its pass was denied. Start \
         another inviter, which replaces the pass. If this persists, run `knhk-mesh down`, and \
         `knhk-mesh join` with a new invitation. It keeps its data"
    )]
    RenewerDenied,
}

fn how_to_read(address: &str) -> String {
    match address.split_once('@') {
        Some((agent, node)) => {
            format!(
                "Read it on {node}: `knhk-mesh inbox --as {agent}`. Other agents get their messages"
            )
        }
        None => format!("Read the messages there: `knhk-mesh status` on {address} names the agent"),
    }
}

fn redelivered(agent: &str, id: MailId, deliveries: u32) -> String {
    let (reader, flag) = match agent {
        "" => ("this node", String::new()),
        _ => (agent, format!(" --as {agent}")),
    };
    format!(
        "the message {id} for {reader} was handed out {deliveries} times and never finished, so it \
         may be making its reader fail. `knhk-mesh inbox{flag} --keep` shows it, and a reader with \
         `max_deliveries` returns it to its sender"
    )
}

/// The end of the first sentence of [`Problem::Overloaded`].
fn lag_in_words(behind: Duration) -> String {
    if behind.as_millis() == 0 {
        return ", or was a few seconds ago".into();
    }
    format!(" and {} behind, so reads may show old values", in_words(behind))
}

fn capitalised(text: &str) -> String {
    let mut chars = text.chars();
    chars.next().map(|first| first.to_ascii_uppercase()).into_iter().chain(chars).collect()
}

fn other_version(who: &str, theirs: u8, release: Option<&str>) -> String {
    if theirs >= OLDEST_PROTOCOL_VERSION {
        return format!(
            "{who} needs at least version {theirs} of the protocol, and refuses this node: upgrade \
             knhk-mesh on this machine"
        );
    }

    let release = release.map_or_else(|| "an older release".into(), |it| format!("release {it}"));
    format!(
        "{who} runs {release}, which is too old for a link with this node: upgrade knhk-mesh there \
         to {RELEASE}, or retire that member"
    )
}

impl Problem {
    /// The name in JSON.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Problem::Refused(_) | Problem::OtherUser(_) => "refused",
            Problem::InviterDenied | Problem::RenewerDenied => "refused",
            Problem::Removed => "removed",
            Problem::Convicted => "convicted",
            Problem::KeyInUse => "key_in_use",
            Problem::Clock { .. } | Problem::FarClock { .. } | Problem::ClockWentBack { .. } => {
                "wrong_clock"
            }
            Problem::PeerClock { .. } => "peer_clock",
            Problem::PassEnded { .. } => "pass_ended",
            Problem::PeerNotAdmitted { .. } => "peer_not_admitted",
            Problem::Restored { .. } => "restored",
            Problem::Partitioned { .. } => "partitioned",
            Problem::NoMajority => "no_majority",
            Problem::Disk(_) => "disk_failed",
            Problem::OtherVersion { .. } => "other_version",
            Problem::Unreached { .. } => "unreached",
            Problem::Recovering { .. } => "recovering",
            Problem::CatchingUp => "catching_up",
            Problem::Behind { .. } => "behind",
            Problem::Overloaded { .. } => "overloaded",
            Problem::DiskStalled(_) => "disk_stalled",
            Problem::WritesRefused(_) => "writes_refused",
            Problem::NoLeaders => "no_leaders",
            Problem::ClaimsNotStored(_) => "claims_not_stored",
            Problem::Voters(obstacle) => match obstacle.kind {
                ObstacleKind::Disk => "voter_disk",
                ObstacleKind::CopiedFolder => "copied_folder",
                _ => "no_majority",
            },
            Problem::MailStuck { .. } => "mail_stuck",
            Problem::InboxFull(_) => "inbox_full",
            Problem::Redelivered { .. } => "redelivered",
            Problem::Quota(_) => "quota",
            Problem::Ends(credential) => credential.kind.problem(),
            Problem::OtherRoom { .. } => "other_room",
            Problem::DeletionsFreed { .. } => "deletions_freed",
            Problem::BackupFailed { .. } => "backup_failed",
            Problem::OneCopy { .. } => "one_copy",
            Problem::Unmerged { .. } => "unmerged",
            Problem::Retired => "retired",
            Problem::Frozen => "frozen",
            Problem::PartFailed { .. } => "part_failed",
            Problem::SetAside { .. } => "set_aside",
            Problem::TasksDamaged(_) | Problem::FileDeleted(_) => "damaged_file",
            Problem::WritesDisplaced { .. } | Problem::RecordsDropped { .. } => "writes_displaced",
            Problem::NotCounted(_) => "not_counted",
            Problem::DomainOffline { is_zone: false, .. } => "region_offline",
            Problem::DomainOffline { is_zone: true, .. } => "zone_offline",
        }
    }

    /// What distinguishes this problem from others of the same name, such as the peer. It stays the
    /// same while the problem's figures change.
    #[must_use]
    pub fn subject(&self) -> &str {
        match self {
            Problem::OtherVersion { who, .. }
            | Problem::PeerClock { who, .. }
            | Problem::RecordsDropped { who, .. }
            | Problem::DeletionsFreed { who, .. }
            | Problem::PeerNotAdmitted { who, .. } => who,
            Problem::MailStuck { to, .. } | Problem::InboxFull(to) => to,
            Problem::Redelivered { agent, .. } => agent,
            Problem::Quota(quota) => quota.kind.name(),
            Problem::PartFailed { part, .. } => part,
            Problem::DomainOffline { name, .. } => name,
            Problem::SetAside { folder: path, .. } | Problem::FileDeleted(path) => {
                path.to_str().unwrap_or_default()
            }
            _ => "",
        }
    }

    /// Whether writes fail or wait while this problem lasts.
    pub(crate) const fn stops_writes(&self) -> bool {
        matches!(
            self,
            Problem::Removed
                | Problem::Retired
                | Problem::Frozen
                | Problem::InviterDenied
                | Problem::RenewerDenied
                | Problem::NotCounted(_)
                | Problem::Convicted
                | Problem::KeyInUse
                | Problem::Clock { .. }
                | Problem::Partitioned { read_only: true, .. }
                | Problem::Disk(_)
                | Problem::Recovering { .. }
                | Problem::Restored { writes_wait: true, .. }
                | Problem::PeerClock { stops_writes: true, .. }
                | Problem::CatchingUp
                | Problem::DiskStalled(_)
                | Problem::WritesRefused(_)
        )
    }
}
