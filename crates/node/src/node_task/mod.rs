//! The task that owns a node. All inputs of the node pass through it, one at a time, and all
//! effects leave through `effects::Effects`. Other modules reach it only through [`NodeHandle`].
//!
//! ```text
//!   transport events ─┐                     ┌─ Link::send (each message is encoded once)
//!   commands ─────────┼─> Node::handle ─────┼─ disk, then Input::Persisted
//!   disk answers ─────┤                     ├─ replies, watches
//!   timer ────────────┘                     └─ dials
//! ```
//!
//! A received frame is checked, verified, merged and forwarded without another task in between. In
//! one turn of its loop, the task handles what is ready, up to a limit, and then yields.

pub mod addresses;
mod admission;
mod arrivals;
mod audit;
pub mod budget;
mod catch_up;
mod compaction;
pub mod dedup;
mod deliveries;
mod dialler;
mod disk;
mod effects;
mod expiries;
pub mod guarded;
mod handle;
pub mod hashes;
pub mod inboxes;
mod intake;
mod link_limit;
mod links;
mod mail_traces;
pub mod observer;
mod open_upgrade;
mod overload;
mod peer_cache;
mod peers;
pub mod position;
pub mod positions;
pub mod questions;
mod reachability;
mod readers;
mod receive_queue;
mod relays;
mod reporter;
mod requests;
pub mod seeds;
pub mod spans;
mod spawn;
mod tcp;
mod throttle;
pub mod topics;
mod unconfirmed;
mod unlisted;
mod view;
pub mod watch;
mod watchdog;
mod withheld;
mod writers;

use std::collections::VecDeque;
use std::mem::take;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use knhk_mesh_core::identity::{NodeId, PeerIx, Scope};
use knhk_mesh_core::messages::sink::Caller;
use knhk_mesh_core::messages::{Call, Close, Input, Sink};
use knhk_mesh_core::node::{Contacts, Mark, Node, Phase};
use knhk_mesh_core::partition::PartitionStatus;
use knhk_mesh_core::time::Now;
use knhk_mesh_net::admission::{Trust, addresses_of_inviter};
use knhk_mesh_net::transport::{Down, Event, Link, Transport};
use knhk_mesh_store::{Answer, OthersThread};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::clock::Clock;
use crate::dropped::Dropped;
use crate::events::Member;
use crate::fs::key_file;
use addresses::OwnAddresses;
use effects::Effects;
use handle::{Command, Function, Waiter};
use observer::Shell;
use receive_queue::ReceiveQueue;
use watchdog::Watchdog;

pub use dialler::Dialler;
pub use guarded::Write;
pub use handle::Network;
pub use handle::{Begun, Farewell, Forwarded, MakeObserver, NodeHandle, NodeOwner};
pub(crate) use handle::{CommandQueue, Connectivity};
pub use links::LinkInfo;
pub(crate) use overload::Overload;
pub use peer_cache::PeerCache;
pub use requests::Requests;
pub use spawn::{Parts, Shared};
pub use view::NodeView;

/// Most commands that are handled before other tasks run: the writes of a full frame.
const COMMANDS_PER_TURN: usize = 128;
/// How often the node learns which links are up and their round-trip times.
const REFRESH_EVERY: Duration = Duration::from_secs(5);
/// At shutdown, the timeout for the disk, and then for the links.
const STOP_GRACE: Duration = Duration::from_secs(1);
/// The most that the lag of the node adds to the timeout for the links.
const MAX_LAG_GRACE: Duration = Duration::from_secs(3);

/// Mutable access to the node and its effects, for the function of a [`Command::Run`].
struct TaskContext<'a> {
    node: &'a mut Node,
    effects: &'a mut Effects,
    now: Now,
    clock: &'a Clock,
    transport: &'a Transport,
}

/// A node with its transport, disk and clock.
struct NodeTask {
    node: Node,
    effects: Effects,
    clock: Clock,
    /// `None` if many nodes run in this process.
    addresses: Option<OwnAddresses>,
    transport: Transport,
    events: mpsc::Receiver<Event>,
    received: ReceiveQueue,
    commands: mpsc::Receiver<Command>,
    /// Tells the handles whether the throttle is active.
    limits_writes: Arc<AtomicBool>,
    /// Tells the handles whether the node has [caught up](catch_up).
    caught_up: tokio::sync::watch::Sender<bool>,
    was_recovering: bool,
    /// Functions that wait until the state shows every write that was acknowledged before them.
    functions: VecDeque<(Mark, Function)>,
    /// The callers that wait until a condition holds.
    waiters: Vec<Waiter>,
    /// The callers of [`NodeHandle::sleep_coalesced`], each with its earliest time.
    sleepers: Vec<(Instant, oneshot::Sender<()>)>,
    trust: Arc<Trust>,
    open_upgrade: open_upgrade::OpenUpgrade,
    peer_cache: PeerCache,
    watchdog: Watchdog,
    /// The key file, if the key has never been used. It is marked as used with the first commit.
    unused_key: Option<PathBuf>,
    compaction: compaction::Compaction,
}

/// Why the task ends.
enum End {
    /// A handle stopped the node.
    Stopped(oneshot::Sender<()>),
    /// A drill kills the node.
    Crashed(oneshot::Sender<()>),
    /// The last handle was dropped.
    Dropped,
}

impl NodeTask {
    /// Runs until a handle stops the node or the last handle is dropped.
    async fn run(mut self) {
        let end = self.handle_inputs().await;
        if let End::Crashed(_reply) = end {
            // The caller waits until the reply is dropped.
            return self.abandon_files().await;
        }
        self.context().end_questions();
        self.effects.disk.withheld.expire_barriers();
        self.effects.release_calls();
        let mut grace = Duration::ZERO;
        if matches!(end, End::Stopped(_)) {
            self.flush().await;
            // A node that lacks CPU time needs longer to send its last record, which says that it
            // stops or leaves.
            grace = STOP_GRACE + MAX_LAG_GRACE.min(4 * self.effects.meter.lag());
        }
        self.transport.shutdown(grace).await;
        if let Some(others) = self.effects.disk.others.take() {
            others.close_with(self.node.saved_topics()).await;
        }
        self.effects.disk.store.close();
        while let Some(answer) = self.effects.disk.store.answer().await {
            self.stored(answer);
        }
        drop(self);
        if let End::Stopped(reply) = end {
            // The caller may have stopped waiting.
            let _ = reply.send(());
        }
    }

    /// Frees the address and the folder, without saving or answering anything.
    async fn abandon_files(mut self) {
        self.effects.disk.store.abandon();
        self.transport.shutdown(Duration::ZERO).await;
        if let Some(others) = self.effects.disk.others.take() {
            others.close().await;
        }
        while self.effects.disk.store.answer().await.is_some() {}
    }

    async fn handle_inputs(&mut self) -> End {
        let denied: Vec<NodeId> = self.node.store(Scope::Mesh).denials().map(|d| d.node).collect();
        for node in denied.into_iter().chain(self.node.frozen()) {
            self.effects.links.note_denied(node);
        }
        self.input(Input::Proof(self.trust.own_proof()));
        self.trust.begin_to_admit();
        let trust = Arc::clone(&self.trust);
        let timer = tokio::time::sleep_until(Instant::now());
        tokio::pin!(timer);
        // At once, so that a node that restarts dials its former peers without a pause.
        let mut next_refresh = Instant::now();
        let mut turn_ended = Instant::now();
        loop {
            self.tell_contacts();
            self.update_link_limit();
            self.effects.has_more = true;
            tokio::select! {
                biased;
                Some(answer) = self.effects.disk.store.answer() => self.stored(answer),
                Some(request) = OthersThread::request(&mut self.effects.disk.others) => {
                    self.rewrite_others(request);
                }
                () = trust.updated() => self.admission_updated(),
                () = std::future::ready(()), if !self.received.is_empty() => {}
                Some(event) = self.events.recv() => self.received.push(event, Instant::now()),
                command = self.commands.recv() => {
                    self.tell_others_unstored();
                    if let Some(end) = self.command(command) {
                        return end;
                    }
                }
                () = &mut timer => {}
            }
            self.tell_others_unstored();
            let due = timer.deadline().max(turn_ended);
            self.measure_lag(due);
            self.receive();
            // Commands make progress even if there are always events.
            for _ in 0..COMMANDS_PER_TURN {
                let Ok(command) = self.commands.try_recv() else { break };
                if let Some(end) = self.command(Some(command)) {
                    return end;
                }
            }
            self.release_throttled();
            self.measure_timer(due);
            self.end_turn(&mut next_refresh);
            let deadline = self.next_timer();
            if timer.deadline() != deadline {
                timer.as_mut().reset(deadline);
            }
            turn_ended = Instant::now();
            if !self.received.is_empty() || !self.commands.is_empty() {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Signs the writes of the turn, and runs what is due.
    fn end_turn(&mut self, next_refresh: &mut Instant) {
        self.effects.has_more = false;
        let has_reader = !(self.functions.is_empty() && self.effects.writers.unchecked.is_empty());
        self.node.sign_due(self.clock.now(), has_reader, &mut self.effects);
        self.follow_up();
        if Instant::now() >= *next_refresh {
            *next_refresh = Instant::now() + REFRESH_EVERY;
            self.follow_open_upgrade();
            self.cap_links();
            self.refresh_links();
            self.report_live_records();
        }
        self.check_clock();
        self.check_addresses();
        self.fire_timers();
        self.check_catch_up();
        self.report_expiries();
        self.run_functions();
        self.context().check_positions();
        self.follow_up();
        self.context().serve_inboxes();
        self.follow_up();
        self.wake_waiters();
        self.show_observer();
    }

    /// Tells the node whether its seeds have answered, from which it infers if it has seen its
    /// mesh.
    fn tell_contacts(&mut self) {
        self.node.set_contacts(match self.effects.peers.dialler.contacts() {
            Contacts::None if !self.peer_cache.is_empty() => Contacts::Answered,
            contacts => contacts,
        });
    }

    fn fire_timers(&mut self) {
        // Only once per turn, even if the node's next timeout is already in the past.
        if self.node.next_timeout() <= self.clock.now().mono {
            self.input(Input::Timeout);
        }
        if self.effects.peers.reachability.is_due(self.clock.now().mono) {
            self.context().check_reachability();
            self.context().report_presence();
            self.follow_up();
        }
        self.effects.release_calls();
        for node in self.effects.peers.dialler.dial_due(Instant::now(), &self.transport) {
            self.input(Input::DialFailed(node));
        }
    }

    /// The node has a timer at least every 2 s, so links and addresses need none of their own.
    fn next_timer(&self) -> Instant {
        let dial = self.effects.peers.dialler.next_due();
        let node = self.clock.instant(self.node.next_timeout());
        let others = [
            dial,
            self.effects.readers.questions.next_due,
            self.effects.readers.positions.next_due(),
            self.effects.disk.withheld.next_deadline(),
            self.effects.writers.throttle.next_deadline(),
            self.effects.catch_up.as_ref().and_then(|catch_up| catch_up.deadline),
            self.effects.readers.watchers.next_check,
            self.effects.peers.reachability.deadline().map(|time| self.clock.instant(time)),
        ];
        others.into_iter().flatten().fold(node, Instant::min)
    }

    /// If the addresses of this machine changed or it slept, announces them and dials again.
    fn check_addresses(&mut self) {
        let Some(own) = &mut self.addresses else { return };
        if Instant::now() < own.next_check
            || !own.check(self.transport.current_addr(), self.clock.now().wall)
        {
            return;
        }
        let mut addresses = own.all().to_vec();
        // Without a network, only loopback is left. The machine may come back to its old addresses.
        if addresses.iter().all(|address| address.ip().is_loopback())
            && !self.node.addresses().iter().all(|address| address.ip().is_loopback())
        {
            addresses.clear();
        }
        self.effects.peers.dialler.reset_backoffs(Instant::now());
        self.input(Input::Moved(&addresses));
    }

    /// Handles an event of the transport.
    fn event(&mut self, event: Event) {
        match event {
            // The receive queue has taken it apart.
            Event::Batch { .. } => {}
            Event::Up(link) if !self.check_new_link(&link) => {}
            Event::Up(link) => {
                let node = link.node();
                self.log_link(&link, None);
                self.end_old_link(&link);
                self.support(&link);
                let dialled = link.dialled();
                self.effects.peers.dialler.link_up(&link);
                self.peer_cache.note(&link);
                self.notice_link(&link);
                if let Some(took) = link.handshake() {
                    self.effects.observe(|observer| observer.connected(took));
                }
                match self.node.add_peer(self.clock.now(), node, &mut self.effects) {
                    Some(peer) => {
                        self.effects.links.insert(peer, link);
                        self.effects.readers.positions.link_up();
                        self.effects.writers.unconfirmed.link_up();
                        if let Some(catch_up) = &mut self.effects.catch_up {
                            catch_up.link_up(peer, self.node.mesh_time(self.clock.now()));
                        }
                        self.effects.peers.reachability.note_heard(&self.node, node);
                        self.input(Input::LinkUp { node, dialled });
                        self.send_requests(node);
                    }
                    None => link.close(Close::Full),
                }
            }
            Event::Down { link, why, .. } => {
                let ended = self.effects.links.peer(link).and_then(|it| self.effects.links.get(it));
                ended.inspect(|ended| self.log_link(ended, Some(why)));
                ended.inspect(|ended| self.effects.peers.dialler.note_refusal(ended.addr(), why));
                self.effects.peers.dialler.link_down(link, why, Instant::now());
                self.suspect_twin(link, why);
                if let Some(peer) = self.effects.links.remove(link) {
                    self.effects.peers.reachability.link_down(&self.node, peer, why);
                    self.link_down(peer);
                }
                if self.effects.links.is_empty() {
                    self.effects.peers.dialler.retry_seeds(Instant::now());
                }
            }
            Event::DialFailed { target, why } => {
                let linked = self.effects.links.has(target.node.as_ref());
                let now = Instant::now();
                let peers = &mut self.effects.peers;
                if let Some(node) = peers.dialler.dial_failed(target, &why, linked, now) {
                    peers.reachability.dial_failed(&self.node, node, &why);
                    let is_full = why.is_at_capacity();
                    self.input(if is_full { Input::NoRoom(node) } else { Input::DialFailed(node) });
                }
            }
            // Any stranger can dial this node, so only members count.
            Event::OtherVersion { node, addr, version } => {
                if self.node.registry().is_known(&node) {
                    let now = Instant::now();
                    self.effects.peers.dialler.note_version(Some(node), addr, version, now);
                }
            }
            Event::Unversioned { node, reply } => {
                // The handshake may have ended meanwhile.
                let _ = reply.send(self.node.outdated_version(&node));
            }
            Event::OtherUser { node, is_expected, reply } => self.admit(node, is_expected, reply),
            Event::Find { member, reply } => {
                // Strangers ask this in order to join, so they only need inviters.
                let found = addresses_of_inviter(&self.node, &member);
                // The node that asked may have given up.
                let _ = reply.send(found.unwrap_or_default());
            }
        }
    }

    /// Logs that `link` is up, or why it has `ended`.
    fn log_link(&self, link: &Link, ended: Option<Down>) {
        tracing::debug!(
            target: "knhk_mesh::links",
            name = Member::known_to(&self.node, link.node()).name,
            address = %link.addr(),
            dialled = link.dialled(),
            cause = ended.map(tracing::field::display),
            "link {}",
            if ended.is_some() { "closed" } else { "opened" }
        );
    }

    fn link_down(&mut self, peer: PeerIx) {
        if let Some(node) = self.node.registry().get(peer).map(|peer| peer.id) {
            self.context().lose_questions(node);
            self.effects.peers.requests.requeue(node);
        }
        self.input(Input::LinkDown(peer));
        if self.effects.links.is_empty() {
            self.effects.links.forget_hello_digest();
        }
    }

    fn context(&mut self) -> TaskContext<'_> {
        let NodeTask { node, effects, clock, transport, .. } = self;
        TaskContext { node, effects, now: clock.now(), clock, transport }
    }

    fn show_observer(&mut self) {
        let Some((mut observer, services)) = self.effects.observer.take() else { return };
        let NodeTask { node, effects, transport, events, received, clock, .. } = self;
        let shell = Shell {
            links: &effects.links,
            store: &effects.disk.store,
            others: effects.disk.others.as_ref(),
            services: &*services,
            transport,
            unread: events.len() + received.len(),
        };
        observer.turn(node, clock.now(), &shell);
        self.effects.observer = Some((observer, services));
    }

    /// Executes a command. Returns a value if the task has to end.
    fn command(&mut self, command: Option<Command>) -> Option<End> {
        match command {
            None => return Some(End::Dropped),
            Some(Command::Stop { farewell, reply }) => {
                if farewell != Farewell::Crash {
                    self.effects.writers.throttle.end();
                    self.release_throttled();
                }
                self.effects.has_more = false;
                match farewell {
                    Farewell::Crash => return Some(End::Crashed(reply)),
                    Farewell::None => self.node.sign_all(self.clock.now(), &mut self.effects),
                    Farewell::Silent => self.node.stop(self.clock.now(), &mut self.effects),
                    _ => self.input(Input::Leave { purge: farewell == Farewell::Purge }),
                }
                self.run_functions();
                return Some(End::Stopped(reply));
            }
            Some(Command::Write(write)) => self.throttle_write(write),
            Some(Command::RemoveMail { agent, ids, reply }) => {
                let id = self.effects.writers.expect_reply(reply, None);
                self.effects.readers.inboxes.lock().remove(&agent, &ids);
                self.node.remove_mail(self.clock.now(), id, &agent, &ids, &mut self.effects);
                self.follow_up();
            }
            Some(Command::Throttle(held)) => self.effects.writers.throttle.hold(held),
            Some(Command::Wait(waiter)) => self.waiters.push(waiter),
            Some(Command::WakeAfter(time, reply)) => self.sleepers.push((time, reply)),
            Some(Command::Guarded(guarded)) => self.throttle_guarded(guarded),
            Some(Command::Request { to, body, may_resend, reply }) => {
                self.effects.peers.requests.add(to, body, may_resend, reply);
                self.send_requests(to);
            }
            Some(Command::Answer { to, call }) => self.send_call(to, call),
            Some(Command::Deny { denial, keeping, reply }) => self.deny(&denial, keeping, reply),
            Some(Command::RunNow(function)) => {
                function(&mut self.context());
                self.follow_up();
            }
            Some(Command::Run(function)) => {
                self.functions.push_back((self.node.mark(), function));
                self.run_functions();
            }
        }
        None
    }

    /// Sends the requests that wait for `node`, or dials it.
    fn send_requests(&mut self, node: NodeId) {
        let link = self.node.peer(&node).and_then(|peer| self.effects.links.get(peer));
        if node == self.node.id() || link.is_some() || self.effects.links.has(Some(&node)) {
            for call in self.effects.peers.requests.take_unsent(&node) {
                self.send_call(node, call);
            }
        } else if self.effects.peers.requests.begin_dial(node, Instant::now()) {
            self.dial(node, true);
        }
    }

    fn send_call(&mut self, node: NodeId, call: Call) {
        if node == self.node.id() {
            let region = self.node.settings().region.clone();
            self.effects.call(Caller { node, region, may_lead: true }, &call);
        } else {
            let price = self.node.price_of_call(call.body.len());
            self.effects.peers.requests.budgets.count(node, price);
            self.node.send_call(self.clock.now(), &node, call, &mut self.effects);
        }
    }

    /// Runs the queued functions and guarded writes for which the state is now new enough.
    fn run_functions(&mut self) {
        self.check_waiting();
        while self.functions.front().is_some_and(|(mark, _)| self.node.shows(*mark))
            && let Some((_, function)) = self.functions.pop_front()
        {
            function(&mut self.context());
        }
    }

    /// Replies to the sleepers that are due, and to the waiters whose condition holds. Forgets the
    /// waiters that have given up.
    fn wake_waiters(&mut self) {
        let now = Instant::now();
        for (_, reply) in self.sleepers.extract_if(.., |(earliest, _)| *earliest <= now) {
            // The sleep may have timed out.
            let _ = reply.send(());
        }

        for mut waiter in take(&mut self.waiters) {
            if waiter.reply.is_closed() {
                continue;
            }
            if (waiter.condition)(&mut self.context()) {
                let _ = waiter.reply.send(());
            } else {
                self.waiters.push(waiter);
            }
        }
    }

    /// Handles the disk's answer to a batch.
    fn stored(&mut self, (id, result): Answer) {
        self.effects.disk_answered(id, &result);
        self.mark_key_used(&result);
        self.input(Input::Persisted(id, result));
    }

    /// Marks the key as used after the first commit, which holds the node's incarnation, and before
    /// the node sends anything. If the process is killed in between, the commit itself tells the
    /// next start that the key was used.
    fn mark_key_used<E>(&mut self, stored: &Result<(), E>) {
        if stored.is_ok()
            && let Some(file) = self.unused_key.take()
        {
            // This blocks on the disk, but only once for each key. In a read-only folder the mark
            // stays.
            key_file::mark_used(&file).or_warn("the key cannot be marked as used");
        }
    }

    /// Gives an input to the node, and then handles its follow-ups.
    fn input(&mut self, input: Input<'_>) {
        self.node.handle(self.clock.now(), input, &mut self.effects);
        self.follow_up();
    }

    /// Handles what the node's effects have queued: stored batches, full lanes, denials and dials.
    fn follow_up(&mut self) {
        while let Some((id, result)) = self.effects.disk.take_immediate_answer() {
            self.mark_key_used(&result);
            self.node.handle(self.clock.now(), Input::Persisted(id, result), &mut self.effects);
        }
        // What the node sends in answer may find the lane full again. That is not reported.
        for (peer, lane) in self.effects.links.take_congested() {
            self.node.handle(self.clock.now(), Input::Congested(peer, lane), &mut self.effects);
        }
        self.effects.audit.write(&self.node);
        if self.effects.reporter.has_pending() {
            self.context().report_events();
        }
        for node in self.effects.links.take_denied() {
            self.exclusion_changed(node);
        }
        self.effects.links.close_denied();
        for (node, urgent) in self.effects.peers.take_dials() {
            self.dial(node, urgent);
        }
    }

    /// Dials a member. An `urgent` dial skips the backoff.
    fn dial(&mut self, node: NodeId, urgent: bool) {
        self.dial_relays_of(node);
        let addresses = self.peer_cache.complete(&node, self.node.addresses_of(&node));
        let now = Instant::now();
        let linked = self.effects.links.has(Some(&node));
        if urgent && (linked || self.effects.peers.dialler.is_dialling(&node)) {
            self.transport.dial_again(node, &addresses);
            return;
        }
        if urgent {
            self.effects.peers.dialler.reset_backoff(&node, now);
        }
        self.effects.peers.dialler.dial_member(node, &addresses, now, &self.transport);
    }

    /// Tells the node which peers are linked and their round-trip times. A link that is up counts
    /// as a contact, because a silent one ends by itself.
    fn refresh_links(&mut self) {
        let now = self.clock.now().mono;
        for (peer, rtt) in self.effects.links.round_trips() {
            self.node.registry_mut().touch(peer, now);
            if let Some(rtt) = rtt {
                self.input(Input::Rtt(peer, rtt));
            }
        }
        if self.node.partition() != PartitionStatus::Healthy {
            // A seed may have links with the members on the other side.
            self.effects.peers.dialler.retry_seeds(Instant::now());
        }
        if self.node.is_retired(&self.node.id())
            && self.node.status(self.clock.now()).phase == Phase::Denied
        {
            self.effects.peers.dialler.stop();
        }
        self.node.registry_mut().rebuild_near();
        self.peer_cache.update(&self.node, Instant::now());
        self.renew_pass();
        self.try_udp();
        self.refresh_relays();
        for node in self.effects.peers.unlisted.next_round(&self.node) {
            self.dial(node, false);
        }
        if self.effects.links.is_empty() {
            for (node, addresses) in self.peer_cache.draw() {
                let now = Instant::now();
                self.effects.peers.dialler.dial_member(node, &addresses, now, &self.transport);
            }
        }
    }

    /// Waits a bounded time for the disk to answer.
    async fn flush(&mut self) {
        let deadline = Instant::now() + STOP_GRACE;
        while self.effects.disk.last_unanswered().is_some() {
            match tokio::time::timeout_at(deadline, self.effects.disk.store.answer()).await {
                Ok(Some(answer)) => self.stored(answer),
                Ok(None) | Err(_) => return,
            }
        }
    }
}
