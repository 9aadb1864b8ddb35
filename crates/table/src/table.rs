//! The state machine that a Raft group replicates: the claims, the tasks, and the founders of the
//! groups of regions. It is a pure function of the batches in the log.
//!
//! Leases run on the clock of the table. A batch says how much time its leader measured since the
//! batch before it, so this clock is never faster than real time, whoever leads. It omits
//! outages, which `outages.rs` takes off the waits that follow the wall time.

mod done;
mod events;
mod exclusion;
mod export;
mod merge;
mod outages;
mod paths;
mod positions;
mod regions;
mod renewals;
mod requests;
mod salvage;
mod snapshot;
mod version;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::protocol::quotas::Use;
use crate::protocol::transitions::{Transition, TransitionKind, Transitions};
use crate::protocol::{
    Action, Batch, ClaimState, Command, Holder, Import, Lease, Name, NodeKey, Outcome, PAGE,
    StoredLease, VoterAddress,
};
use crate::tasks::Tasks;
pub use export::Commands;
pub use renewals::Renewal;
pub use salvage::Salvage;
pub use snapshot::{Decoder, Encoded, Frozen};

/// How long nobody gets a claim that is done.
const DONE_FOR: Duration = Duration::from_secs(30 * 24 * 3_600);
/// The limit of held claims in a group, and separately of done ones. In version 1, it applies to
/// both together. One node gets at most half of what the others leave.
const MAX_CLAIMS: usize = 1 << 18;
/// The number of changes that are kept for watchers.
const MAX_CHANGES: usize = 4_096;

/// The claims and tasks of one Raft group.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub struct Table {
    /// How many batches were applied.
    pub batches: u64,
    /// Whether the initial import is complete, so that the table takes requests.
    pub is_open: bool,
    /// Who was appointed to found the group of each region.
    pub founders: BTreeMap<String, VoterAddress>,
    clock: Duration,
    last_fence: u64,
    leases: BTreeMap<Name, StoredLease>,
    by_end: BTreeSet<(Duration, Name)>,
    by_node: BTreeMap<NodeKey, usize>,
    changes: VecDeque<Lease>,
    /// The number of changes before those that are kept.
    forgotten: u64,
    // Serde sees only what version 1 has. `freeze` and `decode` add the rest.
    #[serde(skip)]
    pub(crate) is_version_2: bool,
    /// The queues with their tasks.
    #[serde(skip)]
    pub tasks: Tasks,
    /// The claims that are held. After a restore, two scopes can have the same fence.
    #[serde(skip)]
    by_fence: BTreeSet<(u64, Name)>,
    #[serde(skip)]
    done: usize,
    #[serde(skip)]
    done_by_node: BTreeMap<NodeKey, usize>,
    #[serde(skip)]
    claim_events: events::ClaimEvents,
    #[serde(skip)]
    outages: outages::Outages,
}

/// How many claims a table has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClaimCounts {
    /// Those that somebody holds.
    pub held: u64,
    /// Those that are done.
    pub done: u64,
}

impl Table {
    /// Advances the clock, fires the timers that are due, and returns one outcome for each command.
    pub fn apply(&mut self, batch: &Batch) -> Vec<Outcome> {
        self.apply_and_report(batch, false).0
    }

    /// Like [`Table::apply`], and also returns what the batch has changed. `is_verbose` includes
    /// each change of a task's state.
    pub fn apply_and_report(
        &mut self,
        batch: &Batch,
        is_verbose: bool,
    ) -> (Vec<Outcome>, Transitions) {
        *self.tasks.transitions() = Transitions { is_verbose, ..Transitions::default() };

        // Time that a leader measured before it knew all earlier batches must not shorten the
        // leases that they have granted.
        let mut elapsed = if batch.after == self.batches { batch.elapsed } else { Duration::ZERO };
        if self.tasks.has_version_4() {
            // The clock also tells the batches apart.
            elapsed = elapsed.max(Duration::from_nanos(1));
        }
        self.clock = self.clock.saturating_add(elapsed);
        self.batches = self.batches.saturating_add(1);

        while self.by_end.first().is_some_and(|(end, _)| *end <= self.clock)
            && let Some((_, name)) = self.by_end.pop_first()
        {
            self.record_expiry(&name);
            self.end(&name, ClaimState::Expired);
        }
        self.tasks.advance(self.clock);

        let mut outcomes = Vec::with_capacity(batch.commands.len());
        for command in batch.commands.iter() {
            outcomes.push(self.execute(command.clone()));
        }

        self.count_outage();
        self.tasks.continue_cascades(self.clock);
        self.tasks.continue_deletions(self.clock);
        self.tasks.free_keys_after_cascades();
        self.tasks.evict_for_budget(self.clock);
        self.tasks.events_mut().end_batch();
        self.tasks.remove_unused_contents();
        self.tasks.page_out();
        (outcomes, std::mem::take(self.tasks.transitions()))
    }

    /// The time of the last batch by its leader's clock, in milliseconds since 1970; `None` before
    /// protocol version 6.
    pub fn last_batch_ms(&self) -> Option<u64> {
        self.tasks.origins().leader.unix_ms(self.clock)
    }

    /// The time that the history of a task would get `elapsed` after the last batch.
    pub fn unix_ms(&self, elapsed: Duration) -> Option<u64> {
        self.tasks.unix_ms(self.clock.saturating_add(elapsed))
    }

    /// The time of the last batch, if a request about tasks has set the wall clock.
    pub fn changed_ms(&self) -> Option<u64> {
        // After an import, that clock starts in 1970.
        self.unix_ms(Duration::ZERO).filter(|time| *time > 1_700_000_000_000)
    }

    fn record_expiry(&mut self, name: &Name) {
        let Some(lease) = self.leases.get(name) else { return };
        // A claim that is done expires too, which is no failure of its holder.
        if lease.state == ClaimState::Held {
            self.tasks.transitions().record(|| Transition {
                name: name.clone(),
                id: String::new(),
                holder: Some(lease.holder.clone()),
                attempts: 0,
                kind: TransitionKind::ClaimExpired,
            });
        }
    }

    fn execute(&mut self, command: Command) -> Outcome {
        match command {
            Command::Claim { name, holder, action } => return self.claim(name, holder, action),
            Command::Appoint { region, voter, node } => {
                self.founders.entry(region).or_insert(VoterAddress { id: voter, node });
            }
            Command::Import(import) if !self.is_open => {
                for lease in import.leases {
                    self.insert(lease);
                }
                self.last_fence = self.last_fence.max(import.last_fence);
                self.is_open = import.is_last;
            }
            Command::Upgrade => self.is_version_2 = true,
            Command::TaskRequest(request) => return self.request(request),
            Command::Renew(renewals) => return self.renew(&renewals),
            Command::Tasks(part) if !self.is_open => {
                self.is_version_2 = true;
                self.tasks.import(part, self.clock);
            }
            Command::WallClock { unix_ms } => {
                self.is_version_2 = true;
                self.tasks.set_wall_clock(unix_ms, self.clock);
            }
            Command::Budget(budget) if self.tasks.has_version_4() => {
                self.tasks.set_budget(Some(budget));
            }
            Command::Throttles(throttles) if !self.is_open && self.tasks.has_version_4() => {
                self.tasks.import_throttles(throttles);
            }
            // An empty chunk only marks the version, so an open table accepts it too.
            Command::Settings(chunk)
                if (!self.is_open || chunk.is_empty()) && self.tasks.has_version_4() =>
            {
                self.tasks.set_version_5(true);
                for settings in chunk {
                    self.tasks.import_settings(settings, self.clock);
                }
            }
            Command::ChangeBudget { change, unix_ms } if self.tasks.has_version_4() => {
                self.tasks.set_version_5(true);
                self.tasks.change_budget(change, unix_ms);
            }
            Command::Exclude(nodes) => self.exclude(nodes),
            Command::Keep(chunk) => self.tasks.keep(*chunk),
            Command::Moved { region } => self.forget_region(&region),
            Command::Begin { random } => {
                self.is_version_2 = true;
                self.tasks.begin_events(random);
            }
            Command::Events(chunk) if !self.is_open && self.tasks.has_version_4() => {
                self.tasks.events_mut().cursor.is_inherited = true;
                self.import_events(chunk);
            }
            Command::LeaderTime { unix_ms } if self.tasks.has_version_4() => {
                self.set_leader_time(unix_ms);
            }
            Command::VerifiedTime { unix_ms } => self.set_verified_time(unix_ms),
            Command::ForgottenFailures(chunk) => self.import_failures(chunk),
            Command::Contents(chunk) => self.import_contents(chunk),
            Command::Version8 { is_on } => self.tasks.set_version_8(is_on),
            Command::Positions(_) | Command::Settled(_) | Command::ImportPositions(_) => {
                self.execute_on_positions(command);
            }
            Command::EvictFiles(limit) => self.tasks.evict_files(limit, self.clock),
            Command::Tick => {}
            // The table is open already, or lacks the protocol version for these.
            Command::Import(_) | Command::Tasks(_) | Command::Events(_) => {}
            Command::Budget(_) | Command::Throttles(_) | Command::LeaderTime { .. } => {}
            Command::Settings(_) | Command::ChangeBudget { .. } => {}
        }
        Outcome::Applied
    }

    /// Whether this group decides about the claims of `region`.
    pub fn decides(&self, region: &str) -> bool {
        self.is_open && !self.founders.contains_key(region)
    }

    /// Whether an export of `region`, or of all that this group decides about, has `candidate`.
    fn exports(&self, region: Option<&str>, candidate: &str) -> bool {
        match region {
            Some(region) => candidate == region,
            None => self.decides(candidate),
        }
    }

    /// Whether `command` releases a claim that its holder does not have, and so changes nothing.
    pub fn is_needless_release(&self, command: &Command) -> bool {
        let Command::Claim { name, holder, action: Action::Release } = command else {
            return false;
        };
        let is_held = self.leases.get(name).is_some_and(|lease| lease.holder == *holder);
        self.decides(&name.region) && !is_held
    }

    fn claim(&mut self, name: Name, holder: Holder, action: Action) -> Outcome {
        if !self.decides(&name.region) {
            return Outcome::Elsewhere;
        }

        let lease = self.leases.get(&name).map(|lease| lease.seen_at(self.clock));
        let own_state = match &lease {
            Some(lease) if lease.holder == holder => Some(lease.state),
            _ => None,
        };

        // A holder may repeat a request that has succeeded, and gets the same outcome.
        match (action, lease, own_state) {
            (Action::Take(ttl), None, _) => self.grant(name, holder, ttl),
            (Action::Take(ttl) | Action::Renew(ttl), Some(lease), Some(ClaimState::Held)) => {
                let fence = lease.fence;
                self.insert(Lease { left: ttl.max(lease.left), ..lease });
                Outcome::Granted { fence }
            }
            (Action::Take(_), Some(lease), _) => Outcome::Taken(Box::new(lease)),
            (Action::Done, Some(lease), Some(ClaimState::Held)) => self.mark_done(lease, DONE_FOR),
            (Action::Release, _, Some(ClaimState::Held)) => {
                self.end(&name, ClaimState::Released);
                Outcome::Applied
            }
            (Action::Release, ..) | (Action::Done, _, Some(_)) => Outcome::Applied,
            (Action::Renew(_) | Action::Done, ..) => Outcome::Lost,
        }
    }

    fn grant(&mut self, name: Name, holder: Holder, ttl: Duration) -> Outcome {
        if !self.has_quota(&holder.node, 1) {
            return Outcome::Full;
        }

        self.last_fence = self.last_fence.saturating_add(1);
        let fence = self.last_fence;
        let lease = Lease { name, holder, fence, state: ClaimState::Held, left: ttl };
        self.note(lease.clone());
        self.insert(lease);
        Outcome::Granted { fence }
    }

    /// Whether the quota of `node` allows `count` more claims.
    fn has_quota(&self, node: &NodeKey, count: usize) -> bool {
        // The node's own claims count twice, so that it gets half of what the others leave.
        let mut used = self.leases.len() + self.by_node.get(node).copied().unwrap_or(0);
        if self.has_version_2() {
            // Done claims have a limit of their own (ADR 0077).
            used = used.saturating_sub(self.done_quota_used(node));
        }
        used + 2 * count <= MAX_CLAIMS + 1
    }

    /// The number of claims of `node`, and its limit. If held and done claims have separate limits,
    /// this is the pair that is closer to its limit.
    pub fn quota_of(&self, node: &NodeKey) -> Use<u32> {
        let own = self.by_node.get(node).copied().unwrap_or(0);
        if !self.has_version_2() {
            return claim_quota(own, self.leases.len());
        }

        let own_done = self.done_by_node.get(node).copied().unwrap_or(0);
        let done = claim_quota(own_done, self.done);
        let held = claim_quota(own - own_done, self.leases.len() - self.done);

        let is_done_fuller = u64::from(done.used) * u64::from(held.limit)
            > u64::from(held.used) * u64::from(done.limit);
        if is_done_fuller { done } else { held }
    }

    fn insert(&mut self, lease: Lease) {
        self.remove(&lease.name);

        let lease = lease.stored_at(self.clock);
        self.by_end.insert((lease.expires_at, lease.name.clone()));
        *self.by_node.entry(lease.holder.node).or_default() += 1;
        if lease.state == ClaimState::Done {
            *self.done_by_node.entry(lease.holder.node).or_default() += 1;
            self.done += 1;
            if self.tasks.has_version_6() {
                let origin = self.tasks.origins().current();
                self.outages.done_origins.insert(lease.name.clone(), origin);
            }
        } else {
            self.by_fence.insert((lease.fence, lease.name.clone()));
        }

        self.leases.insert(lease.name.clone(), lease);
    }

    fn remove(&mut self, name: &Name) -> Option<StoredLease> {
        let (name, lease) = self.leases.remove_entry(name)?;
        self.by_end.remove(&(lease.expires_at, name));
        decrement(&mut self.by_node, lease.holder.node);

        if lease.state == ClaimState::Done {
            self.done = self.done.saturating_sub(1);
            self.outages.done_origins.remove(&lease.name);
            decrement(&mut self.done_by_node, lease.holder.node);
        } else {
            self.by_fence.remove(&(lease.fence, lease.name.clone()));
        }
        Some(lease)
    }

    fn end(&mut self, name: &Name, state: ClaimState) {
        if let Some(StoredLease { name, holder, fence, state: before, .. }) = self.remove(name) {
            if before == ClaimState::Held {
                self.note_end_of_lease(&name, &holder, fence, state);
            }
            self.claim_events.done.remove(&name);
            self.note(Lease { name, holder, fence, state, left: Duration::ZERO });
        }
    }

    fn note(&mut self, change: Lease) {
        if self.changes.len() == MAX_CHANGES {
            self.changes.pop_front();
            self.forgotten = self.forgotten.saturating_add(1);
        }
        self.changes.push_back(change);
    }

    /// The time from the last batch until the next claim expires, or something is due for a task.
    pub fn next_expiry(&self) -> Option<Duration> {
        let next_claim = self.by_end.first().map(|(end, _)| *end);
        let next_task = self.tasks.next_due();
        let earliest = [next_claim, next_task].into_iter().flatten().min()?;
        Some(earliest.saturating_sub(self.clock))
    }

    /// A page of the claims under `prefix` that follow `after`, `elapsed` after the last batch.
    pub fn list(&self, prefix: &Name, after: Option<&Name>, elapsed: Duration) -> Vec<Lease> {
        let start = after.map_or(Bound::Included(prefix), Bound::Excluded);
        let now = self.clock.saturating_add(elapsed);

        let mut page = Vec::new();
        for (_, lease) in self.leases.range((start, Bound::Unbounded)).take(PAGE) {
            if !lease.name.starts_with(prefix) {
                break;
            }
            page.push(lease.seen_at(now));
        }
        page
    }

    /// The number of all changes so far.
    pub fn changed(&self) -> u64 {
        self.forgotten.saturating_add(self.changes.len() as u64)
    }

    /// A page of the changes under `prefix` from the number `from` on, and the number of the next
    /// one; `None` if they are not kept any more.
    pub fn changes(&self, prefix: &Name, from: u64) -> Option<(Vec<Lease>, u64)> {
        let skipped = usize::try_from(from.checked_sub(self.forgotten)?).ok()?;

        let mut page = Vec::new();
        let mut next = from;
        for change in self.changes.iter().skip(skipped) {
            if page.len() == PAGE {
                break;
            }
            if change.name.starts_with(prefix) {
                page.push(change.clone());
            }
            next = next.saturating_add(1);
        }
        Some((page, next))
    }

    /// The greatest fence that was issued.
    pub const fn last_fence(&self) -> u64 {
        self.last_fence
    }

    /// The epoch of the last fence.
    pub const fn epoch(&self) -> u16 {
        (self.last_fence >> 48) as u16
    }

    /// Starts the fences of `epoch` at a number that grows with the wall clock. The same copy of a
    /// table may be recovered twice, and the second recovery may know nothing of the first.
    pub fn skip_fences(&mut self, epoch: u16, unix_ms: u64) {
        self.last_fence = self.last_fence.max(Self::fence_at(epoch, unix_ms));
    }

    /// The fence of `epoch` that stands for a time.
    pub fn fence_at(epoch: u16, unix_ms: u64) -> u64 {
        // 128 fences for each millisecond from late 2023 on, which lasts for 60 years.
        let by_time = unix_ms.saturating_sub(1_700_000_000_000).min(0x1c0 << 32) << 7;
        u64::from(epoch) << 48 | by_time
    }

    /// Starts the fences of `epoch` at a number that grows with `random`, of the group's id. If two
    /// recoveries cannot reach each other, the group that remains then has the greater fences. The
    /// number is below those of [`Table::skip_fences`].
    pub fn start_fences(&mut self, epoch: u16, random: u64) {
        let by_id = (random >> 54) << 30;
        self.last_fence = self.last_fence.max(u64::from(epoch) << 48 | by_id);
    }

    /// The numbers of held and of done claims.
    pub fn claim_counts(&self) -> ClaimCounts {
        ClaimCounts { held: (self.leases.len() - self.done) as u64, done: self.done as u64 }
    }

    /// The regions that have claims or tasks here.
    pub fn regions(&self) -> BTreeSet<String> {
        let names = self.leases.keys().chain(self.tasks.names());
        let regions: BTreeSet<&String> = names.map(|name| &name.region).collect();
        regions.into_iter().cloned().collect()
    }

    /// The claims of `region`, whose times count from the last batch.
    pub fn leases_of(&self, region: &str) -> Vec<Lease> {
        let leases = self.leases.values().filter(|lease| lease.name.region == region);
        leases.map(|lease| lease.seen_at(self.clock)).collect()
    }

    /// The claims of `region`, or all that this group decides about, for a new group of `epoch`.
    pub fn export(&self, region: Option<&str>, epoch: u16) -> Vec<Import> {
        let leases = self.leases.values().filter(|lease| self.exports(region, &lease.name.region));
        let leases: Vec<Lease> = leases.map(|lease| lease.seen_at(self.clock)).collect();
        let last_fence = self.last_fence.max(u64::from(epoch) << 48);

        let mut imports = Vec::new();
        for page in leases.chunks(PAGE) {
            imports.push(Import { leases: page.to_vec(), last_fence, is_last: false });
        }
        imports.push(Import { leases: Vec::new(), last_fence, is_last: true });
        imports
    }
}

/// The quota of a node that has `own` of `total` claims: half of what the others leave.
fn claim_quota(own: usize, total: usize) -> Use<u32> {
    let left_by_others = MAX_CLAIMS.saturating_sub(total - own);
    Use { used: own as u32, limit: left_by_others.div_ceil(2) as u32 }
}

/// Lowers the count of `node`, and removes its entry at zero.
fn decrement(counts: &mut BTreeMap<NodeKey, usize>, node: NodeKey) {
    if let Some(count) = counts.remove(&node)
        && count > 1
    {
        counts.insert(node, count - 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(10);

    fn open() -> Table {
        let mut table = Table::default();
        table.execute(Command::Import(table.export(None, 0).remove(0)));
        table
    }

    fn command(nonce: u64, action: Action) -> Command {
        let name = Name { region: String::new(), text: "task".into() };
        Command::Claim {
            name,
            holder: Holder { node: [1; 32], agent: String::new(), nonce },
            action,
        }
    }

    fn after(table: &mut Table, elapsed: Duration, nonce: u64, action: Action) -> Outcome {
        let commands = [command(nonce, action)].into();
        table.apply(&Batch { after: table.batches, elapsed, commands }).remove(0)
    }

    #[test]
    fn repeated_requests_have_the_same_outcome_and_a_done_claim_returns_after_thirty_days() {
        let mut table = open();
        let take = Action::Take(TTL);
        for (action, outcome) in
            [(take, Outcome::Granted { fence: 1 }), (Action::Done, Outcome::Applied)]
        {
            (0..2).for_each(|_| assert_eq!(after(&mut table, TTL / 4, 1, action), outcome));
            assert_eq!(after(&mut table, Duration::ZERO, 2, Action::Done), Outcome::Lost);
        }
        after(&mut table, Duration::ZERO, 1, Action::Release);
        assert!(matches!(after(&mut table, DONE_FOR - TTL, 2, take), Outcome::Taken(_)));
        assert_eq!(after(&mut table, TTL, 2, take), Outcome::Granted { fence: 2 });
        assert_eq!(after(&mut table, TTL, 2, Action::Renew(TTL)), Outcome::Lost);
        assert!(table.by_end.is_empty() && table.by_node.is_empty());
    }

    #[test]
    fn a_node_gets_as_many_claims_as_its_room_says() {
        let mut table = open();
        let mut take = |node: u8, number: usize| {
            let name = Name { region: String::new(), text: format!("{node}-{number}") };
            let holder = Holder { node: [node; 32], agent: String::new(), nonce: 0 };
            table.claim(name, holder, Action::Take(TTL)) != Outcome::Full
        };
        assert!((0..3).all(|number| take(1, number)));
        let granted = (0..).take_while(|number| take(2, *number)).count() as u32;
        assert_eq!(table.quota_of(&[2; 32]), Use { used: granted, limit: granted });
    }

    #[test]
    fn done_claims_fill_their_own_room_and_block_no_lock() {
        let mut table = open();
        let holder = Holder { node: [1; 32], agent: String::new(), nonce: 0 };
        let finished = (0..).take_while(|number| {
            // The claims that were done in version 1 count too.
            if *number == MAX_CLAIMS / 8 {
                table.execute(Command::Upgrade);
            }
            let name = Name { region: String::new(), text: format!("{number}") };
            table.claim(name.clone(), holder.clone(), Action::Take(TTL));
            table.claim(name, holder.clone(), Action::Done) == Outcome::Applied
        });
        assert_eq!(finished.count(), MAX_CLAIMS / 2);
        let lock = after(&mut table, Duration::ZERO, 1, Action::Take(TTL));
        assert!(matches!(lock, Outcome::Granted { .. }), "{lock:?}");
        assert_eq!(after(&mut table, Duration::ZERO, 1, Action::Done), Outcome::Full);
    }

    #[test]
    fn time_that_a_leader_measured_before_it_knew_a_lease_does_not_shorten_it() {
        let mut table = open();
        after(&mut table, TTL, 1, Action::Take(TTL));
        let commands = [command(2, Action::Take(TTL))].into();
        let outcomes = table.apply(&Batch { after: 0, elapsed: TTL, commands });
        assert!(matches!(outcomes[..], [Outcome::Taken(_)]), "{outcomes:?}");
    }
}
