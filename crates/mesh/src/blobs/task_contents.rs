//! The long bodies, results and logs of tasks on this node's disk (ADR 0085). No catalogue names
//! them. `task_storage` asks the leaders which ones are in use, and this module protects those that
//! no task refers to yet, and keeps a second copy of the others.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_core::identity::{NodeId, Scope};
use tokio::time::Instant;

use super::Blobs;
use super::peers::peers_in_version;
use super::securing::COPIES;
use crate::error::Stopped;
use crate::fs::blocking;
use crate::protocol::files::Content;

/// How long an upload waits for the request that gives it to a task.
const UPLOAD_KEPT: Duration = Duration::from_secs(3_600);
/// The same for a content that was found at the start, which may be such an upload.
const FOUND_KEPT: Duration = Duration::from_secs(600);
/// The same for a copy that another node has asked for. That node asks again if its request to the
/// leaders is later than `COPY_TRUSTED`.
const COPY_KEPT: Duration = Duration::from_secs(30);
const COPY_TRUSTED: Duration = Duration::from_secs(10);
/// A holder counts for so long after it has gone absent, so that a restart causes no copies.
const ABSENCE: Duration = Duration::from_secs(60);
/// How long one round may make copies, and the pause after one has failed.
const ROUND_TIME: Duration = Duration::from_secs(2);
const RETRY: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct Tracker {
    contents: BTreeMap<Content, Tracked>,
    absent_since: HashMap<NodeId, Instant>,
    /// The content for which no copy could be made last, and when to go on behind it.
    failed: Option<(Content, Instant)>,
}

#[derive(Default)]
struct Tracked {
    /// The uploads that no request has given to a task yet, and when they expire.
    uploads: Option<(u32, Instant)>,
    /// Until when it is kept because another node has asked for it.
    copy_until: Option<Instant>,
    /// Another member that has a copy, and when that was confirmed.
    other: Option<(NodeId, Instant)>,
    /// What the leaders said last; `None` before they were asked.
    is_in_use: Option<bool>,
    /// Their digest of all contents in use at that time. While it stays, so does their answer.
    digest: u64,
    /// Until when it is kept, unless it has been in use, because its origin is unknown.
    found_until: Option<Instant>,
}

impl Tracked {
    fn is_protected(&self, now: Instant) -> bool {
        let ends = [self.uploads.map(|(_, until)| until), self.copy_until, self.found_until];
        ends.into_iter().flatten().any(|until| now < until)
    }
}

/// The contents of one scope that the leaders are asked about.
pub(crate) struct Candidates {
    pub(crate) contents: Vec<Content>,
    /// Those that may be removed if no task refers to them.
    unprotected: BTreeSet<Content>,
    epoch: u64,
}

impl Blobs {
    /// Protects a content until [`Blobs::end_upload`].
    pub(crate) fn begin_upload(&self, content: Content) {
        let contents = &mut self.lock().tasks.contents;
        let uploads = &mut contents.entry(content).or_default().uploads;
        let count = uploads.map_or(1, |(count, _)| count.saturating_add(1));
        *uploads = Some((count, Instant::now() + UPLOAD_KEPT));
        self.task_content_added.notify_one();
    }

    /// The leaders have accepted or refused the request that refers to `content`.
    pub(crate) fn end_upload(&self, content: &Content) {
        if let Some(tracked) = self.lock().tasks.contents.get_mut(content) {
            let left = tracked.uploads.map(|(count, until)| (count - 1, until));
            tracked.uploads = left.filter(|(count, _)| *count > 0);
        }
    }

    pub(super) fn note_copy_request(&self, content: Content, asker: NodeId) {
        // Without the content, the request costs no memory. Its asker repeats it until it is here.
        let is_here = self.shelf.as_ref().is_some_and(|shelf| shelf.item(&content).is_some());
        if content.of_task && is_here {
            let contents = &mut self.lock().tasks.contents;
            let tracked = contents.entry(content).or_default();
            (tracked.copy_until, tracked.found_until) = (Some(Instant::now() + COPY_KEPT), None);
            tracked.other = Some((asker, Instant::now()));
        }
    }

    /// Gets the other copies of a content made, unless that has just been done.
    pub(crate) async fn secure_task_content(&self, content: Content) -> Result<bool, Stopped> {
        let other = self.lock().tasks.contents.get(&content).and_then(|tracked| tracked.other);
        if other.is_some_and(|(_, at)| at.elapsed() < COPY_TRUSTED) {
            return Ok(true);
        }
        let is_lasting = !self.handle.is_ephemeral().await.ok_or(Stopped)?;
        self.copy_task_content(content, COPIES - usize::from(is_lasting)).await
    }

    async fn copy_task_content(&self, content: Content, wanted: usize) -> Result<bool, Stopped> {
        let holder = self.secure(content, "", wanted).await?.holders.first().copied();
        if let Some(tracked) = self.lock().tasks.contents.get_mut(&content) {
            tracked.other = holder.map(|holder| (holder, Instant::now()));
        }
        Ok(holder.is_some())
    }

    /// The contents of `scope`: all but those that are known to be in use under `digest`.
    pub(crate) fn task_candidates(&self, scope: Scope, digest: u64) -> Candidates {
        let (mut contents, epoch) =
            self.shelf.as_ref().map(|it| it.task_contents()).unwrap_or_default();
        let (now, mut unprotected) = (Instant::now(), BTreeSet::new());
        let all = &mut self.lock().tasks.contents;
        contents.retain(|content| {
            let found = || Tracked { found_until: Some(now + FOUND_KEPT), ..Tracked::default() };
            let tracked = all.entry(*content).or_insert_with(found);
            let is_wanted = content.scope == scope
                && (tracked.is_in_use != Some(true) || tracked.digest != digest);
            unprotected.extend((is_wanted && !tracked.is_protected(now)).then_some(*content));
            is_wanted
        });
        Candidates { contents, unprotected, epoch }
    }

    /// Takes the answer and the digest of the leaders for each candidate, and removes the unused.
    pub(crate) async fn remove_unused(&self, candidates: Candidates, answers: Vec<(bool, u64)>) {
        let Some(shelf) = self.shelf.clone() else { return };
        let Candidates { contents, unprotected, epoch } = candidates;
        let mut unused = Vec::new();
        {
            let (all, now) = (&mut self.lock().tasks.contents, Instant::now());
            for (content, (is_in_use, digest)) in contents.into_iter().zip(answers) {
                let Some(tracked) = all.get_mut(&content) else { continue };
                (tracked.is_in_use, tracked.digest) = (Some(is_in_use), digest);
                if is_in_use {
                    tracked.found_until = None;
                } else if unprotected.contains(&content) && !tracked.is_protected(now) {
                    all.remove(&content);
                    unused.push(content);
                }
            }
        }
        if !unused.is_empty() {
            blocking(move || unused.iter().for_each(|content| shelf.remove(content, epoch))).await;
        }
    }

    /// The contents in use that no other member is known to hold, if one could take a copy.
    async fn lone_task_contents(&self) -> Result<Vec<Content>, Stopped> {
        let lasting = self.handle.read(|view| {
            Scope::ALL.map(|scope| {
                Vec::from_iter(
                    peers_in_version(view, scope, 3).into_iter().filter(|it| it.is_lasting),
                )
            })
        });
        let lasting = lasting.await.ok_or(Stopped)?;
        let has_takers = lasting.each_ref().map(|peers| peers.iter().any(|peer| peer.is_here));
        let others = &lasting[Scope::Mesh as usize];
        let Tracker { contents, absent_since, .. } = &mut self.lock().tasks;
        let since = |id| absent_since.get(&id).copied().unwrap_or_else(Instant::now);
        let absent = others.iter().filter(|peer| !peer.is_here);
        *absent_since = absent.map(|peer| (peer.id, since(peer.id))).collect();
        let counts = |id: &NodeId| absent_since.get(id).is_none_or(|it| it.elapsed() < ABSENCE);
        let holders = BTreeSet::from_iter(others.iter().map(|peer| peer.id).filter(counts));
        let lone = contents.iter().filter(|(content, tracked)| {
            has_takers[content.scope as usize]
                && tracked.is_in_use != Some(false)
                && tracked.other.is_none_or(|(id, _)| !holders.contains(&id))
        });
        Ok(lone.map(|(content, _)| *content).collect())
    }

    /// Repairs damaged contents, and replaces the copies of members that are gone.
    pub(crate) async fn replicate_task_contents(self: &Arc<Self>) -> Result<(), Stopped> {
        let Some(shelf) = &self.shelf else { return Ok(()) };
        let mut lone = self.lone_task_contents().await?;
        let failed = self.lock().tasks.failed;
        if failed.is_some_and(|(_, retry_at)| Instant::now() < retry_at) {
            return Ok(());
        }
        for content in shelf.incomplete_task_contents() {
            let is_in_use = self.lock().tasks.contents.get(&content).and_then(|it| it.is_in_use);
            if is_in_use == Some(true) && self.begin_copy(content, None).is_none() {
                break;
            }
        }
        // A content that nobody takes must not keep the others from being copied.
        let first = failed.map_or(0, |(last, _)| lone.partition_point(|it| *it <= last));
        lone.rotate_left(first);
        let end = Instant::now() + ROUND_TIME;
        for content in lone.into_iter().take_while(|_| Instant::now() < end) {
            if shelf.is_whole(&content) && !self.copy_task_content(content, 1).await? {
                self.lock().tasks.failed = Some((content, Instant::now() + RETRY));
                break;
            }
        }
        Ok(())
    }

    /// Gets another lasting member to hold each content, before this node leaves. Returns the
    /// number of those for which that failed.
    pub(crate) async fn hand_over_task_contents(&self) -> Result<usize, Stopped> {
        let Some(shelf) = &self.shelf else { return Ok(0) };
        let mut unconfirmed = 0;
        // A known holder is asked too, because it may be leaving as well.
        for content in shelf.task_contents().0 {
            let is_in_use = self.lock().tasks.contents.get(&content).and_then(|it| it.is_in_use);
            if is_in_use != Some(false) && shelf.is_whole(&content) {
                unconfirmed += usize::from(!self.copy_task_content(content, 1).await?);
            }
        }
        Ok(unconfirmed)
    }
}
