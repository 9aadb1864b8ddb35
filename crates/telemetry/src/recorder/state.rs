//! The flush: reads a node's counters and gauges, and merges them into its region.

use std::collections::BTreeSet;
use std::mem::{replace, take};
use std::time::Duration;

use knhk_mesh::config::Strategy;
use knhk_mesh::identity::{NodeId, Scope};
use knhk_mesh::observer::Shell;
use knhk_mesh::status::{Refused, TopologyStatus};
use knhk_mesh::storage::Health;
use knhk_mesh::transport::{Path, Refusal};
use knhk_mesh_core::node::Node;
use knhk_mesh_core::summary::{Stage, Summary};
use knhk_mesh_core::time::{Now, Time};

use super::{FLUSH_INTERVAL, Recorder, labels};
use crate::registry::{
    self, ByzantineType, ClaimResult, MessageType, MessageValidationType, PartitionStatus,
    PathType, QueueType, RelayResult, TelemetrySignal, TopicResult, WriteRefusal, metric,
};
use crate::table::Table;

/// A peer is active if it was seen within this time.
const ACTIVE_WINDOW: Duration = Duration::from_secs(30);
/// Sampling interval for the reputation and latency of linked peers.
const SAMPLE_LINKS_EVERY_NTH_FLUSH: u64 = 5;
/// Cardinality limit: peers choose their region names, so further ones are labelled `other`.
const MAX_PEER_REGIONS: usize = 16;
/// Cardinality limit for the releases of peers.
pub(super) const MAX_PEER_RELEASES: usize = 8;
/// Cardinality limit for the names of relays.
pub(super) const MAX_RELAYS: usize = 8;
/// Cardinality limit for the keys that agents report. Further keys are not exported.
pub(super) const MAX_AGENT_KEYS: usize = 128;

/// Starts the counters of rare events at zero. Prometheus does not count the first sample of a
/// series as an increase.
pub(super) fn zeros() -> Table {
    let mut all = vec![metric::partition_detected()];
    all.extend(ByzantineType::ALL.map(metric::byzantine_detected));
    all.extend(ClaimResult::ALL.map(metric::claim_requests));
    all.extend(WriteRefusal::ALL.map(metric::write_refused));
    all.extend(TelemetrySignal::ALL.map(metric::telemetry_dropped));
    all.extend(registry::Scope::ALL.map(metric::region_leader_elections));
    let mut table = Table::default();
    all.into_iter().for_each(|series| table.record(series, 0.0));
    table
}

pub(super) fn clusters(topology: &TopologyStatus) -> usize {
    BTreeSet::from_iter(topology.peers.iter().filter_map(|peer| peer.group)).len()
}

impl Recorder {
    pub(super) fn flush(&mut self, node: &mut Node, now: Now, shell: &Shell<'_>) {
        let mut counters = self.counters(node, shell);
        let mut gauges = gauges(node, now, shell);
        self.leaders(&mut gauges, node, now, shell);
        self.summaries(&mut gauges, node, now);
        self.versions(&mut gauges, node, now);
        self.paths(&mut gauges, node, now, shell);
        gauges.merge(&self.health.gauges);
        counters.merge(&self.health.counters);
        gauges.merge(&self.work.gauges);
        counters.merge(&self.work.counters);
        if self.flushes.is_multiple_of(SAMPLE_LINKS_EVERY_NTH_FLUSH) {
            self.sample_links(node);
        }
        self.flushes += 1;
        let topology = node.topology(now);
        counters.record(metric::topology_rebalance(), topology.rebalances.into());
        gauges.record(metric::topology_clusters(), clusters(&topology) as f64);
        gauges.record(metric::gossip_fanout(), self.fanout.into());

        let messages: u64 = self.counts.sent.iter().chain(&self.counts.received).sum();
        let (then, before) = replace(&mut self.last_flush, (now.mono, messages));
        let seconds = now.mono.since(then).max(FLUSH_INTERVAL).as_secs_f64();
        gauges.record(metric::throughput(), (messages - before) as f64 / seconds);

        for (series, point) in &counters.0 {
            let before = self.flushed.0.get(series).map(|point| point.value);
            if before != Some(point.value) {
                self.new.record(series.clone(), point.value - before.unwrap_or(0.0));
            }
        }
        self.flushed = counters;
        let mut state = self.region.state.lock();
        state.totals.merge(&take(&mut self.new));
        for series in take(&mut self.work.ended) {
            state.totals.0.remove(&series);
        }
        state.gauges.insert(self.node, gauges);
    }

    fn counters(&self, node: &Node, shell: &Shell<'_>) -> Table {
        let mut table = Table::default();
        let mut add = |series, count: u64| table.record(series, count as f64);
        let own = &self.counts;
        let core = node.counters();
        for kind in MessageType::ALL {
            let phase = labels::phase(kind);
            add(metric::gossip_messages_sent(phase, kind), own.sent[kind as usize]);
            add(metric::gossip_messages_received(phase, kind), own.received[kind as usize]);
        }
        for why in Refused::ALL {
            let (check, reason) = labels::refusal(why);
            add(metric::message_rejected(check, reason), core.refused_for(why).into());
        }
        for strategy in Strategy::ALL {
            let series = metric::peer_selection_strategy(labels::strategy(strategy));
            add(series, core.selections[strategy as usize]);
        }
        let transport = labels::transport(shell.transport);
        for why in Refusal::ALL {
            let count = shell.transport.counters().refused(why);
            if count > 0 || why == Refusal::TimedOut {
                add(metric::transport_errors(transport, why.name()), count);
            }
        }
        let traffic = shell.traffic();
        add(metric::bandwidth_sent(transport), traffic.bytes_out);
        add(metric::bandwidth_received(transport), traffic.bytes_in);
        add(metric::message_validated(MessageValidationType::Signature), own.verified);
        add(metric::write_accepted(), own.written);
        add(metric::topic_messages(TopicResult::Delivered), own.delivered);
        add(metric::topic_messages(TopicResult::Missed), own.missed);
        let relaying = shell.relaying();
        add(metric::relay_packets(RelayResult::Forwarded), relaying.packets);
        add(metric::relay_packets(RelayResult::OverBudget), relaying.over_budget);
        add(metric::relay_packets(RelayResult::Undelivered), relaying.undelivered);
        add(metric::gossip_sessions(), core.sessions.into());
        add(metric::gossip_duplicates(), core.duplicates);
        add(metric::state_merged(), core.merged);
        add(metric::state_freed_early(), node.early_freeing().count);
        add(metric::queue_overflows(), core.congested.into());
        table
    }

    fn sample_links(&mut self, node: &Node) {
        let peers = node.linked().filter_map(|peer| node.registry().get(peer));
        for peer in peers.filter(|peer| peer.is_member()) {
            self.new.record(metric::peer_reputation(), peer.reputation.into());
            if self.peer_regions.len() < MAX_PEER_REGIONS {
                self.peer_regions.insert(peer.region.into());
            }
            let region = self.peer_regions.get(peer.region).map_or("other", String::as_str);
            if let Some(rtt) = peer.latency {
                self.new.record(metric::peer_latency(region), rtt.as_secs_f64());
            }
        }
    }

    fn versions(&mut self, gauges: &mut Table, node: &Node, now: Now) {
        gauges.record(metric::protocol_version(), node.mesh_version().into());
        gauges.record(metric::node_release(knhk_mesh::RELEASE), 1.0);
        let peers = node.linked().filter_map(|peer| node.registry().get(peer));
        let announced = Vec::from_iter(peers.filter_map(|peer| node.announced_by(&peer.id)));
        self.peer_releases.update(now.mono, announced.iter().map(|it| (&*it.release, true)));
        for peer in &announced {
            gauges.record(metric::peer_release(self.peer_releases.label(&peer.release)), 1.0);
        }
    }

    fn paths(&mut self, gauges: &mut Table, node: &Node, now: Now, shell: &Shell<'_>) {
        let mut counts = [(PathType::Direct, 0.0), (PathType::Tcp, 0.0)];
        let mut relays = Vec::new();
        for path in shell.paths() {
            let Some(relay) = path.relay() else {
                counts[usize::from(path == Path::Tcp)].1 += 1.0;
                continue;
            };
            relays.push(node.member(&relay).map_or_else(|| relay.short(), |member| member.name));
        }

        self.relays.update(now.mono, relays.iter().map(|name| (&**name, true)));
        for name in &relays {
            gauges.record(metric::peer_path(self.relays.label(name), PathType::Relayed), 1.0);
        }
        for (kind, count) in counts {
            gauges.record(metric::peer_path("none", kind), count);
        }
    }

    fn leaders(&mut self, gauges: &mut Table, node: &Node, now: Now, shell: &Shell<'_>) {
        for group in shell.groups() {
            let scope = match &group.region {
                None => Scope::Mesh,
                Some(region) if *region == node.settings().region => Scope::Region,
                Some(_) => continue,
            };
            // An autoscaler takes the counts of tasks for true while this is 1.
            let is_active = self.work.led_scopes.contains(&scope);
            gauges.record(metric::leader_active(scope.into()), is_active.into());
            let is_lost = self.health.needs_recovery && self.work.failing_scopes.contains(&scope);
            let is_unavailable = is_lost || group.lacks_majority(node, now);
            gauges.record(metric::leader_unavailable(scope.into()), is_unavailable.into());

            // A node with a new disk reads an old announcement of its own, which is no election.
            if is_active || group.leader != self.node {
                self.track_leader(scope, &group);
            }
        }
    }

    fn summaries(&mut self, gauges: &mut Table, node: &mut Node, now: Now) {
        if let Some(all) = node.totals(now).filter(|all| all.mesh.expected_nodes > 0) {
            gauges.record(metric::hierarchy_coverage(), all.mesh.coverage());
        }
        // Every aggregator has the region's sum, so only the first reachable one exports it.
        let answers = |peer| node.reaches(peer, now) != Some(false);
        let is_reachable = |id: &&NodeId| **id == self.node || node.peer(id).is_some_and(answers);
        let first = node.hierarchy().aggregators(&node.settings().region).iter().find(is_reachable);
        let summary = if !self.aggregation {
            node.hierarchy().summary(Stage::Node)
        } else if first == Some(&self.node) {
            node.hierarchy().summary(Stage::Region)
        } else {
            None
        };
        let all = Vec::from_iter(summary.into_iter().flat_map(Summary::stats));
        self.keys.update(now.mono, all.iter().map(|(key, _)| (&**key, true)));
        for (key, stats) in &all {
            if self.keys.contains(key) {
                gauges.record(metric::agent_reported(key), stats.sum);
            }
        }
    }
}

fn gauges(node: &mut Node, now: Now, shell: &Shell<'_>) -> Table {
    let mut table = Table::default();
    let status = node.status(now);
    let skew_ms = node.clock_skew_ms(now).unwrap_or(0).unsigned_abs();
    table.record(metric::clock_offset(), skew_ms as f64 / 1_000.0);
    table.record(metric::gossip_lag(), status.lag.as_secs_f64());
    table.record(metric::gossip_round(), status.counters.rounds.into());
    table.record(metric::disk_usage(), shell.disk_bytes() as f64);
    if let Some((reachable, required)) = status.reachable {
        table.record(metric::partition_reachable_peers(), reachable.into());
        table.record(metric::partition_quorum_size(), required.into());
    }
    let mut add = |series, count: usize| table.record(series, count as f64);
    PartitionStatus::ALL.into_iter().for_each(|status| add(metric::nodes(status), 0));
    add(metric::nodes(labels::partition(status.partition)), 1);
    let peers = node.registry();
    let recently = Time::ZERO + now.mono.since(Time::ZERO + ACTIVE_WINDOW);
    add(metric::peer_count(), peers.count());
    add(metric::peer_active(), peers.active_count(recently));
    add(metric::peer_byzantine(), peers.byzantine_count());
    add(metric::peer_failed(), peers.failed().len());
    for scope in Scope::ALL {
        add(metric::state_records(scope.into()), status.records[scope as usize]);
    }
    add(metric::transport_connection_active(labels::transport(shell.transport)), status.links);
    add(metric::queue_size(QueueType::Send), shell.unsent());
    add(metric::queue_size(QueueType::Receive), shell.unread);
    add(metric::hierarchy_agents(), shell.agents());
    add(metric::disk_failed(), matches!(shell.disk(), Health::Failed(_)).into());
    table
}
