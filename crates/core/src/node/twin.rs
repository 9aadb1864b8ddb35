//! Twins: two processes with one key, caused by a copied folder or a cloned machine. In each slot
//! the records of the later process win, so the earlier one yields:
//!
//! ```text
//!   a record of the twin arrives ──> writes are refused ──5 s──> Phase::KeyInUse, links end
//!   it replaces a record that the twin cannot have known ──> that one is written to a free slot
//! ```
//!
//! Peers keep one link per key, so the two processes take turns at being connected. That is why the
//! earlier one stays for a while: the twin has to get its records, and it has to see what the twin
//! has written. A turn may be too short for a session, so each one begins with a direct exchange of
//! these records.

use core::cmp::Reverse;
use core::time::Duration;

use super::{Node, Now, Phase, Scope};
use crate::crdt::ValueKind;
use crate::crdt::value::Subject;
use crate::error::WriteError;
use crate::frame::header::MAX_AHEAD;
use crate::frame::{Record, RecordHead, Slot, SlotId, Verified};
use crate::identity::{Incarnation, PeerIx};
use crate::messages::{Close, Lane, Message, Sink};
use crate::time::{Time, WallMs};

/// How long the earlier process stays after it has noticed its twin, or has rescued a record.
const HAND_OVER: Duration = Duration::from_secs(5);
/// The time after its start by which a connected process is assumed to have its key's records.
const CAUGHT_UP_MS: u64 = 10_000;

/// How long a process keeps watching for a twin after its writes were held.
const ALERT: Duration = Duration::from_secs(10);
/// The maximum number of bytes of its newest records that a process sends over a new link.
const MAX_OFFER: usize = 256 * 1024;

#[derive(Default)]
pub(super) struct Twin {
    /// Writes are held until then.
    held_until: Option<Time>,
    /// Until then, each new link begins with an exchange of the records of this key.
    alert_until: Time,
    /// When this process closes its links, if it has met its twin.
    leaves_at: Option<Time>,
}

/// A record whose slot another process with this key has taken.
pub(super) struct Displaced {
    head: RecordHead,
    agent: String,
    payload: Vec<u8>,
}

impl Displaced {
    pub(super) fn of(record: &Record<'_>) -> Self {
        Displaced { head: record.head, agent: record.agent.into(), payload: record.payload.into() }
    }
}

impl Twin {
    pub(super) fn next_timeout(&self) -> Option<Time> {
        self.held_until.into_iter().chain(self.leaves_at).min()
    }

    pub(super) const fn holds_writes(&self) -> bool {
        self.held_until.is_some()
    }
}

fn subject<'a>(record: &Record<'a>) -> Option<Subject<'a>> {
    Subject::of(record.head.kind, record.payload)
}

/// Whether the process of incarnation `by` wrote `new` without knowing `old`. If it knew `old`, it
/// deleted that key on purpose, and the key must not come back.
fn was_unknown(old: &Record<'_>, new: &Record<'_>, by: Incarnation) -> bool {
    if subject(old) == subject(new) {
        return match ValueKind::of(old.head.kind) {
            // A counter share does not show which increments it includes.
            Some(ValueKind::Counter) => false,
            Some(ValueKind::Max | ValueKind::Min) => old.payload != new.payload,
            _ => old.head.hlc > new.head.hlc,
        };
    }
    let started = by.started_ms();
    let (WallMs(old), WallMs(new)) = (old.head.hlc.wall(), new.head.hlc.wall());
    let margin = MAX_AHEAD.as_millis() as u64;
    new.abs_diff(started) <= CAUGHT_UP_MS || old.saturating_add(margin) >= started.min(new)
}

impl Node {
    /// Holds writes until `until`, because another process may be using this key. With `None` they
    /// resume at the next timeout.
    pub fn hold_writes(&mut self, until: Option<Time>) {
        let twin = &mut self.writer.twin;
        twin.held_until = until.or(twin.held_until.map(|_| Time::ZERO));
        twin.alert_until = until.map_or(Time::ZERO, |until| until + ALERT);
    }

    pub(super) fn suspects_twin(&self, now: Now) -> bool {
        self.recovery.is_none() && (self.is_yielding() || now.mono < self.writer.twin.alert_until)
    }

    /// Gives a new peer the newest records of this process, and asks for those of a twin.
    pub(super) fn exchange_own_records(&self, now: Now, peer: PeerIx, sink: &mut dyn Sink) {
        let Some(link) = self.links.get(peer) else { return };
        if !self.suspects_twin(now) {
            return;
        }

        sink.send(&[peer], Lane::Control, &Message::Recover((Scope::Mesh, Slot(0))));
        for scope in Scope::ALL.into_iter().filter(|scope| link.in_scope(*scope).is_some()) {
            let store = self.store(scope);
            let entries = store.entries_by(&self.id()).into_iter();
            let own = entries.filter_map(|entry| Some((store.live_record(entry)?, entry)));
            let mut own: Vec<_> =
                own.filter(|(live, _)| live.incarnation == self.writer_incarnation()).collect();
            own.sort_unstable_by_key(|(live, _)| Reverse(live.seq));
            let mut bytes = 0;
            let newest = own.iter().take_while(|(live, _)| {
                // A record also takes a header and a proof.
                bytes += live.record.payload.len() + 512;
                bytes <= MAX_OFFER
            });
            let newest: Vec<_> = newest.map(|(_, entry)| *entry).collect();
            for message in store.export(&newest, usize::MAX).messages {
                sink.send(&[peer], Lane::Bulk, &Message::Signed(message));
            }
        }
    }

    /// Whether this process has met a later one with its key, and is still handing over its
    /// records.
    #[must_use]
    pub const fn is_yielding(&self) -> bool {
        self.writer.twin.leaves_at.is_some()
    }

    /// The phase as applications see it.
    pub(super) const fn shown_phase(&self) -> Phase {
        if self.is_yielding() && self.phase.takes_part() { Phase::KeyInUse } else { self.phase }
    }

    /// Stops writing, because a newer process uses the same key. If both went on, each would start
    /// higher incarnations than the other, and this could end in a fork.
    pub(super) fn yield_to_twin(&mut self, now: Now, sink: &mut dyn Sink) {
        if !self.phase.takes_part() || self.is_yielding() {
            return;
        }
        self.refuse_waiting(&WriteError::KeyInUse, sink);
        let stays = if self.phase == Phase::Ready { HAND_OVER } else { Duration::ZERO };
        self.writer.twin.leaves_at = Some(now.mono + stays);
        self.twin_timeout(now, sink);
    }

    pub(super) fn twin_timeout(&mut self, now: Now, sink: &mut dyn Sink) {
        let twin = &mut self.writer.twin;
        twin.held_until.take_if(|until| *until <= now.mono);
        if twin.leaves_at.take_if(|at| *at <= now.mono).is_some() && self.phase.takes_part() {
            self.sign_pending(now, sink);
            self.recovery = None;
            self.phase = Phase::KeyInUse;
            let links: Vec<_> = self.linked().collect();
            links.into_iter().for_each(|peer| self.end_link(peer, Close::Duplicate, sink));
        }
    }

    /// The records of this node that would be lost by merging `message`, if it comes from a twin.
    pub(super) fn displaced_by(
        &mut self,
        now: Now,
        scope: Scope,
        message: &Verified,
        sink: &mut dyn Sink,
    ) -> Vec<Displaced> {
        let fields = &message.header().fields;
        let own = self.writer_incarnation();
        if self.phase != Phase::Ready || fields.incarnation <= own || fields.author != self.id() {
            return Vec::new();
        }
        // Sign first, or queued records would be acknowledged and then lose their slots.
        self.sign_pending(now, sink);
        let by_mesh_time = Now { wall: self.mesh_time(now), ..now };
        let is_twin =
            self.is_yielding() || self.writer.is_of_other_process(fields, own, by_mesh_time);
        let (writer, ctx) = self.writer_and_context(now, scope);
        let mut displaced = Vec::new();
        for leaf in message.leaves() {
            let Some(new) = message.record(leaf) else { continue };
            for entry in ctx.store.effect_of(message, leaf).dropped() {
                let Some(old) = ctx.store.live_record(entry) else { continue };
                // An earlier process knew what this one found on its disk.
                let is_at_risk = old.incarnation == own || (is_twin && old.incarnation < own);
                if is_at_risk
                    && old.subject().is_some()
                    && was_unknown(&old.record, &new, fields.incarnation)
                    && writer.needs(ctx, &old)
                {
                    displaced.push(Displaced::of(&old.record));
                }
            }
        }
        displaced
    }

    /// Rewrites displaced records. It takes free slots from the end, because a twin usually takes
    /// them in ascending order. Returns whether all have found a slot.
    pub(super) fn rescue(&mut self, now: Now, scope: Scope, displaced: Vec<Displaced>) -> bool {
        if displaced.is_empty() {
            return true;
        }
        let leaves_at = &mut self.writer.twin.leaves_at;
        *leaves_at = leaves_at.map(|_| now.mono + HAND_OVER);
        let (writer, ctx) = self.writer_and_context(now, scope);
        let mut pools = [Slot::SMALL, Slot::LARGE].map(|all| all.rev().map(Slot).map(SlotId::from));
        let mut has_all = true;
        for Displaced { head, agent, payload } in displaced {
            let pool =
                &mut pools[usize::from(payload.len() > Slot(Slot::SMALL.start).max_payload())];
            let unused = pool.find(|slot| writer.own_record(ctx, *slot).is_none());
            let slot = unused.or_else(|| writer.take_slot(ctx, payload.len(), false).ok());
            if let Some(slot) = slot {
                writer.push_new(ctx, slot, head, &agent, &payload);
            } else {
                has_all = false;
            }
        }
        has_all
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::config::{Config, Settings};
    use crate::crdt::{Key, Op};
    use crate::frame::{Job, Unverified, verify};
    use crate::identity::{Keypair, NodeId};
    use crate::messages::sink::{PersistId, WriteId};
    use crate::messages::{Input, Persist, Receipt};
    use crate::node::Restored;
    use crate::telemetry::Event;

    const PEER: NodeId = NodeId([2; 32]);

    /// A disk that stores at once.
    #[derive(Default)]
    struct Disk {
        unanswered: Vec<PersistId>,
        records: Vec<Bytes>,
        outcomes: Vec<Result<(), WriteError>>,
    }

    impl Sink for Disk {
        fn persist(&mut self, batch: Persist) {
            self.unanswered.push(batch.id);
            self.records.extend(batch.records.into_iter().map(|record| record.bytes));
        }
        fn done(&mut self, _: WriteId, outcome: Result<Receipt, WriteError>) {
            self.outcomes.push(outcome.map(drop));
        }
        fn send(&mut self, _: &[PeerIx], _: Lane, _: &Message) {}
        fn changed(&mut self, _: Scope, _: ValueKind, _: &[u8]) {}
        fn connect(&mut self, _: NodeId, _: bool) {}
        fn disconnect(&mut self, _: PeerIx, _: Close) {}
        fn emit(&mut self, _: Event) {}
    }

    struct Process {
        node: Node,
        disk: Disk,
        now: Now,
    }

    fn at(ms: u64) -> Now {
        Now { mono: Time::from_ms(ms), wall: WallMs(1_000_000_000 + ms) }
    }

    fn key(name: &str) -> Key {
        Key::try_from(name.as_bytes()).unwrap()
    }

    impl Process {
        fn start(ms: u64, restored: &Restored) -> Self {
            let settings = Settings::new(Config { has_disk: true, ..Config::default() }).unwrap();
            let signer = Box::new(Keypair::from_secret(&[1; 32]));
            let node = Node::new(settings, signer, restored, 1, at(ms));
            let mut process = Process { node, disk: Disk::default(), now: at(ms) };
            process.wait(0);
            process
        }

        fn copy(&self) -> Restored {
            let incarnation = Some(self.node.writer_incarnation());
            Restored { incarnation, records: self.disk.records.clone(), ..Restored::default() }
        }

        fn handle(&mut self, input: Input<'_>) {
            self.node.handle(self.now, input, &mut self.disk);
            while let Some(id) = self.disk.unanswered.pop() {
                self.node.handle(self.now, Input::Persisted(id, Ok(())), &mut self.disk);
            }
        }

        fn wait(&mut self, ms: u64) {
            self.now = at(self.now.mono.0 / 1_000_000 + ms);
            self.handle(Input::Timeout);
        }

        fn write(&mut self, op: &Op) -> Option<Result<(), WriteError>> {
            self.handle(Input::Write(WriteId(0), Scope::Mesh, "", op));
            self.wait(10);
            self.disk.outcomes.pop()
        }

        fn set(&mut self, name: &str, value: &'static str) -> Option<Result<(), WriteError>> {
            self.write(&Op::Set { key: key(name), value: value.into(), ttl: None })
        }

        fn get(&self, name: &str) -> Option<Bytes> {
            Some(self.node.store(Scope::Mesh).get(&key(name), self.now.wall)?.value)
        }

        /// A peer brings the current records of `twin`.
        fn learn_from(&mut self, twin: &Process) {
            self.now.mono = self.now.mono.max(twin.now.mono);
            self.wait(10);
            self.handle(Input::LinkUp { node: PEER, dialled: true });
            let via = self.node.peer(&PEER).unwrap();
            let store = twin.node.store(Scope::Mesh);
            for bytes in store.export(&store.entries_by(&twin.node.id()), usize::MAX).messages {
                let job = Job::new(Unverified::read(&bytes).unwrap(), self.node.settings.mesh);
                self.handle(Input::Verified(via, Lane::Bulk, &verify(job).unwrap()));
            }
            self.wait(10);
        }
    }

    fn first() -> Process {
        Process::start(0, &Restored { new_key: true, ..Restored::default() })
    }

    #[test]
    fn the_earlier_process_saves_what_its_twin_wrote_over_and_then_ends() {
        let mut earlier = first();
        earlier.set("both", "before");
        let copy = earlier.copy();
        earlier.set("since the copy", "kept");
        let mut later = Process::start(1_000, &copy);
        for name in ["a", "b", "both"] {
            assert_eq!(later.set(name, "later"), Some(Ok(())));
        }
        earlier.wait(1_500);
        for name in ["meanwhile", "both"] {
            assert_eq!(earlier.set(name, "kept"), Some(Ok(())));
        }
        earlier.learn_from(&later);
        assert_eq!(earlier.set("more", "no"), Some(Err(WriteError::KeyInUse)));
        later.learn_from(&earlier);
        for name in ["since the copy", "meanwhile", "both"] {
            assert_eq!(later.get(name), Some("kept".into()), "{name}");
        }
        assert_eq!([later.get("a"), later.get("b")], [Some("later".into()), Some("later".into())]);
        assert_eq!(later.set("both", "last"), Some(Ok(())));
        assert_eq!(later.get("both"), Some("last".into()));
        earlier.wait(5_000);
        assert_eq!((earlier.node.phase, earlier.node.links.len()), (Phase::KeyInUse, 0));
    }

    #[test]
    fn a_process_that_slept_does_not_bring_back_what_its_twin_deleted() {
        let mut earlier = first();
        earlier.set("old", "value");
        let mut later = Process::start(60_000, &earlier.copy());
        later.wait(60_000);
        later.write(&Op::Delete { key: key("old") });
        later.wait(2_000);
        later.set("new", "in the same slot");
        earlier.learn_from(&later);
        assert!(earlier.node.is_yielding());
        assert_eq!(earlier.get("old"), None);
    }

    #[test]
    fn held_writes_wait_until_the_time_is_over_or_they_are_let_go() {
        let mut process = first();
        for (until, wait) in [(Some(Time::from_ms(3_000)), 3_000), (None, 0)] {
            process.node.hold_writes(Some(Time::from_ms(1_000_000)));
            assert_eq!(process.set("k", "v"), None);
            process.node.hold_writes(until);
            process.wait(wait);
            process.wait(10);
            assert_eq!(process.disk.outcomes.pop(), Some(Ok(())));
        }
    }

    #[test]
    fn two_copies_of_a_disk_from_the_future_start_different_incarnations() {
        let future = Restored { incarnation: Some(Incarnation(1 << 60)), ..Restored::default() };
        let [one, two] = [0, 7].map(|ms| Process::start(ms, &future).node.writer_incarnation());
        assert!(one != two && one.min(two) > Incarnation(1 << 60));
    }
}
