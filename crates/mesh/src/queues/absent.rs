//! The twin of the queues for a build without the feature `queues`. The node never has a seat, a
//! log or the content of a task, and its member record says so. The other files of this folder
//! describe each item.

use std::borrow::Cow;
use std::convert::Infallible;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use knhk_mesh_base::future::BoxFuture;
use knhk_mesh_core::config::OutOfRange;
use knhk_mesh_core::crdt::keep_list::KeepList;
use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_core::messages::sink::Caller;
use knhk_mesh_core::node::{Node, Phase};
use knhk_mesh_core::time::WallMs;
use knhk_mesh_node::agents::Agents;
use knhk_mesh_node::node_task::{NodeHandle, NodeView};
use knhk_mesh_node::protocol::files::Content;
use knhk_mesh_node::protocol::{Answer, Group};
use knhk_mesh_store::restored::{self, NoteHead};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

use super::LastCopies;
use crate::admission::FirstGroup;
use crate::blobs::Blobs;
use crate::blobs::in_tables::Tables;
use crate::clock::WallClock;
use crate::error::Stopped;
use crate::fs::StoreError;
use crate::health::{Claims, Problem, Quota, Warning};
use crate::life::Handover;
use crate::member_names::Names;
use crate::observer::Work;
use crate::refusals::RefusalLog;
use crate::request_class::Class;
use crate::storage::backup::{BackupError, Gaps};
use crate::sync_verdict::Verdict;

/// The bytes of the request with which a fleet asks before it starts its first group.
const KNOWS_NO_GROUP: &[u8] = &[12];

pub(crate) type DecodeError = postcard::DeserializerError<postcard::UnexpectedEnd, Infallible>;

/// A founder starts no voter, so that cannot fail.
pub(crate) enum FoundError {}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LeaderSettings {}

impl LeaderSettings {
    pub(crate) const fn check(&self) -> Result<(), OutOfRange> {
        Ok(())
    }
}

/// A file in `folder` with tasks or claims: a log, what is left of one, a backup of them, or the
/// contents of tasks. The mesh may count on each. Blocks on the disk.
pub(crate) fn unusable_file(folder: &Path) -> Option<PathBuf> {
    for entry in fs::read_dir(folder).ok()?.flatten() {
        let name = entry.file_name();
        let name = name.to_string_lossy();
        // A node that has removed its log keeps the blocks, and marks them as scratch.
        let is_scratch = entry.path().with_extension("scratch").exists()
            && (name.ends_with(".tasks") || name.ends_with(".scratch"));
        let is_of_log = name.starts_with("leaders") && !is_scratch;
        if (is_of_log || name == "unmerged.jsonl") && entry.path().is_file() {
            return Some(entry.path());
        }
    }

    for name in ["files/mesh-tasks", "files/region-tasks"] {
        let path = folder.join(name);
        if fs::read_dir(&path).is_ok_and(|mut entries| entries.next().is_some()) {
            return Some(path);
        }
    }

    // The second byte of the note is that of an `Option` with the claims.
    let (note, content) = restored::open(folder).ok()??;
    let mut head = [0; 2];
    let has_no_claims = note.read_exact_at(&mut head, content.start).is_ok() && head[1] == 0;
    (!has_no_claims).then(|| folder.join(restored::FILE))
}

pub(crate) const fn check_log(_folder: &Path, _: Scope) -> Result<(), StoreError> {
    Ok(())
}

pub(crate) fn check_note(folder: &Path) -> Result<(), StoreError> {
    restored::open(folder).map(drop)
}

pub(crate) const fn has_work(_folder: &Path, _: Scope, _region: &str) -> bool {
    false
}

#[derive(Default)]
pub(crate) struct Logs {
    folder: Option<PathBuf>,
}

impl Logs {
    pub(crate) async fn open(folder: &Path) -> Result<Logs, StoreError> {
        Ok(Logs { folder: Some(folder.into()) })
    }

    pub(crate) const fn region(&self) -> Option<String> {
        None
    }

    pub(crate) async fn close(self) {}
}

struct NoTables;

impl Tables for NoTables {
    fn read(&self, _: &Content) -> Option<Arc<[u8]>> {
        None
    }

    fn contains(&self, _: &Content) -> bool {
        false
    }

    fn holders(&self, _: &Content) -> Vec<NodeId> {
        Vec::new()
    }
}

pub(crate) struct TaskCopy;

impl TaskCopy {
    pub(crate) const fn new(_: Scope) -> Self {
        TaskCopy
    }

    pub(crate) async fn check(
        &mut self,
        _: &Queues,
        _: &Blobs,
        _: bool,
    ) -> Result<Verdict, Stopped> {
        Ok(Verdict::Complete)
    }
}

pub(crate) struct Saved {
    was_alone: bool,
    mesh_has_voters: bool,
}

impl Saved {
    pub(crate) const fn set_alone(&mut self, is_alone: bool) {
        self.was_alone = is_alone;
    }

    pub(crate) const fn head(&self) -> NoteHead {
        NoteHead { was_alone: self.was_alone, claims: None }
    }

    /// The flag, and `None` for the claims, in postcard.
    pub(crate) fn content(&self) -> impl Read + use<> {
        io::Cursor::new([u8::from(self.was_alone), 0])
    }

    pub(crate) const fn tables(&self) -> [Option<&File>; 2] {
        [None, None]
    }

    pub(crate) fn for_each_content(&self, _: impl FnMut(Content, NodeId)) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) struct Pinned;

impl Pinned {
    pub(crate) const fn get(&self, _: &Content) -> Option<Arc<[u8]>> {
        None
    }
}

/// A request about Raft, claims or tasks.
pub(crate) enum Request {
    /// The first voter of a fleet waits until all founding nodes have answered this.
    KnowsNoGroup,
    /// A refusal is the true answer: the node has no seat, log, leader or attempt.
    Other,
}

impl Request {
    pub(crate) fn decode(body: &[u8]) -> Result<Self, DecodeError> {
        Ok(if body.starts_with(KNOWS_NO_GROUP) { Request::KnowsNoGroup } else { Request::Other })
    }

    pub(crate) const fn permits(&self) -> (Class, u32) {
        (Class::OTHER, 1)
    }

    pub(crate) const fn describe(&self) -> Cow<'static, str> {
        Cow::Borrowed(match self {
            Request::KnowsNoGroup => "confirm that no group exists",
            Request::Other => "a request about voters, claims or tasks",
        })
    }
}

#[derive(Clone)]
pub(crate) struct Queues(Arc<Shared>);

struct Shared {
    handle: NodeHandle,
    folder: Option<PathBuf>,
    refusals: RefusalLog,
    is_of_fleet: AtomicBool,
    has_stopped: watch::Sender<bool>,
}

/// The start and the end.
impl Queues {
    pub(crate) fn start(
        _: &Node,
        _: LeaderSettings,
        _: WallClock,
        handle: NodeHandle,
        _random: u64,
        logs: Logs,
    ) -> impl Future<Output = Queues> + use<> {
        std::future::ready(Queues(Arc::new(Shared {
            handle,
            folder: logs.folder,
            refusals: RefusalLog::default(),
            is_of_fleet: AtomicBool::new(false),
            has_stopped: watch::Sender::new(false),
        })))
    }

    pub(crate) fn run(&self, _: &Blobs, serving: BoxFuture<'static, ()>, _: Arc<Notify>) {
        let shared = Arc::clone(&self.0);
        tokio::spawn(async move {
            shared.handle.background.catch("request dispatch", serving).await;
            shared.has_stopped.send_replace(true);
        });
    }

    pub(crate) fn tables(&self) -> Box<dyn Tables> {
        Box::new(NoTables)
    }

    pub(crate) const fn spawn_background(
        &self,
        _: &mut JoinSet<()>,
        _: &Arc<Agents>,
        _: &Arc<Blobs>,
    ) {
    }

    pub(crate) fn set_of_fleet(&self, is_of_fleet: bool) {
        self.0.is_of_fleet.store(is_of_fleet, Ordering::Relaxed);
    }

    /// A start with such a secret is refused until it is too late for a first group anyway.
    pub(crate) fn spawn_first_group(&self, _: &mut JoinSet<()>, _: FirstGroup, _until: WallMs) {}

    pub(crate) async fn found(&self) -> Result<(), FoundError> {
        Ok(())
    }

    pub(crate) const fn may_have_lost_log(&self) -> bool {
        false
    }

    pub(crate) const fn copies_in_sync(&self, _: Scope) -> Vec<NodeId> {
        Vec::new()
    }

    pub(crate) async fn remove_unused_contents(&self, _: &Blobs) {}

    pub(crate) async fn hand_over_contents(&self, _: &Blobs) -> Result<usize, Stopped> {
        Ok(0)
    }

    pub(crate) async fn hand_over(&self, _: &mut Handover) {}

    pub(crate) async fn step_down(&self) {}

    pub(crate) const fn begin_crash(&self) {}

    /// Waits until the last request has been answered, which is after the end of the node task.
    pub(crate) fn stopped(&self) -> impl Future<Output = ()> + use<> {
        let mut has_stopped = self.0.has_stopped.subscribe();
        async move {
            // Without a sender, all has stopped too.
            let _ = has_stopped.wait_for(|has_stopped| *has_stopped).await;
        }
    }
}

/// Requests, backups and denials.
impl Queues {
    pub(crate) fn refusals(&self) -> &RefusalLog {
        &self.0.refusals
    }

    pub(crate) async fn answer(&self, from: &Caller, request: Request) -> Answer {
        let cause = match request {
            Request::KnowsNoGroup if self.knows_no_group().await => return Answer::Yes,
            Request::KnowsNoGroup => "this node knows of a group, or cannot tell yet",
            Request::Other => "this node was built without the feature `queues`",
        };
        self.refusals().record(from.node, request.describe(), cause);
        Answer::No
    }

    async fn knows_no_group(&self) -> bool {
        self.0.handle.phase().await == Some(Phase::Ready) && !self.has_other_voters().await
    }

    /// Whether any member has announced a group, or the node cannot tell because it has stopped.
    pub(crate) async fn has_other_voters(&self) -> bool {
        let read = |view: &NodeView<'_>| view.node.announced_groups_by_author().next().is_some();
        self.0.handle.read(read).await != Some(false)
    }

    pub(crate) async fn back_up(
        &self,
        _staging: File,
        _folder: &Path,
        _to: &Path,
    ) -> Result<(Saved, Pinned), BackupError> {
        Ok((Saved { was_alone: false, mesh_has_voters: self.has_other_voters().await }, Pinned))
    }

    pub(crate) fn gaps(&self, saved: &Saved) -> Gaps {
        let mut gaps = Gaps::default();
        gaps.queues = saved.mesh_has_voters;
        gaps
    }

    pub(crate) async fn is_cleared(&self, _: &Content) -> bool {
        false
    }

    pub(crate) async fn cannot_read_work(&self) -> bool {
        self.has_other_voters().await
    }

    /// Nothing is all, if the mesh has never had voters.
    pub(crate) async fn read_work_of(&self, _: NodeId, _: Scope) -> (Vec<[u8; 32]>, bool) {
        (Vec::new(), !self.has_other_voters().await)
    }

    pub(crate) async fn ask_for_held(&self, _member: NodeId, _: NodeId) -> (KeepList, bool) {
        (KeepList::default(), false)
    }
}

/// The health. No state of the voters is a problem of this node.
impl Queues {
    pub(crate) const fn groups(&self) -> Vec<Group> {
        Vec::new()
    }

    pub(crate) const fn knows_voters(&self) -> bool {
        false
    }

    pub(crate) async fn read_announcements(&self) {}

    pub(crate) const fn expects_voters(_: &NodeView<'_>) -> bool {
        false
    }

    pub(crate) const fn hears_voters(&self, _: &NodeView<'_>) -> bool {
        false
    }

    pub(crate) const fn have_just_failed(&self) -> bool {
        false
    }

    pub(crate) const fn probe(&self, _fresh: Duration) {}

    pub(crate) async fn probed(&self) {}

    pub(crate) const fn probe_if_due(&self, _: &NodeView<'_>) {}

    pub(crate) const fn problems(&self, _: &NodeView<'_>, _: &Names<'_>) -> (Claims, Vec<Problem>) {
        (Claims::Off, Vec::new())
    }

    pub(crate) const fn warnings(&self, _: &NodeView<'_>) -> Vec<Warning> {
        Vec::new()
    }

    pub(crate) const fn recent_restart(&self) -> Option<Problem> {
        None
    }

    pub(crate) const fn recent_damage(&self) -> Option<Problem> {
        None
    }

    pub(crate) const fn unmerged(&self) -> Option<Problem> {
        None
    }

    pub(crate) fn is_of_fleet(&self) -> bool {
        self.0.is_of_fleet.load(Ordering::Relaxed)
    }

    pub(crate) const fn is_restored(&self) -> bool {
        false
    }

    pub(crate) const fn does_only_region_fail(&self) -> bool {
        false
    }

    pub(crate) fn folder(&self) -> Option<&Path> {
        self.0.folder.as_deref()
    }

    pub(crate) const fn deleted_logs(&self) -> Vec<Problem> {
        Vec::new()
    }

    pub(crate) const fn quotas(&self, _: &Names<'_>) -> Vec<Quota> {
        Vec::new()
    }

    pub(crate) fn work(&self) -> Work {
        Work::default()
    }

    pub(crate) const fn scopes_without_other_copy(&self, _: &NodeView<'_>) -> Vec<Scope> {
        Vec::new()
    }

    pub(crate) fn count_copies(&self, _: &[Scope]) -> LastCopies {
        LastCopies::default()
    }
}
