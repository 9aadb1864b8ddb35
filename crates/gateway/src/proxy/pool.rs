//! The caller's node: lets calls wait for a slot at any of the servers with one name (ADR 0127).
//!
//! A pool asks the least busy servers for as many slots as calls wait. If all are busy, it has one
//! open request at each. Whichever slot comes first goes to the call that has waited longest.
//!
//! Suspect servers get only trial calls while there is a better one (ADR 0141). Requests for
//! metadata have a pool of their own, so they never wait behind other calls.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use futures_util::stream::{self, BoxStream, SelectAll, Stream, StreamExt};
use hyper::StatusCode;
use knhk_mesh::identity::NodeId;
use knhk_mesh::streams::StreamError;
use knhk_mesh::{AgentState, FoundAgent, Mesh, Stopped};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::POOL;
use super::health::Tier;
use super::members::{self, Channel, Servers, Subscriptions};
use super::slots::Load;
use crate::error::{Code, Error};

/// The most pools of a listener: one for each calling agent and name.
const MAX_POOLS: usize = 256;
const MAX_NAMED: usize = 32;
const MAX_WAITING: u32 = 8_192;
/// A pool ends after this long without a call.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the index of agents is searched for further servers.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// How long a new pool waits for the load of all its servers, before it chooses one.
const START_TIMEOUT: Duration = Duration::from_millis(250);
/// The pause after a server has refused a connection, or two nodes have too many streams.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The most calls of a pool to one server, which leaves some of the 128 streams between two nodes
/// to others. A server without a concurrency is taken to have so many slots.
const MAX_OPEN: u32 = 120;
/// Other servers get so many calls between two trial calls. With the pause alone, each call of an
/// occasional caller would be a trial.
const CALLS_PER_TRIAL: u64 = 25;
/// A call that has waited so long, or half of its limit, may be the next trial before its turn.
const URGENT_AFTER: Duration = Duration::from_secs(10);
/// A server that seems frozen may only be busy. So calls wait so long for it, before a failing
/// server gets them all.
const FROZEN_GRACE: Duration = Duration::from_secs(15);

/// How calls use all servers with one name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct PoolOptions {
    /// The names or ids of up to 32 limited members whose servers are used too.
    pub with: Vec<String>,
    /// How long a call waits for a slot (default 60 s).
    pub wait_ms: u64,
    /// How many calls wait, from 1 to 8,192 (default 1,024).
    pub max_waiting: u32,
}

impl Default for PoolOptions {
    fn default() -> Self {
        PoolOptions { with: Vec::new(), wait_ms: 60_000, max_waiting: 1_024 }
    }
}

impl PoolOptions {
    /// The most calls that one pool has open at one server.
    pub const MAX_OPEN: u32 = MAX_OPEN;

    pub(super) fn parse(json: &[u8], address: &str) -> Result<Self, Error> {
        let options: Self = serde_json::from_slice(json)
            .map_err(|why| Error::usage(format!("the header {POOL} is malformed: {why}")))?;
        let message = if address.contains('@') {
            "the name of a pool cannot include a node"
        } else if options.with.len() > MAX_NAMED {
            "a pool names at most 32 limited members"
        } else if !(1..=MAX_WAITING).contains(&options.max_waiting) {
            "1 to 8,192 calls can wait in a pool"
        } else if !(1..=86_400_000).contains(&options.wait_ms) {
            "a call can wait for 1 ms to 24 h"
        } else {
            return Ok(options);
        };
        Err(Error::with_code(Code::Usage, message, "see `knhk-mesh reach --help`"))
    }
}

#[derive(PartialEq, Eq, Hash)]
struct Key {
    /// The caller's node and agent.
    caller: (NodeId, String),
    name: String,
    with: Vec<String>,
    for_metadata: bool,
}

/// A node in the name of an agent, and that name.
type Caller<'a> = (&'a Mesh, &'a str);

/// The queue of a pool, and its task.
type Running = (mpsc::UnboundedSender<Waiter>, JoinSet<()>);

struct Waiter {
    max_waiting: usize,
    urgent_at: Instant,
    /// It gets `None` if too many calls wait.
    slot: oneshot::Sender<Option<Channel>>,
}

/// The pools of a listener, which end with it.
#[derive(Default)]
pub(crate) struct Pools {
    all: Mutex<HashMap<Key, Running>>,
    subscriptions: Arc<Subscriptions>,
}

impl Pools {
    /// The queue of a pool. Each item is an open connection, which bounds it.
    fn get(
        &self,
        (node, agent): Caller<'_>,
        name: &str,
        with: &[String],
        for_metadata: bool,
    ) -> Result<mpsc::UnboundedSender<Waiter>, Error> {
        let caller = (node.node_id(), agent.into());
        let key = Key { caller, name: name.into(), with: with.into(), for_metadata };
        let mut all = self.all.lock();
        all.retain(|_, (calls, _)| !calls.is_closed());
        let count = all.keys().filter(|other| other.for_metadata == for_metadata).count();
        if count >= MAX_POOLS && !all.contains_key(&key) {
            let message = format!("this node has reached its limit of {MAX_POOLS} pools");
            return Err(Error::with_code(
                Code::Busy,
                message,
                "an unused pool ends after a minute",
            ));
        }
        let start = || {
            let (sender, calls) = mpsc::unbounded_channel();
            let pool = Pool::new(node, name, with, for_metadata, &self.subscriptions);
            (sender, JoinSet::from_iter([node.background().watch("server pool", pool.run(calls))]))
        };
        Ok(all.entry(key).or_insert_with(start).0.clone())
    }

    /// Fails unless the pool has a server, and all named members exist.
    pub(super) async fn probe(
        &self,
        caller: Caller<'_>,
        name: &str,
        PoolOptions { with, .. }: &PoolOptions,
    ) -> Result<Response, Error> {
        for member in with {
            caller.0.resolve(&format!("{name}@{member}")).await?;
        }
        let count = check_members(caller.0, name, with).await?.len();
        self.get(caller, name, with, false)?;
        Ok((StatusCode::NO_CONTENT, [(POOL, count.to_string())]).into_response())
    }

    fn check_any_is_up(&self, node: &Mesh, servers: &[FoundAgent]) -> Result<(), Error> {
        let cause = |server: &FoundAgent| {
            let cause = match self.subscriptions.last(node, server.node, &server.agent.name) {
                Some(load) => load.down.then_some("is down")?,
                None if server.agent.state == AgentState::Asleep => "is offline",
                None => "is unreachable",
            };
            Some(format!("{} {cause}", server.address))
        };
        let Some(causes) = servers.iter().map(cause).collect::<Option<Vec<_>>>() else {
            return Ok(());
        };
        let message = format!("no server answers: {}", causes[..causes.len().min(5)].join("; "));
        Err(Error::with_code(Code::Unreachable, message, "nothing was sent; start one of them"))
    }

    /// Waits for a slot, and returns the stream that has it.
    pub(super) async fn acquire(
        &self,
        caller: Caller<'_>,
        name: &str,
        PoolOptions { with, wait_ms, max_waiting }: &PoolOptions,
        for_metadata: bool,
    ) -> Result<Channel, Error> {
        let wait = Duration::from_millis(*wait_ms);
        let urgent_at = Instant::now() + URGENT_AFTER.min(wait / 2);
        let waiting = async {
            // A pool may end just as a call arrives.
            for _ in 0..2 {
                let (slot, granted) = oneshot::channel();
                let waiter = Waiter { max_waiting: *max_waiting as usize, urgent_at, slot };
                drop(self.get(caller, name, with, for_metadata)?.send(waiter));
                if let Ok(channel) = granted.await {
                    return Ok(channel);
                }
            }
            Err(Error::from(Stopped))
        };
        let (message, flag) = if let Ok(granted) = timeout(wait, waiting).await {
            match granted? {
                Some(channel) => return Ok(channel),
                None => (
                    format!("too many calls wait for {name}; the limit is {max_waiting}"),
                    "--max-waiting",
                ),
            }
        } else {
            self.check_any_is_up(caller.0, &check_members(caller.0, name, with).await?)?;
            (format!("no server of {name} had a free slot for {wait:?}"), "--wait")
        };
        let help = format!("nothing was sent; see `knhk-mesh agents`, or raise `reach {flag}`");
        Err(Error::with_code(Code::Busy, message, &help))
    }
}

/// The servers of a pool, unless there is none.
async fn check_members(node: &Mesh, name: &str, with: &[String]) -> Result<Vec<FoundAgent>, Error> {
    let Servers { in_pool, untrusted } = members::of_pool(node, name, with).await?;
    let (message, help) = match untrusted.first().and_then(|it| it.address.split_once('@')) {
        _ if !in_pool.is_empty() => return Ok(in_pool),
        Some((_, member)) => (
            format!("only limited members expose {name}, such as {member}"),
            format!("if it may read the calls, add `--with {member}`"),
        ),
        None => (
            format!("no server is exposed as {name:?}"),
            "see `knhk-mesh agents`; `knhk-mesh expose` has to run beside each server".into(),
        ),
    };
    Err(Error::with_code(Code::NotFound, message, &help))
}

enum Event {
    /// The nodes with a server, and the round trip to each.
    Found(Result<Vec<(NodeId, Duration)>, Stopped>),
    /// Without a load, the server has left.
    Report(NodeId, Option<Load>),
    Slot(NodeId, Result<Option<(Channel, Tier)>, StreamError>),
}

struct Server {
    /// `None` until its first report.
    load: Option<Load>,
    round_trip: Duration,
    /// Each open call of this pool has a reference.
    counter: Arc<()>,
    /// The requests for a slot that have no answer yet.
    asking: u32,
    paused_until: Instant,
    /// Whether the pool has a server of a better tier.
    is_avoided: bool,
    frozen_since: Option<Instant>,
    /// How many calls the pool had sent when this server got its last one.
    last_call: u64,
    /// How many it has to have sent before the next trial call to this server.
    trial_turn: u64,
    /// Its reports end when this is dropped.
    _reports: watch::Sender<()>,
    /// The same for its requests.
    requests: watch::Sender<()>,
}

/// The `events` until `owner` is dropped.
fn owned_by(
    owner: &watch::Sender<()>,
    events: impl Stream<Item = Event> + Send + 'static,
) -> BoxStream<'static, Event> {
    let mut alive = owner.subscribe();
    events.take_until(async move { alive.changed().await }).boxed()
}

impl Server {
    fn set_load(&mut self, load: Load) {
        self.load = Some(load);
        if Tier::of(load.suspect) != Tier::Frozen {
            self.frozen_since = None;
        } else if self.frozen_since.is_none() {
            self.frozen_since = Some(Instant::now());
        }
    }

    fn own_calls(&self) -> u32 {
        Arc::strong_count(&self.counter) as u32 - 1
    }

    /// Its open calls and its slots, if it can be asked for one.
    fn usage(&self, now: Instant) -> Option<(u32, u32)> {
        let load = self.load.filter(|load| !load.down && self.paused_until <= now)?;
        Some((load.open.max(self.own_calls()), load.concurrency.unwrap_or(MAX_OPEN).max(1)))
    }

    /// How many requests for a slot would get one at once.
    fn free(&self, now: Instant) -> Option<u32> {
        if self.is_avoided {
            return None;
        }

        let (open, slots) = self.usage(now)?;
        let free = self.load?.concurrency.map(|_| slots.saturating_sub(open));
        let left = MAX_OPEN.checked_sub(self.own_calls()).filter(|left| *left > 0)?;
        Some(free.unwrap_or(left).min(left))
    }

    fn awaits_trial(&self, now: Instant) -> bool {
        let is_due = self.load.and_then(|load| load.suspect).is_some_and(|it| it.trial_due);
        let has_slot = self.usage(now).is_some_and(|(open, slots)| open < slots.min(MAX_OPEN));
        self.is_avoided && is_due && has_slot
    }

    /// The share of its slots that is taken or asked for (in millionths), its turn and round trip.
    /// Suspect servers take turns, or the nearest would keep a sound one from ever succeeding.
    fn rank(&self, now: Instant) -> Option<(u64, u64, Duration)> {
        let (open, slots) = self.usage(now)?;
        let busy = (u64::from(open) + u64::from(self.asking)) * 1_000_000 / u64::from(slots);
        let turn = if self.load?.suspect.is_some() { self.last_call } else { 0 };
        Some((busy, turn, self.round_trip))
    }
}

struct Pool {
    node: Mesh,
    name: Arc<str>,
    with: Arc<[String]>,
    for_metadata: bool,
    /// How many calls it has sent.
    calls: u64,
    subscriptions: Arc<Subscriptions>,
    servers: BTreeMap<NodeId, Server>,
    waiters: VecDeque<Waiter>,
    events: SelectAll<BoxStream<'static, Event>>,
    /// Set until all servers have reported their load.
    starts_at: Option<Instant>,
}

impl Pool {
    fn new(
        node: &Mesh,
        name: &str,
        with: &[String],
        for_metadata: bool,
        subscriptions: &Arc<Subscriptions>,
    ) -> Self {
        Pool {
            node: node.clone(),
            name: name.into(),
            with: with.into(),
            for_metadata,
            calls: 0,
            subscriptions: Arc::clone(subscriptions),
            servers: BTreeMap::new(),
            waiters: VecDeque::new(),
            events: SelectAll::new(),
            starts_at: Some(Instant::now() + START_TIMEOUT),
        }
    }

    async fn run(mut self, mut calls: mpsc::UnboundedReceiver<Waiter>) {
        self.search(Duration::ZERO);
        let mut used_at = Instant::now();
        loop {
            let now = Instant::now();
            used_at = if self.waiters.is_empty() { used_at } else { now };
            self.ask_for_slots(now);
            let pauses = self.servers.values().map(|server| server.paused_until);
            let timer = pauses.chain(self.starts_at).filter(|at| *at > now).min();
            tokio::select! {
                Some(waiter) = calls.recv() => self.admit(waiter),
                Some(event) = self.events.next() => {
                    if self.handle(event).is_err() {
                        return;
                    }
                }
                () = sleep_until(timer.unwrap_or(used_at + IDLE_TIMEOUT)) => {
                    if timer.is_none() && self.waiters.is_empty() {
                        return;
                    }
                }
            }
        }
    }

    fn admit(&mut self, waiter: Waiter) {
        if self.waiters.len() >= waiter.max_waiting {
            self.waiters.retain(|waiter| !waiter.slot.is_closed());
        }
        // Calls for which a slot is on its way do not wait.
        let now = Instant::now();
        let free: u32 = self.servers.values().filter_map(|server| server.free(now)).sum();
        let free = if self.starts_at.is_some() { MAX_OPEN } else { free };
        if self.waiters.len() >= waiter.max_waiting + free as usize {
            drop(waiter.slot.send(None));
        } else {
            self.waiters.push_back(waiter);
        }
    }

    fn search(&mut self, delay: Duration) {
        let (node, name, with) =
            (self.node.clone(), Arc::clone(&self.name), Arc::clone(&self.with));
        let search = async move {
            sleep(delay).await;
            let servers = members::of_pool(&node, &name, &with).await?.in_pool;
            let mut all = Vec::new();
            for server in servers.iter().filter(|it| it.agent.state != AgentState::Asleep) {
                let peer = node.peer_registry().get_peer(&server.node).await.ok().flatten();
                let unknown =
                    if server.node == node.node_id() { Duration::ZERO } else { Duration::MAX };
                all.push((server.node, peer.and_then(|peer| peer.latency).unwrap_or(unknown)));
            }
            Ok(all)
        };
        self.events.push(stream::once(search).map(Event::Found).boxed());
    }

    fn add(&mut self, id: NodeId, round_trip: Duration) {
        if let Some(server) = self.servers.get_mut(&id) {
            server.round_trip = round_trip;
            return;
        }
        let reports = self
            .subscriptions
            .loads(&self.node, id, &self.name)
            .map(Some)
            .chain(stream::iter([None]));
        let owner = watch::Sender::default();
        self.events.push(owned_by(&owner, reports.map(move |it| Event::Report(id, it))));
        let server = Server {
            load: None,
            round_trip,
            counter: Arc::default(),
            asking: 0,
            paused_until: Instant::now(),
            is_avoided: false,
            frozen_since: None,
            last_call: self.calls,
            trial_turn: self.calls + CALLS_PER_TRIAL,
            _reports: owner,
            requests: watch::Sender::default(),
        };
        self.servers.insert(id, server);
    }

    fn handle(&mut self, event: Event) -> Result<(), Stopped> {
        match event {
            Event::Found(found) => {
                found?.into_iter().for_each(|(id, round_trip)| self.add(id, round_trip));
                self.search(SEARCH_INTERVAL);
            }
            Event::Report(id, Some(mut load)) => {
                if self.for_metadata {
                    load.concurrency = None;
                }
                self.servers.entry(id).and_modify(|server| server.set_load(load));
            }
            Event::Slot(id, Ok(slot)) => self.use_slot(id, slot),
            Event::Slot(id, Err(StreamError::Full)) => self.use_slot(id, None),
            // The next search adds it again.
            Event::Report(id, None) | Event::Slot(id, Err(_)) => drop(self.servers.remove(&id)),
        }

        let best = self.best_tier();
        for server in self.servers.values_mut() {
            server.is_avoided = server.load.is_some_and(|load| Tier::of(load.suspect) > best);
        }
        Ok(())
    }

    /// The tier whose servers get calls.
    fn best_tier(&self) -> Tier {
        let loads = self.servers.values().filter_map(|server| server.load);
        let tiers = loads.filter(|load| !load.down).map(|load| Tier::of(load.suspect));
        let best = tiers.min().unwrap_or(Tier::Healthy);

        let mut frozen = self.servers.values().filter_map(|server| server.frozen_since);
        if best == Tier::Failing && frozen.any(|since| since.elapsed() < FROZEN_GRACE) {
            return Tier::Healthy;
        }
        best
    }

    /// Gives a slot to the call that has waited longest.
    fn use_slot(&mut self, id: NodeId, slot: Option<(Channel, Tier)>) {
        // The server may have become suspect since it was asked.
        let slot = slot.filter(|(_, tier)| *tier <= self.best_tier());
        let Some(server) = self.servers.get_mut(&id) else { return };
        server.asking -= 1;
        let Some((mut channel, _)) = slot else {
            server.paused_until = Instant::now() + RETRY_DELAY;
            return;
        };

        channel.counter = Arc::clone(&server.counter);
        let mut unused = Some(channel);
        while unused.is_some()
            && let Some(waiter) = self.waiters.pop_front()
        {
            unused = waiter.slot.send(unused).err().flatten();
        }
        if unused.is_none() {
            self.calls += 1;
            server.last_call = self.calls;
            // An early trial uses up its turn, or slow calls would fail by the clock.
            let used_turn = if server.is_avoided { server.trial_turn } else { 0 };
            server.trial_turn = used_turn.max(self.calls) + CALLS_PER_TRIAL;
        }
    }

    /// Asks the suspect servers whose trial call is due. Returns how many such slots are coming.
    fn ask_for_trials(&mut self, now: Instant) -> usize {
        if self.for_metadata {
            return 0;
        }

        let is_urgent = self.waiters.front().is_some_and(|waiter| waiter.urgent_at <= now);
        let advance = if is_urgent { CALLS_PER_TRIAL } else { 0 };
        let mut due = Vec::new();
        for (id, server) in &self.servers {
            let has_turn = self.calls + advance >= server.trial_turn;
            if has_turn && server.asking == 0 && server.awaits_trial(now) {
                due.push(*id);
            }
        }
        for id in due {
            self.ask(id);
        }
        self.servers.values().filter(|it| it.asking > 0 && it.awaits_trial(now)).count()
    }

    fn ask_for_slots(&mut self, now: Instant) {
        while self.waiters.front().is_some_and(|waiter| waiter.slot.is_closed()) {
            self.waiters.pop_front();
            // A call has waited in vain, so a trial is no worse than waiting.
            for server in self.servers.values_mut() {
                server.trial_turn = 0;
            }
        }
        let lacks_load =
            self.servers.is_empty() || self.servers.values().any(|it| it.load.is_none());
        if self.starts_at.take_if(|at| !lacks_load || *at <= now).is_some() {
            // Only now are the free slots known.
            std::mem::take(&mut self.waiters).into_iter().for_each(|waiter| self.admit(waiter));
        }
        if self.waiters.is_empty() || self.starts_at.is_some() {
            for server in self.servers.values_mut().filter(|server| server.asking > 0) {
                // Dropping the old sender cancels the requests.
                server.requests = watch::Sender::default();
                server.asking = 0;
            }
            return;
        }

        let trials = self.ask_for_trials(now);
        let coming = |server: &Server| server.asking.min(server.free(now).unwrap_or(0)) as usize;
        for _ in trials + self.servers.values().map(coming).sum::<usize>()..self.waiters.len() {
            let free = self.servers.iter().filter(|(_, it)| it.free(now) > Some(it.asking));
            if let Some((id, _)) = free.min_by_key(|(_, server)| server.rank(now)) {
                self.ask(*id);
                continue;
            }
            let full = self.servers.iter().filter(|(_, it)| it.free(now) == Some(it.asking));
            return Vec::from_iter(full.map(|(id, _)| *id)).into_iter().for_each(|id| self.ask(id));
        }
    }

    fn ask(&mut self, id: NodeId) {
        let Some(server) = self.servers.get_mut(&id) else { return };
        let (node, name) = (self.node.clone(), Arc::clone(&self.name));
        let for_metadata = self.for_metadata;
        let answer = async move {
            Event::Slot(id, Channel::with_slot(&node, id, &name, for_metadata).await)
        };
        server.asking += 1;
        self.events.push(owned_by(&server.requests, stream::once(answer)));
    }
}
