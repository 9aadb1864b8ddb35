//! What a partition means for writers. Every honest node gets a write ten times a second. It
//! deletes an absent key, so it is held or refused like any other, and causes no traffic.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use knhk_mesh_core::crdt::{Key, Op};
use knhk_mesh_core::messages::sink::WriteId;
use knhk_mesh_core::partition::PartitionStatus;
use knhk_mesh_core::time::Time;
use serde::Serialize;

use super::Measure;
use crate::world::{NodeIx, World};

/// A node that is cut off has this long to stop acknowledging writes.
const STOP_WITHIN: Duration = Duration::from_secs(1);

/// The results of all runs together. Only honest nodes count.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Availability {
    /// The nodes of all runs.
    pub nodes: u64,
    /// Those that were cut off.
    pub cut_off: u64,
    /// Those among them that acknowledged a write more than a second after the cut.
    pub late: u64,
    /// Nodes that refused a write although they were not cut off.
    pub refusing: u64,
    /// At the end of the cut: healthy nodes that were cut off, and others that were not healthy.
    pub wrong_side: u64,
    /// How long writes waited during the cut at the nodes that were not cut off.
    pub wait_ms: Measure,
    /// The mean bytes a second that a node sent during the cut, without the headers of QUIC.
    pub bytes_per_s: Measure,
    /// From the end of the cut until all nodes are healthy, whether or not their state is equal.
    pub healthy_ms: Measure,
}

/// The measurements of one run.
#[derive(Default)]
pub(super) struct Recorder {
    honest: Vec<NodeIx>,
    minority: BTreeSet<NodeIx>,
    cut_at: Option<Time>,
    /// When each write without a result began.
    open: BTreeMap<WriteId, Time>,
    late: BTreeSet<NodeIx>,
    refusing: BTreeSet<NodeIx>,
    wrong_side: u64,
    waits_ms: Vec<u64>,
    /// The bytes that each honest node had sent before the cut.
    sent: Vec<u64>,
    bytes_per_s: Vec<u64>,
    pub(super) healthy_ms: Option<u64>,
}

impl Recorder {
    pub(super) fn new(minority: &[NodeIx], majority: &[NodeIx]) -> Self {
        let honest = [minority, majority].concat();
        Recorder { honest, minority: minority.iter().copied().collect(), ..Recorder::default() }
    }

    /// Gives each honest node a write.
    pub(super) fn write(&mut self, world: &mut World) {
        let Ok(key) = Key::try_from("absent") else { unreachable!("a short name is a key") };
        let delete = Op::Delete { key };
        for &i in &self.honest {
            self.open.insert(world.write(i, &delete), world.now());
        }
    }

    /// A write of node `i` has ended. Those of others are ignored.
    pub(super) fn on_outcome(&mut self, i: NodeIx, id: WriteId, is_ok: bool, now: Time) {
        let Some(began) = self.open.remove(&id) else { return };
        let cut_at = if self.minority.contains(&i) { self.cut_at } else { None };
        match cut_at {
            Some(cut_at) if is_ok && now > cut_at + STOP_WITHIN => drop(self.late.insert(i)),
            None if !is_ok => drop(self.refusing.insert(i)),
            None if self.cut_at.is_some() => {
                self.waits_ms.push(now.since(began).as_millis() as u64);
            }
            _ => {}
        }
    }

    pub(super) fn begin_cut(&mut self, world: &World) {
        self.cut_at = Some(world.now());
        self.sent = self.honest.iter().map(|&i| world.sent(i)).collect();
    }

    pub(super) fn end_cut(&mut self, world: &World) {
        let is_healthy = |i| world.node(i).partition() == PartitionStatus::Healthy;
        let is_wrong = |i: &&NodeIx| is_healthy(**i) == self.minority.contains(i);
        self.wrong_side = self.honest.iter().filter(is_wrong).count() as u64;
        let ms = world.now().since(self.cut_at.unwrap_or_default()).as_millis().max(1) as u64;
        let rate = |(&i, before): (&NodeIx, &u64)| (world.sent(i) - before) * 1_000 / ms;
        self.bytes_per_s = self.honest.iter().zip(&self.sent).map(rate).collect();
        // These have waited for at least this long.
        let waiting = core::mem::take(&mut self.open).into_values();
        self.waits_ms.extend(waiting.map(|began| world.now().since(began).as_millis() as u64));
    }
}

impl Availability {
    pub(super) fn of(runs: &[&Recorder]) -> Self {
        let sum = |of: fn(&Recorder) -> usize| runs.iter().copied().map(of).sum::<usize>() as u64;
        let measure = |of: fn(&Recorder) -> &Vec<u64>| {
            Measure::of(runs.iter().copied().flat_map(of).copied().collect())
        };
        Availability {
            nodes: sum(|run| run.honest.len()),
            cut_off: sum(|run| run.minority.len()),
            late: sum(|run| run.late.len()),
            refusing: sum(|run| run.refusing.len()),
            wrong_side: sum(|run| run.wrong_side as usize),
            wait_ms: measure(|run| &run.waits_ms),
            bytes_per_s: measure(|run| &run.bytes_per_s),
            healthy_ms: Measure::of(runs.iter().filter_map(|run| run.healthy_ms).collect()),
        }
    }
}
