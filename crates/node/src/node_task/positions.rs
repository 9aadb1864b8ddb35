//! What waits until this node has reached the position of another one (ADR 0167): callers, batches
//! of direct messages, and questions.
//!
//! ```text
//!   waits ─┬─ the frames arrive, as usual ──────────────> goes on
//!          └─ after a moment: one fetch for its author ─> goes on, with or without the writes
//! ```
//!
//! A batch waits before it is stored and acknowledged, so its sender keeps it meanwhile. What waits
//! for one author goes on in its order. `handle/comparison.rs` has the fetch.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_core::identity::{NodeId, Scope, ScopeId};
use knhk_mesh_core::mail::Mail;
use knhk_mesh_core::membership::Presence;
use knhk_mesh_core::messages::{Input, Message};
use knhk_mesh_core::position::{EVERYTHING, End, NOTHING, Position, VERSION, Written};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{NodeHandle, TaskContext};
use crate::protocol::Question;

/// How long the frames of a linked author may take before they are fetched.
const GRACE: Duration = Duration::from_millis(20);
/// The same for frames that cross other nodes. A fetch would also cost a new link.
const GRACE_WITHOUT_LINK: Duration = Duration::from_millis(100);
/// Writes that could not be had are searched for again at most this often.
const RETRY_EVERY: Duration = Duration::from_secs(1);
/// The most authors in a cache. A full one is emptied.
const MAX_CACHED: usize = 4_096;
/// The most bytes of the questions of one node that wait, and what each counts besides its payload.
const MAX_QUESTION_BYTES: usize = 8 << 20;
const QUESTION_OVERHEAD: usize = 256;

/// The ends of a position, by scope.
pub(super) type Ends = [End; 2];

/// Whether `reached` is at or beyond `wanted` in both scopes.
pub(super) fn covers(reached: Ends, wanted: Ends) -> bool {
    reached[0] >= wanted[0] && reached[1] >= wanted[1]
}

fn later(a: Ends, b: Ends) -> Ends {
    [a[0].max(b[0]), a[1].max(b[1])]
}

/// Why a position is not reached.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unreached {
    /// This node has stopped.
    Stopped,
    /// No running member has given the writes of this node.
    Missing(NodeId),
}

/// What handles know about positions without a turn of the node task.
#[derive(Default)]
pub(super) struct Cache {
    /// This node, and the scope of its region.
    identity: Option<(NodeId, ScopeId)>,
    /// The own position; `None` if a write was acknowledged since it was read.
    pub(super) own: Option<Written>,
    /// Positions that are reached or have ended.
    passed: HashMap<NodeId, Ends>,
}

impl Cache {
    pub(super) fn has_reached(&self, position: &Position) -> bool {
        let Some((me, region)) = self.identity else { return position.written.is_empty() };
        position.author == me
            || covers(self.passed_of(&position.author), position.written.ends_in(region))
    }

    fn passed_of(&self, author: &NodeId) -> Ends {
        self.passed.get(author).copied().unwrap_or([NOTHING; 2])
    }

    fn note_passed(&mut self, author: NodeId, ends: Ends) {
        if self.passed.len() >= MAX_CACHED {
            self.passed.clear();
        }
        self.passed.insert(author, later(self.passed_of(&author), ends));
    }
}

/// What goes on when a position is reached.
pub(super) enum Waiting {
    /// Learns whether it was reached.
    Caller(oneshot::Sender<bool>),
    Batch(Vec<Mail>),
    /// With the id of its request.
    Question(u64, Question),
    /// The writes are only fetched, so that this node can pass them on.
    Nobody,
}

impl Waiting {
    const fn question_bytes(&self) -> usize {
        match self {
            Waiting::Question(_, question) => QUESTION_OVERHEAD + question.payload.len(),
            _ => 0,
        }
    }
}

struct Waiter {
    ends: Ends,
    since: Instant,
    /// Whether it was there when the running fetch began.
    is_in_fetch: bool,
    waiting: Waiting,
}

/// What waits for one author.
#[derive(Default)]
struct Queue {
    waiters: Vec<Waiter>,
    question_bytes: usize,
    has_batch: bool,
    is_fetching: bool,
    /// When a fetch begins, unless the frames arrive.
    fetch_at: Option<Instant>,
    /// The reached ends with which all waiters were last compared.
    checked: Option<Ends>,
}

impl Queue {
    fn add(&mut self, ends: Ends, waiting: Waiting) {
        // A leader adds one for each request of the author, and each addition scans them all. So
        // those that come during a fetch, which may take minutes, share the next one.
        if self.is_fetching
            && matches!(waiting, Waiting::Nobody)
            && let Some(last) = self.waiters.last_mut()
            && matches!(last.waiting, Waiting::Nobody)
            && !last.is_in_fetch
        {
            last.ends = later(last.ends, ends);
            return;
        }

        self.question_bytes += waiting.question_bytes();
        self.has_batch |= matches!(waiting, Waiting::Batch(_));
        self.checked = None;
        self.waiters.push(Waiter { ends, since: Instant::now(), is_in_fetch: false, waiting });

        // The turn may be past its check.
        self.fetch_at = Some(Instant::now());
    }

    fn take_if(&mut self, mut goes: impl FnMut(&Waiter) -> bool) -> Vec<Waiter> {
        let taken: Vec<Waiter> = self.waiters.extract_if(.., |waiter| goes(waiter)).collect();
        for waiter in &taken {
            self.question_bytes -= waiter.waiting.question_bytes();
            self.has_batch &= !matches!(waiter.waiting, Waiting::Batch(_));
        }
        taken
    }
}

/// The part that only the node task uses.
pub(super) struct Positions {
    handle: NodeHandle,
    queues: BTreeMap<NodeId, Queue>,
    /// The positions whose writes could not be had, and when that was last tried. Otherwise each of
    /// a thousand tasks of an offline node would wait by itself.
    missing: HashMap<NodeId, (Ends, Instant)>,
}

impl Positions {
    pub(super) fn new(handle: NodeHandle) -> Self {
        Positions { handle, queues: BTreeMap::new(), missing: HashMap::new() }
    }

    fn cache(&self) -> &Arc<Mutex<Cache>> {
        &self.handle.positions
    }

    /// Tells the handles which node this is.
    pub(super) fn begin(&self, me: NodeId, region: ScopeId) {
        self.cache().lock().identity = Some((me, region));
    }

    /// Call this before a write is acknowledged.
    pub(super) fn forget_own(&self) {
        self.cache().lock().own = None;
    }

    /// The node has dropped the records of others.
    pub(super) fn forget_reached(&self) {
        self.cache().lock().passed.clear();
    }

    /// A new peer may have what was missing.
    pub(super) fn link_up(&mut self) {
        self.missing.clear();
    }

    /// Drops the questions of `node` whose request ids are selected.
    pub(super) fn drop_questions(&mut self, node: &NodeId, goes: impl Fn(u64) -> bool) {
        if let Some(queue) = self.queues.get_mut(node) {
            queue.take_if(|waiter| matches!(waiter.waiting, Waiting::Question(id, _) if goes(id)));
        }
    }

    /// When [`TaskContext::check_positions`] is due next.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.queues.values().filter_map(|queue| queue.fetch_at).min()
    }
}

impl TaskContext<'_> {
    /// The own position, for something that is about to be handed on.
    pub(super) fn own_position(&mut self) -> Written {
        if let Some(written) = self.effects.readers.positions.cache().lock().own {
            return written;
        }

        let written = self.node.position(self.now, self.effects);
        if self.node.mesh_version() >= VERSION && self.node.knows_own_records() {
            self.effects.readers.positions.cache().lock().own = Some(written);
        }
        written
    }

    fn ends_of(&self, written: Written) -> Ends {
        written.ends_in(self.node.settings().scope_id(Scope::Region))
    }

    /// The ends up to which nothing waits for `author`.
    fn passed_of(&self, author: &NodeId) -> Ends {
        if *author == self.node.id() {
            return [EVERYTHING; 2];
        }
        later(
            self.node.reached(author),
            self.effects.readers.positions.cache().lock().passed_of(author),
        )
    }

    pub(super) fn has_reached(&self, position: &Position) -> bool {
        position.written.is_empty()
            || covers(self.passed_of(&position.author), self.ends_of(position.written))
    }

    /// Whether `author` cannot return, so that its positions have ended.
    pub(super) fn is_gone(&self, author: &NodeId) -> bool {
        self.node.presence(author) == Some(Presence::Gone)
    }

    /// Lets `waiting` go on at the end of the first turn in which `position` is reached.
    pub(super) fn wait_for(&mut self, position: Position, waiting: Waiting) {
        let ends = self.ends_of(position.written);
        let queues = &mut self.effects.readers.positions.queues;
        queues.entry(position.author).or_default().add(ends, waiting);
    }

    /// Empties the positions in `batch` that are reached, which the caller may know of all. Returns
    /// the latest of the others.
    pub(super) fn clear_reached(
        &self,
        author: NodeId,
        batch: &mut [Mail],
        are_all_reached: bool,
    ) -> Written {
        let mut rest = Written::default();
        for mail in batch.iter_mut().filter(|mail| !mail.written.is_empty()) {
            if !are_all_reached && !self.has_reached(&Position { author, written: mail.written }) {
                rest = rest.later(mail.written);
            } else if !self.has_others_only_in_memory() {
                mail.written = Written::default();
            }
        }
        rest
    }

    /// Whether `others.log` has failed, and is not rewritten yet. A stored message may then outlast
    /// the writes before it, so it has to say that they may be missing.
    fn has_others_only_in_memory(&self) -> bool {
        self.effects.disk.are_others_unstored()
    }

    /// Returns whether a `batch` from `author` has to wait, in which case it is taken.
    pub(super) fn holds_batch(&mut self, author: NodeId, batch: &mut Vec<Mail>) -> bool {
        // An empty batch only asks for the status.
        if batch.is_empty() {
            return false;
        }
        // The sender repeats what it has not seen acknowledged.
        if self.effects.readers.positions.queues.get(&author).is_some_and(|queue| queue.has_batch) {
            return true;
        }

        let written = self.clear_reached(author, batch, false);
        if written.is_empty() {
            return false;
        }
        self.wait_for(Position { author, written }, Waiting::Batch(std::mem::take(batch)));
        true
    }

    /// Whether a question of `author` at this position has to wait, also behind an earlier one.
    pub(super) fn holds_question(&self, position: &Position) -> bool {
        self.question_bytes_of(&position.author) > 0 || !self.has_reached(position)
    }

    pub(super) fn has_capacity_for_question(&self, author: &NodeId) -> bool {
        self.question_bytes_of(author) < MAX_QUESTION_BYTES
    }

    fn question_bytes_of(&self, author: &NodeId) -> usize {
        self.effects.readers.positions.queues.get(author).map_or(0, |queue| queue.question_bytes)
    }

    /// Lets go on what has its writes, and begins the fetches that are due.
    pub(super) fn check_positions(&mut self) {
        for (author, mut queue) in std::mem::take(&mut self.effects.readers.positions.queues) {
            let passed = self.passed_of(&author);
            if queue.checked.replace(passed) != Some(passed) {
                self.effects.readers.positions.cache().lock().note_passed(author, passed);
                for waiter in queue.take_if(|waiter| covers(passed, waiter.ends)) {
                    self.go_on(author, waiter, true);
                }
                self.give_up_at_once(author, &mut queue);
            }

            self.fetch_if_due(author, &mut queue);
            if queue.is_fetching || !queue.waiters.is_empty() {
                self.effects.readers.positions.queues.insert(author, queue);
            }
        }
    }

    /// Ends the waits for writes that the last fetch has not found, and searches again by itself.
    fn give_up_at_once(&mut self, author: NodeId, queue: &mut Queue) {
        let Some(&(missing, tried)) = self.effects.readers.positions.missing.get(&author) else {
            return;
        };
        if self.is_gone(&author) {
            return;
        }

        let is_offline = self.view().is_offline(&author) && !self.is_linked(&author);
        let mut wanted = [NOTHING; 2];
        let given_up = queue.take_if(|waiter| {
            !waiter.is_in_fetch
                && waiter.ends[0] != EVERYTHING
                && (is_offline || covers(missing, waiter.ends))
        });
        for waiter in given_up {
            wanted = later(wanted, waiter.ends);
            self.go_on(author, waiter, false);
        }

        if wanted != [NOTHING; 2] && !queue.is_fetching && tried.elapsed() >= RETRY_EVERY {
            let (since, waiting) = (tried, Waiting::Nobody);
            queue.waiters.push(Waiter { ends: wanted, since, is_in_fetch: false, waiting });
        }
    }

    fn fetch_if_due(&mut self, author: NodeId, queue: &mut Queue) {
        queue.fetch_at = None;
        if queue.is_fetching {
            return;
        }
        let Some(first) = queue.waiters.first() else { return };

        // Deferred writes leave a gap that no frame fills. So once the last frame is here, a wait
        // for further ones would only cost time.
        let is_linked = self.is_linked(&author);
        let newest = Scope::ALL.map(|scope| self.node.store(scope).end_of_records(&author));
        let is_behind_gap = |waiter: &Waiter| {
            !matches!(waiter.waiting, Waiting::Nobody) && covers(newest, waiter.ends)
        };
        let is_urgent =
            first.ends[0] == EVERYTHING || (is_linked && queue.waiters.iter().any(is_behind_gap));

        let due = first.since + if is_linked { GRACE } else { GRACE_WITHOUT_LINK };
        if Instant::now() < due && !is_urgent {
            queue.fetch_at = Some(due);
            return;
        }

        let mut wanted = [NOTHING; 2];
        for waiter in &mut queue.waiters {
            waiter.is_in_fetch = true;
            wanted = later(wanted, waiter.ends);
        }
        queue.is_fetching = true;
        let handle = self.effects.readers.positions.handle.clone();
        let background = handle.background.clone();
        tokio::spawn(background.watch("fetch of missing writes", handle.fetch(author, wanted)));
    }

    /// Ends the waits for which a fetch has run. If it `has_everything` that the author holds, a
    /// later position was lost with a disk, or invented.
    pub(super) fn end_fetch(&mut self, author: NodeId, has_everything: bool) {
        let Some(mut queue) = self.effects.readers.positions.queues.remove(&author) else { return };
        queue.is_fetching = false;
        queue.checked = None;

        let passed = self.passed_of(&author);
        let has_ended = self.is_gone(&author);
        let mut missing = [NOTHING; 2];
        for waiter in queue.take_if(|waiter| waiter.is_in_fetch) {
            let is_over = has_everything || has_ended || covers(passed, waiter.ends);
            if waiter.ends[0] != EVERYTHING && has_ended {
                self.effects.readers.positions.cache().lock().note_passed(author, waiter.ends);
            } else if waiter.ends[0] != EVERYTHING && !is_over {
                missing = later(missing, waiter.ends);
            }
            self.go_on(author, waiter, is_over);
        }

        let positions = &mut self.effects.readers.positions;
        if missing == [NOTHING; 2] {
            positions.missing.remove(&author);
        } else {
            if positions.missing.len() >= MAX_CACHED {
                positions.missing.clear();
            }
            positions.missing.insert(author, (missing, Instant::now()));
        }
        positions.queues.insert(author, queue);
    }

    fn go_on(&mut self, author: NodeId, waiter: Waiter, is_reached: bool) {
        match waiter.waiting {
            // The caller may have stopped waiting.
            Waiting::Caller(reply) => drop(reply.send(is_reached)),
            Waiting::Batch(batch) => self.store_batch(author, batch, is_reached),
            Waiting::Question(id, mut question) => {
                let waited = waiter.since.elapsed().as_millis() as u64;
                question.within_ms = question.within_ms.saturating_sub(waited);
                self.serve_question((author, id), question, (!is_reached).then_some(author));
            }
            Waiting::Nobody => {}
        }
    }

    fn store_batch(&mut self, author: NodeId, mut batch: Vec<Mail>, is_reached: bool) {
        // A node that leaves could no longer return a message. So it stays with its sender.
        if self.effects.writers.is_leaving() {
            return;
        }

        self.clear_reached(author, &mut batch, is_reached);

        if let Some(via) = self.node.peer(&author).filter(|peer| self.node.has_link(*peer)) {
            self.node.handle(self.now, Input::Control(via, &Message::Mail(batch)), self.effects);
        } else if self.node.member(&author).is_some() {
            self.node.take_forwarded(self.now, author, &batch, self.effects);
        }
    }
}

#[cfg(test)]
mod tests {
    use knhk_mesh_core::identity::{Incarnation, Seq};

    use super::*;

    #[test]
    fn the_positions_that_a_leader_hears_during_a_fetch_share_one_waiter() {
        let at = |seq| [(Incarnation(1), Seq(seq)), NOTHING];
        let mut queue = Queue::default();
        queue.add(at(1), Waiting::Nobody);
        queue.waiters[0].is_in_fetch = true;
        queue.is_fetching = true;

        for seq in 2..=1_000 {
            queue.add(at(seq), Waiting::Nobody);
        }
        let ends = Vec::from_iter(queue.waiters.iter().map(|waiter| waiter.ends));
        assert_eq!(ends, [at(1), at(1_000)]);
    }
}
