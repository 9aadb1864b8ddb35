//! Aggregates the numbers that agents report, over three levels (ADR 0050). Nothing is sent while
//! no agent reports.
//!
//! ```text
//!   node ─report─> each aggregator ─report─> each coordinator <─request─ a reader
//!                  adds up its region        takes the median of         takes the median of
//!                                            each region, and adds up    the coordinators
//! ```
//!
//! A receiver acknowledges a report with the version that it holds, and gets the full summary only
//! if that version is out of date. A report that is not repeated expires.

use core::ops::Bound;
use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::Arc;

use crate::config::Settings;
use crate::identity::NodeId;
use crate::links::{Link, Links};
use crate::messages::{Lane, Message, Sink};
use crate::peer_registry::PeerRegistry;
use crate::summary::{Aggregate, Report, Roles, Stage, Summary, Totals, median};
use crate::telemetry::Operation;
use crate::time::{Now, Time};

/// How often a node confirms numbers that have not changed.
const CONFIRM_EVERY: Duration = Duration::from_secs(2);
/// The timeout for a report or its acknowledgement.
const REPORT_TIMEOUT: Duration = Duration::from_millis(2_500);
/// The delay between a new link and the next report, so that one report serves several new links.
const REPORT_DELAY: Duration = Duration::from_millis(100);

/// A link is not replaced for this long after a report.
const KEEP_LINK_FOR: Duration = Duration::from_secs(10);

/// A node's state in the aggregation: what it reports, and what others report to it.
#[derive(Debug, Default)]
pub struct Hierarchy {
    roles: Roles,
    /// What this node sends, by [`Stage`].
    outgoing: [Outgoing; 2],
    /// What it received, by [`Stage`] and sender.
    incoming: [BTreeMap<NodeId, Incoming>; 2],
    /// Whether the sum of the region has to be computed again.
    region_changed: bool,
    /// Whether the last report of this node lacked a link that it was not allowed to dial.
    waits_to_dial: bool,
    /// The last totals of the mesh, and when they were computed. Few nodes have them.
    totals: Option<Box<(Time, Aggregate)>>,
}

#[derive(Debug, Default)]
struct Outgoing {
    summary: Arc<Summary>,
    version: u64,
    due: Option<Time>,
    receivers: BTreeMap<NodeId, Receiver>,
}

#[derive(Debug, Default)]
struct Receiver {
    holds: u64,
    /// When to dial the receiver, unless it answers first.
    dial_at: Option<Time>,
}

#[derive(Debug)]
struct Incoming {
    summary: Arc<Summary>,
    version: u64,
    nodes: u32,
    age_ms: u32,
    at: Time,
}

impl Incoming {
    fn age_ms(&self, now: Time) -> u32 {
        self.age_ms.saturating_add(now.since(self.at).as_millis() as u32)
    }
}

impl Outgoing {
    fn set(&mut self, summary: Summary, now: Now) -> bool {
        let is_new = *self.summary != summary;
        if is_new {
            self.summary = Arc::new(summary);
            // Based on the clock, so that a node that restarts does not reuse a version.
            self.version = now.wall.0.max(self.version + 1);
        }
        is_new
    }
}

/// The parts of a node that summaries use during one call.
pub struct Context<'a, S: Sink + ?Sized> {
    /// The time of the call.
    pub(crate) now: Now,
    /// The id of this node.
    pub(crate) me: NodeId,
    /// Whether the node may dial new links now.
    pub(crate) may_dial: bool,
    /// The settings of the node.
    pub(crate) settings: &'a Settings,
    /// The members.
    pub(crate) registry: &'a PeerRegistry,
    /// The links.
    pub(crate) links: &'a mut Links,
    /// The effects of the call.
    pub(crate) sink: &'a mut S,
}

impl Hierarchy {
    /// Takes the first leaders of each group as its aggregators or coordinators.
    pub(crate) fn set_roles(&mut self, roles: &Roles, settings: &Settings) {
        self.roles.clone_from(roles);
        let Roles { coordinators, aggregators } = &mut self.roles;
        if aggregators.is_empty() {
            // A mesh of one region has one group.
            aggregators.insert(settings.region.clone(), coordinators.clone());
        }
        coordinators.truncate(settings.summaries.coordinators);
        aggregators.values_mut().for_each(|all| all.truncate(settings.summaries.aggregators));
        let is_aggregator = |node: &NodeId| aggregators.values().any(|all| all.contains(node));
        self.incoming[Stage::Region as usize].retain(|node, _| is_aggregator(node));
    }

    /// The nodes whose totals count.
    #[must_use]
    pub(crate) fn coordinators(&self) -> &[NodeId] {
        &self.roles.coordinators
    }

    /// The nodes that add up the numbers of `region`.
    #[must_use]
    pub fn aggregators(&self, region: &str) -> &[NodeId] {
        self.roles.aggregators.get(region).map_or(&[], Vec::as_slice)
    }

    fn receivers(&self, stage: Stage, settings: &Settings) -> &[NodeId] {
        match stage {
            Stage::Node => self.aggregators(&settings.region),
            Stage::Region => self.coordinators(),
        }
    }

    /// The summary that this node reports at `stage`, if it does.
    #[must_use]
    pub fn summary(&self, stage: Stage) -> Option<&Summary> {
        let outgoing = &self.outgoing[stage as usize];
        outgoing.due.map(|_| &*outgoing.summary)
    }

    /// Whether agents of this node report numbers.
    #[must_use]
    pub(crate) fn reports(&self) -> bool {
        !self.outgoing[Stage::Node as usize].summary.is_empty()
    }

    /// Replaces the numbers of this node's agents, and reports them at once if they are new.
    pub(crate) fn set_own(&mut self, summary: Summary, now: Now) {
        let own = &mut self.outgoing[Stage::Node as usize];
        if own.set(summary, now) {
            own.due = Some(now.mono);
        }
    }

    /// Keeps a new link with `node` if the next report needs it.
    pub(crate) fn link_up(&self, node: &NodeId, link: &mut Link, now: Time) {
        if self.outgoing.iter().any(|outgoing| outgoing.receivers.contains_key(node)) {
            link.used_until = now + KEEP_LINK_FOR;
        }
    }

    /// Sends this node's report early, if `node` is an aggregator that lacks it.
    pub(crate) fn report_soon(&mut self, node: &NodeId, now: Time) {
        let own = &mut self.outgoing[Stage::Node as usize];
        if own.receivers.get(node).is_some_and(|receiver| receiver.holds != own.version) {
            own.due = own.due.map(|due| due.min(now + REPORT_DELAY));
        }
    }

    /// The time of the next timer.
    #[must_use]
    pub(crate) fn next_timeout(&self) -> Option<Time> {
        self.outgoing.iter().filter_map(|outgoing| outgoing.due).min()
    }

    /// Sends the reports that are due.
    pub(crate) fn on_timeout<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>) {
        let now = context.now.mono;
        let is_due = |at: &mut Option<Time>| at.take_if(|at| *at <= now).is_some();
        let may_dial_now = self.waits_to_dial && context.may_dial;
        if is_due(&mut self.outgoing[Stage::Node as usize].due) || may_dial_now {
            self.waits_to_dial = false;
            self.outgoing[Stage::Node as usize].due = self.reports().then(|| now + CONFIRM_EVERY);
            self.send(context, Stage::Node, 1, 0);
        }
        if is_due(&mut self.outgoing[Stage::Region as usize].due) {
            context.sink.begin(Operation::Aggregation);
            self.report_region(context);
            context.sink.end(Operation::Aggregation);
        }
    }

    fn report_region<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>) {
        let now = context.now.mono;
        let nodes = &mut self.incoming[Stage::Node as usize];
        let before = nodes.len();
        nodes.retain(|_, node| {
            !node.summary.is_empty() && now.since(node.at) < CONFIRM_EVERY + REPORT_TIMEOUT
        });
        let Some(age_ms) = nodes.values().map(|node| node.age_ms(now)).max() else { return };
        let count = nodes.len();
        let region = &mut self.outgoing[Stage::Region as usize];
        if core::mem::take(&mut self.region_changed) || count < before {
            region.set(Summary::sum(nodes.values().map(|node| &*node.summary)), context.now);
        }
        region.due = Some(now + context.settings.summaries.regional_every);
        self.send(context, Stage::Region, count as u32, age_ms);
    }

    fn send<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
        stage: Stage,
        nodes: u32,
        age_ms: u32,
    ) {
        let now = context.now.mono;
        let all = self.receivers(stage, context.settings).to_vec();
        self.outgoing[stage as usize].receivers.retain(|node, _| all.contains(node));
        for node in all {
            let Outgoing { summary, version, receivers, .. } = &mut self.outgoing[stage as usize];
            let receiver = receivers.entry(node).or_default();
            let summary = (receiver.holds != *version).then(|| Arc::clone(summary));
            let report = Report { stage, version: *version, nodes, age_ms, summary };
            if node == context.me {
                self.on_report(context, node, &context.settings.region, &report);
                continue;
            }
            let link = context.registry.by_id(&node).and_then(|peer| context.links.get_mut(peer));
            let is_linked = link.is_some();
            if let Some(link) = link {
                link.used_until = link.used_until.max(now + KEEP_LINK_FOR);
                let lane = if report.wire_len() > 4_096 { Lane::Bulk } else { Lane::Control };
                context.sink.send(&[link.peer], lane, &Message::Report(report));
            }
            if stage == Stage::Node && !is_linked && !context.may_dial {
                self.waits_to_dial = true;
                continue;
            }
            // Inside the region, the partition detector replaces silent links.
            let wants_link = context.may_dial && (!is_linked || stage == Stage::Region);
            if wants_link && receiver.dial_at.map_or(!is_linked, |at| at <= now) {
                context.sink.connect(node, true);
                receiver.dial_at = None;
            }
            receiver.dial_at.get_or_insert(now + REPORT_TIMEOUT);
        }
    }

    /// Stores the report of a member of `region`, if that member is meant to report here. Returns
    /// the version that this node now holds.
    pub(crate) fn on_report<S: Sink + ?Sized>(
        &mut self,
        context: &Context<'_, S>,
        from: NodeId,
        region: &str,
        report: &Report,
    ) -> Option<u64> {
        let Report { stage, version, nodes, age_ms, .. } = *report;
        let may_send = match stage {
            Stage::Node => region == context.settings.region && age_ms == 0,
            Stage::Region => self.aggregators(region).contains(&from),
        };
        if !may_send || !self.receivers(stage, context.settings).contains(&context.me) {
            return None;
        }
        let at = context.now.mono;
        let all = &mut self.incoming[stage as usize];
        let known = all.get(&from).filter(|known| known.version == version);
        self.region_changed |= stage == Stage::Node && known.is_none();
        let summary = Arc::clone(known.map(|known| &known.summary).or(report.summary.as_ref())?);
        all.insert(from, Incoming { summary, version, nodes, age_ms, at });
        if stage == Stage::Node {
            let soon = at + context.settings.summaries.regional_every / 2;
            self.outgoing[Stage::Region as usize].due.get_or_insert(soon);
        }
        Some(version)
    }

    /// Notes which version a receiver holds.
    pub(crate) fn on_held(&mut self, from: &NodeId, stage: Stage, holds: u64) {
        if let Some(receiver) = self.outgoing[stage as usize].receivers.get_mut(from) {
            *receiver = Receiver { holds, dial_at: None };
        }
    }

    /// What the nodes that follow `after` have reported to this aggregator under `key`.
    pub fn totals_by_node(
        &self,
        key: &str,
        after: Option<NodeId>,
        now: Time,
    ) -> impl Iterator<Item = (NodeId, Totals)> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let reports = self.incoming[Stage::Node as usize].range((start, Bound::Unbounded));
        reports.filter_map(move |(node, report)| {
            let keys = BTreeMap::from([(key.to_owned(), report.summary.stats_of(key)?)]);
            Some((*node, Totals { keys, nodes: 1, expected_nodes: 1, age: now.since(report.at) }))
        })
    }

    /// The cached totals, unless they are due to be recomputed.
    #[must_use]
    pub(crate) fn recent_totals(&self, settings: &Settings, now: Time) -> Option<Aggregate> {
        let (at, all) = self.totals.as_deref()?;
        let age = Some(now.since(*at)).filter(|age| *age < settings.summaries.global_every)?;
        let mut all = all.clone();
        all.regions.values_mut().chain([&mut all.mesh]).for_each(|totals| totals.age += age);
        Some(all)
    }

    /// Computes the totals. `expected` has the number of reporting members by region.
    pub(crate) fn new_totals(
        &mut self,
        expected: BTreeMap<String, u32>,
        settings: &Settings,
        now: Time,
    ) -> Aggregate {
        let lifetime = settings.summaries.regional_every + REPORT_TIMEOUT;
        self.incoming[Stage::Region as usize].retain(|_, one| now.since(one.at) < lifetime);
        let mut all = Aggregate::default();
        let mut summaries = Vec::new();
        for (region, expected_nodes) in expected {
            let voters = self.aggregators(&region);
            let heard =
                voters.iter().filter_map(|id| self.incoming[Stage::Region as usize].get(id));
            let summary = Summary::median(heard.clone().map(|one| &*one.summary), voters.len());
            let nodes = median(heard.clone().map(|one| one.nodes.into()), voters.len());
            let nodes = expected_nodes.min(nodes.unwrap_or(0.0) as u32);
            // A silent voter counts as the oldest.
            let age = median(heard.map(|one| -f64::from(one.age_ms(now))), voters.len());
            let age = Duration::from_millis(-age.unwrap_or(0.0) as u64);
            all.mesh.nodes += nodes;
            all.mesh.expected_nodes += expected_nodes;
            all.mesh.age = all.mesh.age.max(age);
            all.regions
                .insert(region, Totals { keys: summary.stats(), nodes, expected_nodes, age });
            summaries.push(summary);
        }
        all.mesh.keys = Summary::sum(summaries.iter()).stats();
        self.totals = Some(Box::new((now, all.clone())));
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::crdt::ValueKind;
    use crate::error::WriteError;
    use crate::identity::{PeerIx, Scope};
    use crate::messages::sink::WriteId;
    use crate::messages::{Close, Persist, Receipt};
    use crate::telemetry::Event;
    use crate::time::WallMs;

    struct Dials(usize);

    impl Sink for Dials {
        fn connect(&mut self, _: NodeId, _: bool) {
            self.0 += 1;
        }
        fn persist(&mut self, _: Persist) {}
        fn send(&mut self, _: &[PeerIx], _: Lane, _: &Message) {}
        fn done(&mut self, _: WriteId, _: Result<Receipt, WriteError>) {}
        fn changed(&mut self, _: Scope, _: ValueKind, _: &[u8]) {}
        fn disconnect(&mut self, _: PeerIx, _: Close) {}
        fn emit(&mut self, _: Event) {}
    }

    #[test]
    fn a_new_node_dials_its_aggregator_once_it_may_and_reports_once_the_link_is_up() {
        let settings = &*Settings::new(Config::default()).unwrap();
        let (me, aggregator) = (NodeId([1; 32]), NodeId([2; 32]));
        let registry = &PeerRegistry::new(me, (&**settings).into());
        let at = |ms| Now { mono: Time::from_ms(ms), wall: WallMs(1_000) };
        let mut hierarchy = Hierarchy::default();
        let roles = Roles { coordinators: vec![aggregator], ..Roles::default() };
        hierarchy.set_roles(&roles, settings);
        hierarchy.set_own(Summary::of([("tasks", 1.0, 1.0)]), at(0));
        let dials = [(0, false), (10, false), (20, true), (30, true)].map(|(ms, may_dial)| {
            let (now, links, sink) = (at(ms), &mut Links::default(), &mut Dials(0));
            let mut context = Context { now, me, may_dial, settings, registry, links, sink };
            hierarchy.on_timeout(&mut context);
            sink.0
        });
        assert_eq!(dials, [0, 0, 1, 0]);
        hierarchy.report_soon(&NodeId([3; 32]), at(40).mono);
        assert_eq!(hierarchy.next_timeout(), Some(at(2_020).mono));
        hierarchy.report_soon(&aggregator, at(40).mono);
        assert_eq!(hierarchy.next_timeout(), Some(at(140).mono));
    }
}
